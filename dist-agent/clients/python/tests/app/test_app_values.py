"""Values come back with their types and zones, or their call fails."""

import dataclasses
import json
import math
import re
import warnings
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import old_values
import pytest
from apps import node_program, run_app, wait_for
from pydantic import (
    AfterValidator,
    Base64Bytes,
    BaseModel,
    BeforeValidator,
    Field,
    FutureDate,
    GetPydanticSchema,
    PlainSerializer,
    RootModel,
    SecretStr,
    WrapValidator,
)
from pydantic_core import core_schema
from test_app_calls import Plan, call

from dist_agent.app import (
    Agent,
    AgentId,
    Changed,
    Failure,
    List,
    Map,
    Refusal,
    Removed,
    Since,
    Task,
    TestAgents,
    Was,
    ZonedDatetime,
    _losses,
    internal,
    query,
)
from dist_agent.app._calls import App
from dist_agent.app._core_schemas import IS_OLD_PYDANTIC
from dist_agent.app._outputs import Output
from dist_agent.app._stored import Arguments, Fields, Rows, Writing

T = TypeVar("T")

BERLIN = ZoneInfo("Europe/Berlin")
LESSON = datetime(2027, 3, 23, 9, tzinfo=BERLIN)
PNG, PNG_JSON = b"\x89PNG\r\n\x1a\n\0\0a", b'"iVBORw0KGgoAAGE="'


def stored(annotation: object, value: object, *, strict: bool = True) -> Any:
    state = Fields("State", {"x": (annotation, ...)})
    with _losses.strictness(strict):
        return state.load(state.dump({"x": value}), state.newest)["x"]


class Box(BaseModel, Generic[T]):
    item: T


@dataclasses.dataclass
class Note:
    text: str = ""

    def __post_init__(self) -> None:
        self.length = len(self.text)

    @cached_property
    def words(self) -> list[str]:
        return self.text.split()

    def sign(self) -> "Note":
        self.author = "ann"
        return self


def test_the_attributes_that_a_dataclass_computes_are_no_loss() -> None:
    note = Note("a b")
    assert note.words == stored(Note, note).words


class Visits(BaseModel):
    _count: int = 0

    def visit(self) -> "Visits":
        self._count += 1
        return self


@pytest.mark.parametrize(
    ("annotation", "value", "report"),
    [
        (dict, {"private": UUID(int=1)}, "`x[*]` in the state of State changes in JSON (UUID comes back as str)"),
        (list[Box[Any]], [Box(item=1), Box(item=Decimal("1.10"))], "`x[*].item`"),
        (Any, (1, 2), "tuple comes back as list"),
        (dict[str, int], defaultdict(int), "defaultdict comes back as dict"),
        (defaultdict[str, int], defaultdict(lambda: 5), "`default_factory`"),
        (deque[int], deque(maxlen=3), "`maxlen`"),
        (Decimal | str, "007", "str comes back as Decimal"),
        (str | Decimal, Decimal("1.50"), "Decimal comes back as str"),
        (set[Plan | str], {Plan.FREE, "other"}, "Plan comes back as str"),
        (datetime | None, LESSON, "`ZonedDatetime`"),
        (time, LESSON.timetz(), "a field of its own"),
        (re.Pattern, re.compile("a", re.IGNORECASE), "another value"),
        (Visits, Visits().visit(), "`x._count` in the state of State changes in JSON (a private attribute"),
        (list[Note], [Note(), Note().sign()], "`x[*].author` in the state of State changes in JSON (an undeclared"),
    ],
)
def test_a_loss_fails_unless_the_class_is_lenient(annotation: object, value: object, report: str) -> None:
    with warnings.catch_warnings(record=True) as shown:
        warnings.simplefilter("always")
        stored(annotation, value, strict=False)
    assert not shown
    with pytest.raises(ValueError, match=re.escape(report)):
        stored(annotation, value)


