"""Compares a value with the one that is read from its JSON, including the types and zones that `==` overlooks.

This runs at each write. So it works on *columns*: lists of all values at one place, such as the prices of all lines.
Built-in functions then loop over the items, and Python's own work grows only with the number of places.
"""

import dataclasses
import marshal
import math
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum
from functools import cached_property, lru_cache
from itertools import chain, repeat
from operator import attrgetter, methodcaller
from types import ModuleType, NoneType
from typing import Any, NamedTuple
from uuid import UUID

from pydantic import BaseModel
from pydantic_core import TzInfo

from ._shapes import DECLARED, Record, Shape

MAX_TUPLE_PLACES = 16
"""Up to this length, each position of a tuple is a place of its own."""
MAX_PAIRED_ITEMS = 8
"""Up to this length, comparing a list item by item is faster than building columns."""
MAX_PAIRED_DEPTH = 4
MAX_CACHED_CLASSES = 1_024
MARSHAL_VERSION = 2
"""Later versions also record which objects are shared."""
DECLARE_TYPE = "convert the value, or declare its exact type, without `Any` or a union whose JSON is ambiguous"
"""The remedy for a value that comes back with another type."""
KEEP_ZONE = "declare a `ZonedDatetime` with a `ZoneInfo`, or call `astimezone(UTC)`"
"""The remedy for a `datetime` that comes back with only its offset."""

_SCALARS = frozenset({NoneType, bool, bytes, date, Decimal, float, int, str, timedelta, UUID})
_FIXED_ZONES = frozenset({NoneType, timezone, TzInfo})

_zone, _values = attrgetter("tzinfo"), methodcaller("values")
_flat = chain.from_iterable

Column = list[Any]


class Difference(NamedTuple):
    """One way in which a value has changed. Its texts contain no values or keys, because these may be private."""

    path: str
    problem: str
    remedy: str
    may_be_intended: bool = False
    """Whether the type may have asked for this change, for example with a validator or an excluded field."""
    before: Sequence[object] = ()
    after: Sequence[object] = ()

    @property
    def field(self) -> str:
        """The path from the innermost field on."""
        return self.path.rpartition(".")[2]

    def lost(self) -> set[tuple[str, str]]:
        """Identifies each value that has not come back, together with the problem."""
        kept = set(map(repr, self.after))
        missing = (one for one in self.before if repr(one) not in kept and one not in self.after)
        return {(self.problem, repr(one)) for one in missing}


def not_finite(path: str) -> Difference:
    return Difference(path, "NaN or infinity comes back as None", "use None for it, because JSON has no such numbers")


class Comparer:
    """Compares the values of one type."""

    def __init__(self, shape: Shape | None = None) -> None:
        # The declared keys of dicts, which a path may show, and the fields that are dropped on purpose.
        self._keys: set[str] = set()
        self._removed: set[tuple[type, str]] = set()
        for record in shape.reachable() if shape else ():
            if isinstance(record, Record):
                cls: Any = dict if issubclass(record.cls, dict) else record.cls
                self._keys.update(member.name for member in record.members if cls is dict)
                self._removed.update((_origin(cls), one.name) for one in record.members if one.until < DECLARED)

    def differences(self, value: object, loaded: object) -> list[Difference]:
        """Returns the differences. An `int` that has become an equal `float` or `Decimal` is none."""
        if type(value) is dict and type(loaded) is dict and self._keys >= value.keys() <= loaded.keys():
            # This is a state, or the arguments of a call.
            doubtful = [
                (one, loaded[key], f".{key}")
                for key, one in value.items()
                if not _is_plainly_same(one, loaded[key]) and (dict, key) not in self._removed
            ]
        else:
            doubtful = [] if _is_plainly_same(value, loaded) else [(value, loaded, "")]
        if not doubtful:
            return []
        comparison = _Comparison(self._keys, self._removed)
        for one, other, path in doubtful:
            comparison.columns([one], [other], path)
        return comparison.found


