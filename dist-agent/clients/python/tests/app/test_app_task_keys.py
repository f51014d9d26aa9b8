"""A task that runs again does not repeat its commands, on real nodes and in `TestAgents`."""

import asyncio
import importlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from apps import Cluster, node_program, run_app, wait_for

from dist_agent.app import TestAgents
from dist_agent.app._task_keys import TaskKeys

PROGRAM = """
import asyncio, contextlib, os
from dist_agent import LimitReached, NotFound, ReplyLost
from dist_agent.app import Agent, Failure, Refusal, Task, constructor, internal, query, serve

class Purse(Agent, name="purse"):
    cents: int = 0
    results: list[list[int] | str] = []

    def start(self, how: str) -> None: self.cx.run(work, how).then(self.done).or_else(self.failed)
    def add(self, cents: int, tags: set[str] = set()) -> int:
        if self.cents + cents < 0: raise Refusal("poor")
        self.cents += cents
        return self.cents
    def fragile(self, is_broken_until: str) -> None:
        if not os.path.exists(is_broken_until): raise RuntimeError("a bug")
        self.cents += 1
    def receipt(self) -> str:
        self.cents += 1
        return "x" * 5_000
    @internal
    def done(self, result: list[int]) -> None: self.results.append(result)
    def failed(self, why: Failure) -> None: self.results.append(f"{why}")
    @query
    def read(self) -> int: return self.cents
    @query
    def ended(self) -> list[list[int] | str]: return self.results

class Safe(Agent, name="safe"):
    cents: int

    @constructor
    def open(self) -> None: self.cents = 0
    def add(self) -> None: self.cents += 1
    @query
    def read(self) -> int: return self.cents

async def work(task: Task, how: str) -> list[int]:
    cluster, quota, name = task.cluster, task.agent.id.quota, f"other {how}"
    purse = cluster.agent(quota, Purse, name) if how.endswith("cluster") else task.agent
    is_first = not os.path.exists(task.id.encode().hex())
    found = []
    if how.startswith("equal"):
        found = [await purse.call(Purse.add, 100) for _ in range(2)]
    elif how.startswith("order"):
        await asyncio.gather(*(purse.call(Purse.add, cents) for cents in ([1, 10] if is_first else [10, 100, 1])))
    elif how.startswith("refusal"):
        while True:
            try:
                await purse.call(Purse.add, -30)
                break
            except Refusal:
                found.append(await purse.call(Purse.add, 100))
    elif how.startswith("death"):
        await purse.call(Purse.add, 100, set("abcdefgh"))
    elif how.startswith("large"):
        try:
            await purse.call(Purse.receipt)
        except ReplyLost:
            found.append(-1)
    elif how.startswith("corrected"):
        with contextlib.suppress(Exception): await purse.call(Purse.fragile, task.id.encode().hex())
    elif how.startswith("sent again"):
        try:
            await purse.call(Purse.fragile, how)
        except Exception:
            open(how, "w").close()
            await purse.call(Purse.fragile, how)
    elif how.startswith("failed batch"):
        with contextlib.suppress(RuntimeError):
            await cluster.commands(quota, [("purse", name, {"fragile": {"is_broken_until": task.id.encode().hex()}})])
    elif how.startswith("batch"):
        found = await cluster.commands(quota, [("purse", name, {"add": {"cents": 5}})] * 2)
    elif how.startswith("own key"):
        await purse.with_options(key=f"{task.id}:add").call(Purse.add, 1)
        await purse.with_options(key=f"{task.id}:add").call(Purse.add, 1)
    elif how == "missing":
        safe = cluster.agent(quota, Safe, name)
        try:
            await safe.call(Safe.add)
        except NotFound:
            await safe.call(Safe.open)
            await safe.call(Safe.add)
        found.append(await safe.call(Safe.read))
    elif how.startswith("lease"):
        async def send(command: str, owner: str, **more: int) -> bool:
            body = {command: {"owner": owner, **more}}
            if how == "lease": return await cluster.agent(quota, "lease", name).command(body)
            return (await cluster.commands(quota, [("lease", name, body)]))[0]
        found.append(int(await send("acquire", "task", ticks=600)))
        if is_first:
            await send("release", "task")
            await send("acquire", "other", ticks=600)
    elif how.startswith("budget"):
        budget = cluster.budget(quota, name)
        await budget.take({"credits": 1}, limits={"credits": {"units": 1_000}})
        if is_first and how == "budget reserved again":
            await (await budget.reserve({"credits": 100})).release()
            blocking = await budget.reserve({"credits": 999})
            with contextlib.suppress(LimitReached): await budget.reserve({"credits": 100})
            await blocking.release()
        async with budget.reserve({"credits": 100}):
            found.append((await budget.usage())["credits"]["held"])
            if is_first and how == "budget released":
                open(task.id.encode().hex(), "w").close()
                raise ConnectionError("busy")
        found += [(await budget.usage())["credits"][part] for part in ("used", "held")]
    if is_first:
        open(task.id.encode().hex(), "w").close()
        if how.startswith("death") and "DIST_AGENT_APP_RUNNERS" in os.environ: os._exit(1)
        raise ConnectionError("busy")
    return [*found, await purse.call(Purse.read)]

serve(Purse, Safe, work)
"""

