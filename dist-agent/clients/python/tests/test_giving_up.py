"""Tests callers that time out or are cancelled, on fake nodes."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Awaitable, Callable
from typing import Any

import anyio
import pytest
from servers import Servers
from test_budget import bodies, keys, reply, verbs
from test_loops import until

from dist_agent import AsyncClient, Client, HoldEnded, UnknownOutcome

BACKENDS = pytest.mark.parametrize("backend", ["asyncio", "trio"])
REFUSED = {"reply": {"refused": {"limit": "tokens", "retry_after_ms": None}}}


def order(servers: Servers) -> list[int]:
    """Returns the node of each request. The nodes are numbered in the order of their first requests."""
    asked = [one.server for one in servers.asked]
    return [list(dict.fromkeys(asked)).index(server) for server in asked]


async def cancel(servers: Servers, call: Callable[[], Awaitable[object]]) -> None:
    """Starts a call, and cancels it when its request has arrived."""

    async def run() -> None:
        await call()

    before = len(servers.asked)
    async with anyio.create_task_group() as group:
        group.start_soon(run)
        await anyio.to_thread.run_sync(until, lambda: len(servers.asked) > before)
        group.cancel_scope.cancel()


def test_a_short_timeout_leaves_a_silent_node() -> None:
    with Servers(["hang", "hang", {"reply": 1}], []) as servers, Client(servers.addresses) as client:
        agent = client.agent("acme", "counter", "c1")
        with pytest.raises(UnknownOutcome):
            agent.command("one attempt", timeout=0.5)
        assert agent.command("two attempts", timeout=2) == 1
        assert order(servers) == [0, 1, 2]


def test_cancelled_calls_leave_a_silent_node() -> None:
    async def main() -> None:
        agent = AsyncClient(servers.addresses).agent("acme", "counter", "c1")
        await agent.query("get", max_age=5)
        await cancel(servers, lambda: agent.command("add"))
        await cancel(servers, agent.listen)
        await cancel(servers, lambda: agent.command("add"))
        for _ in range(3):
            await cancel(servers, lambda: agent.query("get", max_age=5))

    with Servers([{"answer": 1}, *["hang"] * 6], []) as servers:
        asyncio.run(main())
        assert order(servers) == [0, 0, 1, 2, 0, 0, 1]


@BACKENDS
@pytest.mark.parametrize(
    ("name", "answer", "then"),
    [(None, reply("reserved"), ["reserve", "release"]), (None, REFUSED, ["reserve"]), ("seat", None, [])],
)
def test_a_cancelled_reserve_is_finished_and_released(
    backend: str, name: str | None, answer: Any, then: list[str]
) -> None:
    async def main() -> None:
        async with AsyncClient(servers.addresses[0]) as client:
            await cancel(servers, lambda: client.budget("default", "acme").reserve({"tokens": 9}, hold=name))

    with Servers(["hang", answer, reply("released")], [1, 2]) as servers:
        anyio.run(main, backend=backend)
        assert verbs(servers.asked) == ["reserve", *then]
        assert len({*keys(servers.asked[:2])}) == 1
        assert len({content["hold"] for body in bodies(servers.asked) for content in body.values()}) == 1


def test_an_interrupted_or_late_reserve_is_released() -> None:
    def interrupt(thread: int) -> None:
        until(lambda: servers.asked)
        signal.pthread_kill(thread, signal.SIGUSR1)

    rest = [reply("reserved"), reply("released")]
    with Servers(["hang", *rest, "break", *rest], [1, 2]) as servers, Client(servers.addresses[0]) as client:
        budget, before = client.budget("default", "acme"), signal.signal(signal.SIGUSR1, signal.default_int_handler)
        try:
            threading.Thread(target=interrupt, args=[threading.get_ident()]).start()
            with pytest.raises(KeyboardInterrupt):
                budget.reserve({"tokens": 9})
        finally:
            signal.signal(signal.SIGUSR1, before)
        with pytest.raises(HoldEnded):
            budget.reserve({"tokens": 9}, seconds=0.001, at_end="charge")
        assert verbs(servers.asked) == ["reserve", "reserve", "release"] * 2


@BACKENDS
def test_a_cancelled_block_is_charged_its_recorded_units(backend: str) -> None:
    async def main() -> None:
        with anyio.CancelScope() as scope:
            async with AsyncClient(servers.addresses[0]).budget("default", "acme").hold("h") as hold:
                hold.record({"input": 3, "output": 1})
                hold.record({"output": 9})
                with pytest.raises(ValueError, match="at least 0"):
                    hold.record({"output": -1})
                scope.cancel()
                await anyio.sleep_forever()

    with Servers([reply("settled")], [1, 2]) as servers:
        anyio.run(main, backend=backend)
        assert bodies(servers.asked) == [{"settle": {"hold": "h", "units": {"input": 3, "output": 9}}}]
