"""The loops that do the I/O of a call: for one request, a batch, pages or a stream.

Each loop exists in a blocking and an async form, with the same name and arguments. The public methods are written once,
and only choose a loop and its requests.
"""

from __future__ import annotations

import math
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Generator, Iterator
from contextlib import aclosing, closing, contextmanager
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import anyio
from anyio.lowlevel import current_token

from ._batch import Batch
from ._cluster import BROKEN, Cluster, Sending, answer_of, is_stream, lost
from ._connections import AsyncConnections, Connections
from ._core import Answer, Lost, Problem, Send, Step
from ._errors import NotHappened
from ._find import MAX_PAGE_ROWS, Search
from ._fix import Fix
from ._listener import Stop
from ._network import AttemptTimeouts
from ._requests import Changes, Events, InvalidEvent, Request, Seen

T = TypeVar("T")

Pages = Callable[[str | None, int | None], Request[tuple[list[T], str | None]]]
"""Builds the request for the page at a cursor, with a limit of rows. Its result has the rows and the next cursor."""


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

    def _run_batch(self, quota: str, commands: list[Request[Any]], timeout: float | None) -> list[Any]:
        connections = self._open()
        with closing(Batch(self, quota, commands, timeout, self._run_again)) as batch:
            while (request := batch.next_request()) is not None:
                sending, send = request
                time.sleep(send.pause)
                batch.after(connections.attempt(sending, send, time.monotonic() + send.timeout))
            return batch.results

    def _rows(
        self, pages: Pages[T], timeout: float | None, cursor: str | None = None, limit: int | None = None
    ) -> Iterator[T]:
        paging = _Paging(pages, cursor, limit)
        while request := paging.next_request():
            yield from paging.after(*self._run(request, timeout))

    def _sum(self, pages: Pages[int], timeout: float | None) -> int:
        return sum(self._rows(pages, timeout))

    def _run_fix(self, fix: Fix, search: Search, timeout: float | None) -> dict[str, Any]:
        fix.begin([row.key for row in self._rows(search.rows, timeout)])
        while commands := fix.next_round():
            fix.after(self._run_batch(fix.quota, commands, timeout))
        return fix.results()

    def _until(self, watch: Request[None], condition: Callable[[Any], object], seconds: float) -> Any:
        seen = None
        with closing(self._stream(watch, Changes(), seconds, time.monotonic() + seconds)) as changes:
            while seen is None or not (seen.active and condition(seen.answer)):
                with _timing_out(seen, seconds):
                    seen = next(changes)
            return seen.answer

    def _stream(
        self,
        request: Request[None],
        events: Events[T],
        timeout: float | None,
        end: float = math.inf,
        stop: Stop | None = None,
    ) -> Generator[T]:
        sending, stop = self._prepare(request, timeout), stop or Stop()
        call = self._call(sending, timeout)
        step: Step = call.begin(time.monotonic())
        while isinstance(step, Send):
            if stop.requested.wait(step.pause):
                return
            sending.request = events.resume(request)
            connections, timeouts, response = self._open(), AttemptTimeouts(step.timeout), None
            transport = connections.for_stream()
            got: Answer | Lost | Problem = Lost("the stream ended", was_sent=True)
            try:
                response = transport.handle_request(self._stream_request(sending, step, timeouts))
                if is_stream(response):
                    stop.connection = response.extensions["network_stream"].get_extra_info("socket")
                    timeouts.wait_for_events(end)
                    events.connect()
                    for chunk in response.iter_raw():
                        found = events.read(chunk)
                        if events.has_begun:
                            call.stream_started(end)
                        yield from found
                else:
                    response.read()
                    got = answer_of(response)
            except BROKEN as error:
                got = lost(error)
            except InvalidEvent as error:
                got = self._not_from_node(sending, call, 200, str(error))
            finally:
                stop.connection = None
                if response is None or response.is_server_error:
                    self._first.after(step.node, may_be_old=False, got=None, now=time.monotonic())
                if response is not None:
                    response.close()
                transport.close()
            step = got if isinstance(got, Problem) else call.after(time.monotonic(), got)
        self._settle(sending, call, step, lambda timeout: self._stream(request, events, timeout, stop=stop))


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

    async def _run_batch(self, quota: str, commands: list[Request[Any]], timeout: float | None) -> list[Any]:
        connections = await self._open()
        with closing(Batch(self, quota, commands, timeout, self._run_again)) as batch:
            while (request := batch.next_request()) is not None:
                sending, send = request
                await anyio.sleep(send.pause)
                batch.after(await connections.attempt(sending, send, time.monotonic() + send.timeout))
            return batch.results

    async def _rows(
        self, pages: Pages[T], timeout: float | None, cursor: str | None = None, limit: int | None = None
    ) -> AsyncIterator[T]:
        paging = _Paging(pages, cursor, limit)
        while request := paging.next_request():
            for row in paging.after(*await self._run(request, timeout)):
                yield row

    async def _sum(self, pages: Pages[int], timeout: float | None) -> int:
        return sum([part async for part in self._rows(pages, timeout)])

    async def _run_fix(self, fix: Fix, search: Search, timeout: float | None) -> dict[str, Any]:
        fix.begin([row.key async for row in self._rows(search.rows, timeout)])
        while commands := fix.next_round():
            fix.after(await self._run_batch(fix.quota, commands, timeout))
        return fix.results()

    async def _until(self, watch: Request[None], condition: Callable[[Any], object], seconds: float) -> Any:
        seen = None
        async with aclosing(self._stream(watch, Changes(), seconds, time.monotonic() + seconds)) as changes:
            while seen is None or not (seen.active and condition(seen.answer)):
                with _timing_out(seen, seconds):
                    seen = await anext(changes)
            return seen.answer

    async def _stream(
        self, request: Request[None], events: Events[T], timeout: float | None, end: float = math.inf
    ) -> AsyncGenerator[T]:
        sending = self._prepare(request, timeout)
        call = self._call(sending, timeout)
        step: Step = call.begin(time.monotonic())
        while isinstance(step, Send):
            await anyio.sleep(step.pause)
            sending.request = events.resume(request)
            connections, timeouts, response = await self._open(), AttemptTimeouts(step.timeout), None
            transport = connections.for_stream()
            got: Answer | Lost | Problem = Lost("the stream ended", was_sent=True)
            try:
                response = await transport.handle_async_request(self._stream_request(sending, step, timeouts))
                if is_stream(response):
                    timeouts.wait_for_events(end)
                    events.connect()
                    async for chunk in response.aiter_raw():
                        found = events.read(chunk)
                        if events.has_begun:
                            call.stream_started(end)
                        for item in found:
                            yield item
                else:
                    await response.aread()
                    got = answer_of(response)
            except BROKEN as error:
                got = lost(error)
            except InvalidEvent as error:
                got = self._not_from_node(sending, call, 200, str(error))
            finally:
                if response is None or response.is_server_error:
                    self._first.after(step.node, may_be_old=False, got=None, now=time.monotonic())
                if response is not None:
                    await response.aclose()
                await transport.aclose()
            step = got if isinstance(got, Problem) else call.after(time.monotonic(), got)
        self._settle(sending, call, step, lambda timeout: self._stream(request, events, timeout))


@dataclass
class _Paging(Generic[T]):
    """Follows the cursors of pages, until the last page or the limit of rows."""

    pages: Pages[T]
    cursor: str | None
    left: int | None

    def next_request(self) -> Request[tuple[list[T], str | None]] | None:
        size = None if self.left is None else min(self.left, MAX_PAGE_ROWS)
        return None if size == 0 else self.pages(self.cursor, size)

    def after(self, rows: list[T], cursor: str | None) -> list[T]:
        self.cursor = cursor
        if cursor is None:
            self.left = 0
        elif self.left is not None:
            self.left -= len(rows)
        return rows


@contextmanager
def _timing_out(last: Seen | None, seconds: float) -> Iterator[None]:
    """Once a watch has had an answer, its `NotHappened` means that the wait has timed out."""
    try:
        yield
    except NotHappened as error:
        if last is None:
            raise
        raise TimeoutError(f"no answer has met the condition within {seconds} s") from error
