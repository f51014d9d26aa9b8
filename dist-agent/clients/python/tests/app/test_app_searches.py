"""Tests that the clients and `TestAgents` accept the same values in a search, and find the same agents."""

import asyncio
import inspect
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from apps import ENVIRONMENT, TIMEOUT, Cluster, node_program, run_app

from dist_agent import AsyncClient, Refused
from dist_agent.app import Agent, TestAgents, index


class Order(Agent, name="order"):
    number: int = 0

    def place(self, number: int) -> None:
        self.number = number

    @index
    def day(self) -> date:
        return date(2026, 1, self.number)

    @index
    def at(self) -> datetime:
        return datetime(2026, 1, self.number, microsecond=700, tzinfo=UTC)

    @index
    def due(self) -> tuple[str, datetime | None]:
        return "ann", {5: datetime(1969, 1, 1, 0, 0, 0, 700, UTC), 6: datetime(1970, 1, 20, tzinfo=UTC)}.get(
            self.number
        )

    @index
    def token(self) -> UUID:
        return UUID(f"a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a1{self.number}")

    @index
    def price(self) -> Decimal:
        return Decimal(f"{self.number}.10") if self.number < 6 else Decimal(2**53 + 1)

    @index
    def digest(self) -> bytes:
        return bytes([255, self.number])

    @index
    def label(self) -> str:
        return f"{self.number}.10"

    @index
    def seconds(self) -> int:
        return 1_798_761_600 + self.number


PROGRAM = f"""
from datetime import UTC, date, datetime
from decimal import Decimal
from uuid import UUID
from dist_agent.app import Agent, index, serve

{inspect.getsource(Order)}
serve(Order)
"""

KEYS = "456"
FIFTH = datetime(2026, 1, 5, tzinfo=UTC)
TOKEN = UUID("a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a15")

Search = dict[str, Any]
Find = Callable[[str, Search], list[str]]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with run_app(PROGRAM) as cluster:
        for key in KEYS:
            cluster.agent("order", key).command({"place": {"number": int(key)}})
        yield cluster


@pytest.fixture(scope="module", params=["client", "TestAgents"])
def find(request: pytest.FixtureRequest, cluster: Cluster) -> Iterator[Find]:
    def with_client(name: str, search: Search) -> list[str]:
        keys = [row.key for row in cluster.client.find("default", "order", name, **search)]
        assert cluster.client.count("default", "order", name, **search) == len(keys)
        return keys

    def in_test(name: str, search: Search) -> list[str]:
        bounds = dict(search)
        return agents.find(Order, "default", name, *bounds.pop("prefix", []), **bounds)

    with TestAgents(Order, program=node_program()) as agents:
        for key in KEYS:
            agents.get(Order, "default", key).place(int(key))
        yield with_client if request.param == "client" else in_test


@pytest.mark.parametrize(
    ("name", "search", "keys"),
    [
        ("at", {"before": FIFTH}, "4"),
        ("at", {"from_": FIFTH.astimezone(timezone(timedelta(hours=5, minutes=30, seconds=7)))}, "56"),
        ("at", {"prefix": [FIFTH.replace(microsecond=700)]}, "5"),
        ("at", {"after": "2026-01-05T00:00:00.000Z"}, "6"),
        ("at", {"after": datetime.min.replace(tzinfo=UTC), "to": datetime.max.replace(tzinfo=UTC)}, "456"),
        ("due", {"prefix": ["ann", datetime(1969, 1, 1, 0, 0, 0, 700, UTC)]}, "5"),
        ("due", {"prefix": ["ann"], "from_": datetime(1970, 1, 20, tzinfo=UTC)}, "6"),
        ("due", {"prefix": ["ann"], "after": None, "before": FIFTH}, "56"),
        ("day", {"from_": "2026-01-05T00:00:00.000Z"}, "56"),
        ("day", {"before": FIFTH}, "4"),
        ("day", {"prefix": [FIFTH.replace(tzinfo=None)]}, "5"),
        ("token", {"prefix": [TOKEN.hex]}, "5"),
        ("token", {"from_": TOKEN.urn}, "56"),
        ("price", {"prefix": [Decimal("5.1")]}, "5"),
        ("price", {"before": Decimal("1E+1")}, "45"),
        ("price", {"prefix": [2**53 + 1]}, "6"),
        ("digest", {"prefix": [b"\xff\x05"]}, "5"),
        ("digest", {"after": b"\xff\x05"}, "6"),
    ],
)
def test_a_value_is_understood(find: Find, name: str, search: Search, keys: str) -> None:
    assert find(name, search) == list(keys)


