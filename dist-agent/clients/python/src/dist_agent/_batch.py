"""Sends many commands in few requests. This module decides what to send next, and the clients do the I/O.

Each command has its own idempotency key and its own retry state, as if it were sent alone. A request contains only the
commands that have no outcome yet.
"""

from __future__ import annotations

import json
import math
import re
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any, NamedTuple
from urllib.parse import unquote

from . import _requests as requests
from ._cluster import MAX_BODY_BYTES, Cluster, Sending
from ._core import Answer, Call, Kind, Lost, Problem, Send, Step
from ._errors import DistAgentError, NotHappened, UnknownOutcome

KEY_BYTES = 640
"""The bytes that a request reserves for one command's idempotency key and the key's settings."""

_BEFORE_RESULTS = re.compile(r'"results"\s*:\s*\[\s*')
_AFTER_RESULT = re.compile(r"\s*,?\s*")
_decode_at = json.JSONDecoder().raw_decode

_HELD_BACK = "the command was not sent, because an earlier command has no outcome: send it again"
_NOT_RUN = Answer(503, json.dumps({"error": "not_run", "message": _HELD_BACK}).encode())


class Command(NamedTuple):
    """One command for `commands`."""

    module: str
    key: str
    """The key of the agent."""
    command: Any
    idempotency_key: str | None = None
    """Your own idempotency key, like `key` in `Agent.command`."""
    keep: float | None = None
    """How long the nodes remember `idempotency_key`, in seconds."""
    forget_refusals: bool = False
    """Lets the command run when `idempotency_key` is sent again after a refusal or a failure, as a data fix needs. A
    delayed attempt may then run, too."""


class _Checked(NamedTuple):
    position: int
    request: requests.Request[Any]
    """The request that sends this command alone. Its path identifies the agent."""


@dataclass
class _Open:
    """A command that has no result yet."""

    checked: _Checked
    sending: Sending[Any]
    call: Call
    send: Send


class Batch:
    """One call of `commands`. The commands are split into *parts*, each of which fits into a request."""

    def __init__(
        self,
        cluster: Cluster[Any],
        quota: str,
        commands: Iterable[requests.Request[Any]],
        timeout: float | None,
        run_again: Callable[[Sending[Any], float | None], Any],
    ) -> None:
        self._cluster, self._timeout, self._run_again = cluster, timeout, run_again
        self._path = requests.quota_path(quota)
        checked = [_Checked(position, command) for position, command in enumerate(commands)]
        self._parts = _split(checked)
        self._open: list[_Open] = []
        self._stuck: set[str] = set()
        """The agents for which a command has failed with `NotHappened` or `UnknownOutcome`. Their later commands are
        not sent. Once this set has an agent, no further part is sent either."""
        self.results: list[Any] = [NotHappened(Problem(Kind.NOT_HAPPENED, "not_run", _HELD_BACK)) for _ in checked]

    def next_request(self) -> tuple[Sending[Any], Send] | None:
        """Returns the next attempt, or `None` at the end. The caller must make that attempt, and then call `after`."""
        if not self._open and not self._stuck:
            for checked in next(self._parts, []):
                sending = self._cluster._prepare(checked.request, self._timeout)
                call = self._cluster._call(sending, self._timeout, is_ordered=True)
                self._open.append(_Open(checked, sending, call, call.begin(time.monotonic())))
        if not self._open:
            return None
        # Each agent needs the pause that its first open command asks for. Wait for the longest of these pauses.
        firsts = {one.checked.request.path: one.send for one in reversed(self._open)}
        send = max(firsts.values(), key=lambda send: send.pause)
        for one in self._open:
            one.call.node = send.node
        body = b'{"commands":[%b]}' % b",".join(item_of(one.sending) for one in self._open)
        return self._cluster._prepare(requests.commands(self._path, body), self._timeout), send

    def after(self, got: Answer | Lost) -> None:
        """Records the result of an attempt."""
        sent, self._open, now = self._open, [], time.monotonic()
        for one, answer in zip(sent, answers_of(got, len(sent)), strict=True):
            step = one.call.after(now, answer)
            if isinstance(step, Send):
                one.send = step
                self._keep_open(one)
            else:
                self._finish(one, step)

    def close(self) -> None:
        """Releases the idempotency keys of a cancelled call."""
        for one in self._open:
            if one.sending.serial is not None:
                one.sending.serial.interrupt()

    def _keep_open(self, one: _Open) -> None:
        if one.checked.request.path in self._stuck:
            self._give_up(one)
        else:
            self._open.append(one)

    def _give_up(self, one: _Open) -> None:
        """Ends a command as if its deadline had passed."""
        step: Step = one.send
        while isinstance(step, Send):
            step = one.call.after(math.inf, _NOT_RUN)
        self._finish(one, step)

    def _finish(self, one: _Open, end: Answer | Problem) -> None:
        sending, run_again = one.sending, _cannot_retry if one.sending.request.if_exists else self._run_again
        try:
            result = self._cluster._settle(sending, one.call, end, lambda timeout: run_again(sending, timeout))
        except DistAgentError as error:
            result = error
        self.results[one.checked.position] = result
        if isinstance(result, NotHappened | UnknownOutcome):
            self._stuck.add(one.checked.request.path)


