"""Builds the shapes of annotations, and refuses marks that cannot work."""

from __future__ import annotations

import dataclasses
import enum
import types
import typing
from collections import abc
from typing import Annotated, Any, Literal, TypeVar, get_args, get_origin

import pydantic
from pydantic import BaseModel, RootModel
from pydantic.fields import FieldInfo
from pydantic_core import from_json, to_json
from typing_extensions import get_type_hints, is_typeddict

from ._core_schemas import has_own_json
from ._hints import arguments_of, type_parameters
from ._marks import Changed, Mark
from ._shapes import DECLARED, Choice, Items, Member, Opaque, Record, Secret, SerializedModel, Shape, Wrapper
from ._unfit import Tolerance, Tolerant
from ._zoned import KeepsZone

_SERIALIZERS = (pydantic.PlainSerializer, pydantic.WrapSerializer)
_TIMES = {"datetime", "AwareDatetime", "NaiveDatetime"}
SECRETS = (pydantic.SecretStr, pydantic.SecretBytes, pydantic.Secret)


class ShapeBuilder:
    """Builds each named type once, so that types can be recursive."""

    def __init__(self) -> None:
        # A list, because annotations need not be hashable.
        self._named: list[Shape] = []

    def shape(self, annotation: Any) -> Shape:
        cls, arguments = get_origin(annotation) or annotation, get_args(annotation)
        if annotation in (Any, object, pydantic.JsonValue) or isinstance(cls, TypeVar | str | typing.ForwardRef):
            return Shape(Any, "any", "Any")
        if annotation in (None, types.NoneType):
            return _constant(None)
        if cls is Annotated:
            return self._annotated(annotation, arguments[0], arguments[1:])
        if cls is Literal:
            return Choice(annotation, "union", f"Literal{list(arguments)}", map(_constant, arguments))
        if cls in (typing.Union, types.UnionType):
            parts = [self.shape(argument) for argument in arguments]
            names = ("None" if part.kind == "constant" else part.name for part in parts)
            return Choice(annotation, "union", " | ".join(names), parts)
        if hasattr(cls, "__supertype__"):
            return self.shape(cls.__supertype__)
        for known in self._named:
            if known.annotation == annotation:
                return known
        if hasattr(cls, "__value__"):
            return self._wrapper(annotation, "alias", _substitute(cls.__value__, annotation))
        return self._class(annotation, cls) if isinstance(cls, type) else Shape(annotation, "any", "Any")

    def member(self, owner: str, name: str, info: FieldInfo, has_serializer: bool = False) -> Member:
        others = [item for item in info.metadata if not isinstance(item, Mark)]
        shape = self.shape(annotated(info.annotation, *others))
        changes = sorted((mark for mark in info.metadata if isinstance(mark, Changed)), key=lambda mark: mark.version)
        if has_serializer:
            if changes:
                raise TypeError(f"{owner}.{name} has `Changed` and a `field_serializer`: use a `PlainSerializer`")
            shape = _opaque(shape.annotation, shape)
        member = Member(name, info, shape, [(change, self.shape(change.old)) for change in changes])
        for change, old, new in zip(changes, member.shapes, member.shapes[1:], strict=False):
            if change.convert is None and not _accepts(new, old):
                raise TypeError(
                    f"{owner}.{name}: {new.name} does not accept the JSON of {old.name}: "
                    "give `Changed` the functions `convert` and `back`"
                )
        return member

    def record(self, annotation: Any, cls: Any, infos: dict[str, FieldInfo]) -> Record:
        record = Record(annotation, cls, cls.__name__)
        self._named.append(record)
        serialized = {name for one in _decorators(cls, "field_serializers") for name in one.fields}
        taken: dict[str, str] = {}
        for name, info in infos.items():
            member = self.member(record.name, name, info, bool(serialized & {name, "*"}))
            member.is_required &= name not in getattr(cls, "__optional_keys__", ())
            member.is_set_later = dataclasses.is_dataclass(cls) and not cls.__dataclass_fields__[name].init
            if member.is_required and (member.since > 1 or member.until < DECLARED):
                raise TypeError(f"{record.name}.{name} is missing in some versions: give it a default")
            claim_names(taken, record.name, name, member.keys)
            record.members.append(member)
            record.parts.extend(member.shapes)
        extra = getattr(cls, "model_config", getattr(cls, "__pydantic_config__", {})).get("extra")
        record.stores_extras = extra == "allow"
        record.takes_extras = (
            extra == "ignore"
            or any(one.mode != "after" for one in _decorators(cls, "model_validators"))
            or any(member.has_alias_path for member in record.members)
        )
        record.is_special = (
            record.stores_extras
            # An own `__init__` validates without the caller's options, so it would drop unknown fields.
            or getattr(cls, "__pydantic_custom_init__", False)
            or any(one.is_excluded or one.is_set_later or one.keys[-1] != one.name for one in record.members)
        )
        return record

    def _annotated(self, annotation: object, inner: object, metadata: tuple[object, ...]) -> Shape:
        if tolerances := [item for item in metadata if isinstance(item, Tolerance)]:
            exact = annotated(inner, *(item for item in metadata if not isinstance(item, Tolerance)))
            return Tolerant(annotation, self.shape(exact), tolerances[-1])
        shape = self.shape(inner)
        if any(isinstance(item, Mark) for item in metadata):
            raise TypeError(f"a mark on {shape.name} is inside another type: put `Annotated` around the whole type")
        if any(isinstance(item, _SERIALIZERS) for item in metadata):
            return _opaque(annotation, shape)
        if any(isinstance(item, KeepsZone) for item in metadata):
            return Shape(annotation, "ZonedDatetime", "ZonedDatetime")
        if isinstance(shape, Record) and _is_rewritten(annotation, shape, metadata):
            return _opaque(annotation, shape, SerializedModel)
        if type(shape) is Shape:
            return Shape(annotation, shape.kind, shape.name)
        return Wrapper(annotation, "alias", shape.name, [shape])

    def _wrapper(self, annotation: Any, kind: str, inner: object) -> Shape:
        wrapper = Wrapper(annotation, kind, annotation.__name__)
        self._named.append(wrapper)
        wrapper.parts.append(self.shape(inner))
        return wrapper

    def _class(self, annotation: Any, cls: Any) -> Shape:
        name = cls.__name__
        if issubclass(cls, enum.Enum):
            return Choice(annotation, "union", name, (_constant(variant.value) for variant in cls))
        if issubclass(cls, SECRETS):
            return Secret(annotation, name, name)
        if issubclass(cls, BaseModel):
            cls.model_rebuild()
        if issubclass(cls, RootModel):
            root = cls.model_fields["root"]
            return self._wrapper(annotation, "root", annotated(root.annotation, *root.metadata))
        if (infos := _fields(annotation, cls)) is not None:
            record = self.record(annotation, cls, infos)
            if _decorators(cls, "model_serializers"):
                self._named.remove(record)
                return _opaque(annotation, record, SerializedModel)
            if not _is_rewritten(annotation, record, [cls]):
                return record
            rewritten = self._named[self._named.index(record)] = _opaque(annotation, record, SerializedModel)
            return rewritten
        if issubclass(cls, tuple) and hasattr(cls, "_fields"):
            items, hints = Items(annotation, "tuple", name), _hints(annotation, cls)
            self._named.append(items)
            items.parts.extend(self.shape(hints.get(field, Any)) for field in cls._fields)
            return items
        if issubclass(cls, abc.Collection) and not issubclass(cls, str | bytes | bytearray):
            return self._container(annotation, cls)
        return Shape(annotation, name, name)

    def _container(self, annotation: object, cls: type) -> Shape:
        arguments = list(get_args(annotation))
        if issubclass(cls, abc.Mapping):
            kind, arguments = "dict", [*arguments, Any, Any][:2]
        elif cls is tuple and arguments and arguments[-1] is not ...:
            kind = "tuple"
        else:
            kind, arguments = "set" if issubclass(cls, abc.Set) else "list", [*arguments, Any][:1]
        parts = [self.shape(argument) for argument in arguments]
        return Items(annotation, kind, f"{kind}[{', '.join(part.name for part in parts)}]", parts)


