"""Runs all tasks of a node on one event loop. The node decides about retries and timeouts."""

import asyncio
import faulthandler
import os
import sys
import threading
import traceback
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from pydantic_core import from_json, to_json

from .._core import Answer, Kind, Lost, Problem
from .._errors import DistAgentError, NotHappened, Refusal, Refused, ReplyLost
from .._models import explain
from ._losses import IS_STRICT, strictness
from ._methods import Method
from ._outputs import refusal_json
from ._stored import Writing
from ._task_cluster import TaskClient
from ._tasks import Task
from ._values import AgentId, summary_of, traceback_of

MAX_LINE_BYTES = 32 << 20
MAX_BODY_BYTES = 4 << 20
"""The limit for a result or request. With the other arguments of `then`, a result must fit into one command."""
BLOCKED_WARNING_SECONDS = 2
BLOCKED_EXIT_SECONDS = 60
"""A blocked loop ends the process after this time, so that the node can move the other tasks before they time out."""
WANTED_OPEN_FILES = 65_536
_UNKNOWN_OUTCOMES = ("unknown_outcome", "internal")
_TEMPORARY = ("no_leader", "not_ready", "not_run", "other_version", "overloaded", "quota_limit_reached", "rate_limited")
_ENDED = "the task has ended: await each call of `task.cluster` before the task returns"


def serve_tasks(
    tasks: Iterable[Callable[..., Any]], calls: int, results: int, lenient_modules: Container[str] = ()
) -> None:
    """Serves tasks until the node closes the pipe `calls`."""
    _allow_many_connections()
    asyncio.run(_serve({task.stored_name: task for task in map(Method, tasks)}, calls, results, lenient_modules))


async def _serve(tasks: dict[str, Method], calls: int, results: int, lenient_modules: Container[str]) -> None:
    loop, lines = asyncio.get_running_loop(), asyncio.StreamReader(MAX_LINE_BYTES)
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), os.fdopen(calls, "rb", 0))
    _watch_loop(loop)
    running: dict[int, tuple[_Attempt, asyncio.Task[None]]] = {}

    def start(number: int, head: dict[str, Any], arguments: bytes) -> None:
        attempt = _Attempt(number, results, head["max_requests"])
        # The task copies the current context.
        with strictness(AgentId.parse(head["agent"]).module not in lenient_modules):
            future = loop.create_task(attempt.run(tasks[head["task"]], head, arguments), name=head["task"])
        running[number] = attempt, future
        future.add_done_callback(lambda _: running.pop(number))

    while (line := await lines.readline()).endswith(b"\n"):
        head_json, _, body = line[:-1].partition(b"\t")
        head = from_json(head_json)
        if head["kind"] == "start":
            start(head["number"], head, body)
        elif head["number"] in running:
            attempt, future = running[head["number"]]
            if head["kind"] == "cancel":
                attempt.close()
                future.cancel()
            else:
                attempt.receive(head, body)
    for attempt, _future in running.values():
        attempt.close()


class _Attempt:
    """The messages of one run of a task."""

    def __init__(self, number: int, results: int, max_requests: int) -> None:
        self._number, self._results = number, results
        self._is_closed = False
        # Only a reply frees the turn, even if its request was cancelled. So no request gets the reply to another one.
        self._turn = asyncio.Lock()
        self._reply: asyncio.Future[tuple[dict[str, Any], bytes]] | None = None
        # The same holds for the requests to the HTTP interface, of which several may be open.
        self._http_turns = asyncio.Semaphore(max_requests)
        self._responses: dict[int, asyncio.Future[Answer | Lost]] = {}
        self._last_request = 0

    async def run(self, method: Method, head: dict[str, Any], arguments: bytes) -> None:
        task = Task(head["id"], AgentId.parse(head["agent"]), self._request, partial(TaskClient, self._exchange))
        sending = asyncio.create_task(task._stream.send_all())
        try:
            with Writing({}):
                ending = await _call(method, task, arguments, head.get("takes_result"))
            task._stream.close()
            if not self._is_closed:
                await sending
                self._send(*ending)
        finally:
            sending.cancel()
            self.close()

    def receive(self, head: dict[str, Any], body: bytes) -> None:
        if head.get("kind") == "http":
            self._respond(head["request"], Answer(head["status"], body))
            return
        reply, self._reply = self._reply, None
        if reply is not None:
            if not reply.cancelled():
                reply.set_result((head, body))
            self._turn.release()

    def close(self) -> None:
        """Sends nothing more, and cancels the requests that are still waiting."""
        self._is_closed = True
        if self._reply is not None:
            self._reply.cancel()
            self.receive({}, b"")
        for request in list(self._responses):
            self._respond(request, Lost(_ENDED, was_sent=True))

    async def _exchange(self, head: Callable[[], dict[str, object]], body: bytes) -> Answer | Lost:
        await self._http_turns.acquire()
        try:
            if self._is_closed:
                self._http_turns.release()
                return Lost(_ENDED, was_sent=False, is_permanent=True)
            self._last_request += 1
            self._send(head() | {"kind": "http", "request": self._last_request}, body)
        except BaseException:
            self._http_turns.release()
            raise
        self._responses[self._last_request] = asyncio.get_running_loop().create_future()
        return await self._responses[self._last_request]

    def _respond(self, request: int, result: Answer | Lost) -> None:
        if (response := self._responses.pop(request, None)) is not None:
            if not response.cancelled():
                response.set_result(result)
            self._http_turns.release()

    async def _request(self, kind: str, body: bytes, key: str | None) -> bytes:
        _checked("call", body)
        await self._turn.acquire()
        if self._is_closed:
            self._turn.release()
            raise RuntimeError("the task has ended: await each call of `task.agent` before the task returns")
        self._reply = asyncio.get_running_loop().create_future()
        self._send({"kind": kind} if key is None else {"kind": kind, "key": key}, body)
        head, reply = await self._reply
        if head["kind"] == "refused":
            raise Refusal(from_json(reply))
        if head["kind"] == "failed":
            raise _error_of(head["code"], head["message"], head.get("is_remembered", False))
        return reply

    def _send(self, head: dict[str, object], body: bytes) -> None:
        line = b"%b\t%b\n" % (to_json(head | {"number": self._number}), body)
        # The write blocks only briefly, because a thread of the node does nothing but read this pipe.
        with suppress(BrokenPipeError):
            while line:
                line = line[os.write(self._results, line) :]