class _Comparison:
    def __init__(self, keys: set[str], removed: set[tuple[type, str]]) -> None:
        self._keys, self._removed = keys, removed
        self._seen: set[int] = set()
        self.found: list[Difference] = []

    def columns(self, ones: Column, others: Column, path: str) -> None:
        types, other_types = set(map(type, ones)), set(map(type, others))
        if types == other_types and len(types) == 1:
            return self._of_class(types.pop(), ones, others, path)
        is_aligned = list(map(type, ones)) == list(map(type, others))
        if is_aligned and types <= _SCALARS:
            return self._leaves(ones, others, path)
        if not is_aligned and int in types and len(ones) == len(others):
            ones = list(map(_widened, ones, others))
        # A validator may have changed the order, so match the values by their classes.
        before, after = _by_class(ones), _by_class(others)
        if not is_aligned:
            self._changed_classes(before, after, path)
            self._leaves(ones, others, path)
        for cls, column in before.items():
            if cls in after:
                self._of_class(cls, column, after[cls], path)
        return None

    def _changed_classes(self, before: dict[type, Column], after: dict[type, Column], path: str) -> None:
        gained = [cls for cls, column in after.items() if len(column) > len(before.get(cls, ()))]
        for cls, column in before.items():
            if not gained or len(column) <= len(after.get(cls, ())):
                continue
            if cls is float and NoneType in gained and not all(map(math.isfinite, column)):
                self.found.append(not_finite(path))
                continue
            problem = f"{cls.__name__} comes back as {' or '.join(sorted(each.__name__ for each in gained))}"
            is_base = any(issubclass(cls, each) and _fields_of(each) is not None for each in gained)
            may_be_intended = is_base or cls is NoneType or gained == [NoneType]
            self.found.append(Difference(path, problem, DECLARE_TYPE, may_be_intended, column, after.get(cls, ())))

    def _of_class(self, cls: Any, ones: Column, others: Column, path: str) -> None:
        if cls in _SCALARS:
            self._leaves(ones, others, path)
        elif issubclass(cls, list | tuple | deque):
            self._sequences(cls, ones, others, path)
        elif issubclass(cls, datetime | time):
            self._times(cls, ones, others, path)
        elif (fields := _fields_of(cls)) is not None:
            self._objects(_origin(cls), fields, ones, others, path)
        elif issubclass(cls, set | frozenset):
            if ones == others:
                others = list(map(_in_order_of, ones, others))
            self._sequences(cls, ones, others, path)
        elif issubclass(cls, Enum):
            self._leaves(ones, others, path)
        elif issubclass(cls, Mapping):
            self._mappings(cls, ones, others, path)
        elif hasattr(cls, "get_secret_value"):
            reveal = methodcaller("get_secret_value")
            self.columns(list(map(reveal, ones)), list(map(reveal, others)), path)
        elif cls.__eq__ is not object.__eq__:
            self._leaves(ones, others, path)
        elif not isinstance(others[0], type | ModuleType):
            self._objects(cls, getattr(others[0], "__dict__", ()), ones, others, path)

    def _leaves(self, ones: Column, others: Column, path: str) -> None:
        if not _are_equal(ones, others):
            remedy = "use a type that writes the whole value and reads it back, with idempotent validators"
            self.found.append(Difference(path, "another value comes back", remedy, True, ones, others))

    def _times(self, cls: type, ones: Column, others: Column, path: str) -> None:
        if not have_fixed_zones(ones) and _zone_counts(ones) - _zone_counts(others):
            remedy = "put the zone into a field of its own" if issubclass(cls, time) else KEEP_ZONE
            problem = f"{cls.__name__} comes back without its time zone, and then ignores summer time"
            self.found.append(Difference(path, problem, remedy, len(ones) != len(others), _zoned(ones), _zoned(others)))
        self._leaves(ones, others, path)

    def _sequences(self, cls: type, ones: Column, others: Column, path: str) -> None:
        if cls is deque:
            self._setting("maxlen", "remove old items yourself", ones, others, path)
        if issubclass(cls, tuple) and len(ones[0]) <= MAX_TUPLE_PLACES and len(set(map(len, ones + others))) == 1:
            for at, (one, other) in enumerate(zip(zip(*ones, strict=True), zip(*others, strict=True), strict=True)):
                self.columns(list(one), list(other), f"{path}[{at}]")
        else:
            self.columns(list(_flat(ones)), list(_flat(others)), f"{path}[*]")

    def _mappings(self, cls: type, ones: Column, others: Column, path: str) -> None:
        if cls is defaultdict:
            self._setting("default_factory", "use a `dict` with `setdefault`", ones, others, path)
        keys = list(_flat(ones))
        if self._keys.issuperset(keys) and set(map(type, chain(keys, _flat(others)))) == {str}:
            for key in dict.fromkeys(keys):
                if (dict, key) not in self._removed:
                    before, after = ([each[key] for each in side if key in each] for side in (ones, others))
                    self.columns(before, after, f"{path}.{key}")
            return
        other_keys = list(_flat(others))
        if keys != other_keys and list(map(set, ones)) == list(map(set, others)):
            others = [{key: b[key] for key in _in_order_of(a, b)} for a, b in zip(ones, others, strict=True)]
            other_keys = list(_flat(others))
        self.columns(keys, other_keys, f"{path}.keys()")
        self.columns(list(_flat(map(_values, ones))), list(_flat(map(_values, others))), f"{path}[*]")

    def _objects(self, cls: type, fields: Iterable[str], ones: Column, others: Column, path: str) -> None:
        # An excluded field may refer back to its parent.
        count = len(self._seen)
        self._seen.update(map(id, others))
        if count == len(self._seen):
            return
        for name in fields:
            if (cls, name) in self._removed:
                continue
            if name == "__pydantic_private__":
                self._unstored("a private", _attributes(ones, name), _attributes(others, name), path)
            elif name == "__dict__":
                before = _undeclared(cls, ones)
                self._unstored("an undeclared", before, _undeclared(cls, others) if before else [], path)
            else:
                self.columns(_attributes(ones, name), _attributes(others, name), f"{path}.{name}")

    def _unstored(self, kind: str, ones: Column, others: Column, path: str) -> None:
        """Compares dicts of attributes that JSON omits. The class may compute them again."""
        for name in () if _are_equal(ones, others) else dict.fromkeys(_flat(filter(None, ones))):
            before, after = ([each[name] for each in side if each and name in each] for side in (ones, others))
            if not _are_equal(before, after):
                problem, remedy = f"{kind} attribute is dropped", "make it a field, or a `cached_property`"
                self.found.append(Difference(f"{path}.{name}", problem, remedy, True, before, after))

    def _setting(self, name: str, remedy: str, ones: Column, others: Column, path: str) -> None:
        given, kept = [each for each in _attributes(ones, name) if each is not None], _attributes(others, name)
        if any(each not in kept for each in given):
            problem = f"{type(ones[0]).__name__} comes back without its `{name}`"
            self.found.append(Difference(path, problem, remedy, False, given, kept))


