"""Tests the calls that are combined: a command with its indexes, and the calls for a page of agents."""

import time
from collections.abc import Iterator

import pytest
from apps import TIMEOUT, Cluster, run_app, wait_for

PROGRAM = """
import os
from typing import Any
from dist_agent.app import Agent, List, index, query, serve

class Plain(Agent, name="plain", strict=False):
    value: Any = None

    def set(self, number: int) -> None: self.value = (number,)
    @index
    def shape(self) -> str:
        if self.value == [13]: os._exit(1)
        return repr(self.value)

class Rows(Agent, name="rows"):
    lines: List[int]

    def add(self) -> None: self.lines.push(1)
    @index
    def length(self) -> int: return len(self.lines)

class Paged(Agent, name="paged"):
    number: int = 0
    lines: List[int]

    def set(self, number: int) -> None:
        self.number = number
        self.lines.push(-number)
    @index
    def by(self) -> int: return self.number
    @query
    def read(self, fails: int = -1, dies: int = -1) -> int:
        assert self.number != fails
        if self.number == dies: os._exit(1)
        return self.lines[0] if self.number % 3 == 0 else -self.number

serve(Plain, Rows, Paged)
"""

COMMANDS, AGENTS = 50, 20


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with run_app(PROGRAM) as cluster:
        yield cluster


def count(cluster: Cluster, module: str, index: str, value: object) -> int:
    return cluster.client.count("default", module, index, from_=value, to=value)


def test_an_indexed_command_is_one_call_and_indexes_the_state_as_it_comes_back(cluster: Cluster) -> None:
    agent, (node,) = cluster.agent("plain", "a"), cluster.nodes
    agent.command({"set": {"number": 99}})
    assert count(cluster, "plain", "shape", "[99]") == 1
    before = node.metric("dist_agent_app_call_seconds_count")
    for number in range(100, 100 + COMMANDS):
        agent.command({"set": {"number": number}})
    assert COMMANDS <= node.metric("dist_agent_app_call_seconds_count") - before < 1.2 * COMMANDS
    assert count(cluster, "plain", "shape", f"[{99 + COMMANDS}]") == 1


def test_an_index_sees_the_rows_of_its_command(cluster: Cluster) -> None:
    for length in range(1, 4):
        cluster.agent("rows", "a").command({"add": {}})
        assert count(cluster, "rows", "length", length) == 1


def test_an_index_that_ends_its_runner_is_blamed_instead_of_the_method(cluster: Cluster) -> None:
    cluster.agent("plain", "b").command({"set": {"number": 1}})
    failed = cluster.nodes[0].command("plain", "b", {"set": {"number": 13}})
    assert failed.status == 500
    assert "the index `shape` cannot be computed" in failed.text
    assert count(cluster, "plain", "shape", "[1]") == 1


def test_a_page_is_one_message_and_a_failure_concerns_one_agent(cluster: Cluster) -> None:
    (node,) = cluster.nodes
    for number in range(AGENTS):
        cluster.agent("paged", str(number)).command({"set": {"number": number}})
    assert count(cluster, "paged", "by", 0) == 1

    def answers(path: str, body: object) -> dict[int, object]:
        rows = node.request("POST", f"/v1/{path}", body).json()["agents"]
        return {int(row["key"]): row.get("answer") for row in rows}

    before = node.metric("dist_agent_app_call_seconds_count")
    expected: dict[int, object] = {number: -number for number in range(AGENTS)}
    assert answers("find/default/paged/by", {"query": {"read": {}}}) == expected
    assert answers("query_all/default/paged", {"read": {}}) == expected
    assert node.metric("dist_agent_app_call_seconds_count") - before < AGENTS
    for fault in ["fails", "dies"]:
        assert answers("find/default/paged/by", {"query": {"read": {fault: 7}}}) == expected | {7: None}


def test_a_backfill_sends_pages_and_a_crash_concerns_one_agent() -> None:
    with run_app(PROGRAM.replace("    @index\n    def shape", "    @query\n    def shape")) as cluster:
        (node,) = cluster.nodes
        for number in range(100, 100 + COMMANDS):
            cluster.agent("plain", str(number)).command({"set": {"number": number}})
        cluster.roll(PROGRAM)
        assert cluster.client.count("default", "plain", "shape", timeout=TIMEOUT) == COMMANDS
        assert node.metric("dist_agent_app_call_seconds_count") < COMMANDS / 2
    with run_app(PROGRAM.replace("    @index\n    def shape", "    @query\n    def shape")) as cluster:
        for number in range(AGENTS):
            cluster.agent("plain", str(number)).command({"set": {"number": number}})
        cluster.roll(PROGRAM)

        def has_all_others() -> bool | None:
            return cluster.client.count("default", "plain", "shape", allow_incomplete=True) == AGENTS - 1 or None

        wait_for(has_all_others, "the entries of the healthy agents")


def test_the_answers_in_a_page_keep_one_bad_agent_from_blaming_its_node(cluster: Cluster) -> None:
    for number in range(3):
        cluster.agent("paged", str(number)).command({"set": {"number": number}})
    end = time.monotonic() + 5
    while time.monotonic() < end:
        cluster.nodes[0].request("POST", "/v1/find/default/paged/by", {"query": {"read": {"fails": 2}}})
        assert not [code for code in cluster.nodes[0].problems() if code.startswith("app_") and "slow" not in code]
        time.sleep(0.2)
