"""Reads an export with real DuckDB and pandas, as the manual shows."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import duckdb
import pandas
import pytest
from apps import ENVIRONMENT, TIMEOUT, node_program, run_app
from test_nodes import MANUAL

from dist_agent.exports import read_frame

PROGRAM = """
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID
from pydantic import BaseModel, ConfigDict
from dist_agent.app import Agent, List, Map, serve

class Step(BaseModel):
    took: timedelta
    cost: Decimal
    wide: int
    at: datetime

class Tree(BaseModel):
    children: list["Tree"] = []

class Comment(BaseModel):
    coupon: str | None = None
    votes: dict[str, int] = {}

class Open(BaseModel):
    model_config = ConfigDict(extra="allow")
    wait: timedelta = timedelta(days=400)

class Values(BaseModel):
    text: str | None = None
    other: UUID | None = None
    flag: bool | None = None
    count: int | None = None
    wide: int | None = None
    wider: int | None = None
    share: float | None = None
    price: Decimal | None = None
    third: Decimal | None = None
    at: datetime | None = None
    day: date | None = None
    wait: timedelta | None = None
    longest: timedelta | None = None
    votes: dict[str, int] | None = None
    steps: dict[str, list[Step | None]] | None = None
    tree: Tree | None = None
    mixed: Any = None

class Ticket(Agent, name="ticket", show_state=True):
    assignee: str | None = None
    comments: List[Comment]
    cases: List[Values]
    extras: List[Open]
    due: Map[datetime, Decimal]
    unused: Map[date, Step]

    def fill(self, assignee: str | None, comments: list[Comment]) -> None:
        self.assignee = assignee
        for comment in comments: self.comments.push(comment)
    def add(self, cases: list[Values], extras: list[Open]) -> None:
        for case in cases: self.cases.push(case)
        for extra in extras: self.extras.push(extra)
        self.due[cases[0].at] = cases[0].price

class Form(Agent, name="my-form.v2", show_state=True):
    select: Open = Open()
    def fill(self, extra: Open) -> None: self.select = extra

serve(Ticket, Form)
"""

UUID = "E621E1F8-C36C-495A-93FC-0C247A3E6E5F"
KEYS = [UUID, UUID.lower(), "01-02-2026", "demo"]
AT = datetime(1969, 12, 31, 23, 59, 59, 999_999, UTC)
STEP = {"took": -timedelta(hours=26, microseconds=1), "cost": Decimal("1E+3"), "wide": 2**64 + 1, "at": AT}
CASES: list[dict[str, Any]] = [
    {
        "text": "2026-02-01",
        "other": UUID.lower(),
        "flag": True,
        "count": 2**53 + 1,
        "wide": 2**64,
        "wider": -(2**200) - 1,
        "share": 0.1,
        "price": Decimal("1.234567890123456789"),
        "third": Decimal(1) / 300_000,
        "at": AT,
        "day": date(1, 1, 1),
        "wait": timedelta(days=1, hours=2),
        "longest": timedelta.max,
        "votes": {"yes": 1, "Yes": 2, "": 3},
        "steps": {"a": [STEP, None], "A": []},
        "tree": {"children": [{"children": [{"children": [{"children": []}]}]}]},
        "mixed": [2**70, "a"],
    },
    {"text": "'\"\\\n\0\N{LINE SEPARATOR}", "price": Decimal("-12345678901234567.8"), "third": Decimal("250000.00")},
    {"at": datetime.max.replace(tzinfo=UTC), "wait": timedelta(days=400, microseconds=1), "mixed": "7"},
]
NAMES = ["id", "ID", "_KEY", "a'); drop view ticket; --", 'b" c', "d/~0\\", "e\N{NO-BREAK SPACE}ü", "json", "line"]
EXTRAS = {name: number for number, name in enumerate(NAMES)}
UNNAMED = {"": 1, "\n.quit\n": 2, "\0": 3}


def example(language: str) -> str:
    page = (MANUAL / "build/exports.md").read_text()
    return str(re.findall(rf"```{language}\n(.*?)```", page, re.DOTALL)[0])


@pytest.fixture(scope="module")
def exported() -> Iterator[tuple[Path, str]]:
    """Runs the manual's first example. Yields its folder and its output."""
    with run_app(PROGRAM) as cluster:
        cluster.client.put_quota("acme", limit=None)
        for key in KEYS:
            comments = [{}, {"coupon": "SPRING", "votes": {"late": 1}}] * (key != "demo")
            assignee = None if key == UUID else "ann"
            cluster.client.agent("acme", "ticket", key).command({"fill": {"assignee": assignee, "comments": comments}})
        cluster.client.agent("acme", "ticket", "demo").command({"add": {"cases": CASES, "extras": [EXTRAS, UNNAMED]}})
        extra = {name: number for name, number in EXTRAS.items() if name != "ID"}
        cluster.client.agent("acme", "my-form.v2", "f").command({"fill": {"extra": extra}})
        folder = cluster.nodes[0].source.parent
        (folder / "dist-agent").symlink_to(node_program())
        path = os.pathsep.join([str(folder), str(Path(sys.executable).parent), ENVIRONMENT["PATH"]])
        variables = ENVIRONMENT | {"PATH": path, "DIST_AGENT_CTL_HTTP": cluster.urls[0]}
        command = ["sh", "-ec", example("sh")]
        ran = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=TIMEOUT)
        assert ran.returncode == 0, ran.stdout + ran.stderr
        # The views must also work in a copy of the folder, whose name has wildcards.
        moved = (folder / "out").rename(folder / "it's [1]=*")
        (folder / "out").symlink_to(moved)
        yield moved, ran.stdout


