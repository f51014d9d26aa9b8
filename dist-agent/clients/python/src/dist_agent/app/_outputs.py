"""Writes results, messages and refusals, and reports the values that their receivers would get changed."""

import marshal
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from types import NoneType
from typing import Any

from pydantic import TypeAdapter, ValidationError
from pydantic_core import from_json, to_json

from .._models import explain
from ._comparison import DECLARE_TYPE, KEEP_ZONE, Comparer, Difference, not_finite
from ._core_schemas import UPGRADE, checker_of, skips_serializers
from ._hints import MODULE_SCOPE, Scope
from ._losses import IS_STRICT, report, tolerating
from ._screening import Screen
from ._shape_builder import ShapeBuilder
from ._shapes import DECLARED, Reading, Record, Shape
from ._stored import new_losses
from ._unfit import UNFIT
from ._values import any_json, standard_json

_UNTYPED = (Any, dict, list, dict[str, Any], list[Any], list[dict], list[dict[str, Any]])  # type: ignore[type-arg]
_WRITTEN_AS_TEXT = {"bytes", "date", "datetime", "Decimal", "time", "timedelta", "UUID", "ZonedDatetime"}
_PLAIN_KINDS = {
    **dict.fromkeys(("AwareDatetime", "NaiveDatetime", "PastDatetime", "FutureDatetime"), "datetime"),
    **dict.fromkeys(("PastDate", "FutureDate"), "date"),
}


class Output:
    """The type of a result or message."""

    def __init__(self, what: str, written: Any, scope: Scope = MODULE_SCOPE) -> None:
        self._what, self._written, self._scope = what, written, scope
        annotation = scope.fill(written)
        self._has_twin = annotation is not written
        self.adapter: TypeAdapter[Any] = TypeAdapter(annotation)
        self._check = checker_of(self.adapter)
        self._is_untyped = annotation in _UNTYPED
        self._plain = annotation if annotation in (NoneType, bool, int, str) else None
        try:
            self._shape = ShapeBuilder().shape(annotation)
        except (TypeError, NameError):
            self._shape = Shape(annotation, "any", "Any")  # A result may have a type that cannot be stored.
        members = self._shape.all_members()
        self._has_removed = any(member.until < DECLARED for member in members)
        # pydantic alone would reset such fields to their defaults.
        self._needs_shape = any(
            one.is_set_later or one.info.serialization_alias != one.info.validation_alias for one in members
        )
        self._skips_serializers = skips_serializers(self.adapter)
        self._screen = Screen(self._shape)
        self._comparer = Comparer(self._shape)

    def dump(self, value: object, internal: bool = False, is_only_shown: bool = False) -> bytes:
        """Only an agent or a sink gets removed fields, because its program may be older, and still require them.

        With `is_only_shown`, the value answers a query. The client expects plain JSON for untyped values, and only
        the offset of a `datetime`.
        """
        if type(value) is self._plain:
            return to_json(value)
        if not self._has_twin or (IS_STRICT.get() and not UNFIT.get(None)):
            return self._dump_exactly(value, internal, is_only_shown)
        if not UNFIT.get(None):
            # The first attempt would use up an iterator.
            value = list(value) if isinstance(value, Iterator) else value
            with suppress(TypeError, ValueError):
                return self._dump_exactly(value, internal, is_only_shown)
        with tolerating(self._what, "cannot be sent" if IS_STRICT.get() else ""):
            return self._twin.dump(value, internal, is_only_shown)

    def load(self, json: bytes | str) -> Any:
        try:
            return self._load_exactly(json)
        except ValidationError:
            if not self._has_twin:
                raise
        with tolerating(self._what):
            return self._twin.load(json)

    def lost_in(self, receiver: Shape) -> str | None:
        """Names a type of single values that a receiver would leave as text, or read as a `float`."""
        # JSON has only strings as keys, so these matter only if the receiver leaves a type open.
        with_keys = any(shape.kind == "any" for shape in receiver.reachable())
        kinds = _kinds(receiver, with_keys)
        # A model may omit some fields on purpose.
        if "object" in kinds or kinds.isdisjoint(("any", "str", "float")):
            return None
        return min(_kinds(self._shape, with_keys) & (_WRITTEN_AS_TEXT - kinds), default=None)

    @cached_property
    def _twin(self) -> "Output":
        return Output(self._what, self._scope.fill_tolerantly(self._written))

    def _dump_exactly(self, value: object, internal: bool, is_only_shown: bool) -> bytes:
        try:
            value = self._check(value)
        except ValidationError as error:
            raise TypeError(f"{self._what} does not have its declared type: {explain(error)}") from None
        removed = self._shape.removed(value) if self._has_removed and not internal else None
        json = self._write(value, removed)
        if self._is_untyped and _is_plain_json(value, json):
            return json
        if self._skips_serializers and not self._comes_back(value):
            report(self._what, [Difference("", "the serializers within a `NamedTuple` are ignored", UPGRADE)])
        if internal or self._screen.may_change(value):
            standard_json(json, self._what)
            if IS_STRICT.get() and (losses := self._losses(value, json, internal)):
                if is_only_shown:
                    losses = [one for one in losses if not self._is_expected(one)]
                report(self._what, new_losses(losses))
        return json

    def _is_expected(self, loss: Difference) -> bool:
        """Whether a client's query may have this loss. A typed client would misread an ambiguous union."""
        if loss.remedy != DECLARE_TYPE:
            return loss.remedy == KEEP_ZONE
        options = self._shape.options()
        for step in re.findall(r"\.\w+|\[.+?\]", loss.path):
            options = [option for one in options for part in _parts_at(one, step) for option in part.options()]
        kinds = [option.kind for option in options if option.kind != "constant"]
        return len(kinds) <= 1 or "any" in kinds

    def _load_exactly(self, json: bytes | str) -> Any:
        if self._needs_shape:
            return self._shape.decode(from_json(json), Reading(None))
        return self.adapter.validator.validate_json(json)

    def _write(self, value: object, removed: Any = None) -> bytes:
        return self.adapter.serializer.to_json(value, exclude=removed, by_alias=True, warnings="error")

    def _comes_back(self, value: object) -> bool:
        try:
            return bool(self._load_exactly(self._write(value)) == value)
        except Exception:
            return False

    def _losses(self, value: object, json: bytes, internal: bool) -> list[Difference]:
        try:
            loaded = self._load_exactly(json)
            found = self._comparer.differences(value, loaded)
            # A type may hide data from clients on purpose, such as a secret.
            if found and (not internal or self._is_normalized(json, loaded)):
                return [one for one in found if not one.may_be_intended]
        except Exception as error:
            # A type may be meant only for writing. A receiver that tries to read it gets this error, too.
            errors = error.errors() if isinstance(error, ValidationError) else []
            return [not_finite("") for one in errors if one["type"] == "float_type" and one["input"] is None][:1]
        return found

    def _is_normalized(self, json: bytes, loaded: object) -> bool:
        """Whether a validator has changed the value, and would leave it alone from now on."""
        try:
            again = self._write(loaded)
            return again != json and self._load_exactly(again) == loaded
        except ValueError:
            return False


