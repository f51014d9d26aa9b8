"""Runs `dist-agent app-test`, which holds the agents of a test, and answers its calls in the test's own thread."""

import json
import os
import select
import subprocess
import sys
import tempfile
import threading
import weakref
from contextlib import ExitStack
from dataclasses import replace
from typing import IO, Any, cast

from .._core import Kind, Problem
from .._errors import MethodRefusal, NotFound, Refusal, Refused
from ..testing import _find_program
from ._calls import App
from ._runner import _pipes, _write
from ._values import any_json

_RESPONSE_MARK = b"\x1e"
_READ_BYTES = 64 << 10


class Shard:
    """The connection to one process. The process also exits if this object or the test's process disappears."""

    def __init__(self, program: str | os.PathLike[str] | None) -> None:
        self._program = program or _find_program()
        self._cleanup = ExitStack()
        self.close = weakref.finalize(self, self._cleanup.close)
        self._folder = self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="dist-agent-test-"))
        process = subprocess.Popen(  # noqa: S603
            [self._program, "app-test"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=os.environ | {"TMPDIR": self._folder},
            # Ctrl-C in a debugger must not end the process.
            start_new_session=True,
        )
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)
        self._requests, self._responses = (cast(IO[bytes], pipe).fileno() for pipe in (process.stdin, process.stdout))
        self._readable = select.poll()
        self._readable.register(self._responses, select.POLLIN)
        self._runners: dict[int, tuple[App, IO[bytes], int]] = {}
        self._lock = threading.RLock()
        self._is_waiting = False

    def load(self, app: App) -> None:
        """Adds or replaces the modules of an app."""
        manifest = app.manifest_line()
        calls, results = self._cleanup.enter_context(_pipes(self.request("pipes")))
        self._runners[calls] = (app, os.fdopen(calls, "rb", closefd=False), results)
        self._readable.register(calls, select.POLLIN)
        self.request({"load": self._folder}, (results, manifest))

    def request(self, request: object, *further_writes: tuple[int, bytes]) -> Any:
        """Returns the result of a request, or raises its error."""
        __tracebackhide__ = True
        status, body = self.respond(request, *further_writes)
        if status == 200:
            return body
        problem = Problem(Kind.REFUSED, body["error"], body["message"], status, agent=body.get("agent"))
        if problem.code == "refused":
            refusal = body.get("refusal")
            raise MethodRefusal(Refused(replace(problem, refusal=refusal))) if problem.agent else Refusal(refusal)
        raise (NotFound if status == 404 else Refused)(problem)

    def respond(self, request: object, *further_writes: tuple[int, bytes]) -> tuple[int, Any]:
        """Returns a status and a body. If a method's exception has caused a failure, raises that exception."""
        __tracebackhide__ = True
        raised: list[BaseException] = []
        response = self._exchange([(self._requests, any_json(request) + b"\n"), *further_writes], raised)
        # The node handles Ctrl-C and `pytest.fail` like any failure, for example with an `or_else`.
        for error in raised:
            if not isinstance(error, Exception):
                raise error
        status, body = map(json.loads, response.split(b"\t", 1))
        if raised and status != 200 and body["error"] == "agent_failed":
            raised[-1].add_note(f"The node reports: {body['message']}")
            raise raised[-1]
        return status, body

    def _exchange(self, writes: list[tuple[int, bytes]], raised: list[BaseException]) -> bytes:
        with self._lock:
            if not self.close.alive:
                raise RuntimeError("this `TestAgents` is closed: use it only inside its `with` block")
            if self._is_waiting:
                raise RuntimeError("a method has used `TestAgents`: call other agents with `self.cx.call`")
            self._is_waiting = True
            try:
                for pipe, line in writes:
                    _write(pipe, line)
                return self._wait(raised)
            except BaseException as error:
                # The next request would otherwise get the response to this one.
                self.close()
                if not isinstance(error, BrokenPipeError):
                    raise
                advice = "see its output, and install the node that fits this SDK with `dist-agent[app,node]`"
                raise RuntimeError(f"`{self._program} app-test` has exited: {advice}") from None
            finally:
                self._is_waiting = False

    def _wait(self, raised: list[BaseException]) -> bytes:
        output = bytearray()
        while not (output.endswith(b"\n") and _RESPONSE_MARK in output):
            for pipe, _ in self._readable.poll():
                if pipe != self._responses:
                    self._answer(pipe, raised)
                elif more := os.read(pipe, _READ_BYTES):
                    output += more
                else:
                    raise BrokenPipeError
        printed, _, response = bytes(output).rpartition(_RESPONSE_MARK)
        sys.stdout.write(printed.decode(errors="replace"))
        return response

    def _answer(self, pipe: int, raised: list[BaseException]) -> None:
        app, calls, results = self._runners[pipe]

        def exchange(read: bytes) -> bytes:
            _write(results, read)
            return calls.readline()

        # The node sends one line and then waits, so no call can hide from `poll` in the buffer.
        if (line := calls.readline()).endswith(b"\n"):
            _write(results, app.answer(line, exchange, raised.append))
        else:
            self._readable.unregister(pipe)
