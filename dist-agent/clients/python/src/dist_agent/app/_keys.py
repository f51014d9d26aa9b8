"""Turns the keys of maps and the values of indexes into JSON that sorts like the Python values."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from math import isfinite
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from pydantic import AwareDatetime, EmailStr

from ._values import EPOCH, MILLISECOND, AgentId, DefinitionError, in_utc

_SCHEMA_TYPES = {"int": "integer", "float": "number", "str": "string", "bool": "boolean"}


class KeyType:
    """The type of a map's keys, or of an index's values: one member, or a tuple of members."""

    def __init__(self, annotation: Any, *, in_index: bool = False) -> None:
        annotation = bare(annotation)
        self._make: Callable[[Any], Any] = tuple
        self.is_tuple = True
        if get_origin(annotation) is tuple:
            members = get_args(annotation)
        elif isinstance(annotation, type) and hasattr(annotation, "_make"):
            members, self._make = tuple(get_type_hints(annotation).values()), annotation._make
        else:
            members, self.is_tuple = (annotation,), False
        self.members = [_member(each, _IN_INDEXES if in_index else _IN_MAPS) for each in members]

    def write(self, key: Any, *, may_be_prefix: bool = False) -> Any:
        """Returns the key for the node. The result is hashable."""
        if not self.is_tuple:
            return self.members[0].write(key)
        count = len(self.members)
        if not isinstance(key, tuple) or len(key) > count or (len(key) < count and not may_be_prefix):
            raise TypeError(f"the key {key!r} must be a tuple of {count} members")
        return tuple([member.write(value) for member, value in zip(self.members, key, strict=False)])

    def read(self, written: Any) -> Any:
        """Reverses `write`."""
        if not self.is_tuple:
            return self.members[0].read(written)
        return self._make([member.read(value) for member, value in zip(self.members, written, strict=True)])

    def schema(self) -> dict[str, Any]:
        """Returns the JSON schema of written keys."""
        schemas = [member.schema() for member in self.members]
        if not self.is_tuple:
            return schemas[0]
        return {"type": "array", "prefixItems": schemas, "minItems": len(schemas), "maxItems": len(schemas)}


@dataclass(frozen=True, slots=True)
class Member:
    """A part of a key, which the node sees as a number, string or boolean."""

    kind: str
    accepted: tuple[type, ...]
    to_json: Callable[[Any], Any]
    from_json: Callable[[Any], Any]
    details: dict[str, Any] | None = None
    is_optional: bool = False

    def write(self, value: Any) -> Any:
        if isinstance(value, self.accepted):
            return self.to_json(value)
        if value is None and self.is_optional:
            return None
        raise TypeError(f"the key {value!r} has the type {type(value).__name__}: pass a {self.accepted[0].__name__}")

    def read(self, value: Any) -> Any:
        return None if value is None else self.from_json(value)

    def schema(self) -> dict[str, Any]:
        schema = {"type": _SCHEMA_TYPES[self.kind], **(self.details or {})}
        return {"anyOf": [schema, {"type": "null"}]} if self.is_optional else schema


def bare(annotation: Any) -> Any:
    """Removes `Annotated`, `NewType` and `type` aliases from around a type."""
    if get_origin(annotation) is Annotated:
        return bare(get_args(annotation)[0])
    inner = getattr(annotation, "__supertype__", None) or getattr(annotation, "__value__", None)
    return annotation if inner is None else bare(inner)


def without_none(annotation: Any) -> Any:
    """Returns `T` for `T | None`, and any other type unchanged."""
    annotation = bare(annotation)
    others = [each for each in get_args(annotation) if each is not NoneType]
    return bare(others[0]) if get_origin(annotation) in (Union, UnionType) and len(others) == 1 else annotation


def _member(annotation: Any, known: dict[Any, Member]) -> Member:
    inner = without_none(annotation)
    member = known.get({AwareDatetime: datetime, EmailStr: str}.get(inner, inner))
    if isinstance(inner, type) and issubclass(inner, Enum):
        member = _choice({each: each.value for each in inner})
    elif get_origin(inner) is Literal:
        member = _choice({each: each for each in get_args(inner)})
    if member is None:
        names = ", ".join(each.__name__ for each in known)
        raise DefinitionError(f"{annotation!r} cannot be a key: use {names}, an enum, or a flat tuple of these")
    return replace(member, is_optional=inner is not bare(annotation))


def _choice(written: dict[Any, Any]) -> Member | None:
    kinds = {type(value) for value in written.values()}
    if kinds not in ({str}, {int}):
        return None

    def write(value: object) -> Any:
        if value not in written:
            raise ValueError(f"the key {value!r} must be one of {list(written)}")
        return written[value]

    read = {value: choice for choice, value in written.items()}
    kind = kinds.pop()
    return Member(kind.__name__, (type(next(iter(written))), kind), write, read.__getitem__, {"enum": list(read)})


def _finite(number: float | Decimal) -> float | Decimal:
    if not (number.is_finite() if isinstance(number, Decimal) else isfinite(number)):
        raise ValueError(f"an index cannot contain {number}: return a finite number, or None")
    return number


def _sortable_time(time: datetime) -> str:
    return in_utc(time).isoformat(timespec="microseconds")


_IN_MAPS: dict[Any, Member] = {
    int: Member("int", (int,), int, int),
    # `str` would return the name of an enum member, not its value.
    str: Member("str", (str,), str.__str__, str),
    bool: Member("bool", (bool,), bool, bool),
    bytes: Member("str", (bytes,), bytes.hex, bytes.fromhex, {"format": "hex"}),
    UUID: Member("str", (UUID,), str, UUID, {"format": "uuid"}),
    date: Member("str", (date,), date.isoformat, date.fromisoformat, {"format": "date"}),
    datetime: Member("str", (datetime,), _sortable_time, datetime.fromisoformat, {"format": "date-time"}),
    AgentId: Member("str", (AgentId,), str, AgentId.parse, {"format": "agent-id"}),
}

# Clients write the bounds of a search. One time has many spellings that sort differently, so it is a number here.
_IN_INDEXES: dict[Any, Member] = {
    **_IN_MAPS,
    datetime: Member(
        "int",
        (datetime,),
        lambda time: (in_utc(time) - EPOCH) // MILLISECOND,
        lambda count: EPOCH + count * MILLISECOND,
        # The node recognizes a time by this text.
        {"description": "Milliseconds since 1970."},
    ),
    float: Member("float", (float, int), lambda number: _finite(float(number)), float, {"x-decimal": False}),
    # Another kind would rebuild the existing indexes, and stop their searches meanwhile.
    Decimal: Member(
        "float",
        (Decimal, int),
        lambda number: _finite(Decimal(number)),
        lambda number: Decimal(str(number)),
        {"x-decimal": True},
    ),
}
