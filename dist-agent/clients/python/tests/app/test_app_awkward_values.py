"""Sends awkward values through commands, searches, fixes, histories and an export. All must agree with plain Python.

VALUES_SEED selects other values, and VALUES_ROUNDS raises the number of searches.
"""

import json
import operator
import os
import random
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from typing import Any
from zoneinfo import ZoneInfo

import duckdb
import pytest
from apps import Cluster, run_app

SEED = int(os.environ.get("VALUES_SEED", "1"))
ROUNDS = int(os.environ.get("VALUES_ROUNDS", "1"))

PROGRAM = """
from datetime import datetime
from decimal import Decimal
from dist_agent.app import Agent, index, query, serve

class Sample(Agent, name="sample", show_state=True):
    name: str = ""
    amount: Decimal = Decimal(0)
    wide: int = 0
    at: datetime | None = None
    local: datetime | None = None
    text: str = ""
    marks: list[str] = []

    def set(self, amount: Decimal, wide: int, at: datetime, local: datetime, text: str) -> None:
        self.name, self.amount, self.wide = self.cx.id.key, amount, wide
        self.at, self.local, self.text = at, local, text
    def mark(self, fix: str) -> None: self.marks.append(fix)
    @query
    def echo(self, amount: Decimal = Decimal(0), wide: int = 0, at: datetime | None = None) -> list[str]:
        return [str(amount), str(wide), str(at)]
    @index
    def by_amount(self) -> Decimal: return self.amount
    @index
    def by_wide(self) -> int: return self.wide
    @index
    def by_at(self) -> datetime | None: return self.at
    @index
    def by_text(self) -> str: return self.text

serve(Sample)
"""

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MILLISECOND, MICROSECOND = timedelta(milliseconds=1), timedelta(microseconds=1)
CLOCK_CHANGES = {
    "Europe/Berlin": ["2026-03-29T01:00Z", "2026-10-25T01:00Z"],
    "America/Los_Angeles": ["2026-11-01T09:00Z"],
    # This zone has skipped a midnight.
    "America/Sao_Paulo": ["2017-10-15T03:00Z"],
}
MOMENTS = [EPOCH, *(datetime.fromisoformat(text) for texts in CLOCK_CHANGES.values() for text in texts)]
WORDS = ["Büro", "Straße", "Résumé", "sume", "İade", "ΟΔΟΣ", "हिन्दी", "한글", "o'; --"]
COMPARISONS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
COMPARISONS |= {"==": operator.eq, "!=": operator.ne}
BOUNDS = {"from": operator.ge, "after": operator.gt, "to": operator.le, "before": operator.lt}

Values = dict[str, Any]


def random_values(chance: random.Random) -> Values:
    """Values of one field are often equal, or differ only in their last digits."""

    def time(step: timedelta) -> datetime:
        return (
            chance.choice(MOMENTS) + chance.randrange(-20, 21) * timedelta(minutes=30) + chance.randrange(-1, 2) * step
        )

    digits = chance.choice(["5.00000000000000000", "-0.10000000000000000000", "12345678901234567.8", "0.4"])
    words = [unicodedata.normalize(chance.choice(["NFC", "NFD"]), word) for word in chance.sample(WORDS, 2)]
    return {
        "amount": Decimal(f"{digits}{chance.randrange(3)}"),
        "wide": chance.choice([0, 2**53, 2**63, -(2**63), 2**64, -(2**100)]) + chance.randrange(-1, 2),
        "at": time(chance.choice([MILLISECOND, MICROSECOND])),
        "local": time(MICROSECOND).replace(tzinfo=None),
        "text": " ".join(words),
    }


def spelled(value: Any, chance: random.Random) -> str:
    """Returns one of the value's spellings in JSON."""
    if isinstance(value, datetime):
        zone = ZoneInfo(chance.choice(["UTC", *CLOCK_CHANGES]))
        value = (value.astimezone(zone) if value.tzinfo else value).isoformat()
    return json.dumps(str(value) if isinstance(value, Decimal) else value, ensure_ascii=chance.random() < 0.5)


def parsed(field: str, shown: Any) -> Any:
    parsers: dict[str, Callable[[Any], Any]] = {"amount": Decimal, "at": datetime.fromisoformat}
    return parsers.get("at" if field == "local" else field, lambda same: same)(shown)


def parsed_values(state: Values) -> Values:
    return {field: parsed(field, state[field]) for field in ("amount", "wide", "at", "local", "text")}


def in_zone(value: Any, zone: str) -> Any:
    """Python compares two times of one zone by their clocks, so this returns a time in UTC."""
    is_local = isinstance(value, datetime) and value.tzinfo is None
    return value.replace(tzinfo=ZoneInfo(zone)).astimezone(UTC) if is_local else value


def words_of(text: str) -> set[str]:
    folded = unicodedata.normalize("NFD", text).casefold().replace("i\N{COMBINING DOT ABOVE}", "i")
    return set("".join(one if unicodedata.category(one)[0] in "LMN" else " " for one in folded).split())


