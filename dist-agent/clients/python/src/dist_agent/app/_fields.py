"""Describes the fields of a state, so that the node can search its stored JSON without a runner."""

from __future__ import annotations

from decimal import Decimal
from enum import Enum
from typing import Any

from pydantic_core import to_json

from ._marks import former_names
from ._shapes import DECLARED, Choice, Items, Member, Opaque, Record, Secret, Shape, Wrapper

_KINDS = {
    **dict.fromkeys(["str", "AgentId", "EmailStr"], "text"),
    **dict.fromkeys(["datetime", "AwareDatetime", "NaiveDatetime", "PastDatetime", "FutureDatetime"], "time"),
    **dict.fromkeys(["date", "PastDate", "FutureDate"], "date"),
    "ZonedDatetime": "time",
    "any": "any",
    "bool": "bool",
    "int": "integer",
    "float": "float",
    "Decimal": "decimal",
    "UUID": "uuid",
}


def describe(root: Shape) -> list[dict[str, Any]]:
    """Returns the types in a state or row, which refer to each other by position. The first one is `root`."""
    types = _Types()
    types.add(root)
    # The node then also masks the parts that these types omit, such as a removed field.
    return types.all + [{"kind": "secret"}] * _has_secret(root)


def describe_secrets(arguments: Shape) -> dict[str, Any]:
    """Returns the members of a method's or task's manifest that let the node mask its arguments."""
    return {"fields": describe(arguments)} if _has_secret(arguments) else {}


def shape_at(shape: Shape, path: str) -> Shape | None:
    """Returns the type of a field such as `address.city`, unless its parent writes it in another way."""
    for name in path.split("."):
        record = _only_option(shape)
        if isinstance(record, Items) and record.kind == "dict":
            shape = record.parts[-1]
            continue
        members = record.members if isinstance(record, Record) else []
        if isinstance(record, Record) and not record.is_root and name in _rewritten_fields(record):
            return None
        member = next((one for one in members if name in (one.name, *former_names(one.marks))), None)
        if member is None:
            return None
        shape = member.shape
    return shape


def as_stored(shape: Shape, data: Any) -> Any:
    """Gives the records in a search's field their stored names again. Like the node, this skips unions and tuples."""
    shape = _only_option(shape)
    if isinstance(shape, Record) and isinstance(data, dict):
        members = {one.name: one for one in shape.members if one.until == DECLARED and one.name in data}
        known = {one.keys[-1]: as_stored(one.shape, data[name]) for name, one in members.items()}
        return {name: item for name, item in data.items() if name not in members} | known
    if isinstance(shape, Items) and shape.kind != "tuple":
        if isinstance(data, dict):
            return {key: as_stored(shape.parts[-1], item) for key, item in data.items()}
        if isinstance(data, list):
            return [as_stored(shape.parts[-1], item) for item in data]
    return data


def as_operand(shape: Shape, operator: str, value: object) -> object:
    """Writes the value of a condition as the field would be stored, because some types are compared as JSON."""
    if operator == "in" and isinstance(value, list | tuple | set | frozenset):
        return [as_operand(shape, "==", item) for item in value]
    if operator == "contains" and isinstance(items := _only_option(shape), Items):
        shape = items.parts[-1]
    return shape.encode(value, DECLARED) if kind_of(shape) == "unordered" and shape.holds(value) else value


def _rewritten_fields(record: Record) -> set[str]:
    """Returns the fields whose JSON is not that of their own types."""
    decorators = getattr(record.cls, "__pydantic_decorators__", None)
    names = {name for one in decorators.field_serializers.values() for name in one.info.fields} if decorators else set()
    config = getattr(record.cls, "model_config", None) or getattr(record.cls, "__pydantic_config__", {})
    if "*" in names or any(option.startswith("ser_json") for option in config):
        return {one.name for one in record.members if "*" in names or kind_of(one.shape) != "text"}
    return names


