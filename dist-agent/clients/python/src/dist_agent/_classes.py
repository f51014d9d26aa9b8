"""Lets a class of agents stand for its name. Only a call that passes a class or its method imports pydantic."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from ._find import Module, Search

if TYPE_CHECKING:
    from .app._typed import Fix, TypedCall


def name_of(module: str | type) -> str:
    """Returns the name of a module."""
    if not isinstance(module, type):
        return module
    from .app._typed import definition

    return definition(module).name


def search_of(
    quota: str, module: Module, index: str, options: Mapping[str, Any], fields: Sequence[str] | type | None = None
) -> Search:
    """Returns the search that the arguments of `find` describe."""
    if callable(module) or callable(fields) or callable(options.get("query")):
        from .app._typed import TypedSearch

        return TypedSearch.of(quota, module, index, options, fields)
    return Search((quota, module, index), options if fields is None else {**options, "fields": fields})


def call_of(method: object, args: Sequence[object], kwargs: Mapping[str, object]) -> TypedCall:
    """Checks and encodes the arguments for a method of an agent's class."""
    from .app._typed import TypedCall

    return TypedCall(method, args, kwargs)


def fix_of(quota: str, method: object, arguments: Mapping[str, object], key: str, keep: float | None) -> Fix:
    """Returns the state of one `call_all`."""
    from .app._typed import Fix

    return Fix(quota, call_of(method, (), arguments), key, keep)