@dataclass
class Site:
    cluster: Cluster
    stored: dict[str, Values]

    def post(self, path: str, body: str) -> Any:
        response = self.cluster.nodes[0].request("POST", f"/v1/{path}", body.encode())
        assert response.status == 200, f"{body}: {response.text}"
        return json.loads(response.text, parse_float=Decimal)

    def find(self, members: str, index: str = "-") -> list[Any]:
        page = self.post(f"find/default/sample/{index}?limit=1000", f"{{{members}}}")
        assert "next" not in page
        return list(page["agents"])

    def count(self, members: str, index: str = "-") -> Any:
        return self.post(f"find/default/sample/{index}/count", f"{{{members}}}")

    def keys(self, holds: Callable[[Values], bool]) -> list[str]:
        return sorted(key for key, values in self.stored.items() if holds(values))


@dataclass
class Condition:
    field: str
    how: str
    operand: Any
    json: str
    zone: str

    @classmethod
    def random(cls, site: Site, field: str, chance: random.Random) -> "Condition":
        zone, how = chance.choice(list(CLOCK_CHANGES)), chance.choice(list(COMPARISONS))
        operand = chance.choice(list(site.stored.values()))[field]
        if field == "text" and chance.random() < 0.8:
            word = chance.choice([str.upper, str.lower])(chance.choice(WORDS))
            how, operand = "words", unicodedata.normalize(chance.choice(["NFC", "NFD"]), word)
        elif field == "at" and chance.random() < 0.7:
            operand = operand.astimezone(ZoneInfo(zone)).replace(tzinfo=None, fold=0)
        is_number = field == "amount" and chance.random() < 0.5
        return cls(field, how, operand, str(operand) if is_number else spelled(operand, chance), zone)

    def holds(self, values: Values) -> bool:
        if self.how == "words":
            return words_of(self.operand) <= words_of(values["text"])
        return bool(COMPARISONS[self.how](in_zone(values[self.field], self.zone), in_zone(self.operand, self.zone)))

    def members(self) -> str:
        zone = f', "zone": "{self.zone}"' * isinstance(self.operand, datetime)
        return f'"where": [["{self.field}", "{self.how}", {self.json}]]{zone}'

    def flags(self) -> list[str]:
        zone = ["--zone", self.zone] * isinstance(self.operand, datetime)
        return ["--where", f"{self.field} {self.how} {self.json}", *zone]


@pytest.fixture
def chance(request: pytest.FixtureRequest) -> random.Random:
    print(f"VALUES_SEED={SEED}")
    return random.Random(f"{SEED} {request.node.name}")


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    chance = random.Random(SEED)
    with run_app(PROGRAM) as cluster:
        cluster.ctl("history", "keep", "sample", "1d")
        site = Site(cluster, {f"k{number:02}": random_values(chance) for number in range(40)})
        for key, values in site.stored.items():
            arguments = ", ".join(f'"{field}": {spelled(value, chance)}' for field, value in values.items())
            site.post(f"agents/default/sample/{key}/command", f'{{"set": {{{arguments}}}}}')
        yield site


@pytest.mark.parametrize("field", ["amount", "wide", "at"])
def test_a_number_in_an_argument_arrives_exactly_or_is_refused(site: Site, field: str, chance: random.Random) -> None:
    for values in chance.sample(list(site.stored.values()), 20):
        number = (values[field] - EPOCH) // MILLISECOND if field == "at" else values[field]
        expected = EPOCH + number * MILLISECOND if field == "at" else number
        response = site.cluster.nodes[0].query("sample", "k00", f'{{"echo": {{"{field}": {number}}}}}'.encode())
        if response.status != 400 or field == "wide":
            amount, wide, at = response.json()["answer"]
            assert parsed(field, {"amount": amount, "wide": int(wide), "at": at}[field]) == expected, number


def test_lists_and_histories_show_what_commands_have_stored(site: Site) -> None:
    assert {row["key"]: parsed_values(row["fields"]) for row in site.find('"fields": ["*"]')} == site.stored
    for key, values in site.stored.items():
        *_, first = site.cluster.agent("sample", key).history()
        assert [parsed_values(first.command["set"]), parsed_values(first.after)] == [values] * 2


@pytest.mark.parametrize("field", ["amount", "wide", "at", "local", "text"])
def test_a_list_a_count_and_a_report_select_the_same_agents(site: Site, field: str, chance: random.Random) -> None:
    for _ in range(12 * ROUNDS):
        condition = Condition.random(site, field, chance)
        members, expected = condition.members(), site.keys(condition.holds)
        assert [group["by"][0] for group in site.count(f'{members}, "by": ["name"]')["groups"]] == expected, condition
        assert site.count(members)["count"] == len(expected), condition
        assert sorted(row["key"] for row in site.find(members)) == expected, condition
        among = site.find(f'{members}, "keys": {json.dumps(list(site.stored)[:20])}')
        assert sorted(row["key"] for row in among) == [key for key in expected if key < "k20"], condition
        expected.sort(key=lambda key: in_zone(site.stored[key][field], condition.zone))
        assert [row["key"] for row in site.find(f'{members}, "order": "{field},name"')] == expected, condition


