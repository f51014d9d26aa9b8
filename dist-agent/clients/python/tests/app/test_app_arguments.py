"""Arguments keep all their digits, and no unit of a time is guessed."""

import dataclasses
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple

import pytest
from pydantic import (
    AliasPath,
    AwareDatetime,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    RootModel,
    Strict,
    field_validator,
    model_validator,
)
from test_app_calls import call
from typing_extensions import TypeAliasType, TypedDict

from dist_agent.app import Agent, Was, internal
from dist_agent.app._stored import Arguments

LONG = "1.234567890123456789"
MARCH = datetime(1970, 3, 1, tzinfo=UTC)


def read(annotation: Any, json: str, name: str = "given") -> Any:
    arguments = Arguments("method", {"given": (annotation, ...)})
    return arguments.load(f'{{"{name}":{json}}}'.encode(), internal=False, needs_units=True)["given"]


def nestings(inner: Any) -> list[tuple[Any, str, Any]]:
    """Returns types that contain `inner`, each with its JSON and a function that extracts the inner value."""

    class Model(BaseModel):
        value: inner = Field(alias="Value")
        next: "Model | None" = None

    class Checked(BaseModel):
        value: inner = Field(validation_alias=AliasPath("path", 0))

        @model_validator(mode="wrap")
        @classmethod
        def check(cls, data: Any, handler: Any) -> Any:
            return handler(data).itself()

        @field_validator("value", mode="before")
        @classmethod
        def empty_is_none(cls, given: Any) -> Any:
            return given or None

        def itself(self) -> Any:
            return self

    class Card(BaseModel):
        kind: Literal["card"]
        card: list[inner]

    class Cash(BaseModel):
        kind: Literal["cash"]

    @dataclasses.dataclass(slots=True, frozen=True)
    class Data:
        value: inner

    class Pair(NamedTuple):
        value: inner

    class Typed(TypedDict):
        value: Annotated[inner, Was("former")]

    tagged = Annotated[Card | Cash, Field(discriminator="kind")]
    return [
        (inner, "%s", lambda it: it),
        (inner | None, "%s", lambda it: it),
        (TypeAliasType("Alias", inner), "%s", lambda it: it),
        (dict[str, list[inner]], '{"a":[%s]}', lambda it: it["a"][0]),
        (tuple[float, frozenset[inner]], "[0.12345678901234567891,[%s]]", lambda it: next(iter(it[1]))),
        (RootModel[inner], "%s", lambda it: it.root),
        (Model, '{"Value":%s,"next":{"Value":%s}}', lambda it: it.next.value),
        (Checked, '{"path":[%s]}', lambda it: it.value),
        (tagged, '{"kind":"card","card":[%s]}', lambda it: it.card[0]),
        (Cash | Data, '{"value":%s}', lambda it: it.value),
        (Pair, "[%s]", lambda it: it.value),
        (Typed, '{"former":%s}', lambda it: it["value"]),
    ]


@pytest.mark.parametrize(
    ("kind", "text", "value"),
    [
        (datetime, "1970-03-01T00:00:00Z", MARCH),
        (AwareDatetime, "1970-03-01T00:00:00Z", MARCH),
        (date, "1970-03-01", MARCH.date()),
        (time, "01:30:00", time(1, 30)),
        (timedelta, "PT90S", timedelta(seconds=90)),
    ],
)
def test_a_number_is_no_time_at_any_depth(kind: Any, text: str, value: object) -> None:
    for annotation, json, extract in nestings(kind):
        assert extract(read(annotation, json.replace("%s", f'"{text}"'))) == value
        for number in ("5097600000", "-8899200000", "1767571200", "90.5", '"5097600000"', '"-86400.0"'):
            with pytest.raises(ValueError, match=r"given.*: a number has no unit, .* send a text such as"):
                read(annotation, json.replace("%s", number))


