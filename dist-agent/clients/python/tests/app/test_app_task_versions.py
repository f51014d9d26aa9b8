"""Tests that `ctl convert` waits for the tasks of old versions."""

import re

from apps import run_app, wait_for

PROGRAM = """
import asyncio
from pathlib import Path
from typing import Annotated
from dist_agent.app import Agent, Changed, Refusal, Task, internal, query, serve

async def charge(task: Task, gate: str) -> str:
    if gate == "closed":
        raise Refusal("declined")
    while not Path(gate).exists():
        await asyncio.sleep(0.05)
    return "receipt"

class Order(Agent, name="order"):
    paid: list[str] = []

    def pay(self, gate: str, times: int = 1) -> None:
        for _ in range(times):
            self.cx.run(charge, gate).then(self.done, 12)

    @internal
    def done(self, receipt: str, cents: int) -> None:
        self.paid.append(repr(cents))

    @query
    def get(self) -> list[str]:
        return self.paid

serve(Order, charge)
"""
UNMARKED = PROGRAM.replace("12", '"12"').replace("cents: int", "cents: str")
MARKED = UNMARKED.replace("cents: str", "cents: Annotated[str, Changed(2, old=int, convert=str, back=int)]")

TASKS = 130
"""The last two of this many tasks wait in rows."""


def test_a_conversion_waits_for_running_queued_and_failed_tasks() -> None:
    with run_app(PROGRAM, flags=["--sink-stop-timeout", "100ms"]) as cluster:
        [node], old, new = cluster.nodes, cluster.agent("order", "old"), cluster.agent("order", "new")
        old.command({"pay": {"gate": "first", "times": TASKS}})
        cluster.agent("order", "failed").command({"pay": {"gate": "closed"}})
        wait_for(lambda: "dead_letters" in node.problems())
        node.restart(MARKED)
        assert f"found {TASKS + 1} tasks of version 1" in cluster.ctl("convert", "order", "--check").stdout

        def blockers() -> list[str]:
            ran = cluster.ctl("convert", "order", "--force", check=False)
            found = sorted(re.findall(r"default/order/(\w+): it has tasks", ran.stdout + ran.stderr))
            assert (ran.returncode == 0) == (not found)
            return found

        assert blockers() == ["failed", "old"]
        new.command({"pay": {"gate": "second"}})
        (cluster.folder / "first").touch()
        wait_for(lambda: old.query("get") == ["'12'"] * TASKS, "the old tasks")
        assert blockers() == ["failed"]
        cluster.ctl("dead-letters", "default", "order", "failed", "--drop")
        assert blockers() == []

        node.restart(UNMARKED.replace('"order"', '"order", oldest=2'))
        (cluster.folder / "second").touch()
        assert wait_for(lambda: new.query("get")) == ["'12'"]
