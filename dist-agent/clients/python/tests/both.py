"""Lets one `async` test run with `Client` and with `AsyncClient`."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import AsyncIterator
from typing import Any

import pytest
from servers import Asked, Servers

from dist_agent import AsyncClient, Client

BOTH = [
    pytest.mark.anyio,
    pytest.mark.parametrize("anyio_backend", ["asyncio"]),
    pytest.mark.parametrize("kind", [Client, AsyncClient]),
]
"""The marks that run a test once for each class of client. The test gets the class as `kind`."""

UNKNOWN: list[Any] = ["break", [429, "overloaded", 60_000]]
"""The responses that make a write to a single node fail immediately with `UnknownOutcome`."""


async def done(result: Any) -> Any:
    """Returns the result of a call, and awaits it if necessary."""
    return await result if inspect.isawaitable(result) else result


@contextlib.asynccontextmanager
async def entered(manager: Any) -> AsyncIterator[Any]:
    """Enters a context manager with `async with` or with `with`, whichever the manager supports."""
    if hasattr(manager, "__aenter__"):
        async with manager as value:
            yield value
    else:
        with manager as value:
            yield value


@contextlib.asynccontextmanager
async def connected(kind: Any, answers: list[Any]) -> AsyncIterator[tuple[Any, list[Asked]]]:
    """Yields a client of one fake node, and the list of the requests that arrive."""
    with Servers(answers, [1, 2]) as servers:
        async with entered(kind(servers.addresses[0])) as client:
            yield client, servers.asked