def request_of(quota: str, command: Command | tuple[str, str, Any]) -> requests.Request[Any]:
    """Returns the request that would send a command alone."""
    given = Command(*command)
    path = requests.agent_path(quota, given.module, given.key)
    request = requests.command(path, given.command, given.idempotency_key, given.keep)
    if given.forget_refusals and given.idempotency_key is None:
        raise ValueError("`forget_refusals` applies only to your own idempotency key: pass `idempotency_key`, too")
    return replace(request, forgets_refusals=True) if given.forget_refusals else request


def _cannot_retry(_sending: Sending[Any], _timeout: float | None) -> Any:
    raise ValueError("this command could create its agent if it were sent alone: repeat the whole call with its `key`")


def _split(commands: list[_Checked]) -> Iterator[list[_Checked]]:
    part: list[_Checked] = []
    size = 0
    for command in commands:
        more = len(_fields(command.request)) + KEY_BYTES
        if part and (len(part) == requests.MAX_COMMANDS or size + more > MAX_BODY_BYTES):
            yield part
            part, size = [], 0
        part.append(command)
        size += more
    yield part


def _fields(request: requests.Request[Any]) -> bytes:
    """Returns the JSON fields with the agent and the command."""
    module, key = (json.dumps(unquote(name, errors="surrogateescape")) for name in request.path.split("/")[-3:-1])
    return b'"module":%b,"key":%b,"command":%b' % (module.encode(), key.encode(), request.body or b"")


def item_of(sending: Sending[Any]) -> bytes:
    """Returns a command as an item of a batch."""
    request, serial = sending.request, sending.serial
    key = json.dumps(request.key if serial is None else serial.key).encode()
    keep_ms = request.keep_ms or math.ceil(sending.kept * 1000)
    options = b',"idempotency_refusals":"forget"' if request.forgets_refusals else b""
    if request.if_exists:
        options += b',"if_exists":true'
    return b'{%b,"idempotency_key":%b,"idempotency_keep_ms":%d%b}' % (_fields(request), key, keep_ms, options)


def answers_of(got: Answer | Lost, count: int) -> list[Answer | Lost]:
    """Splits a response into one response per command, as if each command had been sent alone."""
    if isinstance(got, Lost) or not 200 <= got.status < 300:
        return [got] * count
    try:
        results = list(_results(got.body.decode()))
        if len(results) == count:
            return [Answer(int(one.get("status", 200)), text.encode(), leader=got.leader) for one, text in results]
    except (ValueError, KeyError, TypeError, AttributeError, IndexError, RecursionError):
        pass
    # The response is not from a node. An empty body makes each command fail with an unknown outcome.
    return [Answer(got.status)] * count


def _results(text: str) -> Iterator[tuple[Any, str]]:
    """Yields each result of a response with its own text, because writing it again would change some numbers."""
    found = _BEFORE_RESULTS.search(text)
    while found is not None and text[start := found.end()] != "]":
        result, end = _decode_at(text, start)
        yield result, text[start:end]
        found = _AFTER_RESULT.match(text, end)
