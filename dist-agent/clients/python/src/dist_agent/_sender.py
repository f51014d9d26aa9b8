"""Sends a request, and retries it until its call ends. The clients and their budgets are built on this."""

from __future__ import annotations

import time
from typing import Any, TypeVar

import anyio
from anyio.lowlevel import current_token

from ._cluster import Cluster, Sending
from ._connections import AsyncConnections, Connections
from ._core import Send, Step
from ._requests import Request

T = TypeVar("T")


class Sender(Cluster[Connections]):
    """The part of the blocking client that sends requests."""

    def _connect(self) -> Connections:
        return Connections(self)

    def _open(self) -> Connections:
        """Returns the connections for a new call."""
        connections = self._own.connections
        if connections.is_closed:
            raise RuntimeError("the client is closed: create a new client")
        return connections

    def _run(self, request: Request[T], timeout: float | None) -> T:
        return self._run_again(self._begin(request, timeout), timeout)

    def _begin(self, request: Request[T], timeout: float | None) -> Sending[T]:
        self._open()
        return self._prepare(request, timeout)

    def _run_again(self, sending: Sending[T], timeout: float | None) -> T:
        if sending.answer is not None:
            return sending.read(sending.answer)
        if sending.refusal is not None:
            raise sending.refusal
        connections = self._own.connections
        try:
            call = self._call(sending, timeout)
            step: Step = call.begin(time.monotonic())
            while isinstance(step, Send):
                if step.pause:
                    time.sleep(step.pause)
                got = connections.attempt(sending, step, call.deadline)
                step = call.after(time.monotonic(), got)
        except BaseException:
            if sending.serial is not None:
                sending.serial.interrupt()
            raise
        return self._settle(sending, call, step, lambda timeout: self._run_again(sending, timeout))


class AsyncSender(Cluster[dict[object, AsyncConnections]]):
    """The part of the async client that sends requests."""

    def _connect(self) -> dict[object, AsyncConnections]:
        return {}

    async def _open(self) -> AsyncConnections:
        """Returns the connections for a new call."""
        connections = await self._connections()
        if connections.is_closed:
            raise RuntimeError("the client is closed: create a new client")
        return connections

    async def _connections(self) -> AsyncConnections:
        """Returns the connections of the current event loop, and creates them on first use."""
        token: Any = current_token()
        # In anyio 4.10 and older, the token is the loop itself.
        loop = getattr(token, "native_token", token)
        loops = self._own.connections
        if (found := loops.get(loop)) is None:
            for other, connections in list(loops.items()):
                if connections.are_closed():
                    loops.pop(other, None)
            found = loops[loop] = AsyncConnections(self, loop)
            await found.open()
        return found

    async def _run(self, request: Request[T], timeout: float | None) -> T:
        return await self._run_again(await self._begin(request, timeout), timeout)

    async def _begin(self, request: Request[T], timeout: float | None) -> Sending[T]:
        await self._open()
        return self._prepare(request, timeout)

    async def _run_again(self, sending: Sending[T], timeout: float | None) -> T:
        if sending.answer is not None:
            return sending.read(sending.answer)
        if sending.refusal is not None:
            raise sending.refusal
        connections = await self._connections()
        try:
            call = self._call(sending, timeout)
            step: Step = call.begin(time.monotonic())
            while isinstance(step, Send):
                if step.pause:
                    await anyio.sleep(step.pause)
                got = await connections.attempt(sending, step, call.deadline)
                step = call.after(time.monotonic(), got)
        except BaseException:
            if sending.serial is not None:
                sending.serial.interrupt()
            raise
        return self._settle(sending, call, step, lambda timeout: self._run_again(sending, timeout))
