"""Tests searches by fields, bulk commands and refreshed indexes, on real nodes."""

import importlib
import json
import operator
import random
import re
import threading
from collections import Counter, defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any

import pytest
from apps import TIMEOUT, Cluster, node_program, run_app, wait_for
from pydantic import BaseModel

from dist_agent import Client, Command, Refused
from dist_agent.app import Agent, Changed, TestAgents, Was

OLD = """
from datetime import datetime
from decimal import Decimal
from enum import Enum
from typing import Annotated
from pydantic import BaseModel, Field
from dist_agent.app import Agent, Changed, Was, index, query, serve

class Status(Enum):
    OPEN = "open"
    CLOSED = "closed"

class Address(BaseModel):
    town: str

class Ticket(Agent, name="ticket", show_state=True):
    title: str = ""
    status: Status = Status.OPEN
    tags: list[str] = Field(default_factory=list)
    price: Decimal = Decimal(0)
    wide: int = 0
    closed: datetime | None = None
    address: Address | None = None
    hours: int = 0

    def set(self, subject: str, status: Status, tags: list[str], price: Decimal, wide: int, closed: datetime | None,
            city: str | None, minutes: int) -> None:
        self.title, self.status, self.tags, self.price, self.wide = subject, status, tags, price, wide
        self.closed, self.address, self.hours = closed, city and Address(town=city), minutes // 60
    def lower_tags(self) -> None: self.tags = [*(tag.lower() for tag in self.tags), "fixed"]
    @query
    def size(self) -> int: return len(self.tags)
    @index
    def by_status(self) -> str: return self.status.value

class Secret(Agent, name="secret"):
    pin: int = 0
    def set(self, pin: int) -> None: self.pin = pin
    @query
    def is_set(self) -> bool: return self.pin > 0

serve(Ticket, Secret)
"""

NEW = (
    OLD.replace('title: str = ""', 'subject: Annotated[str, Was("title")] = ""')
    .replace("self.title", "self.subject")
    .replace("town: str", 'city: Annotated[str, Was("town")]')
    .replace("town=city", "city=city")
    .replace(
        "hours: int = 0",
        'minutes: Annotated[int, Changed(2, old=int, convert=lambda n: n*60, back=lambda n: n//60, was="hours")] = 0'
        "\n    level: int = 3",
    )
    .replace("self.hours", "self.minutes")
    .replace("minutes // 60", "minutes")
)

BEGIN = datetime(2026, 1, 1, tzinfo=UTC)
WORDS = ["Printer", "jam", "Störung", "login"]
COMPARISONS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
Ticket = dict[str, Any]


def random_ticket(chance: random.Random) -> Ticket:
    zone = timezone(timedelta(hours=chance.randrange(-3, 4)))
    return {
        "subject": ", ".join(chance.sample(WORDS, 2)),
        "status": chance.choice(["open", "closed"]),
        "tags": chance.sample(["VIP", "bug", "new"], chance.randrange(3)),
        "price": Decimal(chance.randrange(-500, 500)) / 100,
        "wide": 2**70 + chance.randrange(5),
        "closed": chance.choice([None, (BEGIN + timedelta(hours=chance.randrange(600))).astimezone(zone)]),
        "city": chance.choice([None, "Oslo", "Åre"]),
        "minutes": 60 * chance.randrange(4),
    }


def value(ticket: Ticket, field: str) -> Any:
    return 3 if field == "level" else ticket[field.removeprefix("address.")]


def holds(ticket: Ticket, field: str, how: str, operand: Any) -> bool:
    own = value(ticket, field)
    if how == "words":
        return set(operand.lower().split()) <= set(re.findall(r"\w+", own.lower()))
    if how in COMPARISONS:
        return own is not None and bool(COMPARISONS[how](own, operand))
    return bool(
        operand in own if how == "contains" else own in operand if how == "in" else (own == operand) == (how == "==")
    )


def random_condition(chance: random.Random) -> tuple[Any, Any, Any]:
    field = chance.choice(["subject", "status", "tags", "price", "wide", "closed", "address.city", "minutes", "level"])
    one, other = (value(random_ticket(chance), field) for _ in range(2))
    if field == "tags":
        return field, "contains", chance.choice(["VIP", "vip", "bug"])
    if field == "subject" and chance.random() < 0.7:
        return field, "words", " ".join(chance.sample(WORDS, chance.randrange(1, 3))).upper()
    how = chance.choice(["==", "!=", "in", *([] if one is None or field == "status" else COMPARISONS)])
    return field, how, [one, other] if how == "in" else one


def store(cluster: Cluster, tickets: dict[str, Ticket]) -> None:
    commands = [Command("ticket", key, {"set": ticket}) for key, ticket in tickets.items()]
    assert cluster.client.commands("default", commands, timeout=TIMEOUT) == [None] * len(tickets)


