"""The values that the plain client sends to agents in Python."""

import dataclasses
import math
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

import pytest
from pydantic import BaseModel, Field, HttpUrl, RootModel, SecretStr

from dist_agent import _requests as requests
from dist_agent.app import AgentId
from dist_agent.app._stored import Arguments


class Color(Enum):
    RED = "red"


class Customer(BaseModel, strict=True):
    name: str = Field(serialization_alias="fullName")
    site: HttpUrl


@dataclasses.dataclass
class Order:
    customers: list[Customer]
    prices: dict[UUID, Decimal]
    colors: set[Color]


CUSTOMER = Customer(name="Zoë **********", site=HttpUrl("https://example.com"))


@pytest.mark.parametrize(
    "value",
    [
        CUSTOMER,
        Order([CUSTOMER], {UUID(int=1): Decimal("0.10000000000000000001")}, {Color.RED}),
        datetime(2026, 1, 2, 3, 4, 5, 6, UTC),
        date(2026, 1, 2),
        time(3, 4),
        timedelta(days=400, microseconds=1),
        timedelta(seconds=-1.5),
        AgentId("acme", "cart", "a/b"),
    ],
)
def test_an_agent_reads_the_value_that_was_sent(value: object) -> None:
    arguments, sent = Arguments("put", {"value": (type(value), ...)}), {"value": value}
    for request in (requests.command("/a", sent, None, None), requests.query("/a", sent, None)):
        assert arguments.load(request.body or b"", internal=False) == sent


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (RootModel[list[SecretStr]]([SecretStr("password")]), "asterisks"),
        (RootModel[float](math.nan), "Out of range"),
        (object(), "type object cannot be sent"),
    ],
)
def test_a_value_that_would_be_lost_is_refused(value: Any, message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        requests.command("/a", value, None, None)


def test_the_error_for_an_invalid_key_names_the_idempotency_key() -> None:
    with pytest.raises(ValueError, match=r"the idempotency key 'é' must be .* SHA-256"):
        requests.command("/a", "sell", "é", None)


def test_equal_sets_in_a_model_give_the_same_request() -> None:
    class Groups(BaseModel):
        groups: dict[int, list[set[int]]] = Field(serialization_alias="all")

    for numbers in ([0, 8], [8, 0]):
        body = requests.command("/a", Groups(groups={1: [{9}, set(numbers)]}), None, None).body
        assert body == b'{"all":{"1":[[9],[0,8]]}}'
