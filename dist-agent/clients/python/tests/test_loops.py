"""Tests one `AsyncClient` in several event loops, clients that are closed during a call, and cancelled calls."""

from __future__ import annotations

import asyncio
import gc
import json
import threading
from collections.abc import Awaitable, Callable
from typing import Any

import anyio
import pytest
from servers import Servers, all_keys, echo

from dist_agent import AsyncClient, Client, NotHappened, UnknownOutcome
from dist_agent._core import Names, Serial
from dist_agent._requests import command


def until(condition: Callable[[], Any]) -> None:
    """Blocks until the condition is true, and fails after about 10 s. Call this outside the event loop's thread."""
    end = threading.Event()
    for _ in range(2_000):
        if condition():
            return
        end.wait(0.005)
    raise AssertionError("the condition was still false after 10 s")


def keys(servers: Servers) -> list[str]:
    return [one.headers["idempotency-key"] for one in servers.asked]


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_each_event_loop_has_its_own_connections_and_closes_them(backend: str) -> None:
    with Servers([{"reply": number} for number in range(60)], []) as servers:
        client = AsyncClient(servers.addresses[0])
        agent = client.agent("acme", "counter", "c1")
        opened = []

        async def two() -> list[Any]:
            replies: list[Any] = []

            async def one() -> None:
                replies.append(await agent.command({"add": 1}))

            async with anyio.create_task_group() as tasks:
                tasks.start_soon(one)
                tasks.start_soon(one)
            opened.append(await client._connections())
            return replies

        replies = [reply for _ in range(30) for reply in anyio.run(two, backend=backend)]
        assert sorted(replies) == list(range(60))
        assert len({*keys(servers)}) == 60
        assert len({*map(id, opened)}) == 30
        assert all(connections.is_closed for connections in opened)
        assert len(client._own.connections) == 1


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_connections_are_dropped_if_their_loop_is_closed_without_a_shutdown() -> None:
    with Servers([{"reply": number} for number in range(10)], []) as servers:
        client = AsyncClient(servers.addresses[0])
        agent = client.agent("acme", "counter", "c1")
        for number in range(10):
            loop = asyncio.new_event_loop()
            assert loop.run_until_complete(agent.command({"add": 1})) == number
            loop.close()
        assert len(client._own.connections) == 1
        # Collect the leaked sockets now, so that their warnings do not appear in another test.
        gc.collect()


