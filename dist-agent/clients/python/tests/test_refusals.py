"""Tests the refusals of methods on real nodes, with both clients."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from both import BOTH, done, entered
from test_nodes import PROGRAM, TIMEOUT, Nodes

from dist_agent import Refused

pytestmark = [*BOTH, pytest.mark.skipif(not PROGRAM, reason="DIST_AGENT_PROGRAM is not set")]

OPEN = {"open": {"item": "tea", "count": 3}}
COUNT = {"count": {"item": "tea"}}


@pytest.fixture(scope="module")
def nodes() -> Iterator[Nodes]:
    nodes = Nodes(program=str(Path(PROGRAM).parent / "examples/refusing"))
    yield nodes
    nodes.stop()


def sell(count: int) -> object:
    return {"sell": {"item": "tea", "count": count}}


async def each(items: Any) -> AsyncIterator[Any]:
    if hasattr(items, "__aiter__"):
        async for item in items:
            yield item
    else:
        for item in items:
            yield item


async def test_each_command_gets_its_own_refusal(kind: Any, nodes: Nodes) -> None:
    async with entered(kind(nodes.addresses, timeout=TIMEOUT)) as client:
        shop = client.agent("acme", "shop", key := uuid.uuid4().hex)
        await done(shop.command(OPEN))

        async def refused(missing: int) -> None:
            with pytest.raises(Refused) as raised:
                await done(await asyncio.to_thread(shop.command, sell(3 + missing)))
            assert (raised.value.code, raised.value.refusal) == ("refused", {"too_few": {"missing": missing}})

        await refused(1)
        # The client batches concurrent commands.
        await asyncio.gather(*(refused(2**60 + number) for number in range(200)))
        first, second = await done(client.commands("acme", [("shop", key, sell(5)), ("shop", key, sell(1))]))
        assert (first.refusal, second) == ({"too_few": {"missing": 2}}, 2)


async def test_queries_and_watches_report_refusals(kind: Any, nodes: Nodes) -> None:
    async with entered(kind(nodes.addresses, timeout=TIMEOUT)) as client:
        shop = client.agent("acme", "shop", key := uuid.uuid4().hex)
        await done(shop.command(OPEN))
        cases = [(COUNT, {"unknown": "tea"}), ({"check": {"item": "tea"}}, None)]
        watches = [each(shop.watch(query)) for query, _ in cases]
        assert [(await anext(watch)).answer for watch in watches] == [3, None]
        await done(shop.command(sell(3)))
        for watch, (query, refusal) in zip(watches, cases, strict=True):
            with pytest.raises(Refused) as watched:
                await anext(watch)
            with pytest.raises(Refused) as asked:
                await done(shop.query(query))
            [row] = [row async for row in each(client.query_all("acme", "shop", query)) if row.key == key]
            assert watched.value.code == asked.value.code == row.error == "refused"
            assert watched.value.refusal == asked.value.refusal == row.refusal == refusal
