"""Keeps pydantic from guessing the unit of a time in an argument, and from reading a long number through a float.

A *probe* validates the JSON with a copy of the type's schema, in which such values cause errors. The errors give their
places, whatever aliases, unions and validators lie on the way. The probe builds none of the user's objects.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from decimal import Decimal
from functools import cached_property, partial
from typing import Any

from pydantic import TypeAdapter, ValidationError
from pydantic_core import ErrorDetails, PydanticCustomError, SchemaValidator, core_schema, from_json, to_json

from ._core_schemas import NO_SCHEMAS, definitions_of, layers

_TIME_EXAMPLES = {"datetime": "2026-01-05T14:30:00Z", "date": "2026-01-05", "time": "14:30:00", "timedelta": "PT90S"}
_NO_UNIT = "time_without_unit"
_ROUNDED = "rounded_number"
_YES, _NO = "[yes]", "[no]"
_EXACT_BELOW = 2.0**53
_MAX_ADDED_ZEROS = 40
"""An exponent may lengthen an `int` by this much. Otherwise a small request could need much memory."""

_SKELETON = bytes(48 if byte in b"0123456789." else 101 if byte in b"eE" else 32 for byte in range(256))
"""Translates digits and points to `0`, and exponents to `e`. This is much faster than a regular expression."""


class LongNumber(float):
    """A number of JSON with a point or an exponent, whose float would become another `Decimal` or `int`."""

    text: str


_LONG: ContextVar[frozenset[float] | None] = ContextVar("long", default=frozenset())
"""The floats that the running probe reports. `None` stands for all."""


def with_long_numbers(text: bytes) -> tuple[Any, frozenset[float]]:
    """Returns the data of JSON, and its long numbers."""
    found: set[float] = set()

    def parse(digits: str) -> float:
        number = float(digits)
        with suppress(ArithmeticError):
            if abs(number) < _EXACT_BELOW and (digits == repr(number) or Decimal(digits) == Decimal(repr(number))):
                return number
        long = LongNumber(number)
        long.text = digits
        found.add(long)
        return long

    # pydantic refuses JSON that is too deep.
    data = from_json(text)
    return json.loads(text, parse_float=parse) if _may_be_long(text) else data, frozenset(found)


def _may_be_long(text: bytes) -> bool:
    skeleton = text.translate(_SKELETON)
    return skeleton.find(b"0e") >= 0 or skeleton.find(b"0" * 17) >= 0


class _Instance:
    """Replaces each class in a probe. Otherwise pydantic would use the class's own validator."""


class _Guess(str):
    """The result for a time that was read from a number. The text is the kind of the time."""


class Probe:
    """Examines the JSON of one type."""

    def __init__(self, adapter: TypeAdapter[Any]) -> None:
        self._definitions = definitions_of(adapter)
        self._has_times = self._has_numbers = False
        self._schema = self._copy(adapter.core_schema, {})

    def check_units(self, text: bytes) -> None:
        """Refuses a number for a time or a duration, unless the type states its unit."""
        for error in self._errors(text, _NO_UNIT) if self._has_times else ():
            raise ValueError(f"{_place(error)}: {error['msg']}")

    def is_harmless(self, text: bytes, needs_units: bool) -> bool:
        """Whether pydantic would certainly guess and round nothing. This is fast even for many floats."""
        if needs_units and self._has_times and self._errors(text, _NO_UNIT):
            return False
        return not (self._has_numbers and _may_be_long(text) and self._errors(text, _ROUNDED, None))

    def keep_digits(self, data: Any, numbers: frozenset[float], is_stored: bool) -> Any:
        """Turns the long numbers for a `Decimal` or an `int` into texts, which pydantic reads exactly."""
        quoted, copies = data, set[int]()
        for error in self._errors(to_json(data), _ROUNDED, numbers) if self._has_numbers else ():
            if (path := _path(data, error["loc"], error["input"])) is not None:
                quoted = _quoted(quoted, path, error["ctx"]["kind"], copies)
            # A validator has moved the number.
            elif not is_stored:
                raise ValueError(f"{_place(error)}: {error['msg']}")
        return quoted

    @cached_property
    def _validator(self) -> SchemaValidator:
        return SchemaValidator(self._schema)

    def _errors(self, text: bytes, kind: str, floats: frozenset[float] | None = frozenset()) -> list[ErrorDetails]:
        token = _LONG.set(floats)
        try:
            self._validator.validate_json(text, by_alias=True, by_name=True)
        except ValidationError as error:
            return [one for one in error.errors(include_url=False) if one["type"] == kind]
        finally:
            _LONG.reset(token)
        return []

    def _copy(self, part: Any, config: dict[str, Any], is_choice: bool = False) -> Any:
        if type(part) in (list, tuple):
            return type(part)(self._copy(item, config, is_choice) for item in part)
        if not isinstance(part, dict):
            return part
        if not isinstance(kind := part.get("type"), str):
            return {key: self._copy(item, config) for key, item in part.items()}
        config, is_inner_choice = part.get("config", config), kind == "union" or (is_choice and "function" in part)
        copy: Any = {
            key: item if key in NO_SCHEMAS or key == "config" else self._copy(item, config, is_inner_choice)
            for key, item in part.items()
            if key not in ("ref", "custom_init", "post_init", "default_factory", "generic_origin")
        }
        if kind == "function-after":
            copy = core_schema.no_info_after_validator_function(lambda value: value, copy["schema"])
        elif kind in ("no-info", "with-info"):
            copy["function"] = partial(_contained, part["function"])
        elif kind in ("model-fields", "dataclass-args", "typed-dict") and "extras_schema" not in part:
            # Otherwise a union would escape an error by a choice that ignores the field.
            copy["extra_behavior"] = "forbid"
        elif kind == "default":
            copy |= {"default": None, "validate_default": False}
        elif kind in ("model", "dataclass"):
            copy |= {"cls": _Instance, "slots": False} if kind == "dataclass" else {"cls": _Instance}
        elif kind in _TIME_EXAMPLES and not _has_unit(kind, config):
            self._has_times = True
            guess = core_schema.no_info_after_validator_function(lambda _: _Guess(kind), copy)
            # A union may still prefer another choice, such as `int`.
            copy = _branch(_is_numeric, guess if is_choice else _failing(_no_unit, kind), copy)
        # The user's validator may convert a float, so this test precedes it.
        elif kind in ("decimal", "int", "function-before", "function-wrap") and (number := self._number_kind(part)):
            self._has_numbers = True
            copy = _branch(_is_reported, _failing(_rounded, number), copy)
        elif kind == "union":
            copy = core_schema.no_info_after_validator_function(_refuse_guess, copy)
        return copy | {"ref": part["ref"]} if "ref" in part else copy

    def _number_kind(self, schema: Any) -> str | None:
        kinds = (one["type"] for one in layers(schema, self._definitions))
        return next((kind for kind in kinds if kind in ("decimal", "int")), None)


