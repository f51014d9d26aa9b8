"""Reads annotations alike in all versions of Python, and fills in their type variables."""

import inspect
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from types import CellType, FunctionType, ModuleType, SimpleNamespace, UnionType
from typing import Annotated, Any, Literal, TypeVar, Union, get_args, get_origin, get_type_hints

from pydantic import PydanticUserError, TypeAdapter

from ._unfit import tolerant

if sys.version_info >= (3, 14):
    from annotationlib import Format

TypeArguments = Mapping[Any, Any]
"""The type that each type variable stands for."""


class Scope:
    """The meaning of the annotations that one class of an agent has written. That class may be a generic base."""

    def __init__(self, names: Mapping[str, Any], arguments: TypeArguments) -> None:
        self._names, self._arguments = dict(names), arguments

    def hints(self, item: Any) -> dict[str, Any]:
        """Returns the annotations of a function, or those of a class without its bases."""
        annotations, names = _annotations(item), self._names | type_parameters(item)
        if isinstance(item, type):
            alone = type(item.__name__, (), {"__annotations__": annotations, "__module__": item.__module__})
            return get_type_hints(alone, localns=names, include_extras=True)
        module = getattr(inspect.unwrap(item), "__globals__", {})
        return get_type_hints(SimpleNamespace(__annotations__=annotations), module, names, include_extras=True)

    def fill(self, hint: Any) -> Any:
        """Replaces the type variables. A hint without any is returned as the same object."""
        return _filled(hint, self._arguments)

    def fill_tolerantly(self, hint: Any) -> Any:
        """Like `fill`, but the type arguments also accept unfit values."""
        return _filled(hint, {name: tolerant(each) for name, each in self._arguments.items()})


MODULE_SCOPE = Scope({}, {})
"""The scope of a function outside any class."""


def scopes_of(cls: type) -> dict[type, Scope]:
    """Returns the scopes of a class and of its bases, in the order in which Python looks up attributes."""
    names: dict[str, Any] = {}
    for base in reversed(cls.__mro__):
        names |= vars(base).get("_agent_scope", {})
        # A method named `list` must not hide that type.
        names |= {name: value for name, value in vars(base).items() if name[0].isupper()}
    arguments: dict[Any, TypeArguments] = {}
    for base in cls.__mro__:
        for generic in vars(base).get("__orig_bases__", ()):
            given = {}
            for variable, hint in arguments_of(generic).items():
                # An argument that only type checkers can use leaves its variable as `Any`.
                with suppress(NameError, TypeError, PydanticUserError):
                    holder = type(base.__name__, (), {"__annotations__": {"hint": hint}, "__module__": base.__module__})
                    scope = Scope(names | type_parameters(base), arguments.get(base, {}))
                    argument = scope.fill(scope.hints(holder)["hint"])
                    TypeAdapter(argument)
                    given[variable] = argument
            arguments.setdefault(get_origin(generic), given)
    return {base: Scope(names | type_parameters(base), arguments.get(base, {})) for base in cls.__mro__}


def type_parameters(item: object) -> dict[str, Any]:
    """Returns the `T` of `class Box[T]` by its name. Before 3.12.4, postponed annotations do not find it."""
    return {each.__name__: each for each in getattr(item, "__type_params__", ())}


def arguments_of(generic: object) -> TypeArguments:
    """Returns `{T: int}` for `Box[int]`."""
    return dict(zip(getattr(get_origin(generic), "__parameters__", ()), get_args(generic), strict=False))


def parameters_of(function: Callable[..., object]) -> list[inspect.Parameter]:
    """Returns the parameters of a function, without evaluating their annotations."""
    if sys.version_info >= (3, 14):
        return list(inspect.signature(function, annotation_format=Format.STRING).parameters.values())
    return list(inspect.signature(function).parameters.values())


def without_aliases(hint: Any, enclosing: tuple[object, ...] = ()) -> Any:
    """Replaces each `type` alias with its value: `Pair[int]` becomes `tuple[int, int]`. A recursive use stays."""
    hint = _with_parts(hint, lambda part: without_aliases(part, enclosing))
    alias = get_origin(hint) or hint
    if not hasattr(alias, "__value__") or alias in enclosing:
        return hint
    return without_aliases(_filled(alias.__value__, arguments_of(hint)), (*enclosing, alias))


def unaliased(hint: Any, fill: Callable[[Scope, Any], Any] = Scope.fill) -> Any:
    """Like `without_aliases`, but only for the outermost type."""
    if get_origin(hint) is Annotated:
        return _with_parts(hint, lambda part: unaliased(part, fill))
    return unaliased(fill(Scope({}, arguments_of(hint)), hint.__value__), fill) if hasattr(hint, "__value__") else hint


def _filled(hint: Any, arguments: TypeArguments) -> Any:
    if not arguments:
        return hint
    if isinstance(hint, TypeVar):
        return arguments.get(hint, hint)
    # For a pydantic model, `Box[T]` is a class.
    if get_origin(hint) is None and (variables := getattr(hint, "__pydantic_generic_metadata__", {}).get("parameters")):
        return hint[tuple(arguments.get(each, each) for each in variables)]
    return _with_parts(hint, lambda part: _filled(part, arguments))


def _with_parts(hint: Any, change: Callable[[Any], Any]) -> Any:
    origin: Any = get_origin(hint)
    if origin in (None, Literal):
        return hint
    old = get_args(hint)
    new = (change(old[0]), *old[1:]) if origin is Annotated else tuple(map(change, old))
    if all(one is other for one, other in zip(old, new, strict=True)):
        return hint
    generic: Any = Union if origin is UnionType else origin
    return generic[new if len(new) > 1 else new[0]]


def _annotations(item: Any) -> dict[str, Any]:
    """From 3.14 on, Python evaluates annotations in the finished class, where a method `list` hides that type. So run
    their code with a copy of the class's names that omits such attributes."""
    if sys.version_info >= (3, 14) and isinstance(annotate := getattr(item, "__annotate__", None), FunctionType):
        cells = dict(zip(annotate.__code__.co_freevars, annotate.__closure__ or (), strict=True))
        if "__classdict__" in cells:
            outer, inner = annotate.__builtins__ | annotate.__globals__, cells["__classdict__"].cell_contents
            visible = {name: each for name, each in inner.items() if _is_type(each) or not _is_type(outer.get(name))}
            cells["__classdict__"] = CellType(visible)
            again = FunctionType(annotate.__code__, annotate.__globals__, closure=tuple(cells.values()))
            return dict(again(Format.VALUE))
    return inspect.get_annotations(item)


def _is_type(value: object) -> bool:
    """A module counts, too, because of annotations such as `datetime.date`."""
    return isinstance(value, type | ModuleType) or get_origin(value) is not None or type(value).__module__ == "typing"
