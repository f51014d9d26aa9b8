"""Tests which commands `commands` sends again, on fake nodes."""

from __future__ import annotations

import json
from typing import Any

from both import BOTH, connected, done
from servers import Asked

from dist_agent import Command, NotHappened, Refused

pytestmark = BOTH

COMMANDS = [Command("counter", key, {"add": number}) for number, key in enumerate("abbc")]


def failed(status: int, code: str, **more: int) -> dict[str, Any]:
    return {"status": status, "error": code, "message": "as the test says", **more}


def keys(asked: Asked) -> list[str]:
    return [item["idempotency_key"] for item in json.loads(asked.body)["commands"]]


async def test_only_commands_without_an_outcome_are_repeated_under_their_keys(kind: Any) -> None:
    first = [{"reply": 1}, failed(504, "unknown_outcome"), failed(503, "not_run"), failed(400, "invalid_request")]
    answers = [[503, "not_ready"], {"results": first}, "break", {"results": [{"reply": 2}, {"reply": 3}]}]
    async with connected(kind, answers) as (client, asked):
        *replies, error = await done(client.commands("acme", COMMANDS))
    assert replies == [1, 2, 3]
    assert isinstance(error, Refused)
    sent = keys(asked[0])
    assert len(set(sent)) == 4
    assert [keys(one) for one in asked] == [sent, sent, sent[1:3], sent[1:3]]


async def test_a_command_never_overtakes_one_that_ended_without_an_outcome(kind: Any) -> None:
    late = failed(429, "rate_limited", retry_after_ms=60_000)
    first = [failed(503, "no_leader"), late, failed(503, "not_run"), {"reply": 4}]
    async with connected(kind, [{"results": first}, {"results": [{"reply": 1}]}]) as (client, asked):
        one, two, three, four = await done(client.commands("acme", COMMANDS))
    assert (one, type(two), two.code, type(three), four) == (1, NotHappened, "rate_limited", NotHappened, 4)
    assert keys(asked[1]) == keys(asked[0])[:1]


async def test_an_answer_that_is_not_from_a_node_leaves_the_outcome_unknown(kind: Any) -> None:
    async with connected(kind, [{"bytes": "<html>"}, {"reply": 7}]) as (client, asked):
        [error] = await done(client.commands("acme", [("counter", "a", {"add": 1})]))
        assert await done(error.retry()) == 7
        assert await done(client.commands("acme", [])) == []
    assert [asked[1].headers["idempotency-key"]] == keys(asked[0])
