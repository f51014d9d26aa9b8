"""Encodes and decodes states, rows and arguments.

A value is written in the version that the node asks for, or in the next one that can represent it. It is then read
back, because pydantic writes some values that it cannot read. Data without marks and unknown fields goes straight
through pydantic. All other data is translated by its shape.
"""

from __future__ import annotations

import marshal
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from contextvars import ContextVar
from functools import cached_property
from typing import Any, Self, cast

from pydantic import Field, ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import from_json, to_json
from typing_extensions import TypedDict

from ._comparison import MARSHAL_VERSION, Comparer, Difference
from ._core_schemas import UPGRADE, hopeless_parts, skipped_fields
from ._guesses import with_long_numbers
from ._losses import IS_STRICT, refuse_severe, report, tolerating, warn_once
from ._marks import Mark, version_of
from ._shape_builder import ShapeBuilder, annotated
from ._shapes import DECLARED, Member, NeedsNewerVersion, Reading, Record
from ._unfit import UNFIT
from ._unknown import KEPT
from ._values import standard_json

Members = Mapping[str, tuple[Any, Any]]
"""The annotation and the default of each field or parameter. `...` means that there is no default."""

MAX_REPORTED_ERRORS = 3

_MAX_READABLE_DIGITS = 4_000
"""pydantic writes integers of any length, but reads only about this many digits."""

_PLAIN = b"\0"
"""Begins the snapshots that are not JSON."""


class Unreadable(Exception):
    """This program cannot read a stored state or row."""


class Writing:
    """The versions in which one call writes. Use it as a context manager around the call."""

    old_losses: AbstractSet[tuple[str, str]] = frozenset()
    """The problems of loaded values, each with a value that would be lost."""
    varying: AbstractSet[tuple[str, str]] = frozenset()
    """The problems of loaded values, each with the name of a field that differs at each read."""

    def __init__(self, head: Mapping[str, Any]) -> None:
        self.module: str | None = head.get("module")
        self.version: int = head.get("version", 1)
        self.floors: Mapping[str, int] = head.get("floors") or {}
        # The oldest version that can read all that the call has written. The state gets this version.
        self.needed = self.version
        # For each higher version, the first item that has needed it. A refusal during a hold names this item.
        self.newer_items: dict[int, str] = {}
        # The states and rows that the call has loaded, until a loss makes `new_losses` examine them.
        self.loaded: list[tuple[Codec, bytes, int]] = []

    def __enter__(self) -> Self:
        self._tokens = _WRITING.set(self), KEPT.set({}), UNFIT.set({})
        return self

    def __exit__(self, *_: object) -> None:
        _WRITING.reset(self._tokens[0])
        KEPT.reset(self._tokens[1])
        UNFIT.reset(self._tokens[2])


_WRITING: ContextVar[Writing | None] = ContextVar("writing", default=None)


def new_losses(losses: list[Difference]) -> list[Difference]:
    """Omits the losses of the values that the call has only loaded, because their agent could never change again.

    Such a value is a default for old data, or was stored with another type. Or it differs at each read, like a lock.
    """
    if (writing := _WRITING.get()) is None:
        return losses
    old_losses, varying = set(writing.old_losses), set(writing.varying)
    while writing.loaded:
        codec, json, version = writing.loaded.pop()
        with suppress(ValueError, Unreadable):
            value, again = codec._decode(json, version), codec._decode(json, version)
            paths = {one.path for one in codec._comparer.differences(value, again)}
            for loss in codec._write(value, max(codec.newest, codec.versions[0]))[2]:
                old_losses |= loss.lost()
                if loss.path in paths:
                    varying.add((loss.problem, loss.field))
    writing.old_losses, writing.varying = old_losses, varying
    new = (one for one in losses if (one.problem, one.field) not in writing.varying)
    return [one for one in new if not (writing.old_losses and (lost := one.lost()) and lost <= writing.old_losses)]


