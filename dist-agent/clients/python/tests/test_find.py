"""Tests searches in indexes, on fake and real nodes, with both clients."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from both import BOTH, connected, done, entered
from test_nodes import PROGRAM, TIMEOUT, Nodes
from test_refusals import each

from dist_agent import NotFound, NotHappened, Refused

pytestmark = BOTH

INDEX = ("acme", "order", "by_customer")


@pytest.fixture(scope="module")
def nodes() -> Iterator[Nodes]:
    if not PROGRAM:
        pytest.skip("DIST_AGENT_PROGRAM is not set")
    nodes = Nodes(program=str(Path(PROGRAM).parent / "examples/refusing"))
    yield nodes
    nodes.stop()


async def test_an_index_is_searched_paged_and_counted(kind: Any, nodes: Nodes) -> None:
    customer, large = f"zoë/{kind.__name__}", 2**63 + 1
    async with entered(kind(nodes.addresses, timeout=TIMEOUT)) as client:

        async def times(**search: Any) -> list[int]:
            return [row.value[1] async for row in each(client.find(*INDEX, prefix=[customer], **search))]

        for placed in (1, 2, large, 3):
            order = client.agent("acme", "order", f"{customer}/{placed}")
            await done(order.command({"place": {"customer": customer, "placed": placed, "events": []}}))
        await done(order.command({"pay": {}}))
        assert await times(from_=2, before=large) == [2, 3]
        assert await times(after=2, to=large, allow_incomplete=True) == [3, large]
        assert await times(reverse=True, limit=3) == [large, 3, 2]
        page = await done(client.find_page(*INDEX, prefix=(customer,), reverse=True, query={"receipt": {}}, limit=2))
        rows = [(row.key, row.answer, row.error, row.refusal) for row in page.agents]
        assert rows == [(f"{customer}/{large}", None, "refused", "unpaid"), (f"{customer}/3", 3, None, None)]
        assert await times(reverse=True, cursor=page.next) == [2, 1]
        assert await done(client.count(*INDEX, prefix=[customer], after=1)) == 3
        with pytest.raises(NotFound, match="by_customer"):
            await done(client.count("acme", "order", "paid"))
        for wrong in ("before", "cursor", "befor"):
            with pytest.raises(Refused, match="invalid_request"):
                await times(**{wrong: "?"})


async def test_a_search_continues_after_failures_and_empty_pages_until_its_limit(kind: Any) -> None:
    def page(rows: int, cursor: str) -> object:
        return {"agents": [{"key": "k", "value": 1}] * rows, "next": cursor}

    answers = [page(0, "a"), "break", [503, "index_building"], page(1000, "b"), page(2, "c")]
    async with connected(kind, answers) as (client, asked):
        assert len([row async for row in each(client.find(*INDEX, from_=0, limit=1002))]) == 1002
    expected = ["limit=1000", *["cursor=a&limit=1000"] * 3, "cursor=b&limit=2"]
    assert [one.target.split("?")[1] for one in asked] == expected
    assert all(json.loads(one.body) == {"from": 0} and "idempotency-key" not in one.headers for one in asked)


async def test_a_count_adds_each_page_once(kind: Any) -> None:
    async with connected(kind, [{"count": 5, "next": "a"}, "break", {"count": 2}]) as (client, asked):
        assert await done(client.count(*INDEX)) == 7
    assert asked[-1].target == "POST /v1/find/acme/order/by_customer/count?cursor=a"


async def test_a_later_failure_does_not_hide_that_the_index_is_being_built(kind: Any) -> None:
    async with connected(kind, [[503, "index_building"], [504, "timeout", 60_000]]) as (client, _):
        with pytest.raises(NotHappened, match="index_building"):
            await done(client.count(*INDEX))