def kind_of(shape: Shape) -> str:
    """Returns the kind by which the node compares a single value."""
    return _KINDS.get(_only_option(shape).kind, "unordered")


def _only_option(shape: Shape) -> Shape:
    others = [option for option in _options(shape) if option.name != "null"]
    return others[0] if len(others) == 1 else shape


class _Types:
    def __init__(self) -> None:
        self.all: list[dict[str, Any]] = []
        self._records: dict[Shape, int] = {}

    def add(self, shape: Shape) -> int:
        if shape in self._records:
            return self._records[shape]
        position = self._records[shape] = len(self.all)
        self.all.append({})
        options = _options(shape)
        others = [option for option in options if option.name != "null"]
        self.all[position] = self._describe(others)
        if 0 < len(others) < len(options):
            self.all.append(self.all[position])
            self.all[position] = {"kind": "optional", "of": len(self.all) - 1}
        return position

    def _describe(self, options: list[Shape]) -> dict[str, Any]:
        kinds = {option.kind for option in options}
        is_opened = len(options) == 1 and isinstance(options[0], Record | Items) and kinds != {"tuple"}
        if not is_opened and any(map(_has_secret, options)):
            return {"kind": "secret"}
        if kinds <= {"constant"}:
            return {"kind": "enum", "variants": [option.name for option in options] or ["null"]}
        if len(options) > 1:
            # The JSON of a union does not show which of its types a value has.
            if kinds <= {"int", "float"}:
                return {"kind": "float"}
            return {"kind": "any" if kinds <= {"int", "float", "bool", "str", "constant"} else "unordered"}
        (shape,) = options
        if isinstance(shape, Record):
            return {"kind": "record", "fields": [self._field(one) for one in shape.members if one.until == DECLARED]}
        if isinstance(shape, Items):
            if shape.kind == "tuple":
                return {"kind": "any"}
            return {"kind": "map" if shape.kind == "dict" else "list", "of": self.add(shape.parts[-1])}
        # Only exports tell a duration from other unordered types.
        other = "duration" if shape.kind == "timedelta" else "unordered"
        return {"kind": "unordered" if isinstance(shape, Opaque) else _KINDS.get(shape.kind, other)}

    def _field(self, member: Member) -> dict[str, Any]:
        # The node does not look into unions and tuples, so their changes count for the whole field.
        hidden = (one for shape in member.shape.reachable() if _hides_members(shape) for one in shape.all_members())
        return {
            "name": member.name,
            # After a change, a former name may have another meaning.
            "former": [] if member.changes else former_names(member.marks),
            "stored": member.keys[-1],
            "shape": self.add(member.shape),
            "changed": max((change.version for one in (member, *hidden) for change in one.changes), default=0),
            "is_required": member.is_required,
            "default": _constant_default(member),
        }


def _options(shape: Shape) -> list[Shape]:
    """Like `Shape.options`, but a type with its own serializer stays as it is."""
    if isinstance(shape, Choice | Wrapper):
        return [option for part in shape.parts for option in _options(part)]
    return [shape]


def _has_secret(shape: Shape) -> bool:
    return any(isinstance(part, Secret) for part in shape.reachable())


def _hides_members(shape: Shape) -> bool:
    return shape.kind == "tuple" or sum(option.name != "null" for option in _options(shape)) > 1


def _constant_default(member: Member) -> str | None:
    """Returns the JSON of a default, unless it may differ between runners or calls."""
    info = member.info
    if info.is_required():
        # A `TypedDict` may lack an optional key.
        return None if member.is_required else "null"
    if info.validate_default or info.default_factory not in (None, list, dict, set, frozenset, tuple):
        return None
    value = member.default()
    is_empty = isinstance(value, list | dict | set | frozenset | tuple) and not value
    if value is None or is_empty or isinstance(value, int | float | str | Decimal | Enum):
        try:
            return to_json(member.shape.encode(value, DECLARED), inf_nan_mode="null").decode()
        except ValueError:
            pass  # The runner reports this when an agent needs the default.
    return None
