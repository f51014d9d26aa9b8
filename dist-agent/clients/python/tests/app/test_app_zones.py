"""Tests that a list, a count, a report and a data fix select the same agents, whatever the zone or the script."""

import inspect
import json
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, date, datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from apps import Cluster, node_program, run_app

from dist_agent import Client, Refused
from dist_agent.app import Agent, TestAgents, constructor, index


class Sale(Agent, name="sale", show_state=True):
    at: datetime
    visits: list[datetime]
    day: date
    note: str

    @constructor
    def place(self, at: datetime, note: str) -> None:
        self.at, self.visits, self.day, self.note = at, [at], at.date(), note

    def refund(self) -> None:
        pass

    @index
    def paid(self) -> datetime | None:
        return self.at if self.at.tzinfo else None


PROGRAM = f"""
from datetime import date, datetime
from dist_agent.app import Agent, constructor, index, serve

{inspect.getsource(Sale)}
serve(Sale)
"""

ZONE = "America/Los_Angeles"
SALES = {
    "eve": ("2026-01-04T20:00:00-08:00", "Bu\u0308ro.pdf fehlt"),
    "late": ("2026-01-06T03:00:00Z", "B\u00fcro 2"),
    "local-early": ("2026-01-05T01:00:00", "Re\u0301sume\u0301"),
    "local-late": ("2026-01-05T23:30:00", "Falsche Straße"),
    "skipped": ("2026-03-08T02:30:00", "İade talebi"),
    "spring": ("2026-03-08T10:30:00Z", "我的打印机坏了"),
    "repeated": ("2026-11-01T01:30:00", "sume"),
    "second-time": ("2026-11-01T01:15:00-08:00", ""),
    "local-1969": ("1969-12-31T23:59:59.999999", ""),
    "utc-1969": ("1969-12-31T23:59:59.500000Z", ""),
}


def instant(text: str) -> datetime:
    time = datetime.fromisoformat(text)
    return time.replace(tzinfo=time.tzinfo or ZoneInfo(ZONE)).astimezone(UTC)


AT = {key: instant(at) for key, (at, _) in SALES.items()}

CASES = [
    ([("at", ">=", "2026-01-05"), ("at", "<", "2026-01-06")], ["late", "local-early", "local-late"]),
    ([("at", "==", "2026-01-05T23:30:00")], ["local-late"]),
    ([("at", "==", "2026-03-08T02:30:00")], ["skipped", "spring"]),
    ([("at", ">", "2026-11-01T01:30:00")], ["second-time"]),
    ([("at", "<", "1970-01-01")], ["local-1969", "utc-1969"]),
    ([("at", "<", 0)], ["utc-1969"]),
    ([("at", "<", 5_097_600_000)], ["local-1969", "utc-1969"]),
    ([("at", "in", ["2026-01-05T09:00:00Z", "2026-01-05T19:00:00"])], ["late", "local-early"]),
    ([("visits", "contains", "2026-01-06T07:30:00Z")], ["local-late"]),
    ([("day", "==", "2026-01-05")], ["local-early", "local-late"]),
    ([("note", "words", "BÜRO")], ["eve", "late"]),
    ([("note", "words", "sume")], ["repeated"]),
    ([("note", "words", "STRASSE")], ["local-late"]),
    ([("note", "words", "iade")], ["skipped"]),
    ([("note", "words", "打印机")], ["spring"]),
]


def fill(client: Client) -> None:
    for key, (at, note) in SALES.items():
        client.agent("default", "sale", key).command({"place": {"at": at, "note": note}})


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with run_app(PROGRAM) as cluster:
        fill(cluster.client)
        yield cluster


@pytest.fixture(scope="module")
def agents() -> Iterator[TestAgents]:
    with TestAgents(Sale, program=node_program()) as agents:
        fill(agents.sync_cluster)
        yield agents


@pytest.fixture(params=["node", "TestAgents"])
def client(request: pytest.FixtureRequest, cluster: Cluster, agents: TestAgents) -> Client:
    return cluster.client if request.param == "node" else agents.sync_cluster


@pytest.mark.parametrize(("where", "keys"), CASES)
def test_a_list_a_count_a_report_and_a_fix_select_the_same_agents(client: Client, where: Any, keys: list[str]) -> None:
    search: Any = {"where": where, "zone": ZONE}
    assert sorted(row.key for row in client.find("default", Sale, **search)) == keys
    assert [row.key for row in client.find("default", Sale, order="at", **search)] == sorted(keys, key=AT.__getitem__)
    assert client.count("default", Sale, **search) == len(keys)
    groups = client.groups("default", Sale, by=["at:day"], of=["at"], **search)
    days = Counter(AT[key].astimezone(ZoneInfo(ZONE)).date() for key in keys)
    assert {group.by[0]: group.count for group in groups} == days
    assert groups[0].of["at"].min == min(AT[key] for key in keys)
    assert sorted(client.call_all("default", Sale.refund, key=f"fix-{CASES.index((where, keys))}", **search)) == keys


@pytest.mark.parametrize(("where", "keys"), [CASES[0], CASES[2], CASES[10]])
def test_ctl_selects_the_same_agents_with_each_flag(cluster: Cluster, where: Any, keys: list[str]) -> None:
    conditions = [word for condition in where for word in ["--where", " ".join(condition)]]

    def lines(*flags: str) -> list[str]:
        return cluster.ctl("find", "default", "sale", *conditions, "--zone", ZONE, *flags).stdout.splitlines()

    assert sorted(lines()) == sorted(lines("--order", "at")) == keys
    assert sorted(json.loads(line)["key"] for line in lines("--command", "refund")) == keys
    assert lines("--count") == [str(len(keys))]
    assert sum(int(line.split("\t")[1]) for line in lines("--by", "at:day")[1:]) == len(keys)


@pytest.mark.parametrize("bound", ["2026-01-05", "2026-03-08T02:30:00", "2026-11-01T01:30:00", "1969-12-31T16:00:00"])
def test_a_bound_of_an_index_has_the_zone_of_the_search(cluster: Cluster, agents: TestAgents, bound: str) -> None:
    paid = sorted((key for key in SALES if datetime.fromisoformat(SALES[key][0]).tzinfo), key=AT.__getitem__)
    keys = [key for key in paid if AT[key] >= instant(bound)]
    assert [row.key for row in cluster.client.find("default", Sale.paid, from_=bound, zone=ZONE)] == keys
    assert cluster.client.count("default", Sale.paid, where=[("at", ">=", bound)], zone=ZONE) == len(keys)
    assert cluster.client.count("default", Sale.paid, before=bound, zone=ZONE) == len(paid) - len(keys)
    assert agents.find(Sale, "default", "paid", from_=bound, zone=ZONE) == keys


def test_a_search_that_would_guess_is_refused(client: Client) -> None:
    cursor = client.find_page("default", Sale, order="at", zone=ZONE, limit=1).next
    mistakes: list[tuple[Any, str]] = [
        ({"index": "paid", "zone": "Los Angeles"}, "the zone Los Angeles is not known"),
        ({"index": "paid", "from_": "2026-01-05"}, "set the search's `zone`"),
        ({"where": [("at", "<", 1_767_225_600_123_456)]}, "microseconds"),
        ({"order": "at", "cursor": cursor}, "the cursor is not valid"),
    ]
    for search, advice in mistakes:
        with pytest.raises(Refused, match=advice):
            client.find_page("default", Sale, **search)