def have_fixed_zones(times: Column) -> bool:
    """Whether each time has only an offset, or no zone at all."""
    return _FIXED_ZONES.issuperset(map(type, map(_zone, times)))


def _is_plainly_same(one: Any, other: Any, depth: int = 0) -> bool:
    """A shortcut for small values and for plain JSON. If it returns `False`, the columns decide."""
    cls: Any = type(one)
    if cls is not type(other):
        return False
    if one is other:
        return True
    if cls in _SCALARS or (cls is datetime and type(one.tzinfo) in _FIXED_ZONES):
        return one == other  # type: ignore[no-any-return]
    if cls is set:
        types = {*map(type, one), *map(type, other)}
        return len(types) <= 1 and types <= _SCALARS and one == other
    if cls is list or cls is dict or cls is tuple:
        try:
            # `marshal` writes the exact types of built-in values, and refuses other classes.
            return marshal.dumps(one, MARSHAL_VERSION) == marshal.dumps(other, MARSHAL_VERSION)
        except ValueError:
            if cls is dict or not len(one) == len(other) <= MAX_PAIRED_ITEMS or depth == MAX_PAIRED_DEPTH:
                return False
        return all(map(_is_plainly_same, one, other, repeat(depth + 1)))
    if depth == MAX_PAIRED_DEPTH or (fields := _fields_of(one.__class__)) is None:
        return False
    for name in fields:
        if name == "__dict__":
            return len(one.__dict__) < len(fields)
        if not _is_plainly_same(getattr(one, name, None), getattr(other, name, None), depth + 1):
            return False
    return True