class Codec:
    """The code that states, rows and arguments share."""

    def __init__(self, title: str, root: Member) -> None:
        self.title, self.root, self.adapter = title, root, root.shape.adapter
        inner = [member for shape in root.shapes for member in shape.all_members()]
        self.members = [root, *inner]
        self.newest = version_of(Mark, (mark for member in self.members for mark in member.marks)) or 1
        # `Versions` sets these two for the codecs of a module.
        self.module: str | None = None
        self.versions = range(1, DECLARED)
        # From these versions on, the stored JSON is pydantic's own.
        is_special = any(shape.is_special for shape in root.shape.reachable())
        self._reads_plain = DECLARED if is_special else self.newest
        self._writes_plain = DECLARED if any(member.until < DECLARED for member in inner) else self._reads_plain
        # pydantic omits the undeclared keys of a `TypedDict`.
        records = (shape for shape in root.shape.reachable() if isinstance(shape, Record) and not shape.is_root)
        self._has_typed_dict = any(issubclass(record.cls, dict) for record in records)
        self._validate = self.adapter.validator.validate_json
        # The search for NaN is slow in long texts, and only a setting or a translation makes pydantic write it.
        self._may_write_nan = self._writes_plain > 1 or "'ser_json_inf_nan': 'constants'" in repr(
            self.adapter.core_schema
        )
        self._comparer = Comparer(root.shape)
        self._skipped = skipped_fields(self.adapter)
        # The codec whose types the node records. For a generic base, it has the type variables, which count as `Any`.
        # Existing records describe them so, and a node refuses a program that narrows `Any`.
        self.recorded = self
        # Only a codec with type arguments has a tolerant twin.
        self.make_twin: Callable[[], Self] | None = None
        self._is_twin = False

    @cached_property
    def _twin(self) -> Self:
        twin = self.make_twin() if self.make_twin else self
        twin.module, twin.versions, twin._is_twin = self.module, self.versions, True
        if isinstance(twin.root.shape, Record):
            twin.root.shape.owner = self.root.shape
        return twin

    def check(self, value: object) -> None:
        """Reports the losses of a value, without writing it."""
        self._dump(value, max(self.newest, self.versions[0]))

    def check_types(self) -> None:
        """Refuses a type whose values can never come back equal. Under a type argument, old data may have others."""
        for path, problem, remedy in hopeless_parts(self.recorded.adapter):
            place = f"`{path}` in {self.title}" if path else self.title
            raise TypeError(
                f"{place} can never come back equal ({problem}): {remedy}, or give the class `strict=False`"
            )

    def _load(self, json: bytes, version: int) -> Any:
        if not self.make_twin:
            return self._load_exactly(json, version)
        with suppress(Unreadable):
            return self._noting_conversion(self, json, version)
        with tolerating(self.title):
            return self._noting_conversion(self._twin, json, version)

    def _noting_conversion(self, codec: Codec, json: bytes, version: int) -> Any:
        """Loads a value, and warns if a type argument changes JSON that an earlier release has stored under `Any`."""
        value, shape = codec._load_exactly(json, version), codec.root.shape
        # Outside a call, unknown fields are not kept, and would count as a change. Writing reports its own errors.
        with suppress(ValueError, Unreadable):
            if KEPT.get() is not None and shape.dump(value) != json:
                before = self.recorded.root.shape.encode(self.recorded._decode(json, version), DECLARED)
                if not _is_kept(before, shape.encode(value, DECLARED)):
                    warn_once(
                        f"a stored value in {self.title} is converted to a type argument, and the next write changes "
                        "its JSON: if you need the stored form, widen the type"
                    )
        return value

    def _load_exactly(self, json: bytes, version: int) -> Any:
        if version not in self.versions:
            raise Unreadable(
                f"{self.title} has version {version}, and this program reads {self.versions[0]} to "
                f"{self.versions[-1]}: start a program that has that version"
            )
        try:
            value = self._decode(json, version)
        except ValidationError as error:
            raise Unreadable(
                f"{self.title} does not fit this program ({_summary(error)}): start the program that has written it, "
                "or accept the value in its type"
            ) from None
        if writing := _WRITING.get():
            writing.loaded.append((self, json, version))
        return value

    def _decode(self, json: bytes, version: int) -> Any:
        if version >= self._reads_plain:
            try:
                return self._validate(json, extra="forbid", by_alias=False, by_name=True)
            except ValidationError:
                pass  # The data may only have unknown fields.
        reading = Reading(version, takes_aliases=self._is_twin or bool(self.make_twin))
        try:
            return self.root.decode(from_json(json), self.root.stage_in(version), reading)
        finally:
            # A rename also explains a failed validation.
            self._check_losses(reading)

    def _check_losses(self, reading: Reading) -> None:
        if reading.losses:
            raise Unreadable(f"{self.title} has {reading.losses[0]}") from None
        # A new node, or a new cluster for a restore, has no record of the former types. An older program's object only
        # lacks fields, and a newer one's only has more. An object with both differences would lose a renamed field.
        if reading.renames:
            unknown, missing = reading.renames[0]
            raise Unreadable(
                f"{self.title} has the unknown field `{unknown}`, and lacks `{missing}`: if you have renamed the "
                f'field, mark it with `Was("{unknown}")`. Otherwise put it back, and mark it with `Removed`'
            ) from None

    def _dump(self, value: object, version: int) -> tuple[int, bytes]:
        if not self.make_twin:
            return self._dump_exactly(value, version)
        is_strict = IS_STRICT.get() or isinstance(self, Arguments)
        if not UNFIT.get(None):
            if is_strict:
                return self._dump_exactly(value, version)
            with suppress(ValueError, Unreadable):
                return self._dump_exactly(value, version)
        with tolerating(self.title, "cannot be stored" if is_strict else ""):
            return self._twin._dump(value, version)

    def _dump_exactly(self, value: object, version: int) -> tuple[int, bytes]:
        version, json, losses = self._write(value, version)
        if losses:
            report(self.title, new_losses(losses))
        return version, standard_json(json, self.title) if self._may_write_nan else json

    def _write(self, value: object, version: int) -> tuple[int, bytes, list[Difference]]:
        """Returns the version, the JSON, and the losses that fail a strict call."""
        try:
            json = self.root.shape.dump(value)
            if version < self._writes_plain or KEPT.get():
                version, json = self._translate(value, from_json(json), version)
            loaded = self._decode(json, version)
            if self._has_typed_dict and loaded != value:
                version, json = self._translate(value, from_json(self.root.shape.dump(value)), version)
                loaded = self._decode(json, version)
            if losses := self._comparer.differences(value, loaded):
                if loaded != value:
                    refuse_severe(value, loaded, "")
                    self._check_stable(loaded)
                if not IS_STRICT.get():
                    return version, json, []
                certain = [one for one in losses if not one.may_be_intended]
                certain += [
                    one._replace(remedy=f"{UPGRADE}, or give the model `validate_by_name=True`")
                    for one in losses
                    if one.may_be_intended and self._skipped and self._skipped & set(re.split(r"[.\[]", one.path))
                ]
                losses = certain or self._not_normalized(losses, value, loaded)
        except ValueError as error:
            reason = _summary(error) if isinstance(error, ValidationError) else f"{self._unwritable(value)}{error}"
            raise ValueError(f"{self.title} cannot be stored ({reason}): correct the value or its type") from None
        return version, json, losses

    def _unwritable(self, value: Any) -> str:
        """Names the field that pydantic cannot write, because its error does not."""
        shape = self.root.shape
        for member in shape.members if isinstance(shape, Record) and shape.is_root else ():
            try:
                if member.name in value:
                    member.shape.dump(value[member.name])
            except ValueError:
                return f"{member.name}, which got a value of type {type(value[member.name]).__name__}: "
        return ""

    def _not_normalized(self, losses: list[Difference], value: Any, loaded: Any) -> list[Difference]:
        """Omits the fields that a validator has changed. If a field's JSON stays, writing has lost the difference."""
        shape = self.root.shape
        if isinstance(shape, Record) and shape.is_root:
            loaded = {name: item for name, item in loaded.items() if name in value}
        before, after = shape.encode(value, DECLARED), shape.encode(loaded, DECLARED)
        if before == after:
            return losses
        changes = _changes_by_key(before, after)
        # A name may occur in several classes.
        is_changed: dict[str, bool] = {}
        for member in self.members[1:]:
            if member.keys[-1] in changes:
                is_changed[member.name] = is_changed.get(member.name, False) or changes[member.keys[-1]]

        def is_normalized(loss: Difference) -> bool:
            innermost_first = reversed(re.findall(r"\.(\w+)", loss.path))
            return next((is_changed[name] for name in innermost_first if name in is_changed), True)

        return [one for one in losses if not is_normalized(one)]

    def _check_stable(self, loaded: object) -> None:
        """Refuses a value that would drift with each call, for example because a validator hashes it."""
        shape = self.root.shape
        data = shape.encode(loaded, DECLARED)
        again = shape.decode(data, Reading(DECLARED))
        if again != loaded and shape.encode(again, DECLARED) != data:
            raise ValueError("a validator would change it again at each read")

    def _translate(self, value: object, data: object, version: int) -> tuple[int, bytes]:
        if version < self.root.since:
            self._note_newer(self.root.since, ())
        for older in range(max(version, self.root.since), self.newest):
            try:
                return older, to_json(self.root.write(value, data, older))
            except NeedsNewerVersion as error:
                self._note_newer(older + 1, error.args)
        version = max(version, self.newest)
        return version, to_json(self.root.write(value, data, version))

    def _note_newer(self, version: int, path: Iterable[str]) -> None:
        writing = self._writing()
        if self.module == writing.module:
            writing.newer_items.setdefault(version, ".".join([self.root.name, *path]))

    def _writing(self) -> Writing:
        return _WRITING.get() or Writing({"module": self.module, "version": max(self.newest, self.versions[0])})


