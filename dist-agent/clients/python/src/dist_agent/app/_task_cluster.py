"""Connects the real client to the node of a task, through the task's pipe."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any, NoReturn, TypeVar

from .._async import AsyncClient
from .._async_budget import AsyncBudget, AsyncHold, Reserving
from .._budget_requests import Units
from .._cluster import ProcessState, Sending
from .._connections import AsyncConnections
from .._core import Answer, Lost, Send
from .._encoding import to_json
from .._errors import DistAgentError, LimitReached, NotHappened, Refused
from .._requests import Request, agent_path
from ._task_keys import TaskKeys, is_earlier_failure, leaves_key_unused

T = TypeVar("T")

Exchange = Callable[[Callable[[], dict[str, object]], bytes], Awaitable[Answer | Lost]]
"""Waits for a turn, and then sends the head that the function returns, with a body."""

_UNUSED_NODE = "http://node.invalid"

_SHARED: ProcessState[dict[object, AsyncConnections]] = ProcessState({})
"""All tasks take the generated keys for their holds from here, because each further name costs an agent space."""


class KeyedClient(AsyncClient):
    """A client whose commands run once in all attempts of a task. Nodes and tests use different subclasses."""

    def __init__(self, keys: TaskKeys) -> None:
        super().__init__(_UNUSED_NODE)
        self._keys = keys
        # The holds that this attempt has reserved, by the path of their commands, and by name.
        self._holds: dict[tuple[str, str], AsyncHold] = {}

    def budget(self, quota: str, key: str) -> AsyncBudget:
        return _Budget(self, agent_path(quota, "budget", key))

    def keyspace(self, keyspace: str) -> NoReturn:
        raise NotImplementedError(f"`task.cluster` reaches only agents: for {keyspace!r}, create an `AsyncClient`")

    def _stream(self, request: Request[None], *_args: object, **_kwargs: object) -> AsyncGenerator[Any]:
        raise NotImplementedError(
            "`task.cluster` has no `watch`, `until` or `listen`: query the agent, or let it call the task's agent"
        )

    def _prepare(self, request: Request[T], timeout: float | None) -> Sending[T]:
        # Each attempt needs an open hold, so only its `settle` runs once.
        is_repeated = request.is_keyless or _hold_command(request)[0] in ("reserve", "extend", "release")
        # A lease may have gone to another owner since the last attempt.
        if request.changes and request.key is None and not is_repeated and _module_of(request) != "lease":
            request = replace(request, key=self._keys.take(f"{request.method} {request.path}", request.body or b""))
        return super()._prepare(request, timeout)

    async def _run_again(self, sending: Sending[T], timeout: float | None) -> T:
        while True:
            try:
                result = await super()._run_again(sending, timeout)
                break
            except Refused as error:
                if not (is_earlier_failure(error) and self._keys.has(sending.request.key)):
                    raise
                sending = self._prepare(replace(sending.request, key=None), timeout)
        command, name = _hold_command(sending.request)
        if command in ("settle", "release") and (hold := self._holds.pop((sending.request.path, name), None)):
            if command == "release":
                self._keys.give_back(name)
            else:
                # If an earlier attempt has settled the hold, this `settle` has not run, and has left the hold open.
                with suppress(DistAgentError):
                    await hold.release(timeout=timeout)
        return result

    async def _run_batch(self, quota: str, commands: list[Request[Any]], timeout: float | None) -> list[Any]:
        results = await super()._run_batch(quota, commands, timeout)
        while failed := [at for at, one in enumerate(commands) if one.key is None and is_earlier_failure(results[at])]:
            again = await super()._run_batch(quota, [commands[at] for at in failed], timeout)
            for at, result in zip(failed, again, strict=True):
                results[at] = result
        return results

    def _settle(self, sending: Sending[T], *args: Any, **kwargs: Any) -> T:
        try:
            return super()._settle(sending, *args, **kwargs)
        except DistAgentError as error:
            command, name = _hold_command(sending.request)
            if command == "reserve" and isinstance(error, LimitReached | NotHappened | Refused):
                self._keys.give_back(name)
            elif sending.request.key is not None and leaves_key_unused(error):
                self._keys.give_back(sending.request.key)
            raise


class _Budget(AsyncBudget):
    """Gives a hold the same name in each attempt, so that its `settle` is the same command."""

    _client: KeyedClient

    def reserve(self, units: Units, *, hold: str | None = None, **options: Any) -> Reserving:
        name = self._client._keys.take(f"hold {self._path}", to_json(dict(units))) if hold is None else hold
        self._client._holds[f"{self._path}/command", name] = self.hold(name)
        return super().reserve(units, hold=name, **options)


def _module_of(request: Request[Any]) -> str:
    """Returns the module that a command goes to. It is empty for any other request."""
    return request.path.split("/")[-3] if request.is_command else ""


def _hold_command(request: Request[Any]) -> tuple[str, str]:
    """Returns the name of a budget's command and that of its hold. Both are empty for any other request."""
    if _module_of(request) == "budget":
        command = json.loads(request.body or b"null")
        for name, content in command.items() if isinstance(command, dict) else ():
            if isinstance(content, dict) and isinstance(content.get("hold"), str):
                return name, content["hold"]
    return "", ""


class TaskClient(KeyedClient):
    """The client of one attempt of a task."""

    def __init__(self, exchange: Exchange, keys: TaskKeys) -> None:
        super().__init__(keys)
        self._latest = _SHARED
        self._pipe = _Pipe(self, exchange)

    async def _connections(self) -> AsyncConnections:
        if asyncio.get_running_loop() is not self._pipe._loop:
            raise RuntimeError("`task.cluster` was used in another event loop: await it in the task itself")
        return self._pipe


class _Pipe(AsyncConnections):
    """Keeps the gate of a node, which merges concurrent commands."""

    def __init__(self, cluster: TaskClient, exchange: Exchange) -> None:
        super().__init__(cluster, asyncio.get_running_loop())
        self._exchange = exchange

    async def _send(self, sending: Sending[Any], send: Send) -> Answer | Lost:
        request, end, was_sent = sending.request, time.monotonic() + send.timeout, False

        def head() -> dict[str, object]:
            nonlocal was_sent
            was_sent = True
            headers = self._cluster._own_headers(sending, Send(send.node, 0, max(0, end - time.monotonic())))
            return {"method": request.method, "path": request.path, "headers": headers}

        try:
            async with asyncio.timeout(send.timeout):
                # In JSON, a line break can only be spacing.
                return await self._exchange(head, (request.body or b"").replace(b"\n", b" "))
        except TimeoutError:
            return Lost("the node has not answered in time", was_sent=was_sent)
