"""Translates between the JSON that pydantic uses for a type and the JSON that is stored in some version.

A *shape* mirrors one annotation. In this file, a *value* is the user's object, and *data* is parsed JSON.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from pydantic import TypeAdapter, ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import from_json, to_json

from . import _unknown
from ._core_schemas import checker_of
from ._guesses import LongNumber, Probe
from ._marks import MAX_VERSION, Changed, Mark, Removed, Since, former_names, stored_name, version_of

DECLARED = MAX_VERSION + 1
"""Stands for the version that has all declared fields with their newest types, even the removed ones."""

UNDECLARED = "$undeclared"
"""The member of a stored object that lists the unknown fields from an argument or a conversion. The object's class may
never have had these fields, so they are no sign of a rename."""

Finish = Callable[[Any], None]
"""Completes a validated value, for example with its unknown fields."""

_JSON_KINDS = {str: "string", int: "number", float: "number", bool: "boolean", list: "array", dict: "object"}
_JSON_KINDS[LongNumber] = "number"
_UNDECLARED_ERRORS = ("extra_forbidden", "unexpected_keyword_argument")


class NeedsNewerVersion(Exception):
    """The requested version cannot represent a value. The arguments are the names of the fields that lead to it."""


@dataclass(frozen=True)
class Reading:
    """The rules for one read, and the unknown fields that it has found."""

    version: int | None
    """`None` for arguments, which may have any version."""
    is_conversion: bool = False
    takes_aliases: bool = False
    """Whether stored fields may have their aliases. An earlier release has stored a client's JSON under a `TypeVar`."""
    needs_units: bool = False
    """Whether a number for a time is refused. Stored arguments may have one, from an earlier release."""
    long_numbers: frozenset[float] = frozenset()
    """The numbers in arguments that their floats do not preserve."""
    unknown: list[tuple[Record, str]] = field(default_factory=list)
    renames: list[tuple[str, str]] = field(default_factory=list)
    """An unknown and a missing field of each object that has both."""
    losses: list[str] = field(default_factory=list)
    """Descriptions of the stored fields that the next write would lose, or of the ambiguous names in arguments."""


