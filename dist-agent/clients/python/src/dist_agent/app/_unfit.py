"""Keeps *unfit* values: those that do not fit the type argument of a generic base or alias.

Nodes record a type variable as `Any`, and an earlier release has stored any JSON under it. So each codec with a type
argument has a *tolerant* twin. The twin passes unfit values as plain JSON, and all other values with their types.
"""

from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from inspect import formatannotation
from typing import Annotated, Any

from pydantic import GetCoreSchemaHandler, ValidationError
from pydantic_core import core_schema, to_json

from ._shapes import Finish, Reading, Shape, Wrapper

UNFIT: ContextVar[dict[tuple[str, bytes], None]] = ContextVar("unfit")
"""The type argument and the JSON of each unfit value that the running call has met, oldest first."""


def tolerant(argument: object) -> Any:
    """Returns a type argument that also accepts unfit values."""
    return Annotated[argument, Tolerance(formatannotation(argument))]


class Tolerance:
    """Makes pydantic pass the unfit values of one type argument."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> core_schema.CoreSchema:
        exact = handler(source)
        known, new = map(core_schema.no_info_plain_validator_function, (self._only_known, self.admit))
        writer = core_schema.wrap_serializer_function_ser_schema(self._write, schema=exact)
        return core_schema.union_schema([known, exact, new], mode="left_to_right", serialization=writer)

    def admit(self, data: object) -> object:
        UNFIT.get({})[self._name, to_json(data)] = None
        return data

    def is_known(self, value: object) -> bool:
        with suppress(ValueError):
            is_json = value is None or type(value) in (dict, list, str, int, float, bool)
            return is_json and (self._name, to_json(value)) in UNFIT.get({})
        return False

    def _only_known(self, value: object) -> object:
        if not self.is_known(value):
            raise ValueError("the value may fit")
        return value

    def _write(self, value: object, write: Callable[[object], object]) -> object:
        with suppress(Exception):
            return value if self.is_known(value) else write(value)
        return value  # This is a new unfit value.


class Tolerant(Wrapper):
    """The shape of a tolerant type argument. Marks do not apply to its unfit values."""

    is_special = True

    def __init__(self, annotation: object, exact: Shape, tolerance: Tolerance) -> None:
        super().__init__(annotation, "alias", exact.name, [exact])
        self._tolerance = tolerance

    def read(self, data: Any, reading: Reading, /) -> tuple[Any, list[Finish]]:
        trial = Reading(reading.version, reading.is_conversion, reading.takes_aliases)
        with suppress(ValidationError):
            self.parts[0].decode(data, trial)
            if not (trial.renames or trial.losses):
                return super().read(data, reading)
        return self._tolerance.admit(data), []

    def write(self, value: Any, data: Any, version: int, /) -> Any:
        return data if self._tolerance.is_known(value) else super().write(value, data, version)
