"""Tests reads that may be old on fake nodes, with both clients."""

from __future__ import annotations

from typing import Any

import pytest
from both import BOTH, connected, done, entered
from servers import Servers

from dist_agent import NotFound

pytestmark = BOTH

VALUE = {"bytes": "new", "etag": '"1"'}


async def test_the_age_is_checked_and_sent_in_milliseconds(kind: Any) -> None:
    async with connected(kind, [VALUE, {"answer": 1}, VALUE, VALUE]) as (client, asked):
        orders, agent = client.keyspace("orders"), client.agent("acme", "counter", "c1")
        for wrong in (-1, 86_401, float("nan"), float("inf")):
            with pytest.raises(ValueError, match="0 to 24 hours"):
                await done(orders.get("o-17", max_age=wrong))
        await done(orders.get("o-17", max_age=5))
        await done(agent.query("get", max_age=0.25))
        await done(orders.get("o-17", max_age=0))
        await done(orders.get("o-17"))
        assert [one.headers.get("x-max-age-ms") for one in asked] == ["5000", "250", None, None]


async def test_reads_that_may_be_old_stay_with_one_node_until_it_fails(kind: Any) -> None:
    busy, missing = [503, "no_leader"], [404, "key_not_found"]
    with Servers([VALUE, busy, VALUE, VALUE, busy, busy, missing, VALUE], []) as servers:
        async with entered(kind(servers.addresses)) as client:
            orders = client.keyspace("orders")
            await done(orders.get("o-17", max_age=5))
            # This read moves on to the second node. The next read with `max_age` must stay on its own node.
            await done(orders.get("o-17"))
            await done(orders.get("o-17", max_age=5))
            with pytest.raises(NotFound):
                await done(orders.get("o-17", max_age=5))
            await done(orders.get("o-17", max_age=5))
    asked = [one.server for one in servers.asked]
    nodes = list(dict.fromkeys(asked))
    assert [nodes.index(server) for server in asked] == [0, 0, 1, 0, 0, 1, 2, 2]