class Shape:
    """The base of all shapes. On its own, it stands for a type without parts."""

    is_special = False
    """Whether pydantic alone would lose or misread data of this type, even in the newest version."""

    def __init__(self, annotation: Any, kind: str, name: str, parts: Iterable[Shape] = ()) -> None:
        self.annotation, self.kind, self.name, self.parts = annotation, kind, name, list(parts)

    @cached_property
    def adapter(self) -> TypeAdapter[Any]:
        return TypeAdapter(self.annotation)

    def dump(self, value: object) -> bytes:
        """Returns pydantic's JSON. It ignores aliases, so that these can change."""
        return self.adapter.serializer.to_json(value, by_alias=False, round_trip=True, warnings=False)

    @cached_property
    def probe(self) -> Probe:
        return Probe(self.adapter)

    def validate(self, data: object, reading: Reading) -> Any:
        if reading.long_numbers:
            data = self.probe.keep_digits(data, reading.long_numbers, is_stored=not reading.needs_units)
        json = to_json(data)
        if reading.needs_units:
            self.probe.check_units(json)
        return self.adapter.validate_json(json, by_alias=reading.version is None, by_name=True)

    def decode(self, data: object, reading: Reading) -> Any:
        """Turns stored data into a value."""
        known, finishes = self.read(data, reading)
        value = self.validate(known, reading)
        for finish in finishes:
            finish(value)
        if reading.version not in (None, DECLARED) and self._hides_fields and (ignored := self._undeclared(known)):
            # A serializer may add a field at each write. Such a field is undeclared, but not lost.
            again = self.encode(value, DECLARED)
            reading.losses.extend(
                f"the unknown field `{name}` inside a custom serializer: declare it again, or convert it in a validator"
                for name in ignored
                if _count_key(again, name) < _count_key(data, name)
            )
        return value

    @cached_property
    def _hides_fields(self) -> bool:
        return any(isinstance(shape, Opaque) and shape.all_members() for shape in self.reachable())

    def _undeclared(self, data: object) -> list[str]:
        """Names the fields in pydantic's data, at any depth, that their classes do not declare."""
        try:
            self.adapter.validate_json(to_json(data), extra="forbid", by_alias=False, by_name=True)
        except ValidationError as error:
            return sorted({str(one["loc"][-1]) for one in error.errors() if one["type"] in _UNDECLARED_ERRORS})
        return []

    def encode(self, value: object, version: int) -> Any:
        """Turns a value into stored data."""
        return self.write(value, from_json(self.dump(value)), version)

    def read(self, data: Any, _reading: Reading, /) -> tuple[Any, list[Finish]]:
        """Turns stored data into pydantic's. Invalid data passes, so that pydantic reports it."""
        return data, []

    def write(self, _value: Any, data: Any, _version: int, /) -> Any:
        """Turns pydantic's data for a value into stored data."""
        return data

    def removed(self, _value: Any, /) -> dict[Any, Any]:
        """Returns the removed fields within a value, as an `exclude` for pydantic."""
        return {}

    @cached_property
    def _check(self) -> Callable[..., Any]:
        return checker_of(self.adapter)

    def holds(self, value: object) -> bool:
        """Whether a value has exactly this type."""
        try:
            self._check(value, strict=True, by_name=True)
        except ValueError:
            return False
        return True

    def options(self) -> list[Shape]:
        """Returns the alternatives of a union, or only this shape."""
        return [self]

    @cached_property
    def json_kinds(self) -> set[str]:
        """The kinds of JSON values that the type accepts, apart from its constants."""
        kinds: set[str] = set()
        for option in self.options():
            if isinstance(option, Record):
                kinds.add("object")
            elif option.kind != "constant":
                schema = option.adapter.json_schema()
                for one in schema.get("anyOf", [schema]):
                    kinds.update([one["type"].replace("integer", "number")] if "type" in one else _JSON_KINDS.values())
        return kinds

    def resembles(self, data: object) -> bool:
        """Whether data is one of the type's constants, or has one of its kinds."""
        constants = (option.name for option in self.options() if option.kind == "constant")
        return _JSON_KINDS.get(type(data)) in self.json_kinds or to_json(data).decode() in constants

    def reachable(self) -> list[Shape]:
        """Returns this shape, and all that it contains."""
        found = [self]
        for shape in found:
            found.extend(part for part in shape.parts if part not in found)
        return found

    def all_members(self) -> list[Member]:
        return [member for shape in self.reachable() if isinstance(shape, Record) for member in shape.members]


class Opaque(Shape):
    """A type with its own serializer. Its part only describes it."""

    def options(self) -> list[Shape]:
        return self.parts[0].options()


class SerializedModel(Opaque):
    """A class with its own JSON, as from a `model_serializer`. It keeps unknown fields at the top level of that."""

    def holds(self, value: object) -> bool:
        return self.parts[0].holds(value)

    def read(self, data: Any, reading: Reading, /) -> tuple[Any, list[Finish]]:
        if not isinstance(data, dict) or reading.version is None or reading.is_conversion:
            return data, []
        names = [name for name in self._undeclared(data) if name in data]

        def keep(value: Any) -> None:
            again = from_json(self.dump(value))
            # If a field is also missing, it may have been renamed. `decode` then reports the loss.
            if isinstance(again, dict) and again.keys() < data.keys():
                _unknown.follow_copies(value.__class__)
                _unknown.keep(value, {name: data[name] for name in names if name not in again})

        return data, [keep] if names else []

    def write(self, value: Any, data: Any, _version: int, /) -> Any:
        return _unknown.fields_of(value) | data if isinstance(data, dict) else data


