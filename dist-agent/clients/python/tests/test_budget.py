"""Tests budgets and holds on fake nodes, with both clients."""

from __future__ import annotations

import asyncio
import json
from types import MappingProxyType
from typing import Any

import pytest
from both import BOTH, UNKNOWN, connected, done, entered
from servers import Asked

from dist_agent import Client, HoldEnded, LimitReached, NotHappened, Refused, UnknownOutcome

pytestmark = BOTH

FULL = [429, "overloaded", 60_000]


def reply(kind: str, left: int = 5) -> dict[str, Any]:
    return {"reply": {kind: {"left": {"tokens": left}}}}


def bodies(asked: list[Asked]) -> list[Any]:
    return [json.loads(one.body) for one in asked]


def verbs(asked: list[Asked]) -> list[str]:
    return [next(iter(body)) for body in bodies(asked)]


def keys(asked: list[Asked]) -> list[str]:
    return [one.headers["idempotency-key"] for one in asked]


async def test_each_method_sends_its_command(kind: Any) -> None:
    units, limits = {"tokens": 9}, {"tokens": {"units": 60, "every_ms": 60_000}}
    own = {"key": "order-4711", "keep": 60}
    replies = [reply(name) for name in ["changed"] * 3 + ["taken"] * 2 + ["settled", "reserved"]]
    replies += [{"reply": {"extended": {"ends_at_ms": 7}}}, reply("settled", -3), reply("released")]
    async with connected(kind, [*replies, {"no_content": {}}]) as (client, asked):
        budget = client.budget("default", "acme")
        assert await done(budget.set(limits, **own)) == {"tokens": 5}
        await done(budget.add(units, **own))
        await done(budget.drop("a", "b", **own))
        assert await done(budget.take(MappingProxyType(units), **own)) == {"tokens": 5}
        await done(budget.take(units, limits=MappingProxyType(limits), **own))
        await done(budget.charge(units, **own))
        hold = await done(budget.reserve(units, seconds=1.5, hold="h", at_end="charge", limits=limits))
        assert (hold.name, hold.left) == ("h", {"tokens": 5})
        assert await done(hold.extend(30)) == 7
        assert await done(hold.settle({"tokens": 0}, **own)) == hold.left == {"tokens": -3}
        await done(budget.hold("other").release(**own))
        assert await done(budget.end(**own)) is True
        assert bodies(asked[:-1]) == [
            {"set": limits},
            {"add": units},
            {"drop": ["a", "b"]},
            {"take": units},
            {"take": {"units": units, "limits": limits}},
            {"settle": {"units": units}},
            {"reserve": {"hold": "h", "units": units, "for_ms": 1500, "at_end": "charge", "limits": limits}},
            {"extend": {"hold": "h", "for_ms": 30_000}},
            {"settle": {"hold": "h", "units": {"tokens": 0}}},
            {"release": {"hold": "other"}},
        ]
        path = "/v1/agents/default/budget/acme"
        assert [one.target for one in asked] == [f"POST {path}/command"] * 10 + [f"DELETE {path}"]
        with_own_key = asked[:6] + asked[8:]
        assert {*keys(with_own_key)} == {"order-4711"}
        assert {one.headers["idempotency-keep-ms"] for one in with_own_key} == {"60000"}


async def test_usage_and_all_pages_of_holds_are_read(kind: Any) -> None:
    usage = {"tokens": {"limit": {"units": 5}, "used": 1, "held": 2, "added": 0, "left": 2, "resets_at_ms": None}}
    a, b = ({"hold": name, "units": {"tokens": 1}, "ends_at_ms": 7, "at_end": "return"} for name in "ab")
    answers = [{"usage": usage}, {"holds": {"holds": [a], "next": "a"}}, {"holds": {"holds": [b], "next": None}}]
    answers += [{"usage": {"tokens": {}}}]
    async with connected(kind, [{"answer": answer} for answer in answers]) as (client, asked):
        budget = client.budget("default", "acme")
        assert await done(budget.usage()) == usage
        assert (list(budget.holds()) if kind is Client else [one async for one in budget.holds()]) == [a, b]
        assert bodies(asked) == ["usage", {"holds": {}}, {"holds": {"after": "a"}}]
        with pytest.raises(NotHappened, match="a node would not send"):
            await done(budget.usage())