def test_a_number_is_a_time_only_if_its_type_says_how() -> None:
    class Milliseconds(BaseModel):
        model_config = ConfigDict(val_temporal_unit="milliseconds", ser_json_timedelta="float")
        at: datetime
        takes: timedelta

    assert dict(read(Milliseconds, '{"at":5097600000,"takes":90}')) == {"at": MARCH, "takes": timedelta(seconds=90)}
    seconds = Annotated[datetime, BeforeValidator(lambda count: datetime.fromtimestamp(count, UTC))]
    assert read(seconds, "5097600") == MARCH
    assert read(Annotated[datetime, Strict()], '"1970-03-01T00:00:00Z"') == MARCH
    assert (read(datetime | int, "5097600000"), read(str | date, '"86400"')) == (5097600000, "86400")
    for annotation, json in [(datetime | int, '"86400"'), (datetime | str, "0"), (dict[date, int], '{"86400":1}')]:
        with pytest.raises(ValueError, match="a number has no unit"):
            read(annotation, json)


def test_a_choice_that_ignores_a_field_hides_nothing() -> None:
    class Remark(BaseModel):
        text: str = ""

    class Payment(BaseModel):
        amount: Decimal
        at: datetime = MARCH

    assert read(Remark | Payment, f'{{"amount":{LONG}}}') == Payment(amount=Decimal(LONG))
    with pytest.raises(ValueError, match="at: a number has no unit"):
        read(Remark | Payment, '{"amount":1,"at":5097600000}')


def test_only_the_stored_calls_of_agents_may_have_a_number_for_a_time() -> None:
    class Member(Agent, name="member"):
        @internal
        def remind(self, at: datetime) -> int:
            return at.year

    def end(caller: object) -> Any:
        return call(Member, "remind", {"at": 486432000}, {}, caller=caller)

    assert end({"agent": "acme/member/a"})["value"] == 1985
    for caller in ({"sink": "billing"}, {"user": "ann"}):
        assert 'at: a number has no unit, so it is no `datetime`: send a text such as "2026' in end(caller)["message"]


@pytest.mark.parametrize(
    ("kind", "number"),
    [
        (Decimal, LONG),
        (Decimal, "0.10000000000000001"),
        (Decimal, "1e-400"),
        (Decimal, "-25000000000000000001"),
        (int, "9007199254740993.0"),
        (int, "1.234567890123e18"),
    ],
)
def test_a_number_keeps_its_digits_at_any_depth(kind: type, number: str) -> None:
    for annotation, json, extract in nestings(kind):
        value = extract(read(annotation, json.replace("%s", number)))
        assert (type(value), value) == (kind, Decimal(number)), annotation


def test_many_long_numbers_keep_their_digits_and_an_exponent_adds_few() -> None:
    assert read(list[Decimal], f"[{','.join([LONG] * 20_000)}]") == [Decimal(LONG)] * 20_000
    assert read(int, "1e38") == 10**38
    with pytest.raises(ValueError, match="valid integer"):
        read(int, "1e3999")


def test_only_the_numbers_for_exact_types_become_texts() -> None:
    close = "5.000000000000000001"
    expected = (Decimal(5), Decimal(close), 5.0, 5.0, Decimal(close))
    given = read(tuple[Decimal, Decimal, float, Any, int | Decimal], f"[5.0,{close},{close},{close},{close}]")
    assert (given, list(map(type, given))) == (expected, list(map(type, expected)))
    assert read(Annotated[Decimal, Was("former")], LONG, "former") == Decimal(LONG)
    assert read(Annotated[Decimal, BeforeValidator(lambda given: Decimal(str(given)))], LONG) == Decimal(LONG)
    with pytest.raises(ValueError, match="valid integer"):
        read(int, close)
    with pytest.raises(ValueError, match="would lose digits: send it as a string"):
        read(Annotated[list[Decimal], BeforeValidator(lambda given: given["moved"])], f'{{"moved":[{LONG}]}}')