def _has_unit(kind: str, config: dict[str, Any]) -> bool:
    if "seconds" in (config.get("val_temporal_unit"), config.get("ser_json_temporal")):
        return True
    # pydantic reads each number for a `time` or `timedelta` as seconds.
    if kind in ("datetime", "date"):
        return config.get("val_temporal_unit") == "milliseconds"
    return kind == "timedelta" and config.get("ser_json_timedelta") == "float"


def _is_numeric(value: object) -> bool:
    if isinstance(value, str):
        with suppress(ValueError):
            return float(value) is not None and any(map(str.isdigit, value))
    return isinstance(value, int | float | Decimal)


def _is_reported(value: object) -> bool:
    return type(value) is float and ((floats := _LONG.get()) is None or value in floats)


def _no_unit(kind: str) -> PydanticCustomError:
    return PydanticCustomError(
        _NO_UNIT,
        'a number has no unit, so it is no `{kind}`: send a text such as "{example}", or convert it in a validator',
        {"kind": kind, "example": _TIME_EXAMPLES[kind]},
    )


def _rounded(kind: str) -> PydanticCustomError:
    return PydanticCustomError(_ROUNDED, "the number would lose digits: send it as a string", {"kind": kind})


def _refuse_guess(value: object) -> object:
    if isinstance(value, _Guess):
        raise _no_unit(str(value))
    return value


def _failing(error: Callable[[str], Exception], kind: str) -> Any:
    def fail(_given: object) -> None:
        raise error(kind)

    return core_schema.no_info_plain_validator_function(fail)


def _contained(validator: Callable[..., object], *arguments: object) -> object:
    """Runs a validator of the user. It may fail for lack of real objects, which must not hide the other errors."""
    try:
        return validator(*arguments)
    except ValueError:
        raise
    except Exception as error:
        raise ValueError from error


def _branch(test: Callable[[object], bool], if_true: Any, if_false: Any) -> Any:
    """Unlike a validator, a discriminator leaves the JSON as it is, so that strict types and unions behave as usual."""
    return core_schema.tagged_union_schema({_YES: if_true, _NO: if_false}, lambda value: _YES if test(value) else _NO)


def _place(error: ErrorDetails) -> str:
    """Omits the names of a union's choices, which differ in a probe."""
    parts = (str(part) for part in error["loc"] if "[" not in str(part) and part != _Instance.__name__)
    return ".".join(parts) or "a value"


def _path(data: Any, place: Sequence[int | str], number: float) -> list[Any] | None:
    """Returns the keys that lead to a number. The place of an error also has the names of choices."""
    for at, key in enumerate(place):
        is_key = key in data if isinstance(data, dict) else isinstance(data, list) and key in range(len(data))
        if is_key and (rest := _path(data[key], place[at + 1 :], number)) is not None:
            return [key, *rest]
    return [] if data == number else None


def _quoted(data: Any, path: list[Any], kind: str, copies: set[int]) -> Any:
    """`copies` has the ids of the containers that are already copied, and may be changed."""
    if path:
        copy = data if id(data) in copies else data.copy()
        copies.add(id(copy))
        copy[path[0]] = _quoted(data[path[0]], path[1:], kind, copies)
        return copy
    if not isinstance(data, LongNumber):
        return data
    # pydantic reads no exponent in the text of an `int`.
    with suppress(ArithmeticError):
        if kind == "int" and abs(Decimal(data.text).adjusted()) < len(data.text) + _MAX_ADDED_ZEROS:
            return f"{Decimal(data.text):f}"
    return data.text