@pytest.fixture
def folder(exported: tuple[Path, str], monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(exported[0])
    return exported[0]


def select(query: str) -> list[dict[str, Any]]:
    with duckdb.connect() as database:
        result = database.execute(Path("views.sql").read_text()).execute("set timezone = 'UTC'").execute(query)
        return [dict(zip((column[0] for column in result.description), row, strict=True)) for row in result.fetchall()]


def records(file: str) -> list[dict[str, Any]]:
    frame = read_frame(file)
    return [
        {name: None if value is pandas.NA or value is pandas.NaT else value for name, value in row.items()}
        for row in frame.to_dict("records")
    ]


def expected_cases() -> list[dict[str, Any]]:
    empty = {"_quota": "acme", "_key": "demo"} | dict.fromkeys(CASES[0])
    return [empty | {"_row": number} | case for number, case in enumerate(CASES)]


def test_the_manuals_example_joins_keys_of_any_form(
    exported: tuple[Path, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, output = exported
    assert sorted(re.findall(r"(ann|NULL)\W+(\d+)", output)) == [("NULL", "2"), ("ann", "4")], output
    assert re.findall('decimals in "(.*)" as texts', output) == ["third"]
    monkeypatch.chdir(folder.parent)
    names: dict[str, Any] = {}
    exec(example("python"), names)
    assert names["counts"].rename(str).to_dict() == {"ann": 4, "<NA>": 2}


@pytest.mark.usefixtures("folder")
def test_duckdb_gets_the_stored_values() -> None:
    assert sorted(row["_key"] for row in select("from ticket")) == sorted(KEYS)
    found = select('from "ticket.cases" order by _row')
    # DuckDB gives Python a text for a BIGNUM, for a decimal with over 38 digits, and for JSON.
    parsers: dict[str, Any] = {"wider": int, "third": Decimal, "mixed": json.loads}
    for name, parse in parsers.items():
        for row in found:
            row[name] = row[name] and parse(row[name])
    found[0]["tree"] = json.loads(select('select to_json(tree) tree from "ticket.cases" where _row = 0')[0]["tree"])
    assert found == expected_cases()
    totals = "sum(price) price, sum(wide) wide, sum(wider)::text wider, max(wait) wait, count(t._key) joined"
    assert select(f'select {totals} from "ticket.cases" c left join ticket t on c.other = t._key') == [
        {
            "price": Decimal("-12345678901234566.565432109876543211"),
            "wide": 2**64,
            "wider": str(CASES[0]["wider"]),
            "wait": CASES[2]["wait"],
            "joined": 1,
        }
    ]
    assert select('select _row, _value from "ticket.due"') == [{"_row": AT, "_value": CASES[0]["price"]}]


@pytest.mark.usefixtures("folder")
def test_pandas_gets_the_stored_values() -> None:
    assert sorted(read_frame("ticket.jsonl")["_key"]) == sorted(KEYS)
    assert records("ticket.cases.jsonl") == expected_cases()
    dtypes = read_frame("ticket.cases.jsonl").dtypes[["count", "at", "wait", "text"]]
    assert list(map(str, dtypes)) == ["Int64", "datetime64[us, UTC]", "timedelta64[us]", "string"]
    assert records("ticket.due.jsonl") == [{"_quota": "acme", "_key": "demo", "_row": AT, "_value": CASES[0]["price"]}]


@pytest.mark.usefixtures("folder")
def test_an_empty_file_has_its_columns() -> None:
    types = {row["column_name"]: row["column_type"] for row in select('describe "ticket.unused"')}
    assert [types["_row"], types["took"], types["wide"]] == ["DATE", "INTERVAL", "BIGINT"]
    assert select('from "ticket.unused"') == []
    assert list(read_frame("ticket.unused.jsonl")) == list(types) == ["_quota", "_key", "_row", *STEP]


@pytest.mark.usefixtures("folder")
def test_values_that_first_occur_late_are_read() -> None:
    file = Path("ticket.comments.jsonl")
    lines = file.read_text().splitlines(keepends=True)
    file.write_text("".join([lines[0] * 30_000, *lines]))
    try:
        counts = "count(*) lines, count(coupon) coupons, sum(votes['late']) votes"
        assert select(f'select {counts} from "ticket.comments"') == [{"lines": 30_006, "coupons": 3, "votes": 3}]
        assert read_frame(file)["coupon"].count() == 3
    finally:
        file.write_text("".join(lines))


@pytest.mark.usefixtures("folder")
def test_names_stay_names() -> None:
    wait = {"wait": timedelta(days=400)}
    named, unnamed = select('from "ticket.extras" order by _row')
    renamed = {f"{name}_" if name in ("ID", "_KEY") else name: number for name, number in EXTRAS.items()}
    assert named == {"_quota": "acme", "_key": "demo", "_row": 0, "_line": named["_line"]} | wait | renamed
    assert json.loads(unnamed["_line"]).items() >= UNNAMED.items()
    assert select('from "my-form.v2"')[0]["select"] == wait | {name: EXTRAS[name] for name in NAMES if name != "ID"}
    named, unnamed = records("ticket.extras.jsonl")
    assert named.items() >= (wait | EXTRAS).items()
    assert unnamed.items() >= UNNAMED.items()


def test_a_file_without_its_types_is_refused(tmp_path: Path) -> None:
    (tmp_path / "ticket.jsonl").write_text("{}\n")
    with pytest.raises(ValueError, match="export again"):
        read_frame(tmp_path / "ticket.jsonl")
