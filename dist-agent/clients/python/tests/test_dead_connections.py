"""Tests connections that a gateway has forgotten: they stay open, but answer nothing."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress
from typing import Any

import pytest
from both import done, entered
from servers import Asked, Servers

from dist_agent import AsyncClient, Client

IDLE = 4

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("anyio_backend", ["asyncio"])]


class Gateway:
    """Answers its first requests together, so that each has its own connection. Then it forgets these connections."""

    def __init__(self) -> None:
        self._together = threading.Barrier(IDLE)
        self._forgotten: set[tuple[int, int]] = set()
        self.is_filling = True

    def __call__(self, asked: Asked) -> Any:
        if self.is_filling:
            self._forgotten.add((asked.server, asked.connection))
            self._together.wait(60)
        elif (asked.server, asked.connection) in self._forgotten:
            return "hang"
        return {"answer": 7}


async def fill(client: Any, nodes: int, gateway: Gateway) -> None:
    query = client.agent("q", "m", "k").query
    for node in range(nodes):
        client._first._usual = node
        calls = [query(1) if isinstance(client, AsyncClient) else asyncio.to_thread(query, 1) for _ in range(IDLE)]
        await asyncio.gather(*calls)
    gateway.is_filling = False


@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_a_retry_on_another_node_uses_a_new_connection(kind: Any) -> None:
    with Servers([gateway := Gateway()] * 20, [2]) as servers:
        async with entered(kind(servers.addresses[:2])) as client:
            await fill(client, 2, gateway)
            for _ in range(3):
                assert await done(client.agent("q", "m", "k").query(1, timeout=2)) == 7
    assert len(servers.asked) == 2 * IDLE + 1 + 3


async def test_the_call_after_a_cancelled_one_uses_a_new_connection() -> None:
    with Servers([gateway := Gateway()] * 20, [1, 2]) as servers:
        async with AsyncClient(servers.addresses[0]) as client:
            await fill(client, 1, gateway)
            with suppress(TimeoutError):
                await asyncio.wait_for(client.agent("q", "m", "k").query(1), 0.2)
            assert await client.agent("q", "m", "k").query(1, timeout=3) == 7
