"""The connections of a client, and the loops that send its attempts through the gates of the nodes."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any
from weakref import WeakSet

import anyio

from ._cluster import CLOSED, Cluster, Sending, lost, too_large
from ._core import Answer, Lost, Send
from ._gate import Flight, Gate, Ticket
from ._hold import BACKGROUND_TIMEOUT, CLEANUP_TIMEOUT
from ._network import AsyncNetwork, AsyncTransport, Network, Transport
from ._pool import AsyncPool, Losses, Pool


class Connections:
    """The connections of a blocking client. Any number of threads can share them."""

    def __init__(self, cluster: Cluster[Any]) -> None:
        self._cluster = cluster
        self.is_closed = False
        self._network, losses = Network(), Losses()
        self._pools = [Pool(origin, cluster._tls, self._network, losses) for origin in cluster._origins]
        self._streams: WeakSet[Transport] = WeakSet()
        self._streams_lock = threading.RLock()
        self._gates = [Gate(cluster._first) for _ in cluster._nodes]
        self._lock = threading.Lock()
        self._threads: set[int] = set()
        """The threads that are in `attempt`."""

    def attempt(self, sending: Sending[Any], send: Send, deadline: float) -> Answer | Lost:
        """Waits for the turn of an attempt, and returns its result."""
        if refusal := too_large(sending.request):
            return refusal
        thread = threading.get_ident()
        if thread in self._threads:
            # A finalizer or a signal handler has interrupted this thread's attempt, which may hold the lock.
            sending.attempts += 1
            return self._send(sending, send)
        gate, ticket = self._gates[send.node], Ticket(sending, send, deadline, time.monotonic())
        woken = threading.Condition(self._lock)
        ticket.wake = woken.notify
        try:
            self._threads.add(thread)
            with woken:
                gate.enter(ticket, time.monotonic())
            while ticket.result is None:
                with woken:
                    while ticket.is_waiting:
                        woken.wait(ticket.check_at - time.monotonic())
                        gate.check(ticket, time.monotonic())
                if (flight := ticket.to_send) is not None:
                    got = self._send(*flight.request(time.monotonic()))
                    with woken:
                        gate.land(flight, got, time.monotonic())
            return ticket.result
        finally:
            with woken:
                gate.leave(ticket, time.monotonic())
            self._threads.discard(thread)

    def for_stream(self) -> Transport:
        """Returns a transport for one stream, which is closed with these connections at the latest."""
        stream = Transport(self._cluster._tls.context(), self._network)
        with self._streams_lock:
            self._streams.add(stream)
        return stream

    def close(self) -> None:
        self.is_closed = True
        with self._streams_lock:
            streams = list(self._streams)
        for stream in streams:
            stream.close()
        for pool in self._pools:
            pool.close()

    def _send(self, sending: Sending[Any], send: Send) -> Answer | Lost:
        if self.is_closed:
            return CLOSED
        request = self._cluster._encode(sending, send)
        try:
            return self._pools[send.node].send(request, send.timeout)
        except Exception as error:
            return lost(error)


class AsyncConnections:
    """The connections of one event loop. A loop cannot use the connections of another loop."""

    def __init__(self, cluster: Cluster[Any], loop: object) -> None:
        self._cluster, self._loop = cluster, loop
        self.is_closed = False
        self._network, losses = AsyncNetwork(), Losses()
        self._pools = [AsyncPool(origin, cluster._tls, self._network, losses) for origin in cluster._origins]
        self._streams: WeakSet[AsyncTransport] = WeakSet()
        self._gates = [Gate(cluster._first, self._start_batch) for _ in cluster._nodes]
        self._batches: set[asyncio.Future[None]] = set()
        self._cleanups: set[asyncio.Future[None]] = set()
        self._end = self._close_at_end()

    async def open(self) -> None:
        """Starts the async generator that closes the connections when the event loop shuts down."""
        await anext(self._end)

    def are_closed(self) -> bool:
        """Whether the connections or their loop are closed. The loop is checked, too, because some programs close a
        loop without finalizing its async generators."""
        return self.is_closed or self._is_loop_closed()

    async def attempt(self, sending: Sending[Any], send: Send, deadline: float) -> Answer | Lost:
        """Waits for the turn of an attempt, and returns its result."""
        if refusal := too_large(sending.request):
            return refusal
        gate, ticket = self._gates[send.node], Ticket(sending, send, deadline, time.monotonic())
        try:
            gate.enter(ticket, time.monotonic())
            while ticket.result is None:
                if (flight := ticket.to_send) is not None:
                    got = await self._send(*flight.request(time.monotonic()))
                    gate.land(flight, got, time.monotonic())
                else:
                    await self._wait(ticket)
                    gate.check(ticket, time.monotonic())
            return ticket.result
        finally:
            if ticket.result is None and not self._is_loop_closed():
                gate.leave(ticket, time.monotonic())

    async def clean_up(self, cleanup: Callable[[float], Awaitable[None]]) -> None:
        """Runs the cleanup of a cancelled call, and passes it the timeout for each request. With asyncio, the cleanup
        runs in the background. With trio, no task may outlive its parent, so the caller waits."""
        if isinstance(self._loop, asyncio.AbstractEventLoop):
            _keep(asyncio.ensure_future(cleanup(BACKGROUND_TIMEOUT)), self._cleanups)
        else:
            with anyio.CancelScope(shield=True):
                await cleanup(CLEANUP_TIMEOUT / 2)

    async def close(self) -> None:
        """Waits up to `CLEANUP_TIMEOUT` for the cleanups in the background, and closes the connections."""
        try:
            if self._cleanups:
                with anyio.CancelScope(shield=True):
                    await asyncio.wait(self._cleanups, timeout=CLEANUP_TIMEOUT)
        finally:
            for task in self._cleanups | self._batches:
                task.cancel()
            self.is_closed = True
            for stream in list(self._streams):
                await stream.aclose()
            for pool in self._pools:
                await pool.close()

    def for_stream(self) -> AsyncTransport:
        """Returns a transport for one stream, which is closed with these connections at the latest."""
        self._streams.add(stream := AsyncTransport(self._cluster._tls.context(), self._network))
        return stream

    def _is_loop_closed(self) -> bool:
        return isinstance(self._loop, asyncio.AbstractEventLoop) and self._loop.is_closed()

    async def _wait(self, ticket: Ticket) -> None:
        """Waits until the ticket is woken, or until its `check_at`."""
        seconds = ticket.check_at - time.monotonic()
        if isinstance(self._loop, asyncio.AbstractEventLoop):
            # This takes much less CPU time than a cancel scope of anyio.
            event = asyncio.Event()
            ticket.wake, timer = event.set, self._loop.call_later(seconds, event.set)
            try:
                await event.wait()
            finally:
                timer.cancel()
        else:
            woken = anyio.Event()
            ticket.wake = woken.set
            with anyio.move_on_after(max(0, seconds)):
                await woken.wait()

    def _start_batch(self, flight: Flight) -> None:
        """Sends a batch in a task of its own, so that a cancelled call does not abort the request of the others."""
        gate, got = self._gates[flight.tickets[0].send.node], None

        async def send() -> None:
            nonlocal got
            got = await self._send(*flight.request(time.monotonic()))

        def land(_: object = None) -> None:
            gate.land(flight, got, time.monotonic())

        async def send_and_land() -> None:
            try:
                await send()
            finally:
                land()

        if isinstance(self._loop, asyncio.AbstractEventLoop):
            # Unlike `create_task`, this constructor ignores an eager task factory, so the gate is never reentered.
            task = asyncio.Task(send(), loop=self._loop)
            # A callback runs even if the task is cancelled before its first step.
            task.add_done_callback(land)
            _keep(task, self._batches)
        else:
            from trio.lowlevel import spawn_system_task

            spawn_system_task(send_and_land)

    async def _send(self, sending: Sending[Any], send: Send) -> Answer | Lost:
        if self.is_closed:
            return CLOSED
        request = self._cluster._encode(sending, send)
        try:
            return await self._pools[send.node].send(request, send.timeout)
        except Exception as error:
            return lost(error)

    async def _close_at_end(self) -> AsyncGenerator[None]:
        # An event loop finalizes its remaining async generators when it shuts down, which runs this `finally`.
        # Otherwise, a program that starts a new loop for each task would soon have too many open sockets.
        try:
            yield
        finally:
            await self.close()


def _keep(task: asyncio.Future[None], tasks: set[asyncio.Future[None]]) -> None:
    """Keeps a task in a set until it ends. The event loop itself has only a weak reference to the task."""
    tasks.add(task)
    task.add_done_callback(tasks.discard)
