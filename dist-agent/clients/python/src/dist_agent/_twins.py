"""Derives the async client's methods from those of the blocking client, with their signatures and their docs.

A method can be shared if its only I/O is its last statement, which returns the result of one of the loops in `_sender`.
On an async client, that loop is a coroutine or an async iterator, so the same body serves both clients.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeAlias, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

# Editors that use Jedi cannot follow a `ParamSpec`. They skip this quoted alias, and read the functions below instead.
# There, `TYPE_CHECKING` leads them to the arguments and the docs of the blocking method.
Method: TypeAlias = "Callable[Concatenate[Any, P], T]"


def awaited(method: Method[P, T]) -> Method[P, Coroutine[Any, Any, T]]:
    """Returns the async form of a method that returns one result."""
    return _twin(method, "async def twin{parameters}: return await _body({arguments})", "{}")


def iterated(method: Method[P, Iterator[T]]) -> Method[P, AsyncIterator[T]]:
    """Returns the async form of a method that returns an iterator."""
    return _twin(method, "def twin{parameters}: return _body({arguments})", "Async{}")


def _twin(method: Method[..., Any], source: str, result: str) -> Method[..., Any]:
    """Compiles a function with the parameters of `method`, so that a wrong argument fails before the `await`."""
    signature, scope = inspect.signature(method), dict[str, Any](_body=method, __name__=__name__)
    bare = [inspect.Parameter(one.name, one.kind) for one in signature.parameters.values()]
    arguments = ", ".join(f"{one}={one}" if one.kind is one.KEYWORD_ONLY else str(one) for one in bare)
    exec(source.format(parameters=inspect.Signature(bare), arguments=arguments), scope)  # noqa: S102
    twin = scope["twin"]
    functools.update_wrapper(twin, method, (*functools.WRAPPER_ASSIGNMENTS, "__defaults__", "__kwdefaults__"))
    twin.__qualname__ = f"Async{method.__qualname__.lstrip('_')}"
    twin.__signature__ = signature.replace(return_annotation=result.format(signature.return_annotation))
    return method if TYPE_CHECKING else twin
