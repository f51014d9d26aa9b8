"""Usual changes of stored types, marked and unmarked. Each gives the right value or a refusal."""

import json
import sys
import types
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest
from apps import run_app

from dist_agent.app._stored import Rows, Writing

PRELUDE = """
from dataclasses import dataclass
from datetime import date
from enum import StrEnum
from typing import Annotated as A, Literal, NamedTuple
from pydantic import BaseModel, Field
from dist_agent.app import Agent, Changed, List, Map, Removed, Since, Was, query, serve

Two, Three = StrEnum("Two", "a b"), StrEnum("Three", "a b c")
XY, YX = NamedTuple("XY", [("x", int), ("y", int)]), NamedTuple("YX", [("y", int), ("x", int)])
class Cat(BaseModel): name: str; kind: Literal["cat"] = "cat"
class Dog(BaseModel): name: str; kind: Literal["dog"] = "dog"
class Hound(Dog): pass
@dataclass
class Kitten: name: str; kind: Literal["cat"] = "cat"
"""


class Change(NamedTuple):
    """A change of a model's fields. `stored` and `expected` are its JSON before and after."""

    old: str
    stored: dict[str, Any]
    new: str
    expected: dict[str, Any]
    unmarked: str | None = None
    advice: str = ""


def retyped(old: str, stored: object, new: str, expected: object, options: str = "") -> Change:
    marked = f"x: A[{new}, Changed(2, old={old}, {options})]"
    return Change(f"x: {old}", {"x": stored}, marked, {"x": expected}, f"x: {new}", "`Changed(2, old=")


def widened(old: str, stored: object, new: str) -> Change:
    return Change(f"x: {old}", {"x": stored}, f"x: {new}", {"x": stored})


X, XY, CAT = {"x": 5}, {"x": 5, "y": 7}, {"name": "Tom", "kind": "cat"}
CENTS = "Changed(2, old=int, was='x', convert=lambda x: x * 100, back=lambda x: x // 100)"
CHANGES = {
    "added": Change("x: int", X, "x: int; y: int = 7", XY, "x: int; y: int", "Give it a default"),
    "added_since": Change("x: int", X, "x: int; y: A[int, Since(2)] = 7", XY),
    "reordered": Change("x: int; y: int", XY, "y: int; x: int", XY),
    "other_default": Change("x: int = 5", {}, "x: int = 6", X),
    "alias": Change("x: int", X, "x: int = Field(alias='ex')", X),
    "renamed": Change("x: int", X, "y: A[int, Was('x')]", {"y": 5}, "y: int = 0", 'Was("x")'),
    "renamed_again": Change(
        "x: A[int, Was('w')]", X, "y: A[int, Was('w', 'x')]", {"y": 5}, "y: A[int, Was('x')] = 0", 'Was("w")'
    ),
    "removed": Change("x: int; y: int", XY, "x: int; y: A[int, Removed(2)] = 0", XY, "x: int", "Removed(2)"),
    "other_unit": Change("x: int", X, f"cents: A[int, {CENTS}]", {"cents": 500}, "cents: int = 0", "is missing"),
    "optional": retyped("int", 5, "int | None", 5),
    "new_variant": retyped("Two", "b", "Three", "b"),
    "literal_to_enum": widened("Literal['a', 'b']", "b", "Two"),
    "new_model": retyped("list[Cat]", [CAT], "list[Dog | Cat]", [CAT]),
    "renamed_model": widened("Cat | Dog", CAT, "Cat | Hound"),
    "to_dataclass": widened("Cat", CAT, "Kitten"),
    "list_to_tuple": widened("list[int]", [5], "tuple[int, ...]"),
    "int_to_float": retyped("int", 5, "float", 5.0),
    "float_to_int": retyped("float", 5.0, "int", 5, "convert=round, back=float"),
    "int_to_str": retyped("int", 5, "str", "5", "convert=str, back=int"),
    "str_to_date": retyped("str", "2020-01-02", "date", "2020-01-02"),
    "list_to_set": retyped("list[int]", [5], "set[int]", [5]),
    "dict_keys": retyped("dict[int, int]", {"1": 5}, "dict[str, int]", {"1": 5}),
    "to_list": retyped("int", 5, "list[int]", [5], "convert=lambda x: [x], back=lambda x: x[0]"),
    "to_model": retyped("str", "Tom", "Cat", CAT, "convert=lambda x: Cat(name=x), back=lambda x: x.name"),
    "required": retyped("int | None", None, "int", 0, "convert=lambda x: x or 0, back=lambda x: x or None"),
    "lost_variant": retyped("Three", "b", "Two", "b", "convert=lambda x: x.replace('c', 'a'), back=str"),
    "swapped": retyped("XY", [5, 7], "YX", [7, 5], "convert=lambda x: x[::-1], back=lambda x: x[::-1]"),
}