PRICE = Decimal("1.10")
PLACES: dict[str, Callable[[Any], object]] = {
    "`last[*]` in the state of Shop": lambda shop: shop.last.update(price=PRICE),
    "a row of log": lambda shop: shop.log.push(PRICE),
    "`value` in a call of take": lambda shop: shop.cx.timer("t").after(days=1).take(PRICE),
    "`value[*]` in a call of take": lambda shop: shop.cx.call(type(shop).take, "b", [PRICE]),
    "take changes in JSON (tuple": lambda shop: shop.cx.run(quote, 1).or_else(shop.take, (1, 2)),
    "in a call of quote": lambda shop: shop.cx.run(quote, PRICE),
    "the message of Shop": lambda shop: shop.cx.tell(PRICE),
    "the result of `go`": lambda _: PRICE,
    "NaN or infinity": lambda shop: shop.cx.deliver("bank", {"cents": math.nan}),
    "dict has a secret": lambda shop: shop.cx.deliver("bank", {"card": SecretStr("4111")}),
    "list has a secret": lambda shop: shop.cx.send("register", "a", [{"set": SecretStr("4111")}]),
}


async def quote(_task: Task, _about: Any) -> Any: ...


def test_a_plain_text_in_a_secret_field_is_refused_with_the_field() -> None:
    class Shop(Agent, name="shop"):
        card: SecretStr | None = None
        pin: SecretStr = SecretStr("")

        def go(self) -> None:
            self.pin = "4111"  # type: ignore[assignment]

    message = call(Shop, "go")["message"]
    assert "pin, which got a value of type str" in message
    assert "4111" not in message


@pytest.mark.parametrize("place", PLACES)
def test_a_class_without_options_loses_no_value(place: str) -> None:
    class Shop(Agent, name="shop", tells=Any):
        last: dict[str, Any] = Field(default={})
        log: List[Any]

        def go(self) -> Any:
            result = PLACES[place](self)
            return result if result is PRICE else None

        @internal
        @internal
        def take(self, value: Any) -> None: ...

    class Lenient(Shop, name="lenient", strict=False): ...

    ending = call(Shop, "go", task=quote)
    assert (ending["end"], ending["actions"], ending["state"]) == ("failed", [], None)
    assert place in ending["message"]
    assert call(Lenient, "go", task=quote)["end"] == "done"


@pytest.mark.parametrize(
    ("result", "parameter", "is_refused"),
    [
        (Decimal, Any, True),
        (Decimal, float, True),
        (Box[Decimal], dict, True),
        (list[UUID], list[str], True),
        (Decimal, Decimal | str | None, False),
        (Decimal, object, False),
        (Box[int], dict, False),
    ],
)
def test_a_callback_must_keep_the_types_of_its_reply(result: Any, parameter: Any, is_refused: bool) -> None:
    class Shop(Agent, name="shop"):
        def ask(self) -> None:
            self.cx.call(Shop.price, "other").then(self.got)

        def price(self) -> result: ...

        @internal
        def got(self, _reply: parameter) -> None: ...

    assert ("`got` would get as plain JSON" in call(Shop, "ask").get("message", "")) == is_refused


def test_a_query_shows_its_untyped_values_as_json_only_to_clients() -> None:
    class Shop(Agent, name="shop"):
        @query
        def show(self, number: str) -> dict[str, Any]:
            return {"price": PRICE, "number": float(number)}

        @query
        def code(self) -> Decimal | str:
            return "007"

    assert call(Shop, "show", {"number": "1"}, kind="query")["value"] == {"price": "1.10", "number": 1.0}
    assert "comes back as str" in call(Shop, "show", {"number": "1"}, kind="query", caller={"sink": "ask"})["message"]
    assert "NaN" in call(Shop, "show", {"number": "nan"}, kind="query")["message"]
    assert "str comes back as Decimal" in call(Shop, "code", kind="query")["message"]


class Coupon(BaseModel):
    code: Decimal | str = "a"
    details: dict[str, Any] = {}


def shown(annotation: Any, value: object) -> Any:
    return json.loads(Output("it", annotation).dump(value, is_only_shown=True))


def test_a_union_fails_a_query_only_at_its_own_place() -> None:
    assert shown(list[Coupon], [Coupon(details={"price": PRICE})]) == [{"code": "a", "details": {"price": "1.10"}}]
    assert shown(tuple[Any, Decimal | str], (PRICE, "a")) == ["1.10", "a"]
    for annotation, value in [(list[Coupon], [Coupon(code="007")]), (RootModel[list[Decimal | str]], ["007"])]:
        with pytest.raises(ValueError, match="str comes back as Decimal"):
            shown(annotation, value)


