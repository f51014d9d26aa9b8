"""Tests reading a history and erasing an agent, on fake and real nodes, with both clients."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import anyio
import pytest
from both import BOTH, connected, done, entered
from servers import Servers
from test_nodes import PROGRAM, TIMEOUT, Nodes

from dist_agent import Change, CollectionChange, HistoryPage, NotFound, NotHappened, Refused, RowChange, UnknownOutcome

pytestmark = BOTH


@pytest.fixture(scope="module")
def nodes() -> Iterator[Nodes]:
    if not PROGRAM:
        pytest.skip("DIST_AGENT_PROGRAM is not set")
    nodes = Nodes("--sink")
    for module in ("counter", "list", "schedule", "timer"):
        subprocess.run([PROGRAM, "ctl", "--http", nodes.addresses[0], "history", "keep", module, "1d"], check=True)
    yield nodes
    nodes.stop()


async def history(agent: Any) -> list[Change]:
    changes = agent.history()
    return [change async for change in changes] if hasattr(changes, "__aiter__") else list(changes)


async def test_a_history_is_read_in_pages_and_erased(kind: Any, nodes: Nodes) -> None:
    async with entered(kind(nodes.addresses, timeout=TIMEOUT)) as client:
        counter = client.agent("acme", "counter", f"é/{kind.__name__}")
        for number in (1, 2, 3):
            await done(counter.command({"add": number}))
        changes = await history(counter)
        found = [(change.command, change.reply, change.existed) for change in changes]
        assert found == [({"add": 3}, 6, True), ({"add": 2}, 3, True), ({"add": 1}, 1, False)]
        assert changes[0].after != changes[0].before == changes[1].after
        first = await done(counter.history_page(limit=2))
        second = await done(counter.history_page(first.next))
        assert (first.changes, second.changes) == (changes[:2], changes[2:])
        assert first.earliest <= changes[2].time <= changes[0].time
        for _ in range(2):
            await done(counter.erase())
        assert await history(counter) == []
        with pytest.raises(NotFound):
            await done(counter.query("get"))
        assert await done(client.agent("acme", "register", "off").history_page()) == HistoryPage([], None, None)


async def test_a_change_has_its_rows_and_timers(kind: Any, nodes: Nodes) -> None:
    async with entered(kind(nodes.addresses, timeout=TIMEOUT)) as client:
        items, schedule = (client.agent("acme", module, kind.__name__) for module in ("list", "schedule"))
        await done(items.command({"append": {"value": 2**64 - 1}}))
        [change] = await history(items)
        assert change.collections == [CollectionChange("items", 0, 1)]
        assert change.rows == [RowChange("items", 0, None, 2**64 - 1)]
        await done(schedule.command({"set": {"name": "late", "after_ms": 3_600_000}}))
        [change] = await history(schedule)
        [timer] = change.timers
        assert timer.before is None
        assert timer.after is not None
        assert timer.after - change.time > timedelta(minutes=50)


async def test_an_agent_with_dead_letters_is_erased_only_by_force(kind: Any, nodes: Nodes) -> None:
    async with entered(kind(nodes.addresses, timeout=TIMEOUT)) as client:
        timer, deadline = client.agent("acme", "timer", kind.__name__), time.monotonic() + TIMEOUT
        await done(timer.command({"after": {"ticks": 1, "note": "bill", "sink": "refusing"}}))
        while not await done(timer.dead_letters()):
            assert time.monotonic() < deadline
            await anyio.sleep(0.05)
        [effect] = [effect for change in await history(timer) for effect in change.effects]
        assert "refusing" in effect.target
        with pytest.raises(Refused, match="dead letter"):
            await done(timer.erase())
        await done(timer.erase(force=True))
        assert await done(timer.dead_letters()) == []


async def test_a_history_continues_after_an_empty_page(kind: Any) -> None:
    pages = [{"bytes": json.dumps({"changes": [], "next": cursor, "earliest": None})} for cursor in ("7", None)]
    async with connected(kind, pages) as (client, asked):
        assert await history(client.agent("acme", "counter", "c1")) == []
        assert [one.target.split("/")[-1] for one in asked] == ["history", "history?cursor=7"]


async def test_an_erase_that_has_waited_for_effects_is_not_retried_with_too_little_time(kind: Any) -> None:
    def pending(_: object) -> Any:
        time.sleep(1)
        return [429, "overloaded", 10]

    async with connected(kind, [pending, "hang"]) as (client, _):
        with pytest.raises(NotHappened):
            await done(client.agent("acme", "counter", "c1").erase(timeout=3))


@pytest.mark.parametrize("unclear", ["break", [504, "unknown_outcome"]])
async def test_an_erase_is_retried_only_if_it_has_certainly_not_run(kind: Any, unclear: Any) -> None:
    with Servers([[503, "no_leader"], unclear, {"no_content": {}}], []) as servers:
        async with entered(kind(servers.addresses, timeout=60)) as client:
            with pytest.raises(UnknownOutcome) as unknown:
                await done(client.agent("acme", "counter", "c1").erase())
            assert len(servers.asked) == 2
            await done(unknown.value.retry())
    for one in servers.asked:
        assert int(one.headers["x-timeout-ms"]) > 30_000
        assert "idempotency-key" not in one.headers