@pytest.mark.parametrize("field", ["amount", "wide", "at", "local", "text"])
def test_a_fix_reaches_the_agents_of_its_condition(site: Site, field: str, chance: random.Random) -> None:
    for number in range(2 * ROUNDS):
        condition, fix = Condition.random(site, field, chance), f"{field}-{number}"
        while field == "at" and site.keys(condition.holds) == site.keys(replace(condition, zone="UTC").holds):
            condition = Condition.random(site, field, chance)
        flags = [*condition.flags(), "--command", json.dumps({"mark": {"fix": fix}})]
        plan, expected = site.cluster.ctl("find", "default", "sample", *flags).stdout, site.keys(condition.holds)
        if plan:
            (site.cluster.folder / fix).write_text(plan)
            site.cluster.ctl("load", "default", fix)
        assert sorted(row["key"] for row in site.find(f'"where": [["marks", "contains", "{fix}"]]')) == expected, flags


@pytest.mark.parametrize("field", ["amount", "wide", "at", "text"])
def test_an_index_has_the_order_of_its_values(site: Site, field: str, chance: random.Random) -> None:
    def indexed(value: Any) -> Any:
        """An index rounds its times, and the bounds of a search, down to milliseconds."""
        return (value - EPOCH) // MILLISECOND if field == "at" else value

    entries = {key: indexed(values[field]) for key, values in site.stored.items()}
    ordered = sorted(entries, key=entries.__getitem__)
    assert [row["key"] for row in site.find("", f"by_{field}")] == ordered
    for _ in range(10 * ROUNDS):
        bound, value = chance.choice([*BOUNDS, "prefix"]), site.stored[chance.choice(ordered)][field]
        given = spelled(value, chance)
        members = f'"prefix": [{given}]' if bound == "prefix" else f'"{bound}": {given}'
        expected = [key for key in ordered if BOUNDS.get(bound, operator.eq)(entries[key], indexed(value))]
        assert [row["key"] for row in site.find(members, f"by_{field}")] == expected, members
        assert site.count(members, f"by_{field}")["count"] == len(expected), members


@pytest.mark.parametrize("field", ["amount", "wide"])
def test_totals_are_exact(site: Site, field: str) -> None:
    for by in ("text", field, None):
        for group in site.count(f'"by": {json.dumps([by] if by else [])}, "of": ["{field}"]')["groups"]:
            own = [
                Fraction(one[field]) for one in site.stored.values() if not by or one[by] == parsed(by, *group["by"])
            ]
            totals = {name: Fraction(total) for name, total in group["of"][field].items()}
            mean = totals.pop("mean")
            assert totals == {"count": len(own), "sum": sum(own), "min": min(own), "max": max(own)}, group
            assert min(own) <= mean <= max(own), group
            assert float(mean) == pytest.approx(float(sum(own) / len(own)), rel=1e-15), group


@pytest.mark.parametrize("field", ["at", "local"])
def test_periods_begin_in_the_zone_of_their_report(site: Site, field: str) -> None:
    for zone in CLOCK_CHANGES:
        times = [in_zone(values[field], zone).astimezone(ZoneInfo(zone)) for values in site.stored.values()]
        days = [time.date().isoformat() for time in times]
        hours = [time.replace(minute=0, second=0, microsecond=0).isoformat() for time in times]
        for period, expected in [("day", days), ("hour", hours)]:
            groups = site.count(f'"by": ["{field}:{period}"], "zone": "{zone}"')["groups"]
            assert {group["by"][0]: group["count"] for group in groups} == Counter(expected), (zone, period)


def test_duckdb_reads_an_export_exactly(site: Site, chance: random.Random) -> None:
    site.cluster.ctl("export", "out", "--app", site.cluster.nodes[0].app)
    folder = site.cluster.folder / "out"
    with duckdb.connect() as database:
        database.execute("set file_search_path = ?", [str(folder)]).execute((folder / "views.sql").read_text())

        def rows(query: str, *parameters: object) -> list[tuple[Any, ...]]:
            return database.execute(query, parameters).fetchall()

        expected = [(key, *(in_zone(value, "UTC") for value in one.values())) for key, one in site.stored.items()]
        found = rows('select _key, amount, wide, "at", local, text from sample order by _key')
        assert [(*row[:3], *(time.astimezone(UTC) for time in row[3:5]), row[5]) for row in found] == expected
        assert rows("select sum(wide) from sample") == [(sum(one["wide"] for one in site.stored.values()),)]
        for field in ("amount", "wide", "at", "text"):
            ordered = sorted(site.stored, key=lambda key: site.stored[key][field])
            assert [key for (key,) in rows(f'select _key from sample order by "{field}", _key')] == ordered, field
            value = site.stored[chance.choice(ordered)][field]
            equal = rows(f'select _key from sample where "{field}" = ? order by _key', value)
            assert [key for (key,) in equal] == [key for key in ordered if site.stored[key][field] == value], value