@pytest.mark.parametrize(
    ("name", "search", "keys"),
    [
        ("at", {"to": FIFTH.timestamp() * 1000}, "45"),
        ("at", {"from_": 0, "before": 10**18}, "456"),
        ("due", {"prefix": ["ann"], "before": 0}, "45"),
        ("day", {"prefix": [FIFTH.date()]}, "5"),
        ("day", {"from_": "2026-01", "before": "2027"}, "456"),
        ("day", {"after": "", "to": "2026-02-31"}, "456"),
        ("day", {"to": "2026-01-05T23:59:59"}, "45"),
        ("day", {"before": FIFTH.replace(hour=9)}, "45"),
        ("token", {"prefix": [TOKEN]}, "5"),
        ("token", {"from_": "A0", "before": "a1"}, "456"),
        ("price", {"from_": 5, "to": 5.1}, "5"),
        ("digest", {"prefix": ["FF05"]}, "5"),
        ("label", {"prefix": [Decimal("5.10")]}, "5"),
        ("seconds", {"from_": 1_798_761_605}, "56"),
    ],
)
def test_a_search_of_earlier_releases_keeps_its_rows(find: Find, name: str, search: Search, keys: str) -> None:
    assert find(name, search) == list(keys)


@pytest.mark.parametrize(
    ("name", "search", "advice"),
    [
        ("at", {"before": 1_798_761_600}, "multiply it by 1000"),
        ("at", {"from_": FIFTH.timestamp()}, "multiply it by 1000"),
        ("due", {"prefix": ["ann", 1_798_761_600 * 10**9]}, "nanoseconds"),
        ("at", {"from_": FIFTH.replace(tzinfo=None)}, "tzinfo"),
        ("at", {"from_": FIFTH.date()}, "time of day"),
        ("day", {"before": "2026-1-1"}, "expected a date"),
        ("day", {"from_": "12/31/2026"}, "expected a date"),
        ("day", {"to": "2026-01"}, "expected a date"),
        ("day", {"prefix": [FIFTH.replace(hour=9)]}, 'send "2026-01-05"'),
        ("price", {"to": Decimal("NaN")}, "expected a number"),
        ("digest", {"prefix": ["/wU="]}, "hexadecimal"),
        ("label", {"prefix": [b"5.10"]}, "expected a string"),
    ],
)
def test_a_value_that_would_give_wrong_rows_is_refused(find: Find, name: str, search: Search, advice: str) -> None:
    with pytest.raises(Refused, match=advice) as raised:
        find(name, search)
    assert raised.value.status == 400


def test_the_async_client_and_ctl_take_times(cluster: Cluster) -> None:
    async def count() -> int:
        async with AsyncClient(cluster.urls, timeout=TIMEOUT) as client:
            return await client.count("default", "order", "at", from_=FIFTH)

    assert asyncio.run(count()) == 2
    assert cluster.ctl("find", "default", "order", "at", "--before", FIFTH.isoformat()).stdout == "4\t1767484800000\n"


TYPED = """
import datetime, decimal, sys, typing, uuid
import dist_agent, orders

with dist_agent.Client(sys.argv[1]) as client:
    indexes, start = orders.OrderIndexes(client, "default"), datetime.datetime(2026, 1, 6, tzinfo=datetime.UTC)
    assert [typing.assert_type(row.value, int) for row in indexes.at(from_=start).find()] == [1767657600000]
    indexes.due(prefix=("ann",), after=None, to=start)
    indexes.day(prefix=(start.date(),))
    indexes.token(to=uuid.uuid4())
    indexes.price(from_=1.5, to=decimal.Decimal(7))
    indexes.digest(to=b"")
    indexes.seconds(to=start)  # type: ignore[call-overload]
"""


def test_generated_types_take_the_same_values(cluster: Cluster) -> None:
    (cluster.folder / "orders.py").write_text(cluster.ctl("types", "python", "order").stdout)
    (cluster.folder / "typed.py").write_text(TYPED)
    for arguments in (["-m", "mypy", "--strict", "typed.py"], ["typed.py", cluster.urls[0]]):
        subprocess.run([sys.executable, *arguments], cwd=cluster.folder, env=ENVIRONMENT, check=True)
    assert "_Range<number | bigint | globalThis.Date | string>" in cluster.ctl("types", "typescript", "order").stdout