async def test_refusals_raise_errors_and_close_their_serials(kind: Any) -> None:
    refusals = [{"refused": {"limit": "tokens", "retry_after_ms": delay}} for delay in (1500, None)]
    async with connected(kind, [{"reply": one} for one in [*refusals, {"ended": {"hold": "h"}}]]) as (client, _):
        budget = client.budget("default", "acme")
        for method, delay in ((budget.take, 1.5), (budget.reserve, None)):
            with pytest.raises(LimitReached) as reached:
                await done(method({"tokens": 1}))
            assert (reached.value.limit, reached.value.retry_after) == ("tokens", delay)
        with pytest.raises(HoldEnded, match="'h'"):
            await done(budget.hold("h").extend(1))
        assert [lane.open for lane in client._own.names._lanes] == [set()]


async def test_an_unexpected_reply_is_never_a_success(kind: Any) -> None:
    wrong: list[Any] = [None, True, "taken", {}, {"taken": None}, {"taken": {}}, {"changed": {"left": {}}}]
    wrong += [{"taken": {"left": left}} for left in ([5], {"tokens": "5"}, {"tokens": True}, {"tokens": 0.5})]
    wrong += [{"taken": {"left": {}}, "refused": {}}, {"refused": {"limit": "tokens"}}, {"extended": {}}]
    async with connected(kind, [{"reply": one} for one in wrong for _ in range(2)]) as (client, _):
        budget = client.budget("default", "acme")
        for _ in wrong:
            with pytest.raises(UnknownOutcome, match="a node would not send"):
                await done(budget.take({"tokens": 1}))
            with pytest.raises(UnknownOutcome, match="a node would not send"):
                await done(budget.hold("h").extend(1))


async def test_the_name_of_a_hold_is_random_by_default_and_a_key_is_refused(kind: Any) -> None:
    async with connected(kind, [reply("reserved")] * 2) as (client, asked):
        budget = client.budget("default", "acme")
        names = [(await done(budget.reserve({"tokens": 1}))).name for _ in range(2)]
        assert [body["reserve"]["hold"] for body in bodies(asked)] == names
        assert names[0] != names[1]
        for own in ({"key": "order-4711"}, {"keep": 60}):
            with pytest.raises(TypeError, match="unexpected keyword"):
                budget.reserve({"tokens": 1}, **own)
            with pytest.raises(TypeError, match="unexpected keyword"):
                budget.hold("h").extend(1, **own)
        with pytest.raises(ValueError, match="1 millisecond to 366 days"):
            budget.reserve({"tokens": 1}, seconds=0)


@pytest.mark.parametrize("verb", ["reserve", "extend"])
async def test_a_retry_fails_if_the_time_of_the_hold_may_be_over(kind: Any, verb: str) -> None:
    yes = reply("reserved") if verb == "reserve" else {"reply": {"extended": {"ends_at_ms": 7}}}
    async with connected(kind, [yes, "break", yes, "break", yes, *UNKNOWN, yes, *UNKNOWN, yes]) as (client, asked):
        budget = client.budget("default", "acme")

        async def send(seconds: float) -> Any:
            if verb == "extend":
                return await done(budget.hold("h").extend(seconds))
            return await done(budget.reserve({"tokens": 9}, hold="h", seconds=seconds))

        # The reply to a single attempt is never a replay.
        await send(0.001)
        # The client pauses for 25 ms before the second attempt.
        await send(60)
        with pytest.raises(HoldEnded, match="'h'"):
            await send(0.01)

        with pytest.raises(UnknownOutcome) as late:
            await send(1)
        await asyncio.sleep(1)
        with pytest.raises(HoldEnded, match="'h'"):
            await done(late.value.retry())

        # A second `retry` uses the stored reply, and must check the time, too.
        with pytest.raises(UnknownOutcome) as early:
            await send(1)
        await done(early.value.retry())
        await asyncio.sleep(1)
        with pytest.raises(HoldEnded, match="'h'"):
            await done(early.value.retry())
        assert verbs(asked) == [verb] * 11
        assert [lane.open for lane in client._own.names._lanes] == [set()]