def test_a_query_shows_a_local_time_with_its_offset() -> None:
    assert shown(datetime, LESSON) == "2027-03-23T09:00:00+01:00"
    with pytest.raises(ValueError, match="without its time zone"):
        Output("it", datetime).dump(LESSON, internal=True)


def test_a_test_drops_a_result_that_no_then_takes() -> None:
    async def charge(_task: Task) -> dict[str, Any]:
        return {"paid": PRICE}

    class Shop(Agent, name="shop"):
        def pay(self) -> None:
            self.cx.run(charge)

    with TestAgents(Shop, program=node_program()) as agents:
        agents.get(Shop, "acme", "ann").pay()
        agents.take_task(charge).reply({"paid": PRICE})


class Corner(Enum):
    TOP = (0, 1)


@dataclasses.dataclass
class Salted:
    salt: dataclasses.InitVar[str]


class Tree(BaseModel):
    children: list["Tree"]
    cells: dict[tuple[int, int], str]


def declare(hints: dict[str, object], members: dict[str, Any], **options: Any) -> None:
    App([type("Shop", (Agent,), {"__annotations__": hints, **members}, name="shop", **options)])


@pytest.mark.parametrize(
    ("annotation", "report"),
    [
        (Iterable[int], "declare a `list`"),
        (Corner, "use strings or integers as constants"),
        (type[int], "declare an enum"),
        (FutureDate, "once its time has passed"),
        (Salted, "`InitVar`"),
        (dict[Literal[1, 2], str], "use strings as keys"),
        (Tree, "cells` in"),
    ],
)
def test_a_type_that_never_comes_back_is_refused_with_its_class(annotation: Any, report: str) -> None:
    def take(_self: object, _value: annotation) -> None: ...

    rows: Any = List
    places: list[Any] = [({"x": annotation | None}, {"x": None}), ({"x": rows[annotation]}, {})]
    # A client's argument is not stored.
    declare({}, {"take": take})
    for hints, members in [*places, ({}, {"take": internal(take)})]:
        with pytest.raises(TypeError, match=f"(?=.*can never come back equal).*{re.escape(report)}.*`strict=False`"):
            declare(hints, members)
    declare(*places[0], strict=False)


@pytest.mark.parametrize(
    ("annotation", "default"),
    [(Decimal, 0.5), (Plan, "free"), (deque[int], deque(maxlen=3)), (datetime, Field(default_factory=lambda: LESSON))],
)
def test_a_default_that_never_comes_back_is_refused_with_its_class(annotation: object, default: object) -> None:
    with pytest.raises(TypeError, match="the default of `x` in the state of Shop changes in JSON"):
        declare({"x": annotation}, {"x": default})


def test_a_type_that_a_validator_restores_is_accepted() -> None:
    corner = Annotated[Corner, BeforeValidator(lambda given: tuple(given) if isinstance(given, list) else given)]
    recent = Annotated[deque[int], AfterValidator(lambda items: deque(items, maxlen=3))]
    declare({"x": corner, "y": recent, "z": dict[Plan, int]}, {"x": Corner.TOP, "y": deque(maxlen=3), "z": {}})


STORED = json.loads((Path(__file__).parent / "released/values-6.json").read_text())


@pytest.mark.filterwarnings("ignore:.*type argument")
@pytest.mark.parametrize("name", old_values.CASES)
def test_a_value_of_the_last_release_is_read_and_written_as_before(name: str) -> None:
    assert old_values.use(old_values.CASES[name], STORED[name]) == STORED[name]["used"]


