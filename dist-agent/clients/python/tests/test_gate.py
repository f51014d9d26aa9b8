"""Tests how concurrent calls share requests: first the gate alone, with made-up times, then the clients."""

from __future__ import annotations

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import anyio
import pytest
from servers import Asked, Servers, all_keys, echo, items
from test_loops import until

from dist_agent import AsyncClient, Client, Refused
from dist_agent import _requests as requests
from dist_agent._cluster import Sending
from dist_agent._core import Answer, FirstNodes, Lost, Send
from dist_agent._gate import MAX_OPEN_REQUESTS, MAX_RECENT_REQUESTS, RECENT, Flight, Gate, Ticket

BACKENDS = pytest.mark.parametrize("backend", ["asyncio", "trio"])
OK = Answer(200, b'{"reply":1}')
REFUSED = Lost("refused", was_sent=False)


def enter(gate: Gate, count: int, now: float = 0, *, quota: str = "q", timeout: float = 4, body: Any = 1) -> Any:
    """Returns the tickets of new commands. Without a quota, the tickets are queries."""
    path = requests.agent_path(quota or "q", "counter", "c")
    request = requests.command(path, body, "k") if quota else requests.query(path, body)
    tickets = [Ticket(Sending(request, None, 0, 0, 60), Send(0, 0, timeout), now + timeout, now) for _ in range(count)]
    for ticket in tickets:
        gate.enter(ticket, now)
    return tickets


def flights(tickets: list[Ticket]) -> list[Flight]:
    return [ticket.to_send for ticket in tickets if ticket.to_send is not None]


def sizes(tickets: list[Ticket]) -> list[int]:
    return [len(flight.tickets) for flight in flights(tickets)]


def test_slow_requests_delay_a_command_only_briefly_and_the_commands_in_flight_are_bounded() -> None:
    gate = Gate(FirstNodes(1))
    tickets = enter(gate, 2_000)
    assert sizes(tickets) == [1] * 4
    assert sizes(enter(gate, 1, quota="other")) == [1]
    assert tickets[4].check_at == RECENT
    gate.check(tickets[4], RECENT)
    assert sizes(tickets) == [1] * 4 + [256] * 4
    gate.leave(tickets[-1], 1)
    assert sum(sizes(tickets)) == 1_028


def test_a_batch_has_similar_timeouts_and_fits_into_a_request() -> None:
    gate = Gate(FirstNodes(1))
    first = enter(gate, 4)
    mixed = [ticket for timeout in (4, 0.5, 3, 0.4) for ticket in enter(gate, 1, timeout=timeout)]
    large = enter(gate, 100, timeout=60, body="x" * 50_000)
    for flight in flights(first):
        gate.land(flight, OK, 0.01)
    assert [(len(one.tickets), one.end) for one in flights(mixed)] == [(2, 3), (2, 0.4)]
    assert [1_000_000 < len(one.request(0)[0].request.body or b"") <= 1 << 20 for one in flights(large)] == [True] * 2


def test_a_waiting_call_is_not_sent_without_enough_time() -> None:
    gate = Gate(FirstNodes(1))
    first = enter(gate, MAX_OPEN_REQUESTS, quota="")
    expired, late, patient, last = (enter(gate, 1, quota="", timeout=timeout)[0] for timeout in (0.1, 0.5, 4, 4))
    gate.check(expired, 0.1)
    gate.land(flights(first)[0], OK, 0.3)
    gate.check(late, 0.5)
    assert [isinstance(one.result, Lost) and not one.result.was_sent for one in (expired, late)] == [True] * 2
    assert [one.sending.attempts for one in (expired, late, patient, last)] == [0, 0, 1, 0]


def test_a_call_keeps_its_place_while_the_node_answers_and_overdue_requests_still_count() -> None:
    gate = Gate(FirstNodes(1))
    tickets = enter(gate, MAX_OPEN_REQUESTS + 3, quota="")
    for ticket in tickets:
        ticket.deadline = 10
    gate.land(flights(tickets)[0], OK, 3)
    for ticket in tickets:
        gate.check(ticket, 5)
    assert [ticket.is_queued for ticket in tickets[-3:]] == [False, True, True]
    gate.check(tickets[-1], 7)
    assert isinstance(tickets[-1].result, Lost)


def test_waiting_calls_leave_a_silent_node() -> None:
    gate = Gate(FirstNodes(2))
    tickets = enter(gate, 100, quota="", timeout=8)
    gate.land(flights(tickets)[0], Lost("silent", was_sent=True), 4)
    assert {one.result for one in tickets[MAX_OPEN_REQUESTS:]} == {Lost("silent", was_sent=False)}


@pytest.mark.parametrize(("failure", "most"), [(REFUSED, 11), (Answer(503), 80), (Answer(429), 80)])
def test_the_requests_to_a_failing_node_do_not_grow_with_the_calls(failure: Answer | Lost, most: int) -> None:
    gate, sent, tickets = Gate(FirstNodes(1)), 0, []
    for millisecond in range(1_000):
        now = millisecond / 1000
        tickets += enter(gate, 2, now)
        for ticket in tickets:
            gate.check(ticket, now)
        while started := flights(tickets):
            gate.land(started[0], failure, now)
            sent += 1
        tickets = [ticket for ticket in tickets if ticket.result is None]
    assert most / 2 <= sent <= most
    assert len(tickets) <= 2 * RECENT * 1000 + 2