class _Object(Codec):
    def __init__(self, title: str, name: str, members: Members) -> None:
        # Unlike a model, a `TypedDict` reserves no names, and needs no instance.
        hints = {key: _with_default(*member) for key, member in members.items()}
        cls = cast("Any", TypedDict)(name, hints)
        infos = {key: FieldInfo.from_annotation(hint) for key, hint in hints.items()}
        self.record = ShapeBuilder().record(cls, cls, infos)
        self.record.is_root = True
        super().__init__(title, Member(name, FieldInfo(), self.record, []))


class Fields(_Object):
    """The codec of a state."""

    def __init__(self, name: str, members: Members) -> None:
        super().__init__(f"the state of {name}", name, members)
        # JSON has all of an `int`, `str` or `bool`. So a state with only such fields need not be read back.
        is_simple = all(
            one.info.annotation in (int, str, bool) and not one.info.metadata for one in self.record.members
        )
        self._simple_types = {one.name: one.info.annotation for one in self.record.members} if is_simple else None

    def defaults(self) -> dict[str, Any]:
        """Returns new values for the fields that have a default."""
        self._admit_defaults()
        return {member.name: member.default() for member in self.record.members if not member.is_required}

    def load(self, json: bytes, version: int) -> dict[str, Any]:
        values: dict[str, Any] = self._load(json, version)
        self._admit_defaults()
        return values

    def _admit_defaults(self) -> None:
        """A generic base cannot know its type argument, so a default may be unfit, as in `last: T = None`."""
        if self.make_twin:
            UNFIT.get({}).update(self._unfit_defaults)

    @cached_property
    def _unfit_defaults(self) -> dict[tuple[str, bytes], None]:
        unfit: dict[tuple[str, bytes], None] = {}
        token = UNFIT.set(unfit)
        for member in self._twin.record.members:
            with suppress(Exception):
                if not member.is_required:
                    member.shape.decode(from_json(member.shape.dump(member.default())), Reading(DECLARED))
        UNFIT.reset(token)
        return unfit

    def dump(self, values: dict[str, Any]) -> bytes:
        """Encodes the state in the version `Writing.needed`, which may rise. Call this after all other writes."""
        writing = self._writing()
        writing.needed, json = self._dump(values, writing.needed)
        return json

    def _write(self, value: Any, version: int) -> tuple[int, bytes, list[Difference]]:
        if self._simple_types and self._writes_plain == 1 and not KEPT.get():
            try:
                is_exact = self._simple_types == {name: type(item) for name, item in value.items()}
                if is_exact and len(json := self.root.shape.dump(value)) <= _MAX_READABLE_DIGITS:
                    return version, json, []
            except ValueError:
                pass  # A text has half of a surrogate pair.
        return super()._write(value, version)