@pytest.fixture(scope="module")
def desk() -> Iterator[tuple[Cluster, dict[str, Ticket]]]:
    """Half of the tickets have the names and the types of the old program."""
    chance = random.Random(1)
    tickets = {str(number): random_ticket(chance) for number in range(120)}
    with run_app(OLD) as cluster:
        store(cluster, dict(list(tickets.items())[:60]))
        cluster.roll(NEW)
        store(cluster, dict(list(tickets.items())[60:]))
        yield cluster, tickets


def test_random_searches_agree_with_a_model_while_shards_split(desk: tuple[Cluster, dict[str, Ticket]]) -> None:
    (cluster, tickets), chance = desk, random.Random(2)
    for shards in [2, 5, 8, 3, 4]:
        cluster.nodes[0].request("PUT", "/v1/keyspaces/agents", {"min_shards": shards, "max_shards": shards})
        compare_with_model(cluster.client, tickets, chance)


def test_random_searches_in_test_agents_agree_with_a_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    for name, program in [("old_desk", OLD), ("new_desk", NEW)]:
        (tmp_path / f"{name}.py").write_text(program)
    old, new = (importlib.import_module(name).Ticket for name in ["old_desk", "new_desk"])
    chance = random.Random(4)
    tickets = {str(number): random_ticket(chance) for number in range(60)}
    with TestAgents(old, program=node_program()) as agents:
        for key, ticket in tickets.items():
            if key == "30":
                agents.upgrade(new)
            agents.sync_cluster.agent("default", "ticket", key).command({"set": ticket})
        compare_with_model(agents.sync_cluster, tickets, chance)