def burst(address: str, count: int, backend: str) -> list[Any]:
    """Sends the commands 0 to `count - 1` at the same time, and returns their replies or refusals."""
    results: list[Any] = [None] * count

    async def main() -> None:
        async def one(number: int) -> None:
            try:
                results[number] = await client.agent("acme", "counter", "c/1").command(number)
            except Refused as error:
                results[number] = error.code

        async with AsyncClient(address, timeout=600) as client, anyio.create_task_group() as tasks:
            for number in range(count):
                tasks.start_soon(one, number)

    anyio.run(main, backend=backend)
    return results


@BACKENDS
def test_concurrent_commands_share_requests_and_keep_their_keys_and_errors(backend: str) -> None:
    seen: set[int] = set()

    def answer(asked: Asked) -> Any:
        if asked.target.endswith("/command"):
            return echo(asked)
        body, results = json.loads(asked.body), []
        assert (asked.target, body["ordered"], body["commands"][0]["key"]) == ("POST /v1/agents/acme", False, "c/1")
        for number in (item["command"] for item in body["commands"]):
            if number == 500:
                results.append({"status": 403, "error": "forbidden", "message": ""})
            elif number % 2 and number not in seen:
                results.append({"status": 429, "error": "overloaded", "message": "", "retry_after_ms": 20})
            else:
                results.append({"reply": number})
            seen.add(number)
        return {"results": results}

    with Servers([answer] * 1_000, [1, 2]) as servers:
        assert burst(servers.addresses[0], 1_000, backend) == [*range(500), "forbidden", *range(501, 1_000)]
    assert len(servers.asked) <= 50
    pairs = {(item["command"], item["idempotency_key"]) for asked in servers.asked for item in items(asked)}
    assert len(pairs) == len({*all_keys(servers.asked)}) == 1_000 < len(all_keys(servers.asked))


@pytest.mark.parametrize("refusal", [[403, "forbidden"], [405, None], [413, None]])
def test_the_commands_of_a_refused_batch_are_sent_alone(refusal: list[Any]) -> None:
    def answer(asked: Asked) -> Any:
        return echo(asked) if asked.target.endswith("/command") else refusal

    with Servers([answer] * 100, [1, 2]) as servers:
        assert burst(servers.addresses[0], 30, "asyncio") == list(range(30))
    assert len(servers.asked) > len({*all_keys(servers.asked)}) == 30


@BACKENDS
def test_a_cancelled_call_leaves_its_batch_to_the_others(backend: str) -> None:
    released, replies = threading.Event(), []

    def answer(asked: Asked) -> Any:
        released.wait()
        return echo(asked)

    async def main() -> None:
        scopes = [anyio.CancelScope() for _ in range(20)]

        async def one(number: int) -> None:
            with scopes[number]:
                replies.append(await client.agent("acme", "counter", "c").command(number))

        async with AsyncClient(servers.addresses[0], timeout=600) as client, anyio.create_task_group() as tasks:
            for number in range(20):
                tasks.start_soon(one, number)
            await anyio.to_thread.run_sync(until, lambda: len(all_keys(servers.asked)) == 20)
            cancelled = max(map(items, servers.asked), key=len)[0]["command"]
            scopes[cancelled].cancel()
            await anyio.to_thread.run_sync(until, lambda: scopes[cancelled].cancelled_caught)
            released.set()
        assert sorted([*replies, cancelled]) == list(range(20))

    with Servers([answer] * 20, [1, 2]) as servers:
        anyio.run(main, backend=backend)
    assert len(servers.asked) < len(all_keys(servers.asked)) == 20


def test_threads_share_requests() -> None:
    released, count = threading.Event(), 2 * MAX_OPEN_REQUESTS

    def answer(asked: Asked) -> Any:
        released.wait()
        return echo(asked)

    def entered() -> int:
        return len(client._own.connections._threads)

    with Servers([answer] * count, [1, 2]) as servers, Client(servers.addresses[0], timeout=600) as client:
        with ThreadPoolExecutor(count) as threads:
            replies = threads.map(client.agent("acme", "counter", "c").command, range(count))
            until(lambda: entered() == count)
            released.set()
        assert list(replies) == list(range(count))
    assert MAX_RECENT_REQUESTS <= len(servers.asked) < count


def test_streams_take_no_request_and_stay_out_of_the_pool() -> None:
    count = MAX_OPEN_REQUESTS + 1

    async def main() -> None:
        async with AsyncClient(servers.addresses[0], timeout=600) as client:
            agent = client.agent("acme", "topic", "t")
            listeners = [await agent.listen() for _ in range(count)]
            assert await agent.command(7) == 7
            assert len((await client._connections())._pools[0]._open) == 1
        await asyncio.to_thread(until, lambda: all(one.closed.is_set() for one in servers.asked[:count]))
        for listener in listeners:
            await listener.aclose()

    stream = {"stream": "event: ready\nid: 1\ndata: {}\n\n", "stays_open": True}
    with Servers([*[stream] * count, echo], [1, 2]) as servers:
        asyncio.run(main())
