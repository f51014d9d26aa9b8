"""Tests the options and headers of writes on fake nodes, with both clients."""

from __future__ import annotations

import time
from typing import Any

import pytest
from both import BOTH, UNKNOWN, connected, done

from dist_agent import NotFound, NotHappened, Refused, UnknownOutcome

pytestmark = BOTH


async def test_no_request_forgets_refusals_by_default(kind: Any) -> None:
    answers = ["break", {"reply": 1}, {"reply": 2}, {"answer": 2}, {"etag": '"8"'}]
    async with connected(kind, answers) as (client, asked):
        agent = client.agent("acme", "counter", "c1")
        await done(agent.command({"add": 1}))
        await done(agent.command({"add": 1}, key="order-4711"))
        await done(agent.query("get"))
        await done(client.keyspace("orders").put("o-17", "paid"))
        assert [one.headers.get("idempotency-refusals") for one in asked] == [None] * 5


async def test_a_remembered_refusal_without_its_text_settles_a_lost_answer(kind: Any) -> None:
    gone = {"with_status": 409, "bytes": '{"error": "refused", "message": "its text is gone", "remembered": true}'}
    async with connected(kind, ["break", gone]) as (client, _):
        with pytest.raises(Refused) as raised:
            await done(client.agent("acme", "account", "ann").command("withdraw"))
    assert (raised.value.refusal, raised.value.is_refusal_lost, raised.value.is_remembered) == (None, True, True)


@pytest.mark.parametrize(("keep", "last_retry"), [(60, 30), (600, 540), (7_776_000, 7_775_940)])
async def test_retry_ends_before_keep(kind: Any, keep: int, last_retry: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async with connected(kind, [*UNKNOWN, {"reply": 1}]) as (client, asked):
        began = time.time()
        with pytest.raises(UnknownOutcome) as unknown:
            await done(client.agent("acme", "counter", "c1").command({"add": 1}, key="order-4711", keep=keep))
        monkeypatch.setattr(time, "time", lambda: began + last_retry + 5)
        with pytest.raises(ValueError, match="twice"):
            await done(unknown.value.retry())
        monkeypatch.setattr(time, "time", lambda: began + last_retry - 5)
        assert await done(unknown.value.retry()) == 1
        assert [one.headers["idempotency-keep-ms"] for one in asked] == [f"{keep}000"] * 3


async def test_an_invalid_keep_is_refused_before_it_is_sent(kind: Any) -> None:
    async with connected(kind, []) as (client, asked):
        agent = client.agent("acme", "counter", "c1")
        with pytest.raises(ValueError, match="pass `key`, too"):
            await done(agent.command(1, keep=600))
        for keep in (0, 59.9, 90 * 86_400 + 1, float("nan")):
            with pytest.raises(ValueError, match="1 minute to 90 days"):
                await done(agent.command(1, key="order-4711", keep=keep))
        assert asked == []


async def test_end_returns_whether_the_agent_existed(kind: Any) -> None:
    missing = [404, "agent_not_found"]
    answers = ["break", {"no_content": {}}, missing, "break", missing, [404, "quota_not_found"], {"bytes": "Log in"}]
    async with connected(kind, answers) as (client, asked):
        agent = client.agent("acme", "counter", "c1")
        assert await done(agent.end()) is True
        assert await done(agent.end(key="end-1", keep=60)) is False
        assert await done(agent.end()) is False
        with pytest.raises(NotFound, match="quota_not_found"):
            await done(agent.end())
        with pytest.raises(UnknownOutcome, match="a node would send 204"):
            await done(agent.end())
        assert {one.target for one in asked} == {"DELETE /v1/agents/acme/counter/c1"}
        first, again, own = [one.headers["idempotency-key"] for one in asked[:3]]
        assert (again, own) == (first, "end-1")


async def test_the_expiry_of_a_key_is_checked_and_sent(kind: Any) -> None:
    async with connected(kind, [{"etag": '"8"'}]) as (client, asked):
        orders = client.keyspace("orders")
        assert await done(orders.put("o-17", "new", expires=1.5)) == '"8"'
        for expires in (0, 0.9, 3650 * 86_400 + 1, float("nan")):
            with pytest.raises(ValueError, match="1 second to 3,650 days"):
                await done(orders.put("o-17", "new", expires=expires))
        assert [one.headers["x-expires-in-ms"] for one in asked] == ["1500"]


async def test_a_delay_of_hours_ends_the_call_immediately_and_is_reported(kind: Any) -> None:
    full = [429, "overloaded", 7_200_000]
    async with connected(kind, [full, "break", full]) as (client, _):
        began = time.monotonic()
        for expected in (NotHappened, UnknownOutcome):
            with pytest.raises(expected) as raised:
                await done(client.agent("acme", "counter", "c1").command({"add": 1}, timeout=60))
            assert getattr(raised.value, "retry_after", None) == 7200
        assert time.monotonic() - began < 30


async def test_a_retry_after_a_refusal_sends_nothing(kind: Any) -> None:
    async with connected(kind, [*UNKNOWN, [409, "refused"]]) as (client, asked):
        with pytest.raises(UnknownOutcome) as unknown:
            await done(client.agent("acme", "counter", "c1").command(1))
        for _ in range(2):
            with pytest.raises(Refused):
                await done(unknown.value.retry(timeout=5))
        assert len(asked) == 3