async def test_retry_of_reserve_returns_the_hold_and_leaving_charges_it(kind: Any) -> None:
    async with connected(kind, [*UNKNOWN, reply("reserved"), reply("settled")]) as (client, asked):
        with pytest.raises(UnknownOutcome) as unknown:
            await done(client.budget("default", "acme").reserve({"tokens": 9}))
        async with entered(await done(unknown.value.retry())) as hold:
            assert hold.left == {"tokens": 5}
        reserve = {"reserve": {"hold": hold.name, "units": {"tokens": 9}, "for_ms": 120_000, "at_end": "return"}}
        assert bodies(asked) == [reserve] * 3 + [{"settle": {"hold": hold.name}}]


@pytest.mark.parametrize(("verb", "success"), [("settle", "settled"), ("release", "released")])
async def test_leaving_a_closed_hold_sends_nothing(kind: Any, verb: str, success: str) -> None:
    async with connected(kind, [reply("reserved"), reply(success)]) as (client, asked):
        async with entered(client.budget("default", "acme").reserve({"tokens": 9})) as hold:
            await done(getattr(hold, verb)())
        assert verbs(asked) == ["reserve", verb]


@pytest.mark.parametrize("error", [ZeroDivisionError, KeyboardInterrupt])
@pytest.mark.parametrize("release", [reply("released"), FULL, {"reply": None}])
async def test_an_exception_releases_the_hold_and_is_never_masked(
    kind: Any, error: type[BaseException], release: Any
) -> None:
    async with connected(kind, [reply("reserved"), release]) as (client, asked):
        with pytest.raises(error):
            async with entered(client.budget("default", "acme").reserve({"tokens": 9})):
                raise error
        assert verbs(asked) == ["reserve", "release"]
        assert int(asked[1].headers["x-timeout-ms"]) <= 5000


@pytest.mark.parametrize("is_explicit", [True, False])
@pytest.mark.parametrize("failures", [[], [FULL]])
async def test_leaving_repeats_a_settle_with_an_unknown_outcome(
    kind: Any, is_explicit: bool, failures: list[Any]
) -> None:
    async def use(budget: Any) -> None:
        async with entered(budget.reserve({"tokens": 9})) as hold:
            if is_explicit:
                await done(hold.settle({"tokens": 7}))

    async with connected(kind, [reply("reserved"), *UNKNOWN, *failures, reply("settled", 3)]) as (client, asked):
        with pytest.raises(UnknownOutcome) as unknown:
            await use(client.budget("default", "acme"))
        assert verbs(asked) == ["reserve", "settle", "settle", "settle"]
        # If the repeated request has succeeded, `retry` returns its result without a request.
        assert await done(unknown.value.retry()) == {"tokens": 3}
        assert len(asked) == 4 + len(failures)
        assert len({(one.body, one.headers["idempotency-key"]) for one in asked[1:]}) == 1


@pytest.mark.parametrize(("answer", "error"), [(FULL, NotHappened), ([400, "invalid_request"], Refused)])
async def test_leaving_sends_nothing_after_a_settle_that_certainly_failed(
    kind: Any, answer: Any, error: type[Exception]
) -> None:
    async with connected(kind, [reply("reserved"), answer] * 2) as (client, asked):
        budget = client.budget("default", "acme")
        with pytest.raises(error):
            async with entered(budget.reserve({"tokens": 9})) as hold:
                await done(hold.settle({"tokens": 7}))
        async with entered(budget.reserve({"tokens": 9})) as hold:
            with pytest.raises(error):
                await done(hold.settle({"tokens": 7}))
        assert verbs(asked) == ["reserve", "settle"] * 2