class Rows(Codec):
    """The codec of a collection's values. A row travels as `[version, value]`."""

    def __init__(self, name: str, annotation: object, marks: Iterable[object] = ()) -> None:
        info = FieldInfo.from_annotation(annotated(annotation, *(mark for mark in marks if isinstance(mark, Mark))))
        super().__init__(f"a row of {name}", ShapeBuilder().member("self", name, info))
        if any(change.was for change in self.root.changes):
            raise TypeError(f"the collection {name} has `was` in `Changed`: rename it with `Was`")

    load_json = Codec._load

    def load(self, row: Sequence[Any]) -> Any:
        return self._load(to_json(row[1]), row[0])

    def dump(self, value: object) -> bytes:
        return b"[%d,%b]" % self.dump_json(value)

    def dump_json(self, value: object) -> tuple[int, bytes]:
        writing = self._writing()
        if writing.version >= self.root.until:
            raise ValueError(f"{self.title} cannot be stored, because the collection is `Removed`: delete its uses")
        version, json = self._dump(value, writing.version)
        writing.needed = max(writing.needed, version)
        return version, json

    def snapshot(self, value: object) -> bytes:
        """Returns bytes that change if the value is changed in place. Only those of plain values show all types."""
        if type(value) in (dict, list):
            try:
                return _PLAIN + marshal.dumps(cast("Any", value), MARSHAL_VERSION)
            except ValueError:
                pass  # The value contains other classes.
        if self.make_twin and UNFIT.get(None):
            return self._twin.snapshot(value)
        shape = self.root.shape
        is_plain = self._reads_plain < DECLARED and not self._has_typed_dict
        return shape.dump(value) if is_plain else to_json(shape.encode(value, DECLARED))

    def differing(self, rows: Mapping[Any, tuple[bytes, int, bytes]], values: Mapping[Any, object]) -> list[Any]:
        """Returns the keys of the values that differ from their rows in spite of an unchanged snapshot."""
        loaded = {key: self._load(json, version) for key, (shot, version, json) in rows.items() if shot[:1] != _PLAIN}
        # One comparison of all rows is much faster than one for each.
        if not self._comparer.differences([values[key] for key in loaded], list(loaded.values())):
            return []
        return [key for key, one in loaded.items() if self._comparer.differences(values[key], one)]


