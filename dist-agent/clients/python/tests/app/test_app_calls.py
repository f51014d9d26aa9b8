"""The SDK's answers to single calls, and its checks of classes. The node's messages are scripted."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, ClassVar, NamedTuple
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field
from typed_shop import Line, Order, Stock, describe

from dist_agent.app import Agent, AgentId, List, Map, Refusal, constructor, index, internal, query
from dist_agent.app._calls import App
from dist_agent.app._keys import KeyType

NOW = 1_798_000_000_000
ORDER = {"placed": "2026-12-23T04:26:40Z", "cents": 0}
TEA = [1, {"item": "tea", "cents": 1}]
ENV = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2] / "src")}


def answer_line(answer: Any) -> bytes:
    """Writes the answer to `get` or `range`, in which a row is given as `[key, [version, value]]`."""
    if isinstance(answer, Exception):
        return json.dumps({"abort": str(answer)}).encode() + b"\n"
    rows = answer["rows"] if isinstance(answer, dict) else answer
    listed = [row and [row[0], row[1][0]] for row in rows]
    head = {"ok": {**answer, "rows": listed} if isinstance(answer, dict) else listed}
    return "\t".join(map(json.dumps, [head, *(row[1][1] for row in rows if row)])).encode() + b"\n"


def call(
    cls: type,
    method: str,
    arguments: object = None,
    state: object = None,
    answers: Sequence[object] = (),
    task: object = describe,
    **more: object,
) -> Any:
    """Returns the head of the ending, with the state, the value, all actions and all reads."""
    app, unread = App([cls, task]), list(answers)
    [module] = app.definitions
    head = {"kind": "command", "number": 7, "module": module, "method": method, "id": f"acme/{module}/a/b", "now": NOW}
    head |= {"caller": {"user": "ann"}, **more}
    requests = []

    def exchange(line: bytes) -> bytes:
        requests.append(json.loads(line))
        return answer_line(unread.pop(0))

    line = "\t".join(json.dumps(part, separators=(",", ":")) for part in (head, state, arguments or {})) + "\n"
    ending, state, value = (
        json.loads(part or "null") for part in app.answer(line.encode(), exchange)[:-1].split(b"\t")
    )
    assert (ending["number"], unread) == (7, []), ending
    actions = [action for message in (*requests, ending) for action in message.get("actions", ())]
    return {**ending, "state": state, "value": value, "actions": actions, "reads": [each["read"] for each in requests]}


def run(body: Callable[[Any], object], *answers: object, kind: str = "command") -> Any:
    """Runs a function as a method of an agent that has some rows."""

    class Sample(Agent, name="sample"):
        count: int = Field(default=0, ge=0)
        lines: List[Line]
        tags: Map[tuple[str, int], list[str]]

        def go(self) -> Any:
            return body(self)

        @internal
        def add(self, amount: int) -> None:
            self.count += amount

    return call(Sample, "go", None, {"count": 0}, answers, kind=kind, rows={"lines": [3, 3], "tags": [3, 0]})


class Plan(Enum):
    FREE = "free"
    PAID = "paid"


def test_the_usual_types_of_pydantic_survive_a_round_trip() -> None:
    class Payment(BaseModel):
        amount: Decimal
        paid_at: datetime = Field(alias="paidAt")

    class Account(Agent, name="account"):
        LIMIT: ClassVar[int] = 3
        id: UUID = Field(default_factory=uuid4)
        plan: Plan = Plan.FREE
        owner: AgentId | None = None
        payments: list[Payment] = Field(default=[])

        def pay(self, payment: Payment, plan: Plan = Plan.PAID) -> Decimal:
            self.payments.append(payment)
            self.plan, self.owner = plan, self.cx.id
            return self.total

        @cached_property
        def total(self) -> Decimal:
            return sum((each.amount for each in self.payments), Decimal())

        @query
        def list(self) -> tuple[Payment, str | None]:
            return self.payments[0], self.owner.key if self.owner else None

    payment = {"payment": {"amount": "0.10", "paidAt": "2027-01-01T00:00:00Z"}}
    first, other = call(Account, "pay", payment), call(Account, "pay", payment)
    second = call(Account, "pay", payment, first["state"])
    assert [each["value"] for each in (first, other, second)] == ["0.10", "0.10", "0.20"], first
    assert second["state"]["id"] == first["state"]["id"] != other["state"]["id"]
    assert list(second["state"]) == ["id", "plan", "owner", "payments"]
    assert call(Account, "list", None, second["state"], kind="query")["value"] == [payment["payment"], "a/b"]
    assert [each["name"] for each in App([Account]).manifest()["modules"][0]["methods"]] == ["pay", "list"]


def test_subclasses_inherit_members_and_are_called_under_their_own_names() -> None:
    class Depot(Stock, name="depot"):
        left = 50

        @property
        def dozens(self) -> int:
            return self.left // 12

        @dozens.setter
        def dozens(self, count: int) -> None:
            self.left = 12 * count

        def round_up(self) -> None:
            self.dozens += 1
            self.cx.call(Depot.take, "tea", 1)
            self.cx.call(Stock.take, "tea", 1)

    assert call(Depot, "take", {"count": 10})["state"] == {"left": 40}
    ending = call(Depot, "round_up")
    assert (ending["state"], [each["send"]["module"] for each in ending["actions"]]) == (
        {"left": 60},
        ["depot", "stock"],
    )


def test_timers_calls_and_tasks_become_actions() -> None:
    placed = call(Order, "place")
    assert placed["state"] == ORDER
    assert placed["actions"][0]["timer"]["when"] == {"after": 86_400_000}
    added = call(Order, "add", {"item": "tea"}, ORDER)
    assert added["state"] is None
    send, task = added["actions"][0]["send"], added["actions"][1]["run"]
    assert (send["module"], send["key"], send["command"]) == ("stock", "tea", {"take": {"count": 1}})
    assert send["then"] == {"method": "taken", "arguments": {"item": "tea"}, "into": "cents", "version": 1}
    assert (send["or_else"]["into"], task["then"]["into"], task["or_else"]["into"]) == ("why", "text", None)
    refused = call(Order, "not_taken", {"why": {"refused": "sold_out"}, "item": "tea"}, ORDER)
    assert refused["actions"] == [{"tell": "tea: sold_out"}]


@pytest.mark.parametrize("arguments", [{}, {"item": 1}, {"item": "tea", "count": 0}, {"item": "tea", "cuont": 2}])
def test_wrong_arguments_are_invalid(arguments: object) -> None:
    assert call(Order, "add", arguments, ORDER)["end"] == "invalid"


def test_a_refusal_discards_the_changes() -> None:
    def body(agent: Any) -> None:
        agent.count = agent.lines.push(Line(item="tea", cents=1))
        raise Refusal(Plan.FREE)

    ending = run(body)
    assert [ending[part] for part in ("end", "value", "state", "actions")] == ["refused", "free", None, []]


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (lambda agent: setattr(agent, "cuont", 1), "has no field `cuont`"),
        (lambda agent: setattr(agent, "count", 2.5), "count"),
        (lambda agent: setattr(agent, "count", -1), "greater than or equal to 0"),
        (lambda agent: setattr(agent, "lines", []), "call `clear()`"),
        (lambda agent: agent.lines.push("tea"), "a row of lines"),
        (lambda agent: agent.lines[-1], "call `last()`"),
        (lambda agent: agent.lines[1:], "call `range`"),
        (lambda agent: agent.tags.get(("a", "1")), "has the type str"),
        (lambda agent: bool(agent.cx.timer("t").after(days=1)), "has no method"),
        (lambda agent: agent.cx.timer("t").after(30).go(), "seconds=30"),
        (lambda agent: agent.cx.timer("t").at(datetime(2030, 1, 1)).go(), "no time zone"),
        (lambda agent: agent.cx.timer("t").after(days=1).add(), "amount"),
        (lambda agent: agent.cx.call(Order.latest, "o"), "is not a command"),
        (lambda agent: agent.cx.call(Stock.take, 7, 1), "pass a string"),
        (lambda agent: agent.cx.call(Stock.take, "tea", 1, 2), "pass (count)"),
        (lambda agent: agent.cx.call(Stock.take, "tea", 1).then(agent.go), "`@internal`"),
        (lambda agent: agent.cx.call(Stock.take, "tea", 1).or_else(agent.go), "`@internal`"),
        (lambda agent: agent.cx.timer("t").after(days=1).go(), "`@internal`"),
        (lambda agent: agent.cx.call(Stock.take, "tea", 1).then(lambda: None), "cannot be stored"),
        (lambda agent: agent.cx.run(print), "arguments of `serve`"),
        (lambda agent: agent.cx.tell("hi"), "tells=str"),
        (lambda _: Stock(), "only a node"),
        (lambda _: sys.exit("\ud800"), "SystemExit"),
        (lambda _: "x" * (32 << 20), "divide the work"),
    ],
)
def test_a_mistake_fails_its_call_with_advice(body: Callable[[Any], object], message: str) -> None:
    assert message in run(body)["message"]


def test_a_traceback_has_only_the_users_lines() -> None:
    def body(agent: Any) -> None:
        agent.lines[9] = None

    ending = run(body)
    assert ending["message"].endswith(f"(test_app_calls.py:{body.__code__.co_firstlineno + 1})")
    assert "agent.lines[9] = None" in ending["traceback"]
    assert "_collections.py" not in ending["traceback"]


def test_queries_and_finished_calls_cannot_write() -> None:
    assert "a query" in run(lambda agent: agent.add(1), kind="query")["message"]
    assert "a query" in run(lambda agent: agent.lines.clear(), kind="query")["message"]
    leaked: list[Any] = []
    run(leaked.append)
    assert "the call has ended" in run(lambda _: leaked[0].lines.get(0))["message"]


def test_only_the_rows_that_change_in_place_are_stored() -> None:
    def body(agent: Any) -> None:
        first, _, last = agent.lines
        first.cents += 1
        agent.lines[0].cents += 1
        agent.lines.remove(2)
        last.cents = 9
        agent.tags.setdefault(("a", 1), []).append("new")

    assert run(body, {"rows": [[0, TEA], [1, TEA], [2, TEA]], "more": False}, [None])["actions"] == [
        {"remove": ["lines", 2]},
        {"put": ["tags", ["a", 1], [1, []]]},
        {"put": ["lines", 0, [1, {"item": "tea", "cents": 3}]]},
        {"put": ["tags", ["a", 1], [1, ["new"]]]},
    ]


def test_a_changed_row_stays_trimmed() -> None:
    def body(agent: Any) -> None:
        agent.lines[0].cents = 5
        agent.lines.keep_last(1)

    assert run(body, [[0, TEA]], [None])["actions"] == [{"keep_last": ["lines", 1]}]


def test_a_short_page_is_continued() -> None:
    pages = [{"rows": [[number, TEA]], "more": True} for number in (2, 1)]
    ending = run(lambda agent: [number for number, _ in agent.lines.newest(2)], *pages)
    assert ending["value"] == [2, 1]
    assert [(each["range"]["to"], each["range"]["limit"]) for each in ending["reads"]] == [
        ([3, False], 2),
        ([2, False], 1),
    ]


def test_many_short_scans_read_few_rows_ahead() -> None:
    pages = [{"rows": [[["a", 1], [1, []]]], "more": True}] * 1_000
    ending = run(lambda agent: len([next(agent.tags.prefix("a")) for _ in pages]), *pages)
    assert sum(each["range"]["limit"] for each in ending["reads"]) < 1_200


def test_an_aborted_call_reads_no_more() -> None:
    def body(agent: Any) -> None:
        try:
            agent.lines.get(0)
        finally:
            agent.lines.get(1)

    ending = run(body, Exception("too many rows"))
    assert (ending["end"], len(ending["reads"])) == ("failed", 1)


class Slot(NamedTuple):
    day: date
    plan: Plan


NOON = datetime(2027, 1, 1, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("annotation", "keys"),
    [
        (datetime, [NOON.replace(tzinfo=timezone(timedelta(hours=1))), NOON, NOON.replace(microsecond=1)]),
        (bytes, [b"", b"\x00", b"\x0f\xff", b"\xff"]),
        (Annotated[UUID, "id"], [UUID(int=9), UUID(int=10), UUID(int=1 << 100)]),
        (Slot, [Slot(date(999, 1, 1), Plan.PAID), Slot(date(2027, 1, 1), Plan.FREE)]),
    ],
)
def test_keys_keep_their_values_and_order(annotation: object, keys: list[object]) -> None:
    key_type = KeyType(annotation)
    written = sorted(json.loads(json.dumps([key_type.write(key) for key in reversed(keys)])))
    assert [key_type.read(key) for key in written] == keys


def test_each_index_has_its_own_result() -> None:
    class Tagged(Order, name="tagged"):
        @index
        def by_clock(self) -> datetime:
            return self.cx.now

        @index(each=True)
        def by_plan(self) -> list[tuple[Plan, Decimal | None]]:
            return [(Plan.FREE, None), (Plan.PAID, Decimal("1.5"))]

    time, clock, plans = call(Tagged, "", {"count": 3}, {**ORDER, "cents": 1}, kind="index")["value"]
    assert (time, plans) == ({"values": [[NOW]]}, {"values": [["free", None], ["paid", 1.5]]})
    assert "only on its agent" in clock["failed"]
    assert call(Tagged, "", {"count": 1}, ORDER, kind="index")["value"] == [{"values": []}]


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("count: int", "`count` has no default"),
        ("items = []", "would not be stored"),
        ("_count: int = 0", "rename it"),
        ("items: List[str] = []", "begins empty"),
        ("items: List", "type of the rows"),
        ("items: Map[str, List[str]]", "direct field"),
        ("items: Map[float, str]", "cannot be a key"),
        ("item: Missing | None = None", "'Missing' is not defined"),
        ("item: App | None = None", "use a pydantic model"),
        ("def __init__(self): ...", "@constructor"),
        ("async def go(self) -> None: ...", "cannot be `async`"),
        ("def go(self, count): ...", "`count` has no type"),
        ("def go(self, *counts: int): ...", "by name"),
        ("def left(self) -> int: ...", "a field and a method"),
        ("def informed(self, order: str): ...", "add `@internal`"),
        ("@classmethod\n @constructor\n def new(cls): ...", "with `self`"),
        ("@index\n def by_tag(self) -> list[str]: ...", "each=True"),
    ],
)
def test_a_wrong_class_is_refused_with_advice(body: str, message: str) -> None:
    names: dict[str, Any] = {**globals(), "constructor": constructor}
    exec(f"class Wrong(Stock, name='wrong'):\n {body}", names)
    with pytest.raises(TypeError, match=f"^Wrong.*{message}"):
        App([names["Wrong"]]).manifest()


def test_the_manifest_omits_defaults_that_differ_between_runners() -> None:
    def manifest() -> object:
        class Session(Agent, name="session"):
            id: UUID = uuid4()

            @internal
            def renew(self, days: int = 30) -> None: ...

        return App([Session]).manifest()

    assert manifest() == manifest()
    assert '"default": 30' in json.dumps(manifest())


def test_the_plain_client_needs_no_pydantic_and_a_server_can_import_the_program() -> None:
    code = "import sys, dist_agent; assert 'pydantic' not in sys.modules; import typed_shop; print('continued')"
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=Path(__file__).parent, env=ENV, capture_output=True, timeout=60
    )
    assert (done.stdout, done.stderr) == (b"continued\n", b"")