def annotated(annotation: object, *metadata: object) -> Any:
    """Like `Annotated`, but the metadata may be empty."""
    return Annotated[annotation, *metadata] if metadata else annotation


def claim_names(taken: dict[str, str], owner: str, name: str, former: abc.Iterable[str]) -> None:
    """Refuses an item that shares a present or former name with another one."""
    for one in (name, *former):
        if taken.setdefault(one, name) != name:
            raise TypeError(f"{owner}.{taken[one]} and {owner}.{name} both use the name {one!r}: rename the newer one")


def _accepts(new: Shape, old: Shape) -> bool:
    """Whether a type may read the JSON of another one without a conversion."""
    before, after = ({part.kind for part in shape.reachable()} for shape in (old, new))
    if any("ZonedDatetime" in a - b and (b - a) & _TIMES for a, b in ((before, after), (after, before))):
        return False
    constants = (from_json(option.name) for option in old.options() if option.kind == "constant")
    return old.json_kinds <= new.json_kinds and all(map(new.resembles, constants))


def _is_rewritten(annotation: Any, record: Record, owners: abc.Iterable[object]) -> bool:
    """Whether a `__get_pydantic_core_schema__` replaces the JSON of a class, as that of `Failure` does.

    Marks show that the JSON still has the fields of the class.
    """
    hooks = (getattr(owner, "__get_pydantic_core_schema__", None) for owner in owners)
    if all(hook is None or hook.__module__ == BaseModel.__module__ for hook in hooks):
        return False
    try:
        return not any(one.marks for one in record.all_members()) and has_own_json(pydantic.TypeAdapter(annotation))
    except pydantic.PydanticUserError:
        return False  # The type needs the settings of the model around it.