BOTH = {"equal": [100, 200, 200], "order": [111], "refusal": [100, 70], "death": [100], "large": [-1, 1]}
BOTH |= {"corrected": [1], "sent again": [1]}
EXPECTED = {
    **BOTH,
    **{f"{how} in the cluster": expected for how, expected in BOTH.items()},
    "batch in the cluster": [5, 10, 10],
    "failed batch in the cluster": [1],
    "own key in the cluster": [1],
    "missing": [1, 0],
    "budget settled": [100, 101, 0, 0],
    "budget released": [100, 101, 0, 0],
    "budget reserved again": [100, 101, 0, 0],
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with run_app(PROGRAM) as cluster:
        yield cluster


@pytest.mark.parametrize("how", EXPECTED)
def test_a_retried_task_runs_each_command_once(cluster: Cluster, how: str) -> None:
    purse = cluster.agent("purse", how)
    purse.command({"start": {"how": how}})
    assert wait_for(lambda: purse.query("ended")) == [EXPECTED[how]]


@pytest.mark.parametrize("how", ["lease", "lease in a batch"])
def test_a_retried_task_asks_for_its_lease_again(cluster: Cluster, how: str) -> None:
    purse = cluster.agent("purse", how)
    purse.command({"start": {"how": how}})
    assert wait_for(lambda: purse.query("ended")) == [[0, 0]]


def test_each_call_of_a_task_runs_its_own_commands(cluster: Cluster) -> None:
    purse = cluster.agent("purse", "twice")
    for _ in range(2):
        purse.command({"start": {"how": "equal"}})
    wait_for(lambda: len(purse.query("ended")) == 2)
    assert purse.query("ended") == [[100, 200, 200], [300, 400, 400]]


@pytest.mark.parametrize("how", EXPECTED)
def test_a_test_retries_a_task_like_a_node(how: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delenv("DIST_AGENT_APP_RUNNERS", raising=False)
    monkeypatch.delitem(sys.modules, "purses", raising=False)
    (tmp_path / "purses.py").write_text(PROGRAM)
    app: Any = importlib.import_module("purses")
    with TestAgents(app.Purse, app.Safe, program=node_program()) as agents:
        purse = agents.get(app.Purse, "acme", "ann")
        purse.start(how)
        task = agents.take_task(app.work)
        with pytest.raises(ConnectionError, match="busy"):
            asyncio.run(task.run())
        asyncio.run(task.run())
        assert purse.ended() == [EXPECTED[how]]


def test_a_command_that_has_not_happened_passes_its_key_on() -> None:
    first, second = TaskKeys("id"), TaskKeys("id")
    first.give_back(key := first.take("a", b'{"x":1,"y":2}'))
    keys = [first.take("a", b'{"x":1,"y":2}') for _ in range(2)]
    assert keys == [second.take("a", b'{"y":2,"x":1}') for _ in range(2)]
    assert keys[0] == key != keys[1]