# The body of an agent: before, marked, unmarked, and the advice for the unmarked one.
CLASSES = {
    "rows_renamed": ("a: List[int]", "b: A[List[int], Was('a')]", "b: List[int]", 'Was("a")'),
    "rows_removed": ("a: List[int]", "a: A[List[int], Removed(2)]", "pass", "Removed(2)"),
    "rows_retyped": ("a: List[int]", "a: A[List[float], Changed(2, old=int)]", "a: List[float]", "old=int"),
    "list_to_map": ("a: List[int]", "a: List[int]; b: Map[int, int]", "a: Map[int, int]", "another kind"),
    "other_keys": ("a: Map[int, int]", "a: Map[int, int]; b: Map[str, int]", "a: Map[str, int]", "cannot change"),
    "more_keys": ("a: Map[Two, int]", "a: Map[Three, int]", "a: Map[Three, int]", ""),
    "method_renamed": ("def a(self)", "@Was('a')\n    def b(self)", "def b(self)", '@Was("a")'),
    "method_removed": ("def a(self)", "@Removed(2)\n    def a(self)", "pass", "@Removed(2)"),
    "argument_added": ("def a(self)", "def a(self, x: int = 0)", "def a(self, x: int)", "Give it a default"),
    "argument_renamed": ("def a(self, x: int)", "def a(self, y: A[int, Was('x')])", "def a(self, y: int)", 'Was("x")'),
}

AGENT = """
class Box_{name}(BaseModel): {fields}
class Agent_{name}(Agent, name="{name}"):
    box: Box_{name} | None = None
    rows: List[Box_{name}]
    def put(self, text: str) -> None:
        self.box = Box_{name}.model_validate_json(text)
        self.rows.push(self.box)
    @query
    def get(self) -> list[str]: return [box.model_dump_json() for box in (self.box, *self.rows)]
"""


def program(fields_of: Callable[[Change], str], column: int) -> str:
    text = PRELUDE + "".join(AGENT.format(name=name, fields=fields_of(change)) for name, change in CHANGES.items())
    for name, bodies in CLASSES.items():
        end = " -> None: pass" if "def " in bodies[column] else ""
        text += f"class Agent_{name}(Agent, name={name!r}):\n    {bodies[column]}{end}\n"
    return f"{text}serve({', '.join(f'Agent_{name}' for name in (*CHANGES, *CLASSES))})\n"


@pytest.mark.parametrize("name", CHANGES)
def test_a_changed_value_is_read_and_stays_readable_in_a_hold(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    change, module = CHANGES[name], types.ModuleType("changed")
    monkeypatch.setitem(sys.modules, "changed", module)
    exec(f"{PRELUDE}class Old(BaseModel): {change.old}\nclass New(BaseModel): {change.new}", vars(module))
    old, new, original = Rows("rows", module.Old), Rows("rows", module.New), module.Old(**change.stored)
    with Writing({"version": 1}) as writing:
        value = new.load(json.loads(old.dump(original)))
        assert value.model_dump(mode="json") == change.expected
        assert old.load(json.loads(new.dump(value))) == original
        assert writing.needed == 1
    with Writing({"version": 2}):
        converted = new.load(json.loads(new.dump(value))).model_dump(mode="json")
        assert converted == ({"x": 5, "y": 0} if name == "removed" else change.expected)


def test_a_node_refuses_the_unmarked_changes_and_serves_the_marked_ones() -> None:
    with run_app(program(lambda change: change.old, 0)) as cluster:
        (node,) = cluster.nodes
        for name, change in CHANGES.items():
            cluster.agent(name, "a").command({"put": {"text": json.dumps(change.stored)}})
        node.stop()

        log = node.fail_to_start(program(lambda change: change.unmarked or change.new, 2))
        advices = {name: one.advice for name, one in CHANGES.items()} | {name: one[3] for name, one in CLASSES.items()}
        for name, advice in advices.items():
            lines = "".join(line for line in log.splitlines() if f'module "{name}"' in line)
            assert advice in lines if advice else not lines, f"{name}: {log}"

        node.start(program(lambda change: change.new, 1))
        for name, change in CHANGES.items():
            assert [json.loads(text) for text in cluster.agent(name, "a").query("get")] == [change.expected] * 2, name
        for method, argument in (("a", "x"), ("b", "y")):
            assert cluster.agent("method_renamed", "a").command(method) is None
            assert cluster.agent("argument_renamed", "a").command({"a": {argument: 1}}) is None


SHELF = """
class Shelf(Agent, name="shelf"):
    cat: Cat | None = None
    kittens: List[Kitten]
    numbers: List[int]
    unused: List[int]
    def fill(self, part: str) -> None:
        if part == "field": self.cat = Cat(name="Tom")
        if part == "row": self.kittens.push(Kitten("Tom"))
        if part == "collection": self.numbers.push(5)
    @query
    def count(self) -> int: return len(list(self.kittens))
serve(Shelf)
"""


def test_unmarked_renames_are_refused_without_a_record_of_the_types() -> None:
    original, formers = PRELUDE + SHELF, {"field": "kind", "row": "kind", "collection": "numbers"}
    with run_app(original) as cluster:
        (node,) = cluster.nodes

        def restart_without_record(program: str) -> None:
            node.stop()
            (record,) = cluster.folder.rglob("app-types")
            record.unlink()
            node.start(program)

        for part in formers:
            cluster.agent("shelf", part).command({"fill": {"part": part}})
        cluster.ctl("backup", "all.bak")

        restart_without_record(original.replace("kind:", "sort:").replace("numbers", "figures"))
        checked = cluster.ctl("restore", "all.bak", "--check", "--app", node.app, check=False)
        assert checked.returncode == 1
        for part, former in formers.items():
            assert f"shelf/{part}" in checked.stdout + checked.stderr
            assert f"`{former}`, and lacks" in node.query("shelf", part, "count").text

        # This is a rollback to a program without the collection.
        restart_without_record(original.replace("numbers: List[int]", ""))
        assert [cluster.agent("shelf", part).query("count") for part in formers] == [0, 1, 0]
