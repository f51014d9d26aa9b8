"""A value comes back equal and with the same types, or its call fails. A lenient class accepts most losses.

The test takes the node's part, and passes the JSON of one call to the next. VALUES_SEED selects other examples.
"""

import asyncio
import dataclasses
import json
import os
import re
from collections.abc import Callable
from typing import Annotated, Any, Generic, TypeVar, cast

import pytest
from apps import IS_FULL_SIZE
from hypothesis import HealthCheck, given, note, seed, settings
from hypothesis import strategies as st
from pydantic import TypeAdapter
from random_types import KINDS, Kind, exactly
from test_app_calls import call

from dist_agent.app import Agent, Changed, Failure, List, Refusal, Task, Was, _losses, internal
from dist_agent.app._methods import Method
from dist_agent.app._task_runner import _call

T = TypeVar("T")

SEED = int(os.environ.get("VALUES_SEED", "1"))
EXAMPLES = 500 if IS_FULL_SIZE else 60

RENAMED = Annotated[int, Was("former")]
MODES: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    # The fields beside the value, in the program that writes and in the one that reads.
    "without marks": ({"other": int}, {"other": int}),
    "with an unrelated mark": ({"other": RENAMED}, {"other": RENAMED}),
    "during a hold": ({"other": Annotated[int | None, Changed(2, old=int)]}, {"other": int}),
    "after a rollback": ({"other": int, "added": int}, {"other": int}),
}


class Failed(Exception):
    """A call has failed, so the user knows."""


class Program:
    """An agent with a place of each kind. The type reaches it through a generic base."""

    def __init__(self, hint: Any, beside: dict[str, Any], is_strict: bool) -> None:
        self.hint, self.is_strict, self.beside = hint, is_strict, dict.fromkeys(beside, 1)
        self.body: Callable[[Any], Any] = lambda _: None
        self.received: Any = None
        self.row = dataclasses.make_dataclass("Row", [("value", hint), *beside.items()])
        program = self

        def receiver(name: str, hint: object, start: str = "def") -> Any:
            names: dict[str, Any] = {"program": program}
            exec(f"{start} {name}(_, value, {', '.join(beside)}): program.received = value; return value", names)
            names[name].__annotations__ = {"value": hint, **beside, "return": hint}
            return names[name]

        class Base(Agent, Generic[T], strict=is_strict, tells=T):  # type: ignore[misc]
            values: list[T] = []  # noqa: RUF012

            def run(self) -> None:
                program.body(self)

            def give(self) -> T:
                return cast(T, program.body(self))

        self.task = receiver("work", hint, "async def")
        members = {
            "__annotations__": {"rows": cast(Any, List)[self.row], **beside},
            "__orig_bases__": (cast(Any, Base)[hint],),
            "take": internal(receiver("take", hint)),
            "failed": receiver("failed", Failure),
        }
        self.cls: Any = type("Sample", (Base,), members | self.beside, name="sample")

    def call(self, method: str, body: Any = None, arguments: Any = None, **more: Any) -> Any:
        self.body = body
        head = {"caller": {"agent": "acme/sample/b"}, "version": 1, "rows": {"rows": [1, 1]}, **more}
        ending = call(self.cls, method, arguments, task=self.task, **head)
        if "message" in ending:
            raise Failed(ending["message"])
        assert ending.get("version", 1) == 1, "a hold would refuse this call"
        return ending

    def action(self, body: Callable[[Any], object], **more: Any) -> Any:
        return self.call("run", body, **more)["actions"][0]

    def read(self, select: Callable[[Any], object], **more: Any) -> Any:
        self.call("run", lambda agent: setattr(self, "received", select(agent)), **more)
        return self.received

    def receive(self, method: str, arguments: object) -> Any:
        self.call(method, arguments=arguments)
        return self.received


def field(writer: Program, reader: Program, value: object) -> object:
    state = writer.call("run", lambda agent: agent.values.append(value))["state"]
    state = reader.call("run", lambda agent: setattr(agent, "other", 2), state=state)["state"]
    return writer.read(lambda agent: agent.values[0], state=state)


def row(writer: Program, reader: Program, value: object) -> object:
    stored = writer.action(lambda agent: agent.rows.push(writer.row(value, **writer.beside)))["push"][1]
    stored = reader.action(lambda agent: setattr(agent.rows[0], "other", 2), answers=[[[0, stored]]])["put"][2]
    return writer.read(lambda agent: agent.rows[0].value, answers=[[[0, stored]]])


