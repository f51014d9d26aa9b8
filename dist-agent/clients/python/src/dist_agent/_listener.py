"""The iterators over an agent's messages."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import AsyncGenerator, Callable, Generator
from typing import Generic, Self

import anyio

from ._requests import Message, Missed, Ready, V


class Stop:
    """Lets one thread end a stream for which another thread is waiting."""

    def __init__(self) -> None:
        self.requested = threading.Event()
        self.connection: socket.socket | None = None
        """The socket of the current stream, if there is one."""

    def interrupt(self) -> None:
        """Wakes the thread that is reading from the socket. Closing the socket would not wake that thread."""
        if (connection := self.connection) is not None:
            with contextlib.suppress(OSError):
                # Bypass `SSLSocket.shutdown`, which discards the TLS state that the other thread is using.
                socket.socket.shutdown(connection, socket.SHUT_RDWR)


class Listener(Generic[V]):
    """An iterator over an agent's messages. Call `close` when you are done, or use it in a `with` statement."""

    position: str
    """The position after the last item that you have received. Before the first item, it is the position at which the
    listener has begun. Pass it to `listen` to continue there, even in another process."""

    def __init__(self, events: Generator[Ready | Message | Missed], stop: Stop) -> None:
        self._events, self._stop = events, stop
        self.position = next(events).position

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Message[V] | Missed:
        try:
            for event in self._events:
                if self._stop.requested.is_set():
                    break
                self.position = event.position
                if not isinstance(event, Ready):
                    return event
        except Exception:
            if not self._stop.requested.is_set():
                raise
        self.close()
        raise StopIteration

    def close(self) -> None:
        """Closes the connection, and ends the iteration, even if another thread is waiting for the next item."""
        self._stop.requested.set()
        try:
            self._events.close()
        except ValueError:
            # The generator is running. It closes the connection itself when it wakes up.
            self._stop.interrupt()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncListener(Generic[V]):
    """An async iterator over an agent's messages. Call `aclose` when you are done, or use it with `async with`.

    If you cancel the wait for an item, for instance with a timeout, the connection is closed. If you then ask for the
    next item, the listener reconnects at its position.
    """

    position: str
    """The position after the last item that you have received. Before the first item, it is the position at which the
    listener has begun. Pass it to `listen` to continue there, even in another process."""

    def __init__(self, connect: Callable[[str | None], AsyncGenerator[Ready | Message | Missed]]) -> None:
        self._connect = connect
        self._is_closed = False
        self._waiting: anyio.CancelScope | None = None

    async def _begin(self, after: str | None) -> Self:
        self._events = self._connect(after)
        self.position = (await anext(self._events)).position
        return self

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Message[V] | Missed:
        if self._waiting is not None:
            raise RuntimeError("another task is waiting for this listener's next item: call `listen` once in each task")
        if self._is_closed:
            raise StopAsyncIteration
        with anyio.CancelScope() as self._waiting:
            try:
                async for event in self._events:
                    if self._is_closed:
                        break
                    self.position = event.position
                    if not isinstance(event, Ready):
                        return event
            except anyio.get_cancelled_exc_class():
                # The cancellation has ended the generator. The new generator connects only when it is used.
                self._events = self._connect(self.position)
                raise
            finally:
                self._waiting = None
        await self.aclose()
        raise StopAsyncIteration

    async def aclose(self) -> None:
        """Closes the connection, and ends the iteration, even if another task is waiting for the next item."""
        self._is_closed = True
        if self._waiting is not None:
            self._waiting.cancel()
        else:
            with anyio.CancelScope(shield=True):
                await self._events.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()
