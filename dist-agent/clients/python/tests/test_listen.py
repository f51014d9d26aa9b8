"""Tests how listeners end and reconnect, on fake nodes. `cases.json` has the cases that all clients share."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import anyio
import pytest
from both import connected, done, entered
from servers import Asked, Servers

from dist_agent import AsyncClient, Client, Message, Missed, _network
from dist_agent._requests import Messages, Ready

DEADLINE = 20
"""How long a test waits for a condition, in seconds. It is less than the idle timeout of a stream."""

BOTH_CLIENTS = pytest.mark.parametrize("kind", [Client, AsyncClient])

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


def stream(after: int, *numbers: int) -> dict[str, Any]:
    """Returns a stream that stays open. Each message is a number, and has the position `a-NUMBER`."""
    messages = "".join(f"id: a-{number}\ndata: {number}\n\n" for number in numbers)
    return {"stream": f"event: ready\nid: a-{after}\ndata: {{}}\n\n{messages}", "stays_open": True}


async def take(listener: Any) -> Any:
    """Returns the next item, or `None` at the end."""
    return next(listener, None) if isinstance(listener, Iterator) else await anext(listener, None)


async def is_closed(asked: Asked) -> bool:
    return await anyio.to_thread.run_sync(asked.closed.wait, DEADLINE)


def test_messages_are_parsed_with_any_chunk_size() -> None:
    events = 'event: ready\nid: 0\ndata: {}\n\n:\n\nid: 1\ndata: "é:"\n\nevent: missed\nid: 5\ndata: {}\n\n'.encode()
    for size in range(1, len(events)):
        parser = Messages(None)
        found = [item for at in range(0, len(events), size) for item in parser.read(events[at : at + size])]
        assert found == [Ready("0"), Message("é:", "1"), Missed("5")]


@BOTH_CLIENTS
@pytest.mark.parametrize("count", [0, 1])
async def test_closing_ends_the_connection_and_keeps_the_position_of_the_last_item(kind: Any, count: int) -> None:
    async with connected(kind, [stream(0, 1, 2)]) as (client, asked):
        async with entered(await done(client.agent("acme", "log", "l1").listen())) as listener:
            for _ in range(count):
                await take(listener)
        assert await is_closed(asked[0])
        assert (await take(listener), listener.position, len(asked)) == (None, f"a-{count}", 1)


@BOTH_CLIENTS
async def test_a_silent_stream_is_replaced(kind: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_network, "WATCH_IDLE_TIMEOUT", 0.5)
    async with (
        connected(kind, [stream(0, 1), stream(1, 2)]) as (client, asked),
        entered(await done(client.agent("acme", "log", "l1").listen())) as listener,
    ):
        assert [await take(listener), await take(listener)] == [Message(1, "a-1"), Message(2, "a-2")]
        assert asked[1].target.endswith("?after=a-1")
        assert await is_closed(asked[0])


@pytest.mark.parametrize("second", [stream(1), [429, "overloaded", 60_000]], ids=["reading", "pausing"])
def test_closing_ends_the_wait_of_another_thread(second: Any) -> None:
    answers = [stream(0, 1) | {"stays_open": False}, second]
    with ThreadPoolExecutor() as threads, Servers(answers, [1, 2]) as servers, Client(servers.addresses[0]) as client:
        listener = client.agent("acme", "log", "l1").listen()
        items = threads.submit(lambda: list(listener))
        deadline = time.monotonic() + DEADLINE
        while len(servers.asked) < 2 and time.monotonic() < deadline:
            time.sleep(0.01)
        listener.close()
        assert items.result(DEADLINE) == [Message(1, "a-1")]
        assert len(servers.asked) == 2
        assert isinstance(second, list) or servers.asked[1].closed.wait(DEADLINE)


async def test_closing_ends_the_wait_of_another_task() -> None:
    async with connected(AsyncClient, [stream(0)]) as (client, asked):
        listener = await client.agent("acme", "log", "l1").listen()
        waiting = asyncio.create_task(take(listener))
        await anyio.wait_all_tasks_blocked()
        with pytest.raises(RuntimeError, match="once in each task"):
            await take(listener)
        await listener.aclose()
        assert await asyncio.wait_for(waiting, DEADLINE) is None
        assert await is_closed(asked[0])


@pytest.mark.parametrize("limit", [asyncio.timeout, anyio.fail_after])
async def test_a_cancelled_wait_ends_the_connection_and_loses_no_message(limit: Any) -> None:
    async with (
        connected(AsyncClient, [stream(0, 1), stream(1, 2)]) as (client, asked),
        await client.agent("acme", "log", "l1").listen() as listener,
    ):
        assert await take(listener) == Message(1, "a-1")
        with pytest.raises(TimeoutError):
            async with entered(limit(0.01)):
                await take(listener)
        assert await is_closed(asked[0])
        assert await take(listener) == Message(2, "a-2")
        assert asked[1].target.endswith("?after=a-1")


async def test_a_cancelled_block_ends_the_connection() -> None:
    async with connected(AsyncClient, [stream(0)]) as (client, asked):
        with anyio.CancelScope() as scope:
            async with await client.agent("acme", "log", "l1").listen():
                scope.cancel()
                await anyio.sleep_forever()
        assert await is_closed(asked[0])