class Wrapper(Shape):
    """An alias, or a `RootModel`."""

    def read(self, data: Any, reading: Reading, /) -> tuple[Any, list[Finish]]:
        data, finishes = self.parts[0].read(data, reading)
        return data, [_at(self._inner, finish) for finish in finishes]

    def write(self, value: Any, data: Any, version: int, /) -> Any:
        return self.parts[0].write(self._inner(value), data, version)

    def options(self) -> list[Shape]:
        return self.parts[0].options()

    def removed(self, value: Any, /) -> dict[Any, Any]:
        return self.parts[0].removed(self._inner(value))

    def _inner(self, value: object) -> object:
        return getattr(value, "root", value) if self.kind == "root" else value


class Secret(Shape):
    """A type that pydantic writes as asterisks."""

    is_special = True

    def write(self, value: Any, data: Any, _version: int, /) -> Any:
        return from_json(to_json(value.get_secret_value())) if hasattr(value, "get_secret_value") else data


class Items(Shape):
    """A list, set, tuple or dict. The first part of a dict is its key."""

    def read(self, data: Any, reading: Reading, /) -> tuple[Any, list[Finish]]:
        if not self._has_work(data):
            return data, []
        items, pending = [], []
        for index, (shape, stored) in enumerate(zip(self._shapes(), _items(data), strict=False)):
            item, finishes = shape.read(stored, reading)
            items.append(item)
            if finishes:
                pending.append((index, shape.validate(item, reading), finishes))

        def finish_items(container: Any) -> None:
            left = dict(enumerate(_items(container)))
            for index, expected, finishes in pending:
                # A set or a validator may have changed the order.
                if left.get(index) != expected:
                    index = next((other for other, value in left.items() if value == expected), index)
                if index in left:
                    value = left.pop(index)
                    for finish in finishes:
                        finish(value)

        return _like(data, items), [finish_items] if pending else []

    def write(self, value: Any, data: Any, version: int, /) -> Any:
        if not self._has_work(data):
            return data
        each = zip(self._shapes(), zip(_items(value), _items(data), strict=True), strict=False)
        return _like(data, [shape.write(item, dumped, version) for shape, (item, dumped) in each])

    def removed(self, value: Any, /) -> dict[Any, Any]:
        if not isinstance(value, Collection):
            return {}
        each = zip(self._shapes(), value.items() if isinstance(value, Mapping) else enumerate(value), strict=False)
        return {key: inner for shape, (key, item) in each if (inner := shape.removed(item))}

    def _shapes(self) -> Iterator[Shape]:
        return itertools.chain(self.parts if self.kind == "tuple" else (), itertools.repeat(self.parts[-1]))

    def _has_work(self, data: object) -> bool:
        is_valid = isinstance(data, dict if self.kind == "dict" else list)
        return is_valid and any(type(part) is not Shape for part in self.parts)


class Choice(Shape):
    """A union, an enum or a `Literal`."""

    def options(self) -> list[Shape]:
        return [option for part in self.parts for option in part.options()]

    @cached_property
    def _candidates(self) -> list[Shape]:
        return [part for part in self.parts if part.kind != "constant"]

    def read(self, data: Any, reading: Reading, /) -> tuple[Any, list[Finish]]:
        if not isinstance(data, dict | list):
            return data, []
        if len(self._candidates) == 1:
            return self._candidates[0].read(data, reading)
        fitting = []
        for candidate in self._candidates:
            # A number for a time must fail the whole value, and not select another choice.
            attempt = replace(reading, needs_units=False, unknown=[], renames=[], losses=[])
            with contextlib.suppress(ValueError):
                result = candidate.read(data, attempt)
                candidate.validate(result[0], attempt)
                fitting.append((attempt, result))
        if not fitting:
            return data, []
        best, result = min(fitting, key=lambda one: (len(one[0].unknown), len(one[0].renames)))
        reading.unknown.extend(best.unknown)
        reading.renames.extend(best.renames)
        reading.losses.extend(best.losses)
        return result

    def write(self, value: Any, data: Any, version: int, /) -> Any:
        for candidate in self._candidates:
            if len(self._candidates) == 1 or candidate.holds(value):
                return candidate.write(value, data, version)
        return data

    def removed(self, value: Any, /) -> dict[Any, Any]:
        fitting = (one for one in self._candidates if len(self._candidates) == 1 or one.holds(value))
        return next((one.removed(value) for one in fitting), {})


