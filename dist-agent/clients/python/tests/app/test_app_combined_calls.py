"""Tests that a command returns its index values, and that they equal those of the stored agent."""

from collections.abc import Iterator

import pytest
from apps import Cluster, run_app

PROGRAM = """
import os
from typing import Any
from dist_agent.app import Agent, List, index, serve

class Plain(Agent, name="plain"):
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

serve(Plain, Rows)
"""

COMMANDS = 50


@pytest.fixture(scope="module")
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