def _kinds(shape: Shape, with_keys: bool) -> set[str]:
    """Returns the kinds within a shape. A constrained time counts as a plain one."""
    found = [shape]
    for one in found:
        parts = one.parts[-1:] if one.kind == "dict" and not with_keys else one.parts
        found.extend(part for part in parts if part not in found)
    return {_PLAIN_KINDS.get(one.kind, one.kind) for one in found}


def _parts_at(shape: Shape, step: str) -> list[Shape]:
    """Follows one step of a difference's path, such as `.price`, `[0]` or `[*]`."""
    if isinstance(shape, Record) and (members := [one.shape for one in shape.members if step == f".{one.name}"]):
        return members
    # `options` has already looked into a `RootModel`.
    if step == ".root" or shape.kind == "any":
        return [shape]
    if shape.kind == "tuple":
        return [part for at, part in enumerate(shape.parts) if step in (f"[{at}]", "[*]")]
    return [] if isinstance(shape, Record) else shape.parts[:1] if step == ".keys" else shape.parts[-1:]


def _is_plain_json(value: Any, json: bytes) -> bool:
    try:
        marshal.dumps(value)  # This refuses the subclasses that `==` overlooks, such as enums.
        return bool(from_json(json) == value)
    except ValueError:
        return False


def refusal_json(value: object, internal: bool = True) -> bytes:
    """Writes the value of a `Refusal`. An agent or task gets it as parsed JSON, because it has no declared type."""
    json = any_json(value)
    if internal and (found := Comparer().differences(value, from_json(json))):
        remedy = "refuse with plain JSON, such as the `value` of an enum"
        report("the value of a `Refusal`", (one._replace(remedy=remedy) for one in found))
    return json
