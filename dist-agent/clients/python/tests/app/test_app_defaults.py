"""A node refuses another default for a field that old data lacks."""

import dataclasses
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from apps import ENVIRONMENT, node_program, run_app

from dist_agent import Refused
from dist_agent.app import TestAgents

PRELUDE = """
from datetime import date, datetime
from decimal import Decimal
from typing import Annotated as A
from uuid import UUID, uuid4
from pydantic import BaseModel, Field, SecretStr
from dist_agent.app import Agent, Changed, List, Since, Was, query, serve
"""

PROGRAM = """
{constant}

class Line(BaseModel):
    item: str = ""
    {line}

class Address(BaseModel):
    city: str = ""
    {address}

class Order(Agent, name="order"{options}):
    cents: int = {cents}
    lines: List[Line]
    {field}

    def add(self{argument}) -> None: self.lines.push(Line())
    @query
    def read(self) -> list[int]: return [getattr(self, "rate", 0), getattr(self.lines[0], "rate", 0)]

serve(Order)
"""


def program(**parts: str) -> str:
    empty = dict.fromkeys(["constant", "line", "address", "options", "field", "argument"], "")
    return PRELUDE + PROGRAM.format(**empty | {"cents": "0"} | parts)


@dataclasses.dataclass
class Releases:
    folder: Path
    agents: TestAgents | None = None

    def start(self, **parts: str) -> None:
        name = f"release_{self.folder.name}_{len(list(self.folder.glob('*.py')))}"
        (self.folder / f"{name}.py").write_text(program(**parts))
        sys.path_importer_cache.pop(str(self.folder), None)
        module: Any = __import__(name)
        if self.agents is None:
            self.agents = TestAgents(module.Order, program=node_program())
        else:
            self.agents.upgrade(module.Order)


@pytest.fixture
def releases(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Releases]:
    monkeypatch.syspath_prepend(tmp_path)
    (releases := Releases(tmp_path)).start()
    assert releases.agents is not None
    with releases.agents:
        yield releases


@pytest.mark.parametrize(
    ("place", "declared", "first", "second", "report"),
    [
        ("field", "rate: int", "5", "7", "`Order.rate` was 5, and is 7"),
        ("field", "rate: A[int, Since(2)]", "5", "7", "`Order.rate` was 5, and is 7"),
        ("line", "rate: Decimal", "Decimal('0.19')", "Decimal('0.2')", '`Line.rate` was "0.19", and is "0.2"'),
        ("field", "tags: list[str]", "[]", "['new']", 'was [], and is ["new"]'),
        ("field", "tags: list[str]", "[]", "Field(default_factory=lambda: ['new'])", "was [], and is ['new']"),
        ("field", "due: date | None", "None", "date(2027, 1, 1)", "was null, and is date(2027, 1, 1)"),
        ("field", "due: date", "date(2027, 1, 1)", "date(2028, 1, 1)", "was date(2027, 1, 1), and is"),
        ("field", "to: Address", "Address()", "Address(city='Bonn')", '`Order.to.city` was "", and is "Bonn"'),
        ("field", "pin: SecretStr", "SecretStr('1234')", "SecretStr('5678')", "`Order.pin` was ... (hash"),
    ],
)
def test_the_default_of_a_new_field_must_stay(
    releases: Releases, place: str, declared: str, first: str, second: str, report: str
) -> None:
    releases.start(**{place: f"{declared} = {first}"})
    with pytest.raises(Refused) as refused:
        releases.start(**{place: f"{declared} = {second}"})
    assert report in refused.value.message
    assert "Restore the default" in refused.value.message
    assert "1234" not in refused.value.message
    # Both programs can still start, as in a rollback.
    releases.start()
    releases.start(**{place: f"{declared} = {first}"})


CENTS = "Changed(2, old=int, was='euros', convert=lambda x: x * 100, back=lambda x: x // 100)"
ADDRESS = {"field": "to: Address = Address()"}
ENDS, ID = "\n    ends: datetime | None = None", "\n    id: UUID = Field(default_factory=uuid4)"


