"""Connects the real client to the node of a task, through the task's pipe."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any, NoReturn

from .._async import AsyncClient
from .._cluster import ProcessState, Sending
from .._connections import AsyncConnections
from .._core import Answer, Lost, Send
from .._requests import Request

Exchange = Callable[[Callable[[], dict[str, object]], bytes], Awaitable[Answer | Lost]]
"""Waits for a turn, and then sends the head that the function returns, with a body."""

MAX_REQUEST_BYTES = 4 << 20
"""This is more than the node accepts, so that it gives its own error for all but huge requests."""

_UNUSED_NODE = "http://node.invalid"

_SHARED: ProcessState[dict[object, AsyncConnections]] = ProcessState({})
"""All tasks take their generated keys from here, because an agent remembers only a limited number of clients."""


class TaskClient(AsyncClient):
    """The client of one attempt of a task."""

    def __init__(self, exchange: Exchange) -> None:
        super().__init__(_UNUSED_NODE)
        self._latest = _SHARED
        self._pipe = _Pipe(self, exchange)

    def keyspace(self, keyspace: str) -> NoReturn:
        raise NotImplementedError(f"`task.cluster` reaches only agents: for {keyspace!r}, create an `AsyncClient`")

    async def _connections(self) -> AsyncConnections:
        if asyncio.get_running_loop() is not self._pipe._loop:
            raise RuntimeError("`task.cluster` was used in another event loop: await it in the task itself")
        return self._pipe

    def _stream(self, request: Request[None], *_args: object, **_kwargs: object) -> AsyncGenerator[Any]:
        raise NotImplementedError(
            "`task.cluster` has no `watch`, `until` or `listen`: query the agent, or let it call the task's agent"
        )


class _Pipe(AsyncConnections):
    """Keeps the gate of a node, which merges concurrent commands."""

    def __init__(self, cluster: TaskClient, exchange: Exchange) -> None:
        super().__init__(cluster, asyncio.get_running_loop())
        self._exchange = exchange

    async def _send(self, sending: Sending[Any], send: Send) -> Answer | Lost:
        request, end, was_sent = sending.request, time.monotonic() + send.timeout, False
        if len(body := request.body or b"") > MAX_REQUEST_BYTES:
            reason = f"the request has {len(body)} bytes, which is more than a node accepts: send less"
            return Lost(reason, was_sent=False, is_permanent=True)

        def head() -> dict[str, object]:
            nonlocal was_sent
            was_sent = True
            headers = self._cluster._own_headers(sending, Send(send.node, 0, max(0, end - time.monotonic())))
            return {"method": request.method, "path": request.path, "headers": headers}

        try:
            async with asyncio.timeout(send.timeout):
                # In JSON, a line break can only be spacing.
                return await self._exchange(head, body.replace(b"\n", b" "))
        except TimeoutError:
            return Lost("the node has not answered in time", was_sent=was_sent)
