"""Generates nested types together with their values, and describes values exactly."""

import dataclasses
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple, cast
from uuid import UUID
from zoneinfo import ZoneInfo

from hypothesis import strategies as st
from pydantic import Base64Bytes, Base64Str, BaseModel, create_model
from typing_extensions import TypedDict

from dist_agent.app import AgentId, Failure, ZonedDatetime


class Plan(Enum):
    FREE = "free"
    PAID = "paid"


@dataclasses.dataclass(frozen=True)
class Kind:
    hint: Any
    values: st.SearchStrategy[Any] = dataclasses.field(repr=False)
    is_exact: bool = True
    """Whether each value must come back. For other kinds, the SDK may report a loss instead."""


TEXTS = st.sampled_from(["", "007", "free", "2027-01-01", "not_found", "NaN", 'ü\t"\n\0😀'])
FLOATS = st.floats(allow_nan=False, allow_infinity=False)
JSON = st.none() | st.integers() | TEXTS | st.dictionaries(TEXTS, st.lists(FLOATS, max_size=1), max_size=1)
OFFSETS = st.sampled_from([UTC, timezone(timedelta(hours=-3, minutes=-30))])
ZONES = st.sampled_from([ZoneInfo("Europe/Berlin"), ZoneInfo("Europe/London")])
FAILURES = st.one_of(
    JSON.map(lambda value: Failure("refused", value)),
    TEXTS.map(lambda text: Failure("other", text=text)),
    st.just(Failure("not_found")),
)

KEYS = [Kind(str, TEXTS), Kind(int, st.integers()), Kind(UUID, st.uuids()), Kind(Plan, st.sampled_from(Plan))]
HASHABLE = [
    *KEYS,
    Kind(bool, st.booleans()),
    Kind(float, FLOATS),
    Kind(Decimal, st.decimals(allow_nan=False, allow_infinity=False, places=2)),
    Kind(date, st.dates()),
    Kind(timedelta, st.timedeltas(timedelta(days=-9_999), timedelta(days=9_999))),
    Kind(bytes, TEXTS.map(str.encode)),
    Kind(Base64Bytes, st.binary(max_size=8) | st.just(b"YWJj")),
    Kind(Base64Str, TEXTS),
    Kind(AgentId, st.just(AgentId("acme", "stock", "a/b"))),
    Kind(datetime, st.datetimes(timezones=st.none() | OFFSETS)),
    Kind(ZonedDatetime, st.datetimes(timezones=ZONES | OFFSETS)),
    Kind(datetime, st.datetimes(datetime(1970, 1, 1), timezones=ZONES), is_exact=False),
    Kind(time, st.times(timezones=st.none() | ZONES), is_exact=False),
    Kind(float, st.sampled_from([1.5, float("inf"), float("nan")]), is_exact=False),
]


def _many(container: Any, item: Kind) -> Kind:
    hint = container[item.hint, ...] if container is tuple else container[item.hint]
    return Kind(hint, st.lists(item.values, max_size=3).map(container), item.is_exact)


def _mapping(container: Any, key: Kind, item: Kind) -> Kind:
    values = st.dictionaries(key.values, item.values, max_size=2)
    if container is defaultdict:
        return Kind(Any, values.map(lambda each: defaultdict(list, each)), is_exact=False)
    return Kind(container[key.hint, item.hint], values.map(container), item.is_exact)


def _record(make: Callable[[dict[str, Any]], Any], a: Kind, b: Kind) -> Kind:
    cls = make({"a": a.hint, "b": b.hint})
    build = cls.model_construct if issubclass(cls, BaseModel) else cls
    values = st.tuples(a.values, b.values).map(lambda pair: build(a=pair[0], b=pair[1]))
    return Kind(cls, values, a.is_exact and b.is_exact)


RECORDS: list[Callable[[dict[str, Any]], Any]] = [
    lambda hints: create_model("Model", **hints),
    lambda hints: dataclasses.make_dataclass("Data", hints.items()),
    lambda hints: cast(Any, TypedDict)("Typed", hints),
    lambda hints: cast(Any, NamedTuple)("Named", list(hints.items())),
]


def _union(a: Kind, b: Kind) -> Kind:
    return Kind(a.hint | b.hint, a.values | b.values, is_exact=False)


def _nested(kinds: st.SearchStrategy[Kind]) -> st.SearchStrategy[Kind]:
    return st.one_of(
        st.builds(_many, st.sampled_from([list, tuple, deque]), kinds),
        st.builds(_mapping, st.sampled_from([dict, OrderedDict, defaultdict]), st.sampled_from(KEYS), kinds),
        st.builds(_record, st.sampled_from(RECORDS), kinds, kinds),
        st.builds(_union, kinds, kinds),
        kinds.map(lambda kind: Kind(kind.hint | None, kind.values | st.none(), kind.is_exact)),
        kinds.map(lambda kind: Kind(Any, kind.values, is_exact=False)),
    )


_SIMPLE = st.sampled_from(HASHABLE)
_LEAVES = st.one_of(
    _SIMPLE,
    st.sampled_from([Kind(Failure, FAILURES), Kind(Any, JSON)]),
    st.builds(_union, _SIMPLE, _SIMPLE),
    st.builds(_many, st.sampled_from([set, frozenset]), _SIMPLE),
)
KINDS = st.recursive(_LEAVES, _nested, max_leaves=4)


def exactly(value: Any) -> object:
    """Returns a description that is equal only for equal values with the same types and zones."""
    parts: object = value
    if isinstance(value, BaseModel):
        parts = exactly(dict(value))
    elif dataclasses.is_dataclass(value):
        parts = [exactly(getattr(value, field.name)) for field in dataclasses.fields(value)]
    elif isinstance(value, dict | set | frozenset):
        parts = sorted(map(exactly, value.items() if isinstance(value, dict) else value), key=repr)
    elif isinstance(value, list | tuple | deque):
        parts = list(map(exactly, value))
    elif isinstance(value, datetime | time):
        parts = value.isoformat(), getattr(value.tzinfo, "key", None)
    elif isinstance(value, float | Decimal):
        parts = repr(value)
    return type(value), parts
