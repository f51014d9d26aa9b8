"""Tests what callers, health and metrics show when a program or its runners fail."""

import os
import signal
from collections.abc import Iterator
from typing import Any

import pytest
from apps import AppNode, Cluster, Response, is_running, run_app, wait_for

PROGRAM = """
import os, threading
from pathlib import Path
from dist_agent.app import Agent, List, Refusal, query, serve

class Fuse(Agent, name="fuse"):
    count: int = 0
    calls: List[str]

    def add(self, then: str = "") -> int:
        self.count += 1
        self.calls.push(then)
        self.calls.newest(50)  # sends the new row to the node
        if then == "refuse":
            raise Refusal({"left": 0})
        if then == "raise":
            raise KeyError("blown")
        if then == "hang":
            Path("hanging").write_text(str(os.getpid()))
            threading.Event().wait()
        if then == "die" or (then == "die_once" and not Path("died").exists()):
            Path("died").touch()
            os._exit(9)
        return self.count

    @query
    def counts(self) -> tuple[int, int]:
        return self.count, len(self.calls)

serve(Fuse)
"""

BROKEN = "raise SystemExit('the program is broken')"

NEWER_SDK = """
import os
folder = os.environ["DIST_AGENT_PIPES"]
with open(folder + "/calls") as calls, open(folder + "/results", "w") as results:
    print('{"protocol":999,"sdk":"python 9.9"}', file=results, flush=True)
    calls.read()
"""

FAILURES = "dist_agent_app_runner_failures_total"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with run_app(PROGRAM, flags=["--app-runners", "3"]) as cluster:
        yield cluster


@pytest.fixture
def node(cluster: Cluster) -> AppNode:
    node = cluster.nodes[0]
    node.write(PROGRAM)
    wait_for(lambda: node.metric("dist_agent_app_runners", state="idle") == 3, "all runners")
    return node


def add_twice(node: AppNode, then: object, expected_count: int = 1) -> Response:
    """Calls a new agent without a fault and then with one, and checks how many of the calls were stored."""
    assert node.command("fuse", str(then), "add").json() == {"reply": 1}
    response = node.command("fuse", str(then), {"add": {"then": then}})
    assert node.query("fuse", str(then), "counts").json() == {"answer": [expected_count] * 2}
    return response


def break_runners(node: AppNode) -> Any:
    """Leaves a node without runners, and returns the problem that it reports."""
    node.write(BROKEN)
    for pid in node.runner_pids():
        os.kill(pid, signal.SIGKILL)
    return wait_for(lambda: node.problems().get("app_down"), "the outage")


def test_a_refusal_is_409_and_a_wrong_argument_400(node: AppNode) -> None:
    refused, invalid = add_twice(node, "refuse"), add_twice(node, 7)
    assert (refused.status, refused.json()["error"], refused.json()["refusal"]) == (409, "refused", {"left": 0})
    assert invalid.status == 400
    assert "then" in invalid.json()["message"]
    assert node.metric("dist_agent_app_call_seconds_count") >= 6


def test_an_exception_is_500_and_the_log_has_its_line(node: AppNode) -> None:
    runners = node.runner_pids()
    failed = add_twice(node, "raise")
    assert (failed.status, failed.json()["error"]) == (500, "agent_failed")
    node.wait_for_log('raise KeyError("blown")')
    assert node.runner_pids() == runners


@pytest.mark.parametrize(("then", "status", "count", "deaths"), [("die_once", 200, 2, 1), ("die", 500, 1, 2)])
def test_a_call_is_repeated_once_if_its_runner_dies(
    cluster: Cluster, node: AppNode, then: str, status: int, count: int, deaths: int
) -> None:
    (cluster.folder / "died").unlink(missing_ok=True)
    before = node.metric(FAILURES, cause="died")
    assert add_twice(node, then, count).status == status
    assert node.metric(FAILURES, cause="died") == before + deaths
    assert "fuse.add" in node.problems()["app_runner_lost"]["message"]


def test_a_hanging_method_is_killed_and_named() -> None:
    with run_app(PROGRAM, flags=["--app-timeout", "3s"]) as cluster:
        [node] = cluster.nodes
        failed = add_twice(node, "hang")
        assert failed.status == 500
        assert "--app-timeout" in failed.text
        wait_for(lambda: not is_running(int((cluster.folder / "hanging").read_text())), "the end of the runner")
        assert node.metric(FAILURES, cause="timeout") == 1
        assert "fuse.add" in node.problems()["app_method_slow"]["message"]


def test_a_runner_of_a_changed_program_is_rejected(node: AppNode) -> None:
    node.write(PROGRAM.replace("def counts", "def sizes"))
    os.kill(node.runner_pids()[0], signal.SIGKILL)
    assert "restart the node" in wait_for(lambda: node.problems().get("app_changed"))["message"]
    assert node.metric("dist_agent_app_runners", state="missing") == 1
    assert add_twice(node, "changed", 2).status == 200


def test_without_runners_calls_get_503_until_the_program_works_again(node: AppNode) -> None:
    assert break_runners(node)["severity"] == "critical"
    assert node.metric("dist_agent_problems", code="app_down") == 1
    path = "/v1/agents/default/fuse/outage/command"
    assert node.request("POST", path, "add", {"X-Timeout-Ms": "1000"}).status == 503
    assert node.command("counter", "outage", {"add": 1}).status == 200
    node.wait_for_log("the program is broken")

    node.write(PROGRAM)
    wait_for(lambda: "app_down" not in node.problems(), "a new runner")
    assert node.command("fuse", "outage", "add").json() == {"reply": 1}


def test_a_leader_without_runners_hands_over_and_keeps_replicating() -> None:
    with run_app(PROGRAM, nodes=3) as cluster:
        agent = cluster.agent("fuse", "a")
        assert agent.command("add") == 1
        path = "/v1/agents/default/fuse/a"
        name = wait_for(lambda: cluster.nodes[0].request("GET", path).json().get("leader"), "a leader")
        *others, leader = sorted(cluster.nodes, key=lambda node: node.name == name)
        assert break_runners(leader)["subject"] == leader.name
        assert agent.command("add") == 2
        wait_for(lambda: "no runner" in others[0].request("GET", "/v1/redundancy").json().get("app_problem", ""))

        # From now on, a majority needs the node without runners.
        runners = others[0].runner_pids()
        assert others[0].stop() == 0
        assert agent.command("add") == 3

        runners += others[1].runner_pids()
        others[1].kill()
        assert len(runners) == 4
        wait_for(lambda: not any(map(is_running, runners)), "the runners to end with their nodes")


@pytest.mark.parametrize(
    ("program", "expected"),
    [
        pytest.param("def broken(:", ["SyntaxError", "cannot start"], id="syntax"),
        pytest.param("pass", ["calls `serve`"], id="no_serve"),
        pytest.param(NEWER_SDK, ["(python 9.9) uses protocol 999", "install the SDK"], id="other_sdk"),
        pytest.param(PROGRAM.replace('"fuse"', '"counter"'), ['such as "my_counter"'], id="built_in_name"),
    ],
)
def test_a_wrong_program_ends_the_node_before_it_stores_anything(program: str, expected: list[str]) -> None:
    with run_app(program, start=False) as cluster:
        log = cluster.nodes[0].fail_to_start()
        assert [text for text in expected if text not in log] == []
        assert not cluster.nodes[0].data.exists()
