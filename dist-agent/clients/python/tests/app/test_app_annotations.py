"""Generic bases, aliases, and the annotations that versions of Python evaluate differently."""

import sys
from collections.abc import Callable
from decimal import Decimal
from types import ModuleType
from typing import Any

import pytest
from apps import node_program
from test_app_calls import call

from dist_agent.app import TestAgents
from dist_agent.app._calls import App

Load = Callable[[str], Any]

IMPORTS = """
from dataclasses import dataclass
from datetime import date, time
from decimal import Decimal
from typing import Annotated, Any, Generic, TypeVar
from pydantic import AfterValidator, BaseModel
from typing_extensions import TypeAliasType
from dist_agent.app import Agent, Failure, List, Map, index, query
"""


@pytest.fixture(params=["", "from __future__ import annotations"], ids=["evaluated", "postponed"])
def load(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Load:
    def run(source: str) -> ModuleType:
        monkeypatch.setitem(sys.modules, "program", module := ModuleType("program"))
        exec(request.param + IMPORTS + source, vars(module))
        return module

    return run


def layouts(cls: type) -> Any:
    return App([cls]).manifest()["modules"][0]["versions"]["layouts"]


GENERIC = """
T, U = TypeVar("T"), TypeVar("U")

class Box(BaseModel, Generic[T]):
    item: T

class Latest(Agent, Generic[T], strict=True):
    value: T | None = None
    boxes: list[Box[T]] = []
    log: List[T]

    def put(self, value: T) -> T:
        self.value = value
        self.boxes.append(Box(item=value))
        self.log.push(value)
        return value

class Labelled(Latest[U], Generic[T, U]):
    label: T | None = None

class Price(Labelled[date, Decimal], name="price"):
    def twice(self) -> list[str]:
        self.label = date(2027, 1, 1)
        return [str(each * 2) for each in (self.value, self.boxes[0].item, self.log[0])]
"""


def test_a_generic_base_gets_its_type_arguments(load: Load) -> None:
    cls = load(GENERIC).Price
    assert call(cls, "put", {"value": {"no": "number"}})["end"] == "invalid"
    with TestAgents(cls, program=node_program()) as agents:
        price = agents.get(cls, "acme", "tea")
        assert price.put(Decimal("1.50")) == Decimal("1.50")
        assert price.twice() == ["3.00"] * 3


def test_the_recorded_types_stay_as_released(load: Load) -> None:
    assert layouts(load(GENERIC).Price) == layouts(load(GENERIC.replace("[date, Decimal]", "")).Price)
    [types] = layouts(load("class Job(Agent, name='job'):\n a: Failure | None = None\n b: list[Failure] = []").Job)
    [failure] = [each for each in types if each["name"] == "Failure"]
    assert (failure["kind"], list(failure["members"])) == ("object", ["kind", "refusal", "text"])


ALIASES = """
T = TypeVar("T")
Pair = TypeAliasType("Pair", tuple[T, T], type_params=(T,))
Grid = TypeAliasType("Grid", Map[Pair[int], T], type_params=(T,))

class Board(Agent, name="board", strict=True):
    prices: Grid[Decimal]

    def twice(self) -> str: return str(self.prices[1, 2] * 2)
    @index
    def by_size(self) -> Pair[int] | None: return 1, 2
    @index(each=True)
    def by_edge(self) -> list[Pair[str]]: return [("a", "b")]
"""


def test_a_generic_alias_gets_its_type_arguments(load: Load) -> None:
    cls = load(ALIASES).Board
    assert call(cls, "", {"count": 2}, kind="index")["value"] == [{"values": [[1, 2]]}, {"values": [["a", "b"]]}]
    assert call(cls, "twice", answers=[[[[1, 2], [1, "1.50"]]]])["value"] == "3.00"


TYPE_PARAMETERS = """
type Pair[T] = tuple[T, T]

@dataclass
class Box[T]:
    item: T

class Latest[T](Agent, strict=True):
    box: Box[T] | None = None

    def put(self, value: T) -> None: self.box = Box(value)
    @index
    def by_value(self) -> Pair[T]: return self.box.item, self.box.item * 2

class Price(Latest[Decimal], name="price"): pass
"""


@pytest.mark.skipif(sys.version_info < (3, 12), reason="the syntax needs Python 3.12")
def test_type_parameters_work(load: Load) -> None:
    cls = load(TYPE_PARAMETERS).Price
    state = call(cls, "put", {"value": "1.50"})["state"]
    assert call(cls, "", {"count": 1}, state, kind="index")["value"] == [{"values": [[1.5, 3.0]]}]


CLASHES = """
def make():
    class Item(BaseModel):
        text: str

    class Todo(Agent, name="todo", strict=True):
        items: list[Item] = []
        at: time | None = None
        day: date | None = None
        date: str = ""
        tags: List[set[str]]

        def add(self, items: list[Item], at: time) -> None: self.items, self.at = items, at
        @query
        def list(self) -> list[Item]: return self.items
        def time(self) -> int: return self.at.hour
        @index(each=True)
        def set(self) -> set[str]: return {item.text for item in self.items}

    return Todo

Todo = make()
class Heir(Todo, name="heir"): pass
"""


def test_a_method_or_field_may_have_the_name_of_a_type(load: Load) -> None:
    program = load(CLASHES)
    for cls in (program.Todo, program.Heir):
        state = call(cls, "add", {"items": [{"text": "tea"}], "at": "09:00"})["state"]
        assert [call(cls, name, None, state)["value"] for name in ("list", "time")] == [[{"text": "tea"}], 9]


UNUSUAL_ARGUMENTS = """
from typing import Protocol, TypedDict
T = TypeVar("T")

class Latest(Agent, Generic[T], strict=True):
    value: T | None = None

    def put(self, value: T) -> str:
        self.value = value
        return type(value).__name__

class Entry(TypedDict):
    n: int

class Sized(Protocol):
    def __len__(self) -> int: ...

class OfTypedDict(Latest[Entry], name="a"): pass
class OfProtocol(Latest[Sized], name="b"): pass
class OfMissing(Latest["OnlyForTypeCheckers"], name="c"): pass
class OfLater(Latest["Later"], name="d"): pass

class Later(BaseModel):
    n: int
"""


@pytest.mark.parametrize("name", ["OfTypedDict", "OfProtocol", "OfMissing", "OfLater"])
def test_a_type_argument_may_be_quoted_or_unknown_to_pydantic(load: Load, name: str) -> None:
    cls = getattr(load(UNUSUAL_ARGUMENTS), name)
    assert layouts(cls)
    ending = call(cls, "put", {"value": {"n": 1}})
    assert (ending["state"], ending["value"]) == ({"value": {"n": 1}}, "Later" if name == "OfLater" else "dict")
