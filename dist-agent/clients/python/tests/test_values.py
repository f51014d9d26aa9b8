"""Tests that the clients send and return values unchanged, or raise an error."""

from __future__ import annotations

import enum
import math
from datetime import datetime, time
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from both import BOTH, connected, done
from pydantic import BaseModel

from dist_agent import DistAgentError, Refused

pytestmark = BOTH

BERLIN = ZoneInfo("Europe/Berlin")


class Holder(BaseModel):
    value: Any


class Size(enum.Enum):
    SMALL = 1


async def test_a_value_that_json_would_change_is_not_sent(kind: Any) -> None:
    wrong: list[tuple[object, str]] = [
        (math.nan, "null|JSON compliant"),
        ({Size.SMALL: [math.inf]}, "null|JSON compliant"),
        ({-math.inf}, "null|JSON compliant"),
        ({Decimal(1): 1, "1": 2}, "equal in JSON"),
        (time(9, tzinfo=BERLIN), "lose its zone"),
        (datetime(1890, 1, 1, tzinfo=BERLIN), "convert it to UTC"),
    ]
    async with connected(kind, []) as (client, asked):
        for value, expected in wrong:
            for command in (value, Holder(value=value), [Holder(value={"deep": value})]):
                with pytest.raises(ValueError, match=expected):
                    await done(client.agent("q", "m", "k").command(command))
    assert asked == []


async def test_numbers_keep_their_digits_in_replies_batches_and_refusals(kind: Any) -> None:
    text = "[18446744073709551617, 1.234567890123456789, 5.0000000000000001, 1e-400, 0.30000000000000004, 2.50, 1e21]"
    decimals = map(Decimal, ["1.234567890123456789", "5.0000000000000001", "1e-400"])
    expected = repr([2**64 + 1, *decimals, 0.1 + 0.2, 2.5, 1e21])
    reply, refusal = f'{{"reply":{text}}}', f'{{"status":409,"error":"refused","message":"","refusal":{text}}}'
    batch = f'{{ "results": [\n{reply} , {refusal} ] }}'
    answers = [{"bytes": reply}, {"bytes": refusal, "with_status": 409}, {"bytes": batch}]
    async with connected(kind, answers) as (client, _):
        assert repr(await done(client.agent("q", "m", "k").command(1))) == expected
        with pytest.raises(Refused) as raised:
            await done(client.agent("q", "m", "k").command(1))
        first, second = await done(client.commands("q", [("m", "a", 1), ("m", "b", 1)]))
    assert [repr(found) for found in (raised.value.refusal, first, second.refusal)] == [expected] * 3


async def test_a_body_above_the_limit_is_refused_without_a_request(kind: Any) -> None:
    async with connected(kind, [{"etag": '"1"'}]) as (client, asked):
        await done(client.keyspace("orders").put("a", bytes(1 << 20)))
        with pytest.raises(Refused, match="1048577 bytes") as raised:
            await done(client.keyspace("orders").put("a", bytes((1 << 20) + 1)))
        results: list[DistAgentError] = await done(client.commands("q", [("m", "k", "x" * (1 << 20))]))
    assert [(error.code, error.status) for error in (raised.value, *results)] == [("too_large", 413)] * 2
    assert len(asked) == 1
