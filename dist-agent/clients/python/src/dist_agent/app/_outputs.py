"""Writes results, messages and refusals, and reports the values that their receivers would get changed."""

import marshal
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from types import NoneType
from typing import Any

from pydantic import TypeAdapter, ValidationError
from pydantic_core import from_json, to_json

from ._comparison import DECLARE_TYPE, Comparer, Difference, not_finite
from ._core_schemas import UPGRADE, checker_of, skips_serializers
from ._hints import MODULE_SCOPE, Scope
from ._losses import IS_STRICT, report, tolerating
from ._screening import Screen
from ._shape_builder import ShapeBuilder
from ._shapes import DECLARED, Reading, Shape
from ._stored import new_losses
from ._unfit import UNFIT
from ._values import any_json, explain, standard_json

_UNTYPED = (Any, dict, list, dict[str, Any], list[Any], list[dict], list[dict[str, Any]])  # type: ignore[type-arg]
_WRITTEN_AS_TEXT = {
    "AwareDatetime",
    "bytes",
    "date",
    "datetime",
    "Decimal",
    "time",
    "timedelta",
    "UUID",
    "ZonedDatetime",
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

        With `is_only_shown`, the value answers a query. Where it has no declared type, the client expects plain JSON.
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
        kinds = {shape.kind for shape in receiver.reachable()}
        # A model may omit some fields on purpose.
        if "object" in kinds or kinds.isdisjoint(("any", "str", "float")):
            return None
        return min({shape.kind for shape in self._shape.reachable()} & (_WRITTEN_AS_TEXT - kinds), default=None)

    @cached_property
    def _has_union(self) -> bool:
        unions = (shape.options() for shape in self._shape.reachable())
        return any(sum(option.kind != "constant" for option in options) > 1 for options in unions)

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
                if is_only_shown and not self._has_union:
                    losses = [one for one in losses if one.remedy != DECLARE_TYPE]
                report(self._what, new_losses(losses))
        return json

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
