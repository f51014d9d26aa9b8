"""Finds out cheaply that JSON has all of a valid value, so that most replies to clients need not be read back."""

import math
from collections.abc import Iterable
from itertools import chain
from operator import attrgetter
from typing import Any

from ._comparison import Column, have_fixed_zones
from ._shapes import Choice, Items, Opaque, Record, Shape, Wrapper

_EXACT_KINDS = ("bool", "bytes", "constant", "date", "Decimal", "int", "str", "timedelta", "UUID")
_TIME_KINDS = ("datetime", "AwareDatetime", "NaiveDatetime", "time")


class Screen:
    """Looks only at the parts of a type in which something can get lost."""

    def __init__(self, shape: Shape) -> None:
        self._shape = shape
        self._inexact = {one for one in shape.reachable() if not _is_exact(one)}
        self._risky = {one for one in shape.reachable() if not self._inexact.isdisjoint(one.reachable())}

    def may_change(self, value: object) -> bool:
        try:
            return self._may_change(self._shape, [value])
        except (AttributeError, LookupError, TypeError, OverflowError):
            return True  # A validator has returned something other than the declared type.

    def _may_change(self, shape: Shape, column: Column) -> bool:
        if shape not in self._risky or not column:
            return False
        if shape not in self._inexact:
            return any(
                self._may_change(part, list(each)) for part, each in _parts(shape, column) if part in self._risky
            )
        if type(shape) is Shape and shape.kind in _TIME_KINDS:
            return not have_fixed_zones(column)
        return not (type(shape) is Shape and shape.kind == "float" and all(map(math.isfinite, column)))


def _is_exact(shape: Shape) -> bool:
    """Whether the JSON of each valid value determines that value, provided that this holds for its parts."""
    if isinstance(shape, Choice):
        parts = [part for part in shape.parts if part.name != "null"]
        return len(parts) == 1 or all(part.kind == "constant" for part in parts)
    if isinstance(shape, Record):
        return not (shape.stores_extras or getattr(shape.cls, "model_computed_fields", None))
    if isinstance(shape, Items):
        return shape.kind != "dict" or all(key.name != "null" for key in shape.parts[0].options())
    return isinstance(shape, Wrapper) or (shape.kind in _EXACT_KINDS and not isinstance(shape, Opaque))


def _parts(shape: Shape, column: Column) -> Iterable[tuple[Shape, Iterable[Any]]]:
    """Yields each part of a type together with its values."""
    if isinstance(shape, Record):
        for one in shape.members:
            if not one.info.exclude:
                yield one.shape, map(one.value_in if issubclass(shape.cls, dict) else attrgetter(one.name), column)
    elif isinstance(shape, Choice):
        for part in shape.parts:
            yield part, (each for each in column if each is not None)
    elif isinstance(shape, Wrapper):
        yield shape.parts[0], map(attrgetter("root"), column) if shape.kind == "root" else column
    elif shape.kind == "tuple":
        yield from zip(shape.parts, zip(*column, strict=False), strict=False)
    else:
        yield shape.parts[0], chain.from_iterable(column)
        if shape.kind == "dict":
            yield shape.parts[1], chain.from_iterable(each.values() for each in column)
