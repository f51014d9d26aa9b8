"""Tests that timers and callbacks run only internal methods, and that stored ones survive this rule."""

import runpy
from pathlib import Path

import pytest
from apps import run_app, wait_for

from dist_agent.app._calls import App
from dist_agent.app._values import DefinitionError

SAMPLE = """
from dist_agent.app import Agent, internal

class Base(Agent):
    def _plan(self) -> None:
        {use}

class Account(Base, name="account"):
    {mark}
    def refund(self) -> None: ...
"""

BANK = """
from dist_agent.app import Agent, internal, query, serve

class Account(Agent, name="account"):
    runs: dict[str, int] = {}

    def open(self) -> None:
        self.cx.timer("interest").every(milliseconds=200).count("timer")
        self.cx.call(Account.ping, "bob").then(self.count, "callback")

    def ping(self) -> None: ...

    @internal
    def count(self, name: str) -> None: self.runs[name] = self.runs.get(name, 0) + 1

    @query
    def get(self) -> dict[str, int]: return self.runs

serve(Account)
"""
PUBLIC = BANK.replace("@internal", "")
UNCHECKED = "from dist_agent.app._methods import Method\nMethod.check_internal = lambda _: None\n" + PUBLIC
"""This program behaves as it did with earlier releases."""


def start(folder: Path, use: str, mark: str = "") -> None:
    file = folder / f"app{len(mark)}.py"
    file.write_text(SAMPLE.format(use=use, mark=mark))
    App([runpy.run_path(str(file))["Account"]])


@pytest.mark.parametrize(
    "use",
    [
        'self.cx.timer("t").after(days=1).refund()',
        'self.cx.timer("t").declared().cron("@daily", "UTC").refund()',
        'timer = self.cx.timer("t"); timer.every(days=1).refund()',
        'self.cx.send("budget", "b", {}).then(self.refund)',
        'sent = self.cx.send("budget", "b", {}); sent.or_else(self.refund)',
    ],
)
def test_a_program_with_a_public_callback_does_not_start(tmp_path: Path, use: str) -> None:
    with pytest.raises(DefinitionError, match=r"Account\._plan: .* runs `refund`.* `@internal`"):
        start(tmp_path, use)
    start(tmp_path, use, "@internal")


@pytest.mark.parametrize("use", ["self.sales.at(3).refund()", "other.then(bank.refund)", "self.refund()"])
def test_similar_code_is_no_callback(tmp_path: Path, use: str) -> None:
    start(tmp_path, use)


def test_a_stored_timer_runs_while_its_method_becomes_internal_node_by_node() -> None:
    with run_app(UNCHECKED, nodes=3) as cluster:
        ann = cluster.agent("account", "ann")
        ann.command("open")
        cluster.nodes[0].stop()
        assert "`@internal`" in cluster.nodes[0].fail_to_start(PUBLIC)
        cluster.nodes[0].start(BANK)
        cluster.roll(BANK)
        before = ann.query("get").get("timer", 0)
        wait_for(lambda: ann.query("get").get("timer", 0) > before, "the timer")
        assert ann.query("get")["callback"] == 1
        for node in cluster.nodes:
            assert node.command("account", "ann", {"count": {"name": "fake"}}).status == 403


def test_a_stored_timer_runs_a_method_that_has_stayed_public() -> None:
    without_new_timers = PUBLIC.replace("self.cx.", "pass  # ")
    with run_app(UNCHECKED) as cluster:
        ann = cluster.agent("account", "ann")
        ann.command("open")
        cluster.nodes[0].restart(without_new_timers)
        before = ann.query("get").get("timer", 0)
        wait_for(lambda: ann.query("get").get("timer", 0) > before, "the timer")