def test_loops_of_several_threads_use_one_client_at_the_same_time() -> None:
    with Servers([echo] * 200, []) as servers:
        agent = AsyncClient(servers.addresses, timeout=60).agent("acme", "counter", "c1")
        errors: list[BaseException] = []

        async def crowd() -> None:
            await asyncio.gather(*(agent.command(None) for _ in range(10)))

        def loops() -> None:
            try:
                for _ in range(5):
                    asyncio.run(crowd())
            except BaseException as error:
                errors.append(error)

        threads = [threading.Thread(target=loops) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert errors == []
        assert len({*all_keys(servers.asked)}) == len(all_keys(servers.asked)) == 200


def test_retry_works_in_another_event_loop() -> None:
    overloaded = [429, "overloaded", 60_000]
    with Servers(["break", *[overloaded] * 5, {"reply": 1}], []) as servers:
        agent = AsyncClient(servers.addresses).agent("acme", "counter", "c1")

        async def fail() -> UnknownOutcome:
            with pytest.raises(UnknownOutcome) as unknown:
                await agent.command({"add": 1})
            return unknown.value

        async def retry(unknown: UnknownOutcome) -> Any:
            return await unknown.retry()

        assert asyncio.run(retry(asyncio.run(fail()))) == 1
        assert len({*keys(servers)}) == 1


def test_calls_in_flight_report_their_outcome_when_the_client_is_closed() -> None:
    with Servers(["hang", "hang"], []) as servers:

        async def main() -> None:
            client = AsyncClient(servers.addresses, timeout=60)
            agent = client.agent("acme", "counter", "c1")
            changing, reading = (asyncio.create_task(_ended(call)) for call in (agent.command(1), agent.query(1)))
            await asyncio.to_thread(until, lambda: len(servers.asked) == 2)
            await client.aclose()
            unknown, not_happened = await changing, await reading
            assert isinstance(unknown, UnknownOutcome)
            assert isinstance(not_happened, NotHappened)
            with pytest.raises(UnknownOutcome, match="closed"):
                await unknown.retry()
            with pytest.raises(RuntimeError, match="closed"):
                await agent.command(1)

        asyncio.run(main())


async def _ended(call: Awaitable[Any]) -> BaseException | None:
    try:
        await call
    except Exception as error:
        return error
    return None


def test_a_call_reports_its_outcome_when_another_thread_closes_the_client() -> None:
    with Servers(["break", [429, "rate_limited", 300]], []) as servers:
        client = Client(servers.addresses, timeout=60)
        agent = client.agent("acme", "counter", "c1")

        def close() -> None:
            until(lambda: len(servers.asked) == 2)
            client.close()

        closing = threading.Thread(target=close)
        closing.start()
        with pytest.raises(UnknownOutcome, match="closed"):
            agent.command({"add": 1})
        closing.join()
        with pytest.raises(RuntimeError, match="closed"):
            agent.command({"add": 1})


def test_the_idempotency_key_of_a_cancelled_command_is_never_reused() -> None:
    with Servers(["hang", {"reply": None}, "hang", {"reply": None}], []) as servers:
        agent = AsyncClient(servers.addresses[0], timeout=60).agent("acme", "counter", "c1")

        async def cancel() -> None:
            cancelled = asyncio.create_task(agent.command("cancelled"))
            await asyncio.to_thread(until, lambda: servers.asked)
            cancelled.cancel()
            with pytest.raises(asyncio.CancelledError):
                await cancelled
            await agent.command("next")

        async def end_early() -> None:
            # The loop shuts down while this task is still running, and cancels the task.
            asyncio.create_task(agent.command("ended"))  # noqa: RUF006
            await asyncio.to_thread(until, lambda: len(servers.asked) == 3)

        asyncio.run(cancel())
        asyncio.run(end_early())
        asyncio.run(_ended(agent.command("last")))
        assert len({*keys(servers)}) == len(servers.asked) == 4


def test_commands_may_end_and_start_while_the_same_thread_generates_a_key() -> None:
    # The garbage collector can cause this: it may run at any time, and finalizes commands whose loops were closed. A
    # finalizer may also send a new command.
    client = AsyncClient("http://127.0.0.1:9")

    def prepare() -> Serial:
        serial = client._prepare(command("/", 1, None), None).serial
        assert serial is not None
        return serial

    def new_name() -> str:
        name = names.pop()
        if name == "outer":
            ended.interrupt()
            keys.append(prepare().key)
        return name

    keys: list[str] = []
    ended, names = prepare(), ["inner", "outer"]
    client._own.names = Names(new_name)
    taking = threading.Thread(target=lambda: keys.append(prepare().key), daemon=True)
    taking.start()
    taking.join(10)
    assert keys == ["_auto7_inner:100", "_auto7_outer:100"]


RESERVED: dict[str, Any] = {"reply": {"reserved": {"left": {}}}}


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize(
    ("when", "expected"),
    [
        ("working", {"release": {"hold": "h"}}),
        ("settling", {"settle": {"hold": "h", "units": {"tokens": 7}}}),
        ("leaving", {"settle": {"hold": "h"}}),
    ],
)
def test_a_cancelled_block_still_closes_its_hold(backend: str, when: str, expected: Any) -> None:
    async def main() -> None:
        budget = AsyncClient(servers.addresses[0]).budget("default", "acme")
        with anyio.CancelScope() as scope:
            async with budget.reserve({"tokens": 9}, hold="h") as hold:
                scope.cancel()
                if when == "working":
                    await anyio.sleep_forever()
                if when == "settling":
                    await hold.settle({"tokens": 7})
        assert scope.cancelled_caught

    with Servers([RESERVED], [1, 2]) as servers:
        anyio.run(main, backend=backend)
        assert [json.loads(one.body) for one in servers.asked[1:]] == [expected]


def test_a_task_that_is_cancelled_during_settle_repeats_it_with_the_same_key() -> None:
    async def main() -> None:
        budget = AsyncClient(servers.addresses[0], timeout=60).budget("default", "acme")

        async def use() -> None:
            async with await asyncio.create_task(budget.reserve({"tokens": 9})) as hold:
                await hold.settle({"tokens": 7})

        task = asyncio.create_task(use())
        await asyncio.to_thread(until, lambda: len(servers.asked) == 2)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    with Servers([RESERVED, "hang", {"reply": {"settled": {"left": {}}}}], [1, 2]) as servers:
        asyncio.run(main())
        _, first, again = [(one.body, one.headers["idempotency-key"]) for one in servers.asked]
        assert first == again