def test_an_old_loss_hides_no_new_one() -> None:
    class Shop(Agent, name="shop"):
        prices: list[old_values.Rounded] = Field(default=[])
        locked: old_values.Locked | None = None

        def add(self, price: Decimal) -> None:
            self.prices.append(price)

    state = {"prices": ["1.239"], "locked": {}}
    assert call(Shop, "add", {"price": "2.50"}, state)["state"]["prices"] == ["1.24", "2.50"]
    assert "`prices[*]` in the state" in call(Shop, "add", {"price": "2.499"}, state)["message"]


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (list[float], [0, 1.5], [0.0, 1.5]),
        (Decimal, 0, Decimal(0)),
        (Box[int], Box(item=1), Box[int](item=1)),
        (datetime, LESSON.astimezone(ZoneInfo("UTC")), LESSON),
        (Annotated[str, AfterValidator(str.lower)], "A", "a"),
        (Annotated[str | None, AfterValidator(lambda text: text or None)], "", None),
        (Annotated[list[int | str], AfterValidator(lambda items: sorted(items, key=str))], ["a", 1], [1, "a"]),
        (Annotated[Any, Removed(2), Field(default="")], 5, ""),
    ],
)
def test_a_change_that_the_type_asks_for_is_no_loss(annotation: object, value: object, expected: object) -> None:
    assert stored(annotation, value) == expected


@pytest.mark.parametrize(
    ("annotation", "value"),
    [(int, True), (int, "1"), (int, 10**5_000), (str, "\ud800")],
    ids=["bool", "str", "long", "surrogate"],
)
def test_a_state_of_simple_fields_is_checked_too(annotation: object, value: object) -> None:
    with pytest.raises(ValueError, match=r"changes in JSON|cannot be stored"):
        stored(annotation, value)


def test_a_zoned_time_follows_summer_time() -> None:
    assert (stored(ZonedDatetime | None, LESSON) + timedelta(weeks=1)).isoformat() == "2027-03-30T09:00:00+02:00"
    assert stored(ZonedDatetime | Box[int], Box[int](item=1)).item == 1
    assert stored(AgentId | ZonedDatetime, LESSON).tzinfo == LESSON.tzinfo
    rows = Rows("rows", ZonedDatetime)
    for value, text in [
        (LESSON, "2027-03-23T09:00:00+01:00[Europe/Berlin]"),
        (LESSON.astimezone(UTC), "2027-03-23T08:00:00+00:00[+00:00]"),
        (datetime(2027, 10, 31, 2, 30, tzinfo=BERLIN), "2027-10-31T02:30:00+02:00[Europe/Berlin]"),
        (datetime(2027, 10, 31, 2, 30, tzinfo=BERLIN, fold=1), "2027-10-31T02:30:00+01:00[Europe/Berlin]"),
    ]:
        assert (json.loads(rows.dump(value)), repr(rows.load([1, text]))) == ([1, text], repr(value))
    for clock in ("09:00", "08:00Z", "09:00+02:00"):
        assert repr(rows.load([1, f"2027-03-23T{clock}[Europe/Berlin]"])) == repr(LESSON)


@pytest.mark.parametrize("zone", ["", "[Europe]", "[Mars/Olympus]", "[../etc/passwd]", "[+99:00]"])
def test_a_client_must_name_a_known_zone(zone: str) -> None:
    with pytest.raises(ValueError, match=r"such as|needs a zone, as in"):
        Arguments("plan", {"at": (ZonedDatetime, ...)}).load(json.dumps({"at": LESSON.isoformat() + zone}).encode())


def test_a_time_gains_its_zone_through_a_conversion() -> None:
    with pytest.raises(TypeError, match="`convert` and `back`"):
        Rows("rows", ZonedDatetime, [Changed(2, old=datetime)])
    change = Changed(2, old=datetime, convert=lambda at: at.astimezone(BERLIN), back=lambda at: at)
    rows = Rows("rows", ZonedDatetime, [change])
    assert repr(rows.load([1, "2027-03-23T08:00:00Z"])) == repr(LESSON)
    with Writing({"version": 1}):
        assert [json.loads(rows.dump(at))[0] for at in (LESSON, LESSON.astimezone(ZoneInfo("Asia/Tokyo")))] == [1, 2]


