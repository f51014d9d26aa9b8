"""Derives the async client's methods from those of the blocking client, with their signatures and their docs.

A method can be shared if its only I/O is its last statement, which returns the result of one of the loops in `_sender`.
On an async client, that loop is a coroutine or an async iterator, so the same body serves both clients.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from types import GenericAlias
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
    twin = _twin(method, "def twin{parameters}: return _body({arguments})", "Async{}")
    # `get_type_hints` looks names up in the blocking method's module, which does not import `AsyncIterator`.
    item = method.__annotations__["return"].removeprefix("Iterator[").removesuffix("]")
    twin.__annotations__ = {**method.__annotations__, "return": GenericAlias(AsyncIterator, item)}
    return twin


def _twin(method: Method[..., Any], source: str, result: str) -> Method[..., Any]:
    """Compiles a function with the parameters of `method`, so that a wrong argument fails before the `await`."""
    signature, scope = inspect.signature(method), dict[str, Any](_body=method, __name__=__name__)
    bare = [inspect.Parameter(one.name, one.kind) for one in signature.parameters.values()]
    arguments = ", ".join(f"{one}={one}" if one.kind is one.KEYWORD_ONLY else str(one) for one in bare)
    exec(source.format(parameters=inspect.Signature(bare), arguments=arguments), scope)  # noqa: S102
    twin = scope["twin"]
    functools.update_wrapper(twin, method, (*functools.WRAPPER_ASSIGNMENTS, "__defaults__", "__kwdefaults__"))
    # The class body that calls `awaited` or `iterated` has the names under which `pickle` finds the twin.
    owner = sys._getframe(2).f_locals
    twin.__module__, twin.__qualname__ = owner["__module__"], f"{owner['__qualname__']}.{method.__name__}"
    twin.__code__ = twin.__code__.replace(
        co_name=twin.__name__, co_qualname=twin.__qualname__, co_filename=f"<{twin.__module__}.{twin.__qualname__}>"
    )
    twin.__signature__ = signature.replace(return_annotation=result.format(signature.return_annotation))
    return method if TYPE_CHECKING else twin