def _are_equal(ones: Column, others: Column) -> bool:
    try:
        # NaN differs from itself.
        return ones == others or (
            len(ones) == len(others) and all(a == b or (a != a and b != b) for a, b in zip(ones, others, strict=True))
        )
    except Exception:
        return True  # Some types, such as arrays, cannot be compared with `==`.


def _widened(one: object, other: object) -> object:
    return other if type(one) is int and type(other) in (float, Decimal) and one == other else one


def _by_class(column: Column) -> dict[type, Column]:
    groups: dict[type, Column] = defaultdict(list)
    for value, cls in zip(column, map(_origin, map(type, column)), strict=True):
        groups[cls].append(value)
    return groups


def _in_order_of(one: Collection[Any], other: Collection[Any]) -> Column:
    return list(map(dict(zip(other, other, strict=True)).get, one))


def _attributes(column: Column, name: str) -> Column:
    try:
        return list(map(attrgetter(name), column))
    except AttributeError:
        return [getattr(each, name, None) for each in column]


def _undeclared(cls: Any, instances: Column) -> list[dict[str, object]]:
    """Returns the further attributes of each instance of a dataclass, or an empty list if none has any."""
    attributes, fields = _attributes(instances, "__dict__"), _fields_of(cls) or ()
    if max(map(len, attributes)) < len(fields):
        return []
    names = set(_flat(attributes)).difference(fields)
    names = {name for name in names if name[:2] != "__" and not isinstance(getattr(cls, name, None), cached_property)}
    return [{name: each[name] for name in each if name in names} for each in attributes]


def _zoned(times: Column) -> Column:
    """Returns the times whose offset depends on the date."""
    return [each for each in times if each.tzinfo is not None and not _is_fixed(each.tzinfo)]


def _zone_counts(times: Column) -> Counter[str]:
    return Counter(str(each.tzinfo) for each in _zoned(times))


def _is_fixed(zone: tzinfo) -> bool:
    try:
        return zone.utcoffset(None) is not None
    except Exception:
        return False  # A user's own zone may require a date.


@lru_cache(MAX_CACHED_CLASSES)
def _origin(cls: Any) -> type:
    """Returns `Box` for the model `Box[int]`, because their instances are interchangeable."""
    origin: type = getattr(cls, "__pydantic_generic_metadata__", {}).get("origin") or cls
    return origin


@lru_cache(MAX_CACHED_CLASSES)
def _fields_of(cls: Any) -> list[str] | None:
    """Returns the attributes that have the data of a model or dataclass. `__dict__` stands for undeclared ones."""
    if issubclass(cls, BaseModel):
        extra = ["model_extra"] if cls.model_config.get("extra") == "allow" else []
        return [*cls.model_fields, *extra, *(["__pydantic_private__"] if cls.__private_attributes__ else [])]
    if not hasattr(cls, "__dataclass_fields__"):
        return None
    has_only_dict = not any(vars(base).get("__slots__") for base in cls.__mro__) and cls.__dictoffset__
    return [*(one.name for one in dataclasses.fields(cls)), *(["__dict__"] if has_only_dict else [])]