def test_a_key_reports_the_loss_of_its_zone_or_its_time() -> None:
    class Diary(Agent, name="diary"):
        days: Map[date, int]
        times: Map[tuple[str, datetime], int]

        def by_day(self) -> None:
            self.days[self.cx.now] = 1

        def by_time(self, at: ZonedDatetime) -> None:
            self.times["a", at] = 1

    assert "datetime comes back as date" in call(Diary, "by_day")["message"]
    assert "without its time zone" in call(Diary, "by_time", {"at": "2027-03-23T09:00[Europe/Berlin]"})["message"]
    assert call(Diary, "by_time", {"at": "2027-03-23T09:00[+01:00]"})["end"] == "done"


def test_a_result_is_converted_to_its_type_but_not_decoded_again() -> None:
    assert Output("it", Base64Bytes).dump(PNG) == PNG_JSON
    assert Output("it", Base64Bytes | None).dump(bytearray(PNG)) == PNG_JSON
    assert Output("it", list[Base64Bytes]).dump(iter([PNG])) == b"[%b]" % PNG_JSON
    assert Output("it", tuple[Base64Bytes, Box[int]]).dump([PNG, {"item": "1"}]) == b'[%b,{"item":1}]' % PNG_JSON
    assert Output("it", Annotated[str, AfterValidator(str.lower)]).dump("A") == b'"a"'


def test_an_argument_whose_type_does_not_read_its_own_json_is_reported() -> None:
    class File(BaseModel, ser_json_bytes="base64"):
        data: bytes

    with _losses.strictness(True):
        Arguments("put", {"name": (Annotated[str, AfterValidator(str.lower)], ...)}).dump({"name": "A"})
        with pytest.raises(ValueError, match=r"`file\.data` in a call of put changes"):
            Arguments("put", {"file": (File, ...)}).dump({"file": File(data=PNG)})


def test_a_mark_works_beside_encoded_bytes_in_a_union() -> None:
    @dataclasses.dataclass
    class Named:
        name: Annotated[str, Was("title")]

    assert Rows("rows", tuple[Base64Bytes, Named] | int).dump((b"a", Named("n"))) == b'[1,["YQ==",{"title":"n"}]]'


def test_a_result_may_hide_data_only_from_clients() -> None:
    class Login(BaseModel):
        token: str = Field(default="", exclude=True)

    scaled = Annotated[int, AfterValidator(lambda euros: euros * 100)]
    with _losses.strictness(True):
        for annotation, value in ((SecretStr, SecretStr("secret")), (Login, Login(token="t")), (scaled, 5)):
            Output("it", annotation).dump(value)
            with pytest.raises(ValueError, match="another value comes back"):
                Output("it", annotation).dump(value, internal=True)


def test_a_task_or_test_reads_a_result_that_has_other_names_in_json() -> None:
    class Bill(BaseModel):
        cents: int = Field(default=0, serialization_alias="totalCents")

    result = Output("it", Bill)
    assert result.load(result.dump(Bill(cents=5))) == Bill(cents=5)


@dataclasses.dataclass
class Point:
    x: int = 0


def as_other_object(cls: Any, _handler: object) -> core_schema.CoreSchema:
    writer = core_schema.plain_serializer_function_ser_schema(lambda point: {"at": point.x})
    return core_schema.no_info_plain_validator_function(lambda data: cls(data["at"]), serialization=writer)


class OwnPoint(Point):
    __get_pydantic_core_schema__ = staticmethod(as_other_object)


@pytest.mark.parametrize("mark", [Was("former"), Since(2), Removed(2), Changed(2, old=int)])
def test_a_class_with_its_own_json_is_read_beside_a_mark(mark: object) -> None:
    for annotation, text, value in [
        (Failure | None, b'{"x":{"refused":"no"}}', Failure("refused", "no")),
        (OwnPoint, b'{"x":{"at":3}}', OwnPoint(3)),
        (Annotated[Point, GetPydanticSchema(as_other_object)], b'{"x":{"at":3}}', Point(3)),
    ]:
        members = {"x": (annotation, ...), "other": (Annotated[int, mark], 0)}
        assert Fields("State", members).load(text, 1)["x"] == Arguments("call", members).load(text)["x"] == value


