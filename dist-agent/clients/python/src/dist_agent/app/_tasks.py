"""The first argument of a task: its id, its stream to the listeners, its agent, and a client for other agents."""

import asyncio
import secrets
import sys
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any, ClassVar, Concatenate, ParamSpec, TypeVar

from pydantic_core import to_json

from .._errors import DistAgentError, Refusal
from ._definition import definition_of
from ._task_keys import TaskKeys, is_earlier_failure, leaves_key_unused
from ._typed import sort_sets
from ._values import AgentId

if TYPE_CHECKING:
    from .._async import AsyncClient

P = ParamSpec("P")
R = TypeVar("R")

Request = Callable[[str, bytes, str | None], Awaitable[bytes]]
"""Sends a request of a kind to the task's agent, with a command's idempotency key, and returns the reply."""

STREAM_INTERVAL_SECONDS = 0.1
MAX_MESSAGES_PER_SECOND = 2_000
"""Each message is a replicated write. So if many tasks stream, each merges its text for longer."""
MAX_MESSAGE_CHARS = 4_096
"""Even with escapes, such a message is small, so that the agent keeps several of them for its listeners."""
MAX_UNSENT_CHARS = 1 << 20


class Task:
    """One attempt to run a task. A task is an `async` function for slow work, which a method starts with `cx.run`.

    A task runs at least once. After an exception it runs again, up to three times in all. To fail without a retry,
    raise `Refusal`. All tasks of a node share one event loop, so pass blocking calls to `asyncio.to_thread`.

    The commands of `task.agent` and `task.cluster` run once. If an attempt within a day sends an equal command, it gets
    the earlier reply or refusal. A command that has failed runs again. Equal commands within one attempt all run.
    Commands to a `lease` run in each attempt. For a lock of your own, use a key from `task.attempt`.

    If its agent ends, the task continues, but its result or failure is dropped. Its calls raise `Refusal`, and so does
    `stream` after the first refused message.
    """

    id: str
    """Stays the same in all attempts. Pass it to other services as an idempotency key."""
    attempt: str
    """A random text that differs in each attempt."""
    agent: "TaskAgent"
    """The agent that has started the task."""

    def __init__(
        self, task_id: str, agent: AgentId, request: Request, connect: Callable[[TaskKeys], "AsyncClient"]
    ) -> None:
        self._keys = TaskKeys(task_id)
        self.id, self.attempt, self.agent = task_id, secrets.token_hex(6), TaskAgent(agent, request, self._keys)
        self._stream = Stream({"stream": self.id, "attempt": self.attempt}, request)
        self._connect = connect

    @cached_property
    def cluster(self) -> "AsyncClient":
        """A client for the agents of the task's own tenant, `task.agent.id.quota`. It has the role `write`.

        It has commands, queries and searches, but no streams. A command that differs between attempts, for example in
        a time, needs a key of its own: `with_options(key=f"{task.id}:remind")`.
        """
        return self._connect(self._keys)

    def stream(self, text: str) -> None:
        """Sends text to the agent's listeners, as `{"stream": ID, "attempt": ATTEMPT, "text": TEXT}`.

        Texts are merged for 100 ms, and arrive before the task's result. When a listener gets a new attempt, it should
        discard the earlier text. If a message cannot be stored, the stream ends, but the task continues. This method
        does not wait, and any thread may call it.
        """
        if not isinstance(text, str):
            raise TypeError(f"`stream` got a value of the type {type(text).__name__}: pass a str")
        self._stream.add(text)


class TaskAgent:
    """The agent that has started a task."""

    def __init__(self, agent: AgentId, request: Request, keys: TaskKeys) -> None:
        self.id, self._request, self._keys = agent, request, keys

    async def call(self, method: Callable[Concatenate[Any, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Calls a query or command, which may be `@internal`: `await task.agent.call(Chat.page, 0)`.

        Raises the method's `Refusal`, or a `DistAgentError`.
        """
        cls, name = getattr(method, "_agent_method", (None, ""))
        if cls is None or (definition := definition_of(cls)).name != self.id.module:
            raise TypeError(f"`call` got {method!r}: pass a method of the class with the name {self.id.module!r}")
        target = definition.methods[name]
        arguments = sort_sets(target.arguments.record, target.encode(args, kwargs))
        body = b"{%b:%b}" % (to_json(target.stored_name), arguments)
        reply = await (self._request("query", body, None) if target.kind == "query" else self._command(body))
        result: R = target.load_result(reply)
        return result

    async def _command(self, body: bytes) -> bytes:
        while True:
            key = self._keys.take("", body)
            try:
                return await self._request("command", body, key)
            except DistAgentError as error:
                if leaves_key_unused(error):
                    self._keys.give_back(key)
                if not is_earlier_failure(error):
                    raise


class Stream:
    """Merges texts, and sends them in order. Listeners get the whole text or its beginning, and never a gap."""

    _active: ClassVar[int] = 0
    """The number of streams that are pausing after a message."""

    def __init__(self, names: dict[str, str], request: Request) -> None:
        self._names, self._request = names, request
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._unsent: list[str] = []
        self._unsent_chars = 0
        self._is_open = True
        self._refusal: Refusal | None = None
        self._has_news, self._is_closed = asyncio.Event(), asyncio.Event()

    def add(self, text: str) -> None:
        if self._refusal is not None:
            raise Refusal(self._refusal.value)
        with self._lock:
            if not (self._is_open and text):
                return
            if self._unsent_chars + len(text) > MAX_UNSENT_CHARS:
                self._end_early(f"more than {MAX_UNSENT_CHARS} characters are waiting: stream less text")
                return
            if not self._unsent:
                self._loop.call_soon_threadsafe(self._has_news.set)
            self._unsent.append(text)
            self._unsent_chars += len(text)

    def close(self) -> None:
        """Makes `send_all` send the remaining text immediately, and return."""
        self._is_open = False
        self._is_closed.set()
        self._has_news.set()

    async def send_all(self) -> None:
        while self._is_open or self._unsent:
            await self._has_news.wait()
            self._has_news.clear()
            with self._lock:
                text, self._unsent, self._unsent_chars = "".join(self._unsent), [], 0
            # JSON cannot carry half of a surrogate pair.
            text = text.encode(errors="replace").decode()
            try:
                for start in range(0, len(text), MAX_MESSAGE_CHARS):
                    await self._request(
                        "stream", to_json(self._names | {"text": text[start : start + MAX_MESSAGE_CHARS]}), None
                    )
            except Refusal as refusal:
                # The agent has ended. Stop the task, because those of a new agent with this key wait for it.
                self._refusal = refusal
                return
            except Exception as error:
                self._end_early(str(error))
                return
            await self._pause()

    async def _pause(self) -> None:
        Stream._active += 1
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(max(STREAM_INTERVAL_SECONDS, Stream._active / MAX_MESSAGES_PER_SECOND)):
                    await self._is_closed.wait()
        finally:
            Stream._active -= 1

    def _end_early(self, reason: str) -> None:
        self._is_open = False
        sys.stderr.write(f"the task {self._names['stream']!r} continues without its stream: {reason!r}\n")