class Member:
    """A field, an argument, or the value of a row. Each `Changed` ends a *stage*, which has its own type and name."""

    def __init__(self, name: str, info: FieldInfo, shape: Shape, changes: list[tuple[Changed, Shape]]) -> None:
        self.name, self.info, self.shape = name, info, shape
        self.marks = [mark for mark in info.metadata if isinstance(mark, Mark)]
        self.changes = [change for change, _ in changes]
        self.shapes = [*(old for _, old in changes), shape]
        self.keys = [stored_name(name, self.marks)]
        for change in reversed(self.changes):
            self.keys.insert(0, change.was or self.keys[0])
        self.since = version_of(Since, self.marks) or 1
        self.until = version_of(Removed, self.marks) or DECLARED
        self.is_required = info.is_required()
        self.is_excluded = bool(info.exclude or info.exclude_if)
        self.is_set_later = False
        aliases = getattr(info.validation_alias, "choices", [info.validation_alias])
        self.has_alias_path = not all(isinstance(alias, str | None) for alias in aliases)
        self.aliases = [alias for alias in aliases if isinstance(alias, str)]
        self.names = [*self.aliases, name, *former_names(self.marks)]
        # A reply has this name, and becomes the argument of a `then`.
        if info.serialization_alias and info.serialization_alias not in self.names:
            self.names.append(info.serialization_alias)

    def exists_in(self, version: int) -> bool:
        return self.since <= version < self.until or version == DECLARED

    def stage_in(self, version: int) -> int:
        return sum(change.version <= version for change in self.changes) if self.changes else 0

    def find(self, data: dict[str, Any], version: int | None) -> tuple[str, int] | None:
        """Returns the member's key in an object, and the stage of its data."""
        if version is not None:
            stage = self.stage_in(version)
            return (self.keys[stage], stage) if self.keys[stage] in data else None
        for key in (*self.names, *self.keys):
            if key in data:
                stored = key if key in self.keys else self.keys[-1]
                stages = [stage for stage, name in enumerate(self.keys) if name == stored]
                fitting = [stage for stage in stages if len(stages) > 1 and self.shapes[stage].resembles(data[key])]
                return key, max(fitting or stages)
        return None

    @cached_property
    def ambiguous_stages(self) -> list[int]:
        """The converted stages whose data a former name does not distinguish from that of the next stage."""
        return [
            stage
            for stage, change in enumerate(self.changes if former_names(self.marks) else ())
            if change.convert and self.keys[stage] == self.keys[stage + 1] and _overlap(*self.shapes[stage : stage + 2])
        ]

    def is_ambiguous(self, key: str, data: object, stage: int) -> bool:
        """Whether an argument has a former name, and would have another value in an earlier stage."""
        for older in self.ambiguous_stages if key in former_names(self.marks) else ():
            with contextlib.suppress(Exception):
                if older < stage and self.decode(data, older, Reading(None)) != self.decode(data, stage, Reading(None)):
                    return True
        return False

    def read(self, data: object, stage: int, reading: Reading) -> tuple[Any, list[Finish]]:
        if stage == len(self.changes):
            return self.shape.read(data, reading)
        return self.shape.read(self.shape.encode(self.decode(data, stage, reading), DECLARED), Reading(DECLARED))

    def decode(self, data: object, stage: int, reading: Reading) -> Any:
        value = self.shapes[stage].decode(data, reading)
        for step in range(stage, len(self.changes)):
            value = self._convert(value, self.changes[step].convert, step, step + 1)
        return value

    def write(self, value: object, data: object, version: int) -> Any:
        stage = self.stage_in(version)
        if stage == len(self.changes):
            return self.shape.write(value, data, version)
        old = value = self.shape.decode(self.shape.encode(value, DECLARED), Reading(DECLARED))
        try:
            for step in reversed(range(stage, len(self.changes))):
                old = self._convert(old, self.changes[step].back, step + 1, step)
            data = self.shapes[stage].encode(old, version)
            again = self.decode(data, stage, Reading(version))
            # Times in different zones can be equal.
            is_kept = again == value and (not self._has_zones or self.shape.dump(again) == self.shape.dump(value))
        except Exception as error:
            raise NeedsNewerVersion from error
        if not is_kept:
            raise NeedsNewerVersion
        return data

    @cached_property
    def _has_zones(self) -> bool:
        return any(shape.kind == "ZonedDatetime" for shape in self.shape.reachable())

    def default(self) -> Any:
        return self.info.get_default(call_default_factory=True, validated_data={})

    def _convert(self, value: object, function: Callable[[Any], object] | None, source: int, target: int) -> Any:
        if function is not None:
            value, source = function(value), target
        return self.shapes[target].decode(
            self.shapes[source].encode(value, DECLARED), Reading(DECLARED, is_conversion=True)
        )

    def value_in(self, owner: object) -> Any:
        return owner.get(self.name) if isinstance(owner, dict) else getattr(owner, self.name, None)