async def _call(
    method: Method, task: Task, arguments: bytes, takes_result: bool | None
) -> tuple[dict[str, object], bytes]:
    """Returns the head and the body of the attempt's last message. An earlier node sends no `takes_result`."""
    try:
        named = method.decode(arguments)
    except Exception as error:
        message = f"`{method.name}` cannot read its arguments ({explain(error)}): deploy a program that accepts them"
        return {"kind": "unable", "message": message}, b""
    is_final = is_done = False
    try:
        try:
            result = await method.function(task, **named)
        except Refusal as refusal:
            is_final = True
            return {"kind": "refused"}, _checked("refusal", refusal_json(refusal.value))
        # A retry would repeat the work, and would rarely give a valid result.
        is_final = is_done = True
        # An earlier node ignores `is_done`, and would run `or_else`. So it gets a changed result, as in its release.
        with strictness(IS_STRICT.get() and takes_result is not None):
            return {"kind": "done"}, b"null" if takes_result is False else _checked(
                "result", method.dump_result(result)
            )
    # Even `sys.exit` or a library's `CancelledError` fails only this attempt.
    except BaseException as error:
        texts = {"message": summary_of(error), "traceback": traceback_of(error)}
        return {"kind": "failed", "is_final": is_final, "is_done": is_done, **texts}, b""


def _error_of(code: str, message: str, is_remembered: bool) -> DistAgentError:
    if code == "already_done":
        return ReplyLost(Problem(Kind.REPLY_LOST, code, message))
    if code in _UNKNOWN_OUTCOMES:
        return DistAgentError(Problem(Kind.UNKNOWN, code, message))
    if code in _TEMPORARY:
        return NotHappened(Problem(Kind.NOT_HAPPENED, code, message))
    return Refused(Problem(Kind.REFUSED, code, message, is_remembered=is_remembered))


def _checked(what: str, body: bytes) -> bytes:
    if len(body) > MAX_BODY_BYTES:
        raise ValueError(
            f"the task's {what} has {len(body)} bytes, and at most {MAX_BODY_BYTES} are allowed: "
            "send the data in pieces with `task.agent.call`"
        )
    return body


def _watch_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Reports where a task blocks the loop."""
    has_run, thread = threading.Event(), threading.get_ident()

    def beat() -> None:
        has_run.set()
        # This timer also works while native code holds the interpreter's lock.
        faulthandler.dump_traceback_later(BLOCKED_EXIT_SECONDS, exit=True, file=2)
        loop.call_later(BLOCKED_WARNING_SECONDS / 2, beat)

    def watch() -> None:
        while has_run.wait():
            has_run.clear()
            if not has_run.wait(BLOCKED_WARNING_SECONDS) and loop.is_running():
                stack = "".join(traceback.format_stack(sys._current_frames().get(thread)))
                sys.stderr.write(f"a task blocks all other tasks: use an async call or `asyncio.to_thread` at\n{stack}")

    beat()
    threading.Thread(target=watch, daemon=True).start()


def _allow_many_connections() -> None:
    """Each running task usually has a socket, and a process may often open only 1,024 files by default."""
    if sys.platform != "win32":
        import resource

        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        wanted = WANTED_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, WANTED_OPEN_FILES)
        if 0 <= soft < wanted:
            with suppress(OSError, ValueError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