class Arguments(_Object):
    """The codec of a method's or task's arguments.

    An HTTP client gives no version. So the names and the JSON of arguments must show which types they have.
    """

    def __init__(self, name: str, members: Members) -> None:
        super().__init__(f"a call of {name}", name, members)
        self._declared = members
        self._partial: dict[str, Arguments] = {}
        for member in self.members:
            for change, old, new in zip(member.changes, member.shapes, member.shapes[1:], strict=False):
                if change.convert and not change.was and old.json_kinds & new.json_kinds:
                    raise TypeError(
                        f"{name} takes `{member.name}`, whose old and new values look alike in a request: "
                        f'give it a new name, and add `was="{member.keys[-1]}"` to its `Changed`, instead of any `Was`'
                    )
                if change.convert and change.was == member.keys[-1] and member.ambiguous_stages:
                    warn_once(
                        f"{name} takes `{member.name}`, whose `Was` gives old and new values the same name, so the old "
                        "values of timers and agents are not converted: use only `was` in its `Changed`"
                    )

    @cached_property
    def for_clients(self) -> Arguments:
        """A codec that writes no ambiguous names, because these are refused in a client's call."""
        if not any(member.ambiguous_stages for member in self.members):
            return self
        codec = Arguments(self.record.name, self._declared)
        for member in codec.members:
            if member.ambiguous_stages:
                member.keys[-1] = member.name
        return codec

    def load(self, json: bytes, internal: bool = True, needs_units: bool = False) -> dict[str, Any]:
        """Unknown fields and unfit values from an agent or a sink are kept. Those from a client are refused."""
        try:
            return self._parse(json, internal, needs_units)
        except ValidationError:
            if not (internal and self.make_twin):
                raise
        with tolerating(self.title):
            return self._twin.load(json)

    def _parse(self, json: bytes, internal: bool, needs_units: bool) -> dict[str, Any]:
        if self._reads_plain == 1 and self.record.probe.is_harmless(json, needs_units):
            try:
                plain: dict[str, Any] = self._validate(json, extra="forbid", by_alias=True, by_name=True)
                return plain
            except ValidationError:
                pass
        data, long_numbers = with_long_numbers(json)
        reading = Reading(None, needs_units=needs_units, long_numbers=long_numbers)
        values: dict[str, Any] = self.record.decode(data, reading)
        if reading.losses and not internal:
            raise ValueError(reading.losses[0])
        if reading.unknown and not internal:
            record, name = reading.unknown[0]
            given = f"{record.name}.{name}"
            valid = ", ".join(f"`{member.names[0]}`" for member in record.members if member.until == DECLARED)
            advice = f"omit it, or use one of {valid}" if valid else "omit it"
            raise ValueError(f"{given!r:.200} is unknown: {advice}")
        return values

    def dump(self, values: dict[str, Any], without: str | None = None) -> tuple[int, bytes]:
        """Returns the version and the JSON. The node will add the argument `without`."""
        codec, writing = self if without is None else self._without(without), self._writing()
        if self.module is None:
            return codec._dump(values, writing.version)
        if self.module != writing.module:
            return codec._dump(values, max(self.versions[0], writing.floors.get(self.module, 1)))
        version, json = codec._dump(values, writing.version)
        writing.needed = max(writing.needed, version)
        return version, json

    def _dump(self, value: Any, version: int) -> tuple[int, bytes]:
        version, json = super()._dump(value, version)
        if self._shared_names and not self._is_read_as(json, value):
            raise ValueError(
                f"{self.title} would be misread, because `{min(self._shared_names)}` is both the name of a field and "
                "the alias of another: pass the values in a model without this clash"
            )
        return version, json

    @cached_property
    def _shared_names(self) -> set[str]:
        return {name for one in self.record.reachable() if isinstance(one, Record) for name in one.shared_names}

    def _is_read_as(self, json: bytes, value: Any) -> bool:
        try:
            return self.record.dump(self.load(json)) == self.record.dump(value)
        except ValueError:
            return False

    def _without(self, parameter: str) -> Arguments:
        if parameter not in self._partial:
            others = {name: member for name, member in self._declared.items() if name != parameter}
            self._partial[parameter] = Arguments(self.record.name, others)
            if self.make_twin:
                self._partial[parameter].make_twin = lambda: self._twin._without(parameter)
        return self._partial[parameter]

    def stored_name(self, parameter: str) -> str:
        return next(member.keys[-1] for member in self.record.members if member.name == parameter)

    def _check_stable(self, loaded: object) -> None:
        """Arguments are not written again after a call, so they cannot drift."""

    def _not_normalized(self, losses: list[Difference], value: Any, loaded: Any) -> list[Difference]:
        """If each read changes the value again, the type may not read what it writes. That is a loss."""
        try:
            super()._check_stable(loaded)
            return super()._not_normalized(losses, value, loaded)
        except Exception:
            return losses