def test_a_refund_runs_after_a_rename() -> None:
    class Account(Agent, name="account"):
        cents: Annotated[int, Was("balance")] = 100
        why: Failure | None = None

        def pay(self, cents: int) -> None:
            self.cents -= cents
            self.cx.call(Account.credit, "closed").or_else(self.refund, cents)

        def credit(self) -> None:
            raise Refusal("closed")

        def refund(self, why: Failure, cents: Annotated[int, Was("amount")]) -> None:
            self.cents, self.why = self.cents + cents, why

    with TestAgents(Account, program=node_program()) as agents:
        ann = agents.get(Account, "acme", "ann")
        ann.pay(30)
        assert (ann.cents, ann.why) == (100, Failure("refused", "closed"))


def test_a_test_fails_where_a_node_would() -> None:
    class Shop(Agent, name="shop"):
        @internal
        def ask(self, _about: Any) -> None:
            self.cx.run(quote, None).then(self.ask)

    with TestAgents(Shop, program=node_program()) as agents:
        shop = agents.get(Shop, "acme", "a")
        shop.ask("tea")
        task = agents.take_task(quote)
        for send in (shop.ask, task.reply, task.refuse):
            with pytest.raises(ValueError, match="Decimal comes back as str"):
                send(Decimal("1.50"))


def test_infinity_is_kept_as_a_string() -> None:
    class Limit(BaseModel, ser_json_inf_nan="strings"):
        most: float

    assert stored(Limit, Limit(most=math.inf)).most == math.inf
    assert math.isnan(stored(Limit, Limit(most=math.nan)).most)


APP = """
from decimal import Decimal
from typing import Any
from pydantic import BaseModel
from dist_agent.app import Agent, Failure, List, Refusal, Task, internal, query, serve

class Limit(BaseModel, ser_json_inf_nan="constants"):
    most: float = float("inf")

async def quote(task: Task) -> Any: return Decimal("1.50")

class Loose(Agent, name="loose", strict=False, tells=Limit):
    last: Any = None
    limit: Limit | None = None
    limits: List[Limit]

    def ask(self) -> None: self.cx.run(quote).then(self.got).or_else(self.failed)
    @internal
    def got(self, price: Any) -> None: self.last = price
    def failed(self, why: Failure) -> None: self.last = why.text
    @query
    def seen(self) -> Any: return self.last

    def field(self) -> None: self.limit = Limit()
    def row(self) -> None: self.limits.push(Limit())
    def result(self) -> Limit: return Limit()
    def message(self) -> None: self.cx.tell(Limit())
    def refusal(self) -> None: raise Refusal(Limit())

class Strict(Loose, name="strict", strict=True): pass

serve(Loose, Strict, quote)
"""


def test_a_task_is_as_strict_as_its_agent_and_infinity_fails_only_its_call() -> None:
    with run_app(APP) as cluster:
        [node], loose, strict = cluster.nodes, cluster.agent("loose", "a"), cluster.agent("strict", "a")
        loose.command("ask")
        strict.command("ask")
        report = "the result of `quote` changes in JSON (Decimal comes back as str)"
        assert wait_for(lambda: loose.query("seen")) == "1.50"
        assert report in wait_for(strict.dead_letters)[0].reason
        assert strict.query("seen") is None

        runners = set(node.runner_pids())
        for place in ("field", "row", "result", "message", "refusal"):
            response = node.command("loose", "a", place)
            assert (response.status, "NaN or infinity" in response.text) == (500, True), (place, response.text)
        assert runners <= set(node.runner_pids())


def lost_by_old_pydantic() -> AbstractContextManager[object]:
    return pytest.raises(ValueError, match=r"pydantic 2\.14") if IS_OLD_PYDANTIC else nullcontext()


@pytest.mark.parametrize("data", [b"abcd", b"a"])
def test_a_named_tuple_uses_its_serializers_or_reports_the_loss(data: bytes) -> None:
    class File(NamedTuple):
        path: Path
        data: Base64Bytes | None

    result = Output("it", list[File])
    with _losses.strictness(True):
        assert result.dump([File(Path("a"), None)]) == b'[["a",null]]'
        with lost_by_old_pydantic():
            assert result.load(result.dump([File(Path("a"), data)]))[0].data == data


