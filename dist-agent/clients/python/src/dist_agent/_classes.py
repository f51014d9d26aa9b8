"""Lets a class of agents stand for its name. Only a call that passes a class or its method imports pydantic.

The client never imports `dist_agent.app`. Each class of agents brings the code for its types, as `_agent_types`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from ._find import Module, Search
from ._requests import Request


class MethodCall(Protocol):
    """A method of an agent's class, with its encoded arguments."""

    cls: type
    module: str
    is_query: bool
    body: bytes

    def check_module(self, module: str) -> None: ...
    def request_for(self, path: str, key: str | None, keep: float | None, max_age: float | None) -> Request[Any]: ...


class Types(Protocol):
    """The code that gives requests the types of an agent's class."""

    def name_of(self, cls: type, /) -> str: ...
    def call_of(self, method: Any, args: Sequence[object], kwargs: Mapping[str, object], /) -> MethodCall: ...
    def search_of(self, quota: str, module: Module, index: str, options: dict[str, Any], model: Any, /) -> Search: ...


def name_of(module: str | type) -> str:
    """Returns the name of a module."""
    return _types_of_class(module).name_of(module) if isinstance(module, type) else module


def call_of(method: object, args: Sequence[object], kwargs: Mapping[str, object]) -> MethodCall:
    """Checks and encodes the arguments for a method of an agent's class."""
    return _types_of_method(method).call_of(method, args, kwargs)


def search_of(
    quota: str, module: Module, index: str, given: Mapping[str, Any], fields: Sequence[str] | type | None = None
) -> Search:
    """Returns the search that the arguments of `find` describe."""
    types = _types_of_method(given["query"]) if callable(given.get("query")) else None
    if callable(module):
        types = _types_of_class(module) if isinstance(module, type) else _types_of_method(module)
    options, model = dict(given) if fields is None else {**given, "fields": fields}, None
    if isinstance(fields, type):
        from ._models import ModelSearch, model_of

        options["fields"], model = model_of(fields)
        if types is None:
            return ModelSearch((quota, str(module), index), options, model)
    if types is None:
        return Search((quota, str(module), index), options)
    return types.search_of(quota, module, index, options, model)


def _types_of_class(cls: type) -> Types:
    types: Types | None = getattr(cls, "_agent_types", None)
    if types is None:
        raise TypeError(f"{cls!r} is no class of agents: pass a subclass of `Agent`, or the name of a module")
    return types


def _types_of_method(function: object) -> Types:
    cls, _ = getattr(function, "_agent_method", (None, ""))
    if cls is None:
        raise TypeError(f"{function!r} is no public method of an agent's class: pass, for example, `Ticket.close`")
    return _types_of_class(cls)