class Record(Shape):
    """A model, a dataclass, a `TypedDict`, a state, or the arguments of a method."""

    def __init__(self, annotation: object, cls: type, name: str) -> None:
        super().__init__(annotation, "object", name)
        self.cls = cls
        self.members: list[Member] = []
        self.is_root = False
        # The key of a state's unknown fields. A tolerant twin shares it.
        self.owner: Shape = self
        # Whether the class itself stores unknown fields, and whether it handles them in arguments.
        self.stores_extras = self.takes_extras = False

    @cached_property
    def shared_names(self) -> set[str]:
        """The names of members that are also the alias of another member."""
        aliases = {alias for one in self.members for alias in one.aliases if alias != one.name}
        return aliases & {one.name for one in self.members}

    def holds(self, value: object) -> bool:
        return super().holds(value) if issubclass(self.cls, dict) else type(value) is self.cls

    def read(self, data: Any, reading: Reading, /) -> tuple[Any, list[Finish]]:
        if not isinstance(data, dict):
            return data, []
        unknown, known = dict(data), {}
        undeclared = unknown.pop(UNDECLARED) if isinstance(data.get(UNDECLARED), list) else []
        finishes: list[Finish] = []
        for member in self.members:
            if (found := self._find(member, unknown, reading)) is None:
                continue
            stored, stage = unknown.pop(found[0]), found[1]
            if reading.version is None and member.changes and member.is_ambiguous(found[0], stored, stage):
                reading.losses.append(
                    f"`{found[0]}` is a former name in {self.name}, and its meaning has changed: "
                    f"send `{member.names[0]}`, with the new meaning"
                )
            if member.is_set_later:
                finishes.append(_setter(member.name, member.decode(stored, stage, reading)))
                continue
            # In an argument, pydantic resolves aliases again, and must not give the value to another member.
            is_shared = reading.version is None and member.aliases and self.shared_names
            known[member.aliases[0] if is_shared else member.name], inner = member.read(stored, stage, reading)
            if inner:
                finishes.extend(_at(member.value_in, finish) for finish in inner)
        if reading.version is None:
            # A reply has the computed fields. As unknown fields, they would be stored forever.
            for name, computed in getattr(self.cls, "model_computed_fields", {}).items():
                unknown.pop(computed.alias or name, None)
        elif self.stores_extras or (issubclass(self.cls, dict) and not self.is_root):
            # A program without the mark has written the new name, and the value has room for only one of the two.
            reading.losses.extend(
                f"`{self.name}.{name}` under both its old and its new name: declare two fields, and merge them"
                for name in unknown
                if name in known
            )
        if self.stores_extras or (self.takes_extras and reading.version is None):
            return unknown | known, finishes
        if unknown:
            reading.unknown.extend((self, name) for name in unknown)
            # A `TypedDict` may have any further key, and lack an optional one.
            if self.is_root or not issubclass(self.cls, dict):
                if reading.version is None or reading.is_conversion:
                    undeclared = list(unknown)
                elif former := [name for name in unknown if name not in undeclared]:
                    reading.renames.extend((former[0], name) for name in self._missing(data, reading)[:1])
                if undeclared:
                    unknown[UNDECLARED] = undeclared
            finishes.append(lambda value: self._keep(value, unknown, reading))
        return known, finishes

    def removed(self, value: Any, /) -> dict[Any, Any]:
        if value is None:
            return {}
        each = ((one.name, one.until < DECLARED or one.shape.removed(one.value_in(value))) for one in self.members)
        return {name: inner for name, inner in each if inner}

    def _find(self, member: Member, data: dict[str, Any], reading: Reading) -> tuple[str, int] | None:
        found = member.find(data, reading.version)
        if found or not reading.takes_aliases or reading.version is None or self.is_root:
            return found
        taken = {name for one in self.members for name in (one.name, *one.keys, *former_names(one.marks))}
        aliases = (name for name in member.names if name in data and name not in taken)
        return next(((alias, member.stage_in(reading.version)) for alias in aliases), None)

    def _missing(self, data: dict[str, Any], reading: Reading) -> list[str]:
        expected = (member for member in self.members if member.exists_in(reading.version or DECLARED))
        return [f"{self.name}.{member.name}" for member in expected if self._find(member, data, reading) is None]

    def _keep(self, value: Any, unknown: dict[str, Any], reading: Reading) -> None:
        if self.is_root:
            # The caller takes the dict apart, and a call has only one state.
            _unknown.keep(self.owner, {} if reading.version is None else unknown)
        elif isinstance(value, dict):
            # The copies of a dict cannot be followed, so it carries the fields itself.
            value.update(unknown | value)
        elif isinstance(value, self.cls):
            _unknown.follow_copies(self.cls)
            _unknown.keep(value, unknown)

    def write(self, value: Any, data: Any, version: int, /) -> Any:
        if not isinstance(data, dict):
            return data
        rest, stored = dict(data), {}
        for member in self.members:
            item = member.value_in(value)
            if member.name in rest:
                dumped = rest.pop(member.name)
            elif member.is_excluded and (not isinstance(value, dict) or member.name in value):
                dumped = from_json(member.shape.dump(item))
            elif member.until < DECLARED and not member.info.is_required():
                item = member.default()
                dumped = from_json(member.shape.dump(item))
            else:
                continue
            if member.exists_in(version):
                try:
                    stored[member.keys[member.stage_in(version)]] = member.write(item, dumped, version)
                except NeedsNewerVersion as error:
                    raise NeedsNewerVersion(member.name, *error.args) from None
            elif version < member.since and item != member.default():
                raise NeedsNewerVersion(member.name)
        if isinstance(value, dict) and not self.is_root:
            known = {member.name for member in self.members} | rest.keys()
            rest |= from_json(to_json({key: value[key] for key in value if key not in known}, inf_nan_mode="null"))
        else:
            rest |= _unknown.fields_of(self.owner if self.is_root else value)
        return stored | {name: item for name, item in rest.items() if name not in stored}


def _overlap(old: Shape, new: Shape) -> bool:
    """Whether two types have look-alike JSON other than `null`."""
    return bool(old.json_kinds & new.json_kinds) or any(
        option.kind == "constant" and option.name != "null" and other.resembles(from_json(option.name))
        for one, other in ((old, new), (new, old))
        for option in one.options()
    )


def _at(select: Callable[[Any], object], finish: Finish) -> Finish:
    return lambda value: finish(select(value))


def _setter(name: str, item: object) -> Finish:
    return lambda value: object.__setattr__(value, name, item)


def _count_key(data: object, key: str) -> int:
    if not isinstance(data, dict | list):
        return 0
    return (isinstance(data, dict) and key in data) + sum(_count_key(item, key) for item in _items(data))


def _items(container: Collection[Any]) -> Iterable[Any]:
    return container.values() if isinstance(container, Mapping) else container


def _like(data: object, items: list[Any]) -> object:
    return dict(zip(data, items, strict=True)) if isinstance(data, dict) else items