def test_a_name_whose_values_would_be_misread_is_refused() -> None:
    class Card(BaseModel):
        holder: Annotated[str, Was("name")]

    class Bank(BaseModel):
        iban: str

    class Order(Agent, name="order", show_state=True):
        cents: Annotated[int, Was("euros"), Changed(2, old=int, convert=lambda n: n * 100, back=lambda n: n // 100)] = 0
        payment: Card | Bank | None = None

    with TestAgents(Order, program=node_program()) as agents:
        for name in ["euros", "payment.holder"]:
            with pytest.raises(Refused, match="no field"):
                agents.sync_cluster.find_page("default", Order, fields=[name])


def compare_with_model(client: Client, tickets: dict[str, Ticket], chance: random.Random) -> None:
    for turn in range(30):
        where = [random_condition(chance) for _ in range(chance.randrange(3))]
        sources: list[tuple[str, Any]] = [
            ("-", {}),
            ("by_status", {"prefix": ["open"]}),
            ("-", {"keys": {str(chance.randrange(150)) for _ in range(40)}}),
        ]
        index, source = sources[turn % 3]
        expected = {
            key: one
            for key, one in tickets.items()
            if all(holds(one, *each) for each in where)
            and key in source.get("keys", [key])
            and one["status"] in source.get("prefix", [one["status"]])
        }
        search, seen = {**source, "where": where, "timeout": TIMEOUT}, (turn, where)
        assert client.count("default", "ticket", index, **search) == len(expected), seen

        order, rows, cursor = chance.choice([None, "-closed,price", "address.city,-minutes"]), [], None
        shown: Any = {"fields": ["subject", "minutes", "wide"], "query": "size"} | ({"order": order} if order else {})
        while True:
            page = client.find_page("default", "ticket", index, limit=17, cursor=cursor, **search, **shown)
            rows += page.agents
            if (cursor := page.next) is None:
                break
        keys = sorted(expected)
        for name in reversed(order.split(",") if order else []):
            present = [key for key in keys if value(expected[key], name.lstrip("-")) is not None]
            absent = [key for key in keys if key not in present]
            keys = sorted(present, key=lambda key: value(expected[key], name.lstrip("-")), reverse="-" in name) + absent
        assert (list if order else sorted)(row.key for row in rows) == keys, seen
        for row in rows:
            assert row.fields == {name: tickets[row.key][name] for name in shown["fields"]}
            assert row.answer == len(tickets[row.key]["tags"])

        groups = defaultdict(list)
        for one in expected.values():
            day = one["closed"] and one["closed"].astimezone(timezone(timedelta(hours=9))).date()
            groups[day and str(day - timedelta(days=day.weekday())), one["status"]].append(one)
        grouped: Any = {"by": ["closed:week", "status"], "of": ["price", "wide"], "zone": "Asia/Tokyo"}
        found = client.groups("default", "ticket", index, **grouped, **search)
        assert {one.by: (one.count, Decimal(one.of["price"].sum), one.of["wide"].sum) for one in found} == {
            by: (len(each), sum(one["price"] for one in each), sum(one["wide"] for one in each))
            for by, each in groups.items()
        }, seen
        top = client.groups("default", "ticket", index, order="-count,price:sum", limit=3, **grouped, **search)
        assert top == sorted(found, key=lambda one: (-one.count, Decimal(one.of["price"].sum)))[:3], seen


def test_only_a_changed_field_needs_a_runner(desk: tuple[Cluster, dict[str, Ticket]]) -> None:
    cluster, tickets = desk
    for field, calls in [("title", 0), ("address", 0), ("level", 0), ("minutes", 60)]:
        before = cluster.nodes[0].metric("dist_agent_app_call_seconds_count")
        rows = {row.key: row.fields[field] for row in cluster.client.find("default", "ticket", fields=[field])}
        assert cluster.nodes[0].metric("dist_agent_app_call_seconds_count") - before == calls
        assert len(rows) == len(tickets)
        if field == "address":
            assert rows == {key: one["city"] and {"city": one["city"]} for key, one in tickets.items()}
    shown = cluster.nodes[0].request("GET", "/v1/agents/default/ticket/119").json()["state"]
    assert shown["subject"] == tickets["119"]["subject"]


@pytest.mark.parametrize(
    ("search", "message"),
    [
        ({"where": [("subjcet", "==", "a")]}, "there is no field subjcet: use one of subject, status"),
        ({"where": [("status", "==", "Open")]}, 'use one of "open", "closed"'),
        ({"where": [("status", "<", "open")]}, "does not apply to an enum"),
        ({"where": [("subject", "=", "a")]}, "the operator = is not known"),
        ({"where": [("subject", "contains", "a")]}, "use `words`"),
        ({"where": [("subject", "==", None)]}, "only for an optional field"),
        ({"where": [("wide", "==", "1")]}, "does not fit an integer"),
        ({"where": [("tags", "==", "a")]}, "use `contains`"),
        ({"where": [("closed", ">", 1767225600)]}, "looks like seconds"),
        ({"where": [("wide", "in", list(range(1001)))]}, "at most 1000"),
        ({"keys": [str(key) for key in range(1001)]}, "at most 1000"),
        ({"order": "tags"}, "has no order"),
        ({"prefix": ["open"]}, "need an index"),
        ({"fields": ["address.street"]}, "use one of city"),
    ],
)
def test_a_mistake_is_refused(desk: tuple[Cluster, dict[str, Ticket]], search: Any, message: str) -> None:
    with pytest.raises(Refused, match=re.escape(message)) as refused:
        desk[0].client.find_page("default", "ticket", **search)
    assert refused.value.status == 400


@pytest.mark.parametrize("search", [{"keys": "1"}, {"fields": "level"}, {"order": ["level"]}])
def test_a_text_in_place_of_a_list_is_named(desk: tuple[Cluster, dict[str, Ticket]], search: Any) -> None:
    with pytest.raises(TypeError, match=f"`{next(iter(search))}` is the"):
        desk[0].client.find_page("default", "ticket", **search)


def test_the_values_in_a_dict_keep_their_type() -> None:
    class Till(Agent, name="till", show_state=True):
        sums: dict[str, Decimal] = {}  # noqa: RUF012

        def sell(self, price: Decimal) -> None:
            self.sums["tea"] = price

    with TestAgents(Till, program=node_program()) as agents:
        agents.get(Till, "acme", "a").sell(Decimal("1.10"))
        (group,) = agents.sync_cluster.groups("acme", Till, of=["sums.tea"])
        assert group.of["sums.tea"].sum == Decimal("1.10")


def test_hidden_states_stay_hidden_but_answer_queries(desk: tuple[Cluster, dict[str, Ticket]]) -> None:
    (node,), client = desk[0].nodes, desk[0].client
    client.agent("default", "secret", "a").command({"set": {"pin": 1234}})
    asked = [{"where": [["pin", ">", 5]]}, {"fields": ["*"]}, {"order": "pin"}]
    counted = [{"where": [["pin", ">", 5]]}, {"by": ["pin"]}, {"of": ["pin"]}]
    for path, bodies in [("-", asked), ("-/count", counted)]:
        assert [node.request("POST", f"/v1/find/default/secret/{path}", body).status for body in bodies] == [403] * 3
    assert [(row.key, row.answer) for row in client.find("default", "secret", keys=["a", "b"], query="is_set")] == [
        ("a", True)
    ]


def test_a_planned_fix_runs_once_and_revives_no_agent(tmp_path: Path) -> None:
    chance = random.Random(3)
    tickets = {str(number): random_ticket(chance) for number in range(40)}
    wrong = sorted(key for key, one in tickets.items() if "VIP" in one["tags"])
    with run_app(NEW) as cluster:
        store(cluster, tickets)
        plan = cluster.ctl(
            "find", "default", "ticket", "--where", "tags contains VIP", "--command", "lower_tags"
        ).stdout
        assert sorted(json.loads(line)["key"] for line in plan.splitlines()) == wrong
        (tmp_path / "fix.jsonl").write_text(plan)
        assert "meant for the quota" in cluster.ctl("load", "other", tmp_path / "fix.jsonl", check=False).stderr
        cluster.agent("ticket", wrong[0]).end()
        assert "1 line was skipped" in cluster.ctl("load", "default", tmp_path / "fix.jsonl").stdout
        assert "nothing was sent" in cluster.ctl("load", "default", tmp_path / "fix.jsonl").stdout
        fixed = {
            row.key: row.fields["tags"].count("fixed")
            for row in cluster.client.find("default", "ticket", fields=["tags"])
        }
        assert fixed == {key: int(key in wrong) for key in tickets if key != wrong[0]}
        report = cluster.ctl(
            "find", "default", "ticket", "--where", "level>=3", "--by", "level", "--of", "level"
        ).stdout
        assert report.splitlines()[1].split("\t") == ["3", "39", "117", "3", "3", "3.0"]


SLOW = """
import time
from dist_agent.app import Agent, serve

class Slow(Agent, name="slow"):
    number: int = 0

    def load(self, runs: str) -> None:
        time.sleep(0.05)
        with open(runs, "a") as file: file.write(self.cx.id.key + " ")
        self.number += 1
    def add(self) -> None: self.number += 1

serve(Slow)
"""


@pytest.mark.parametrize("limit", [None, 1000])
def test_an_import_runs_each_method_once_and_yields_to_users(tmp_path: Path, limit: int | None) -> None:
    runs, lines, count = tmp_path / "runs", tmp_path / "lines.jsonl", 160
    commands = ({"module": "slow", "key": str(key), "command": {"load": {"runs": str(runs)}}} for key in range(count))
    lines.write_text("".join(json.dumps(command) + "\n" for command in commands))
    with run_app(SLOW) as cluster, ThreadPoolExecutor() as threads:
        cluster.nodes[0].request("PUT", "/v1/keyspaces/agents", {"min_shards": 1, "max_shards": 1})
        assert cluster.nodes[0].request("PUT", "/v1/quotas/acme", {"limit": limit}).status < 300
        load, overtaken = threads.submit(cluster.ctl, "load", "acme", lines), []
        wait_for(lambda: runs.exists() or None)
        while not load.done():
            before = len(runs.read_text().split())
            cluster.client.agent("acme", "slow", "user").command({"add": {}})
            overtaken.append(len(runs.read_text().split()) - before)
        assert f"{count} lines have run" in load.result().stdout
        assert len(Counter(runs.read_text().split())) == count
        assert len(runs.read_text().split()) <= 1.1 * count
        assert max(overtaken) <= 12, "a user has waited for many of the load's commands"


def test_searches_continue_while_an_index_is_refreshed_and_rolled_back() -> None:
    refreshed = NEW.replace("@index\n", "@index(refresh=2)\n").replace("status.value", "status.value.upper()")
    chance, stop = random.Random(4), threading.Event()
    tickets = {str(number): random_ticket(chance) for number in range(200)}
    with run_app(NEW, nodes=3) as cluster, ThreadPoolExecutor() as threads:
        store(cluster, tickets)
        assert cluster.client.count("default", "ticket", "by_status", timeout=TIMEOUT) == len(tickets)

        def search() -> int:
            searches = 0
            while not stop.wait(0.05):
                # One shard reads one page at one moment, so even an entry that is being replaced counts once.
                assert cluster.client.count("default", "ticket", "by_status", timeout=TIMEOUT) == len(tickets)
                searches += 1
            return searches

        def is_complete(spelling: Any) -> bool | None:
            values = {row.value for row in cluster.client.find("default", "ticket", "by_status")}
            (index,) = cluster.nodes[0].request("GET", "/v1/indexes").json()["indexes"]
            assert index["ready"]
            return (values == {spelling("open"), spelling("closed")} and index["outdated"] == 0) or None

        searching = threads.submit(search)
        try:
            for program, spelling in [(refreshed, str.upper), (NEW, str.lower), (refreshed, str.upper)]:
                cluster.roll(program)
                wait_for(lambda: is_complete(spelling), "the new entries")  # noqa: B023
        finally:
            stop.set()
        assert searching.result() > 10
        assert "wrong 0" in cluster.ctl("indexes", "check").stdout