@pytest.mark.parametrize(
    "parts",
    [
        ADDRESS | {"address": "rate: int = NUMBER" + ENDS},
        ADDRESS | {"address": "rate: int = NUMBER" + ID},
        ADDRESS | {"address": "due: date = date(2027, 1, NUMBER)"},
        {"field": "to: Address = Field(default_factory=lambda: Address())", "address": "rate: int = NUMBER"},
        {"field": "ends: date = END", "constant": "DAY = NUMBER; END: date = date(2027, 1, DAY)"},
        {"field": "rates: list[int] = Field(default_factory=lambda: [RATE])", "constant": "RATE = NUMBER"},
    ],
)
def test_a_change_in_a_model_or_constant_is_found(releases: Releases, parts: dict[str, str]) -> None:
    first, second = ({place: text.replace("NUMBER", number) for place, text in parts.items()} for number in "57")
    releases.start(**first)
    with pytest.raises(Refused, match=r"was .*5.*, and is .*7"):
        releases.start(**second)
    releases.start(**first)


def test_a_change_is_found_in_a_model_that_begins_to_vary(releases: Releases) -> None:
    releases.start(**ADDRESS, address="rate: int = 5")
    with pytest.raises(Refused, match="was 5, and is 7"):
        releases.start(**ADDRESS, address="rate: int = 7" + ID)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({}, {"cents": "5"}),
        ({"argument": ", count: int = 1"}, {"argument": ", count: int = 2"}),
        ({"field": "rate: int = 5"}, {"field": "tax: A[int, Was('rate')] = 5"}),
        ({"field": "euros: int = 5"}, {"field": f"fee: A[int, {CENTS}] = 500"}),
        ({"field": "rate: Decimal = 0"}, {"field": "rate: Decimal = Decimal(0)"}),
        ({"field": "tags: list[str] = []"}, {"field": "tags: list[str] = Field(default_factory=list)"}),
        (ADDRESS, {"field": "to: Address = Field(default_factory=Address)"}),
        (ADDRESS, ADDRESS | {"address": "zip: str = ''"}),
        tuple({"field": "all: list[Address] = Field(default_factory=list)", "address": f"n: int = {n}"} for n in "57"),
        ({"field": "due: date = date(2027, 1, 1)"}, {"field": "due: date = DUE", "constant": "DUE = date(2027, 1, 1)"}),
        (ADDRESS, ADDRESS | {"address": "id: UUID = Field(default_factory=uuid4)"}),
    ],
)
def test_a_change_that_keeps_old_data_is_accepted(
    releases: Releases, first: dict[str, str], second: dict[str, str]
) -> None:
    for parts in (first, second, first):
        releases.start(**parts)


def test_each_runner_describes_the_same_defaults(tmp_path: Path) -> None:
    fields = ["at: datetime = datetime.now()", "to: Address = Address()", "tags: set[str] = set('abcdefgh')"]
    source = program(field="\n    ".join(fields), address="id: UUID = Field(default_factory=uuid4)")
    (tmp_path / "app.py").write_text(source)
    code = "import app; from dist_agent.app._calls import App; print(App([app.Order]).manifest_line())"
    first, second = (
        subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, env=ENVIRONMENT | {"PYTHONHASHSEED": seed})
        for seed in "12"
    )
    assert first == second
    assert b"datetime.now()" in first


def test_the_step_of_the_refusal_keeps_the_value_of_old_agents() -> None:
    def with_rate(rate: int, options: str = "") -> str:
        return program(field=f"rate: int = {rate}", line=f"rate: int = {rate}", options=options)

    with run_app(program()) as cluster:
        (node,), old, new = cluster.nodes, cluster.agent("order", "old"), cluster.agent("order", "new")
        old.command("add")
        node.restart(with_rate(5))
        assert old.query("read") == [5, 5]
        node.stop()
        assert "with `version=2`, run `ctl convert`, and then add `oldest=2`" in node.fail_to_start(with_rate(7))

        node.start(with_rate(5, ", version=2"))
        cluster.ctl("convert", "order", "--force")
        node.restart(with_rate(7, ", version=2, oldest=2"))
        new.command("add")
        assert (old.query("read"), new.query("read")) == ([5, 5], [7, 7])