def _with_default(annotation: object, default: object) -> Any:
    if default is ...:
        return annotation
    return annotated(annotation, default if isinstance(default, FieldInfo) else Field(default=default))


def _changes_by_key(before: object, after: object) -> dict[str, bool]:
    """For each key in JSON, at any depth, returns whether any of its values has changed."""
    changes: dict[str, bool] = {}
    pairs = [(before, after)]
    for one, other in pairs:
        if isinstance(one, dict):
            for key, item in one.items():
                pairs.append((item, other.get(key, ...) if isinstance(other, dict) else ...))
                changes[key] = changes.get(key, False) or item != pairs[-1][1]
        elif isinstance(one, list):
            is_aligned = isinstance(other, list) and len(one) == len(other)
            pairs.extend(zip(one, cast("list[object]", other) if is_aligned else [...] * len(one), strict=True))
    return changes


def _is_kept(before: object, after: object) -> bool:
    """Whether JSON has at most gained fields. The order of items is ignored, because sets have none."""
    if isinstance(before, dict) and isinstance(after, dict):
        return all(key in after and _is_kept(item, after[key]) for key, item in before.items())
    if isinstance(before, list) and isinstance(after, list):
        return len(before) == len(after) and (
            all(map(_is_kept, before, after))
            or all(map(_is_kept, sorted(before, key=to_json), sorted(after, key=to_json)))
        )
    return before == after and isinstance(before, bool) == isinstance(after, bool)


def _summary(error: ValidationError) -> str:
    """Describes the errors without the values, because the caller must not see the state."""
    errors = error.errors(include_input=False)[:MAX_REPORTED_ERRORS]
    return "; ".join(f"{'.'.join(map(str, one['loc'])) or 'value'}: {one['msg']}" for one in errors)