def test_a_field_with_an_alias_passes_a_wrap_validator_or_reports_the_loss() -> None:
    class Bill(BaseModel):
        cents: int = Field(default=0, alias="totalCents")

    wrapped = Annotated[Bill, WrapValidator(lambda data, validate: validate(data))]
    with lost_by_old_pydantic():
        assert stored(wrapped, Bill(totalCents=5)).cents == 5


@pytest.mark.parametrize("value", [(1,), {1}, {1: 2}, b"a", math.inf, math.nan, Plan.FREE, defaultdict(int)])
def test_an_untyped_result_must_be_plain_json(value: object) -> None:
    with _losses.strictness(True), pytest.raises(ValueError, match="changes in JSON"):
        Output("it", dict).dump({"a": [value]})


class Event(BaseModel):
    at: datetime
    name: str = ""


@pytest.mark.parametrize("is_row", [True, False])
@pytest.mark.parametrize(
    ("annotation", "data", "change", "report"),
    [
        (dict, {"p": "1.50"}, lambda row: row.update(p=Decimal(row["p"])), "Decimal comes back as str"),
        (dict, {"p": [1]}, lambda row: row.update(p=(1,)), "tuple comes back as list"),
        (Event, {"at": LESSON.isoformat()}, lambda row: setattr(row, "at", LESSON), "without its time zone"),
        (Box[Any], {"item": "1"}, lambda row: setattr(row, "item", Decimal(1)), "Decimal comes back as str"),
        (Visits, {}, Visits.visit, "private attribute"),
    ],
)
def test_a_change_in_place_that_keeps_the_json_is_reported(
    annotation: Any, data: object, change: Any, report: str, is_row: bool
) -> None:
    class Shop(Agent, name="shop"):
        field: annotation | None = None
        rows: Map[str, annotation]

        def use(self, changes: bool) -> None:
            value = self.rows["a"] if is_row else self.field
            if changes:
                change(value)

    def use(changes: bool) -> Any:
        return call(Shop, "use", {"changes": changes}, {"field": data}, [[["a", [1, data]]]] * is_row)

    assert use(False)["actions"] == []
    assert report in use(True).get("message", "")


def test_a_row_that_is_only_read_is_neither_reported_nor_written() -> None:
    class Order(BaseModel):
        id: UUID = Field(default_factory=uuid4)

    class Shop(Agent, name="shop"):
        orders: Map[str, Order]

        def look(self) -> None:
            assert self.orders["a"].id

    assert call(Shop, "look", answers=[[["a", [1, {}]]]])["actions"] == []


class Offer(BaseModel):
    name: Annotated[str, AfterValidator(str.lower)] = ""
    price: Annotated[Decimal, PlainSerializer(lambda price: f"{price:.2f}")] = Decimal(0)


def test_a_normalized_field_does_not_hide_the_loss_of_another() -> None:
    members = {name: (info.rebuild_annotation(), ...) for name, info in Offer.model_fields.items()}
    writers: list[Callable[[Any], object]] = [
        Fields("State", members).dump,
        Arguments("offer", members).dump,
        lambda values: Rows("offers", Offer).dump(Offer.model_construct(**values)),
        lambda values: Fields("State", {"offers": (list[Offer], ...)}).dump(
            {"offers": [Offer.model_construct(**values)]}
        ),
    ]
    with _losses.strictness(True):
        for write in writers:
            write({"name": "A", "price": Decimal("1.25")})
            with pytest.raises(ValueError, match=r"price` in .* changes in JSON"):
                write({"name": "A", "price": Decimal("1.239")})


def test_a_result_that_is_validated_again_is_not_decoded_again() -> None:
    class File(BaseModel, revalidate_instances="always"):
        data: Base64Bytes = Field(alias="content")
        name: Annotated[str, AfterValidator(str.lower), Field(max_length=1)] = "a"

    result = Output("it", tuple[File, File | None])
    for name in ("a", "A"):
        file = File.model_construct(content=b"abcd", name=name)
        assert json.loads(result.dump((file, file))) == [{"content": "YWJjZA==", "name": "a"}] * 2
    with pytest.raises(TypeError, match="declared type"):
        result.dump((File.model_construct(content=b"abcd", name="long"), None))
