"""Tests nodes whose app is missing or broken, and releases that add or remove a class."""

import shutil
from typing import Any

import pytest
from apps import AppNode, run_app, wait_for

CLASSES = """
import os, sys, threading
from pathlib import Path
from dist_agent.app import Agent, serve

HERE = Path(sys.argv[0]).parent

class Cart(Agent, name="cart"):
    count: int = 0

    def add(self) -> int:
        if (HERE / "broken").exists():
            import missing_library
        if (HERE / "stuck").exists():
            threading.Event().wait()
        self.count += 1
        return self.count

class Poll(Cart, name="poll"):
    pass
"""
CART, BOTH = CLASSES + "serve(Cart)", CLASSES + "serve(Cart, Poll)"


def redundancy(node: AppNode) -> Any:
    return node.request("GET", "/v1/redundancy").json()


def app_problem(node: AppNode) -> str:
    return redundancy(node).get("app_problem") or ""


def test_a_node_without_its_app_is_refused_and_a_class_goes_out_and_back() -> None:
    with run_app(CART, nodes=3) as cluster:
        n1, n2, n3 = cluster.nodes
        assert cluster.agent("cart", "a").command("add") == 1
        app, n3.app = n3.app, ""
        for count, flags in [(2, []), (3, ["--replace"])]:
            n3.stop()
            if flags:
                shutil.rmtree(n3.data)
                cluster.ctl("remove", n3.name)
            assert 'no --app, so it is missing the classes ["cart"]' in n3.fail_to_start(flags=flags)
            assert wait_for(lambda: n1.problems().get("app_missing"))["severity"] == "critical"
            assert n1.command("cart", "a", "add").json() == {"reply": count}
            wait_for(lambda: "n3 was started without --app" in app_problem(n2), "the obstacle to a rollout")
        n3.app = app
        n3.start(BOTH, flags=[])
        n2.restart(BOTH)
        cluster.ctl("wait-safe")
        assert n2.command("poll", "p", "add").json()["error"] == "upgrade_pending"
        n1.restart(BOTH)
        assert n2.command("poll", "p", "add").json() == {"reply": 1}

        # With its present disk, this node has never run the first release.
        n3.restart(CART)
        cluster.ctl("wait-safe")
        assert n2.command("poll", "p", "add").json() == {"reply": 2}
        n2.restart(CART)
        n1.restart(CART)
        assert wait_for(lambda: n3.problems().get("module_missing"))["subject"] == "poll"
        cluster.ctl("wait-safe")
        assert cluster.agent("cart", "a").command("add") == 4


def test_a_class_with_agents_is_removed_only_on_purpose() -> None:
    with run_app(BOTH) as cluster:
        [node] = cluster.nodes
        assert node.request("PUT", "/v1/quotas/acme", {"limit": 9}).status < 300
        for quota, key in [("default", "a"), ("default", "b"), ("default", "c"), ("acme", "a")]:
            assert cluster.client.agent(quota, "poll", key).command("add") == 1
        assert "still has the module" in cluster.ctl("agents", "--module", "poll", "--end", check=False).stderr
        node.stop()
        for program in (CART, BOTH.replace('"poll"', '"vote"'), CART):
            assert 'retired=["poll"]' in node.fail_to_start(program)

        node.start(CLASSES + 'serve(Cart, retired=["poll"])')
        assert wait_for(lambda: node.problems().get("module_missing"))["severity"] == "critical"
        cluster.ctl("end", "default", "poll", "a")
        cluster.ctl("erase", "default", "poll", "b")
        assert node.request("DELETE", "/v1/agents/default/pol/c").json()["error"] == "unknown_module"
        assert cluster.ctl("agents", "--module", "poll", "--end").stdout == 'ended agents of "poll": 2\n'
        wait_for(lambda: "module_missing" not in node.problems(), "the end of the problem")

        # A class without agents needs no mark.
        node.restart(CLASSES + "serve(Poll)")
        assert node.command("poll", "c", "add").json() == {"reply": 1}


@pytest.mark.parametrize("fault", ["broken", "stuck"])
def test_a_broken_leader_hands_over_unless_the_others_fail_too(fault: str) -> None:
    # Each timeout costs a runner. A node without runners would hand over for that reason instead.
    flags = ["--app-timeout", "1s", "--app-runners", "4"] if fault == "stuck" else []
    with run_app(CART, nodes=3, flags=flags) as cluster:
        first, replies = cluster.nodes[0], []
        bad = first

        def add() -> int:
            response = first.command("cart", "a", "add")
            if response.status == 200:
                replies.append(response.json()["reply"])
            return response.status

        def has_handed_over() -> bool:
            nonlocal bad
            if add() != 200:
                return False
            problem = bad.problems().get("app_failing")
            if problem and problem["severity"] == "critical":
                return True
            # In a new cluster, the leadership may still move.
            bad.source.with_name(fault).unlink(missing_ok=True)
            if problem:
                # While this node reports the method, the next one would blame the program.
                bad.restart()
                cluster.ctl("wait-safe")
            bad = cluster.leader("cart", "a")
            bad.source.with_name(fault).touch()
            return False

        cluster.ctl("wait-safe")
        wait_for(has_handed_over, "another node to take over")
        wait_for(lambda: f"on {bad.name}, the last" in app_problem(first), "the obstacle to a rollout")
        assert [add() for _ in range(10)] == [200] * 10
        assert replies == list(range(1, len(replies) + 1))

        for node in cluster.nodes:
            node.source.with_name("broken").touch()
        wait_for(lambda: add() == 500 and redundancy(first)["safe"], "the nodes to blame the program")
        wait_for(lambda: first.problems().get("app_failing", {}).get("severity") == "warning", "a mere warning")
