"""Tests that one slow or large thing stays small: a hanging query, a slow class, or a large report."""

import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from apps import Response, run_app, wait_for

PROGRAM = """
import re, time
from pathlib import Path
from dist_agent.app import Agent, index, internal, query, serve

class Doc(Agent, name="doc", show_state=True):
    number: int = 0

    def set(self, number: int) -> None: self.number = number
    @index
    def by_number(self) -> int: return self.number
    @query
    def summary(self) -> int:
        if self.number == 7: time.sleep(600)
        if self.number == 8: re.match("(a+)+b", "a" * 99)  # keeps all other threads of the runner from running
        return self.number

class Job(Agent, name="job"):
    runs: int = 0

    def plan(self, blocks: bool) -> None: self.cx.timer("t").after(seconds=0).run(blocks)
    @internal
    def run(self, blocks: bool) -> None: self.work(blocks)
    def work(self, blocks: bool) -> None: self.runs = self.read(blocks) + 1
    @query
    def read(self, blocks: bool = False) -> int:
        while blocks and not Path("free").exists():
            Path(f"blocked-{self.cx.id.key}").touch()
            time.sleep(0.1)
        return self.runs

class Quick(Job, name="quick"):
    pass

serve(Doc, Job, Quick)
"""


def test_a_hanging_query_costs_one_row_and_one_runner() -> None:
    # The node repeats a query after a second, so the first run is still in progress then.
    with run_app(PROGRAM, flags=["--app-timeout", "2s", "--app-runners", "3"]) as cluster:
        client, keys = cluster.client, [str(number) for number in range(20)]
        for key in keys:
            cluster.agent("doc", key).command({"set": {"number": int(key)}})
        summary: dict[str, Any] = {"summary": {}}
        searches: list[Any] = [
            client.find("default", "doc", "by_number", query=summary),
            client.query_all("default", "doc", summary),
            client.find("default", "doc", where=[("number", ">=", 0)], query=summary),
            client.find("default", "doc", keys=keys, query=summary),
            client.find("default", "doc", order="-number", query=summary),
        ]
        for rows in searches:
            found = {row.key: row for row in rows}
            answers = {key: row.error or row.answer for key, row in found.items()}
            assert answers == {key: int(key) for key in keys} | {"7": "agent_failed", "8": "agent_failed"}
            assert all(f"default/doc/{key}" in str(found[key].message) for key in "78")
        # On a busy machine, a query and its repetition may begin together.
        assert 2 <= cluster.nodes[0].metric("dist_agent_app_runner_failures_total") <= 4
        cluster.agent("doc", "7").command({"set": {"number": 70}})
        assert cluster.agent("doc", "7").query(summary) == 70


@pytest.mark.parametrize("method", ["plan", "work", "read"])
def test_slow_timers_commands_or_queries_leave_a_runner_to_other_classes_and_tenants(method: str) -> None:
    with run_app(PROGRAM, flags=["--app-timeout", "never", "--app-runners", "3"]) as cluster:
        (node,), quick = cluster.nodes, cluster.agent("quick", "q")
        assert node.request("PUT", "/v1/quotas/other", {"limit": None}).status == 204
        for key in "abcd":
            cluster.agent("job", key).command({"work": {"blocks": False}})
        with ThreadPoolExecutor(4) as threads:
            try:
                for key in "abcd":
                    threads.submit(
                        node.query if method == "read" else node.command, "job", key, {method: {"blocks": True}}
                    )
                    wait_for(lambda: list(cluster.folder.glob("blocked-*")), "a slow call")
                    time.sleep(0.1)  # Only its duration makes a call slow.
                quick.command({"plan": {"blocks": False}})
                wait_for(lambda: quick.query({"read": {}}), "the timer of another class")
                other = cluster.client.agent("other", "job", "a")
                other.command({"work": {"blocks": False}})
                assert other.query({"read": {}}) == 1
                assert len(list(cluster.folder.glob("blocked-*"))) <= 2
            finally:
                (cluster.folder / "free").touch()


def test_a_report_that_exceeds_the_memory_for_searches_is_refused() -> None:
    with run_app(PROGRAM, flags=["--max-memory", "128MiB"]) as cluster:
        (node,) = cluster.nodes
        for first in range(0, 1200, 400):
            numbers = range(first, first + 400)
            commands = [{"module": "register", "key": str(key), "command": {"set": {"id": key}}} for key in numbers]
            assert node.request("POST", "/v1/agents/default", {"commands": commands}).status == 200

        def report(fields: int) -> Response:
            body = {"by": ["value.id"], "of": [f"value.f{field}" for field in range(fields)]}
            return node.request("POST", "/v1/find/default/register/-/count", body)

        refused = report(63)
        assert refused.status == 400
        assert "more than the 32 MiB" in refused.text
        assert "ask for fewer totals" in refused.text
        assert len(report(2).json()["groups"]) == 1200