def _constant(value: object) -> Shape:
    return Shape(Literal[value], "constant", to_json(value).decode())


def _opaque(annotation: object, inner: Shape, cls: type[Opaque] = Opaque) -> Shape:
    if any(member.marks for member in inner.all_members()):
        raise TypeError(f"{inner.name} has marks inside its own serializer: use `Changed` on the field that holds it")
    return cls(annotation, inner.kind, inner.name, [inner])


def _decorators(cls: object, kind: str) -> list[Any]:
    return [one.info for one in getattr(getattr(cls, "__pydantic_decorators__", None), kind, {}).values()]


def _fields(annotation: object, cls: Any) -> dict[str, FieldInfo] | None:
    if issubclass(cls, BaseModel):
        return dict(cls.model_fields)
    if is_typeddict(cls):
        return {name: FieldInfo.from_annotation(hint) for name, hint in _hints(annotation, cls).items()}
    if not dataclasses.is_dataclass(cls):
        return None
    hints = _hints(annotation, cls)
    return {one.name: FieldInfo.from_annotated_attribute(hints[one.name], one) for one in dataclasses.fields(cls)}


def _hints(annotation: object, cls: Any) -> dict[str, Any]:
    inner_classes = {name: value for name, value in vars(cls).items() if isinstance(value, type)}
    variables = {name: each for base in reversed(cls.__mro__) for name, each in type_parameters(base).items()}
    hints = get_type_hints(cls, localns={cls.__name__: cls, **variables, **inner_classes}, include_extras=True)
    return {name: _substitute(hint, annotation) for name, hint in hints.items()}


def _substitute(hint: Any, generic: object) -> Any:
    """Replaces the type variables in `hint` with the arguments of `generic`, such as `Box[int]`."""
    given = arguments_of(generic)
    if isinstance(hint, TypeVar):
        return given.get(hint, hint)
    variables = getattr(hint, "__parameters__", ()) if given and get_origin(hint) else ()
    return hint[tuple(given.get(variable, variable) for variable in variables)] if variables else hint