def argument(writer: Program, reader: Program, value: object) -> object:
    sent = writer.action(lambda agent: agent.cx.call(writer.cls.take, "b", value, **writer.beside))
    return reader.receive("take", sent["send"]["command"]["take"])


def result(writer: Program, reader: Program, value: object) -> object:
    return reader.receive("take", {"value": writer.call("give", lambda _: value)["value"], **writer.beside})


def message(writer: Program, reader: Program, value: object) -> object:
    told = writer.action(lambda agent: agent.cx.tell(value))["tell"]
    try:
        return TypeAdapter(reader.hint).validate_json(json.dumps(told))
    except ValueError as error:
        raise Failed(error) from error


def task(writer: Program, reader: Program, value: object) -> object:
    arguments = writer.action(lambda agent: agent.cx.run(writer.task, value, **writer.beside))["run"]["arguments"]
    with _losses.strictness(reader.is_strict):
        head, reply = asyncio.run(_call(Method(reader.task), cast(Task, None), json.dumps(arguments).encode(), True))
    if head["kind"] != "done":
        raise Failed(head["message"])
    return writer.receive("take", {"value": json.loads(reply), **writer.beside})


def failure(writer: Program, reader: Program, value: object) -> object:
    def refuse(_: object) -> None:
        raise Refusal(value)

    return reader.receive(
        "failed", {"value": {"refused": writer.call("run", refuse)["value"]}, **writer.beside}
    ).refusal


PLACES = [field, row, argument, result, message, task, failure]


def may_fail(value: object, message: str, is_strict: bool) -> bool:
    """With `strict=False`, only the losses that the manual lists may fail a call."""
    if re.search(r"\b(nan|inf)\b", repr(value)) or (is_strict and "changes in JSON" in message):
        return True
    return bool(re.search(r"utf-8 .*sequence|(Model|Data|Failure|AgentId|a key of type \w+) would be read as", message))


@pytest.mark.filterwarnings("ignore:.*type argument")
@pytest.mark.parametrize("mode", MODES)
def test_a_value_comes_back_or_its_loss_is_reported(mode: str) -> None:
    @seed(f"{SEED} {mode}")
    @settings(max_examples=EXAMPLES, database=None, deadline=None, suppress_health_check=list(HealthCheck))
    @given(KINDS, st.booleans(), st.data())
    def check(kind: Kind, is_strict: bool, data: st.DataObject) -> None:
        note(f"VALUES_SEED={SEED}")
        value = data.draw(kind.values)
        writer, reader = (Program(kind.hint, beside, is_strict) for beside in MODES[mode])
        for place in PLACES:
            # An output is first converted to its declared type. In a union, a `dict` may take its subclasses.
            if place in (result, message) and not kind.is_exact and "dict(" in repr(value).lower():
                continue
            # A refusal has no declared type, so only plain JSON must come back.
            must_come_back = kind.is_exact and (place is not failure or kind.hint in (Any, str, int))
            try:
                back = place(writer, reader, value)
            except Failed as error:
                assert not must_come_back, f"{place.__name__}: {error}"  # noqa: PT017
                assert may_fail(value, str(error), is_strict), f"{place.__name__}: {error}"  # noqa: PT017
                continue
            seen = f"{place.__name__}: {value!r} came back as {back!r}"
            assert exactly(back) == exactly(value) or not (must_come_back or is_strict), seen

    check()


@pytest.mark.filterwarnings("ignore:.*type argument")
def test_a_strict_class_keeps_what_a_lenient_one_has_stored() -> None:
    @seed(SEED)
    @settings(max_examples=EXAMPLES, database=None, deadline=None, suppress_health_check=list(HealthCheck))
    @given(KINDS, st.data())
    def check(kind: Kind, data: st.DataObject) -> None:
        value = data.draw(kind.values)
        lenient, strict = (Program(kind.hint, {"other": int}, is_strict) for is_strict in (False, True))
        for place in (field, row):
            try:
                expected = place(lenient, lenient, value)
            except Failed:
                continue
            assert exactly(place(lenient, strict, value)) == exactly(expected)

    check()
