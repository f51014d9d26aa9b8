"""Stored values that do not fit the type argument of a generic base. An earlier release took `T` for `Any`."""

import warnings
from decimal import Decimal
from pathlib import Path
from types import new_class
from typing import Annotated, Any, Generic, TypeVar

import pytest
from apps import node_program
from pydantic import Base64Bytes, BaseModel, Field, PlainSerializer
from test_app_calls import call
from typing_extensions import TypeAliasType

from dist_agent.app import Agent, List, Map, TestAgents, Was, _losses, query

pytestmark = pytest.mark.filterwarnings("ignore:.*does not fit the type argument")

T = TypeVar("T")
Table = TypeAliasType("Table", Map[str, tuple[int, T]], type_params=(T,))
TIMER: Any = {"caller": {"agent": "acme/latest/a/b"}}
BAD = "1.501.50"


class Box(BaseModel, Generic[T]):
    item: T


class Line(BaseModel):
    count: int = 0


class Renamed(BaseModel):
    count: Annotated[int, Was("number")]


class Latest(Agent, Generic[T]):
    values: list[T] = Field(default=[])
    box: Box[T] | None = None
    counts: dict[T, int] = Field(default={})
    calls: int = 0
    log: List[T]
    prices: Table[Decimal]

    def add(self, value: T) -> None:
        self.values.append(value)

    def add_any(self, value: Any) -> None:
        self.values.append(value)

    def forward(self, value: Any) -> None:
        self.cx.call(type(self).add, "other", value)

    def types(self) -> list[str]:
        self.calls += 1
        return [type(each).__name__ for each in self.values]

    def drop(self) -> T:
        return self.values.pop(0)

    def row(self) -> T:
        return self.log[0]

    def price(self) -> str:
        return repr(self.prices["tea"])

    @query
    def newest_first(self) -> list[T]:
        return reversed(self.values)  # type: ignore[return-value]


def latest(argument: object, strict: bool = True) -> Any:
    generic: Any = Latest
    return new_class("Sample", (generic[argument],), {"name": "latest", "strict": strict})


def done(*args: Any, **kwargs: Any) -> Any:
    ending = call(*args, **kwargs)
    assert ending["end"] == "done", ending["message"]
    return ending


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize(
    ("argument", "name", "good", "bad"),
    [
        (Decimal, "Decimal", "1.50", BAD),
        (Decimal, "Decimal", "1.50", {"no": [1]}),
        (Annotated[Decimal, PlainSerializer(str)], "Decimal", "1.50", {"no": [1]}),
        (Annotated[int, Field(gt=0)], "int", 1, -1),
        (Base64Bytes, "bytes", "YQ==", "a"),
        (Path, type(Path()).__name__, "a", [1]),
        (tuple[int, int], "tuple", [1, 2], [1, 2, 3]),
        (Line, "Line", {"count": 1, "new": 2}, {"count": "many"}),
        (Line, "Line", {"count": 1}, {"other": 5}),
        (Renamed, "Renamed", {"number": 1}, {"count": "many"}),
    ],
)
def test_an_unfit_value_stays_as_it_is(argument: object, name: str, good: object, bad: object, strict: bool) -> None:
    cls = latest(argument, strict)
    state = {"values": [bad, good], "box": {"item": bad}, "counts": {}, "calls": 0, "unknown": 1}
    _losses._shown.clear()
    with pytest.warns(RuntimeWarning, match="the state of Sample .* type argument"):
        ending = done(cls, "types", None, state)
    assert (ending["value"], ending["state"]) == ([type(bad).__name__, name], state | {"calls": 1})
    assert done(cls, "add", {"value": good}, state, **TIMER)["state"]["values"][:2] == [bad, good]
    assert done(cls, "", None, state, kind="convert", state_version=1)["state"] == state
    rows = {"collection": "log", "rows": [[1, bad], [1, good]]}
    assert done(cls, "", rows, kind="convert")["value"] == rows["rows"]
    done(cls, "row", answers=[[[0, [1, bad]]]], rows={"log": [1, 1]})
    for repairable in (state, state | {"box": None}):
        assert done(cls, "drop", None, repairable)["state"] == repairable | {"values": [good]}


def test_unfit_rows_keys_and_results_can_be_read() -> None:
    cls = latest(Decimal)
    assert done(cls, "row", answers=[[[0, [1, BAD]]]], rows={"log": [1, 1]})["value"] == BAD
    assert done(cls, "price", answers=[[["tea", [1, [2, BAD]]]]])["value"] == repr((2, BAD))
    assert done(cls, "newest_first", None, {"values": [{}, BAD, "1"]})["value"] == ["1", BAD, {}]
    assert done(cls, "types", None, {"counts": {BAD: 1, "2": 2}})["state"]["counts"] == {BAD: 1, "2": 2}
    assert done(latest(Line), "drop", None, {"values": [{"other": 5}]})["value"] == {"other": 5}


def test_a_pending_timer_keeps_its_unfit_argument() -> None:
    assert done(latest(Decimal), "add", {"value": BAD}, **TIMER)["state"]["values"] == [BAD]
    assert done(latest(Decimal), "add", {"value": BAD}, kind="convert")["value"] == {"value": BAD}


@pytest.mark.parametrize("strict", [False, True])
def test_new_wrong_arguments_and_other_wrong_data_are_refused(strict: bool) -> None:
    cls = latest(Decimal, strict)
    for state in (None, {"values": [BAD]}):
        assert call(cls, "add", {"value": BAD}, state)["end"] == "invalid"
        assert "cannot be stored" in call(cls, "forward", {"value": "new"}, state)["message"]
    assert "does not fit this program" in call(cls, "types", None, {"calls": BAD})["message"]


def test_only_a_strict_class_refuses_to_store_a_new_unfit_value() -> None:
    for state in (None, {"values": [BAD]}):
        assert "cannot be stored" in call(latest(Decimal), "add_any", {"value": "new"}, state)["message"]
    with TestAgents(cls := latest(Decimal, strict=False), program=node_program()) as agents:
        agent = agents.get(cls, "acme", "tea")
        agent.add_any(BAD)
        assert (agent.values, agent.drop()) == ([BAD], BAD)


class Bill(BaseModel):
    cents: int = Field(default=0, alias="totalCents")


@pytest.mark.parametrize(
    ("argument", "old", "new", "warns"),
    [
        (int, "007", 7, True),
        (int, True, 1, True),
        (bool, "no", False, True),
        (set[int], [1, 1], [1], True),
        (Bill, {"totalCents": 5}, {"cents": 5}, True),
        (Bill, {"cents": 5, "new": 1}, {"cents": 5, "new": 1}, False),
        (Line, {}, {"count": 0}, False),
        (set[int], [2, 1], [1, 2], False),
        (float, 1, 1.0, False),
    ],
)
def test_a_conversion_of_stored_json_warns(argument: object, old: object, new: object, warns: bool) -> None:
    cls = latest(argument)
    _losses._shown.clear()
    with warnings.catch_warnings(record=True) as shown:
        warnings.simplefilter("always")
        assert done(cls, "types", None, {"values": [old]})["state"]["values"] == [new]
        assert done(cls, "", {"collection": "log", "rows": [[1, old]]}, kind="convert")["value"] == [[1, new]]
    assert ["is converted" in str(one.message) for one in shown] == [True, True] * warns


def test_a_conversion_warns_beside_an_unfit_value() -> None:
    _losses._shown.clear()
    with pytest.warns(RuntimeWarning, match="is converted"):
        assert done(latest(Bill), "types", None, {"values": [BAD, {"totalCents": 5}]})["value"] == ["str", "Bill"]
