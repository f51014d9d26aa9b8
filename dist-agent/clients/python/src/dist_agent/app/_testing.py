"""`TestAgents`: tests agents with the node's own logic, without a cluster and without waiting."""

import json
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cached_property, partial
from typing import Any, Generic, Literal, NamedTuple, Self, TypeVar, cast
from uuid import uuid4

from .._async import AsyncClient
from .._core import Kind, Problem
from .._encoding import to_json
from .._errors import Refusal, ReplyLost
from .._find import searched
from .._sync import Client
from ._agent import Agent
from ._calls import App
from ._definition import definition_of
from ._losses import strictness
from ._methods import Method
from ._outputs import refusal_json
from ._stored import Writing
from ._tasks import Task
from ._test_cluster import _MAX_KEPT_REPLY_BYTES, LocalAsyncClient, LocalClient, LocalTaskClient, Node
from ._test_shard import Shard
from ._values import EPOCH, MILLISECOND, AgentId, Caller, any_json

A = TypeVar("A", bound=Agent)
R = TypeVar("R")

_Part = type[Agent] | Callable[..., Awaitable[object]]
_PROGRAM = Caller("program")


class _Effect(NamedTuple):
    sender: str
    target: str
    """The name of a sink or task, or the address of an agent."""
    payload: bytes


@dataclass(frozen=True, slots=True)
class HeldCall:
    """A message between two agents that waits because of `TestAgents.hold_calls`."""

    id: str
    """Identifies the message within its test."""
    sender: AgentId
    target: AgentId
    kind: Literal["call", "rejection", "callback"]
    """A callback is a `then` or an `or_else`. After a rejection, the caller sends its `or_else` to itself."""
    is_ready: bool
    """Whether the message can arrive next. If this is false, an earlier message must arrive first."""


class TakenTask(Generic[R]):
    """A task that an agent has started. The test decides how the task ends, or runs its function."""

    agent: AgentId
    """The agent that has started the task."""
    arguments: dict[str, Any]
    """The task's arguments by name."""

    def __init__(self, agents: "TestAgents", method: Method, effect: _Effect) -> None:
        self._shard, self._node, app = agents._shard, agents._node, agents._app
        self._method, self._payload = method, effect.payload.decode()
        self._id, self._has_ended = uuid4().hex, False
        # The reply or the refusal of each command of `task.agent`, by its idempotency key.
        self._outcomes: dict[str, bytes | Refusal] = {}
        self.agent = AgentId.parse(effect.sender)
        self._is_strict = self.agent.module not in app.lenient_modules
        self.arguments = self._read_arguments()

    async def run(self) -> None:
        """Runs the task's function once, and ends the task with its result or `Refusal`: `asyncio.run(taken.run())`.

        `task.agent` and `task.cluster` reach the agents of the test. Any other exception reaches the test, and the task
        stays open, so that you can run it again. As in a cluster, its commands then do not run twice.
        """

        async def request(kind: str, body: bytes, key: str | None) -> bytes:
            if key is None:
                return str(self._send(kind, body.decode())).encode()
            if key not in self._outcomes:
                try:
                    self._outcomes[key] = str(self._send(kind, body.decode())).encode()
                except Refusal as refusal:
                    self._outcomes[key] = refusal
                    raise
                except Exception:
                    task._keys.give_back(key)
                    raise
            elif isinstance(reply := self._outcomes[key], bytes) and len(reply) > _MAX_KEPT_REPLY_BYTES:
                raise ReplyLost(Problem(Kind.REPLY_LOST, "already_done", "the reply was too large to be kept"))
            if isinstance(outcome := self._outcomes[key], Refusal):
                raise outcome
            return outcome

        node = self._node.for_task(self._method.stored_name, self.agent.quota)
        task = Task(self._id, self.agent, request, partial(LocalTaskClient, node))
        end: Callable[[], None]
        try:
            with strictness(self._is_strict), Writing({}):
                end = partial(self.reply, await self._method.function(task, **self._read_arguments()))
        except Refusal as refusal:
            end = partial(self.refuse, refusal.value)
        finally:
            task._stream.close()
            await task._stream.send_all()
        end()

    def stream(self, text: str) -> None:
        """Sends text to the agent's listeners, like `task.stream`."""
        self._send("stream", _text({"stream": self._id, "attempt": self._id, "text": text}))

    def reply(self, result: R) -> None:
        """Ends the task with a result, and runs its `then`."""
        is_taken = (json.loads(self._payload).get("then") or {}).get("into") is not None
        with strictness(self._is_strict):
            self._send("reply", self._method.dump_result(result).decode() if is_taken else "null")

    def refuse(self, value: object) -> None:
        """Ends the task as if it had raised `Refusal(value)`, and runs its `or_else`."""
        with strictness(self._is_strict):
            self._send("refuse", refusal_json(value).decode())

    def fail(self, text: str = "the task has failed") -> None:
        """Ends the task as if all its attempts had raised exceptions, and runs its `or_else`."""
        self._send("fail", text)

    def _read_arguments(self) -> dict[str, Any]:
        return self._method.decode(any_json(json.loads(self._payload)["arguments"]))

    def _send(self, event: str, text: str) -> object:
        if self._has_ended:
            raise RuntimeError(f"this call of `{self._method.name}` has ended: take the next one with `take_task`")
        self._has_ended = event in ("reply", "refuse", "fail")
        return self._shard.request({"task": [str(self.agent), self._payload, {event: text}]})


class TestAgents:
    """Runs agents in memory. It needs the node's program, which `dist-agent[node]` installs.

    ```python
    with TestAgents(Chat) as agents:
        ann = agents.get(Chat, "acme", "ann")
        ann.say("hi")
        agents.take_task(ask).reply("hello")
        agents.advance(days=2)
    ```

    Methods run in the calling thread, so breakpoints and mocks work. These things differ from a cluster:

    - Time starts on 2026-01-01, and passes only in `advance`.
    - Calls between agents finish before the test's call returns, unless you use `hold_calls`.
    - Tasks and deliveries wait until the test takes them.
    - A refusal raises `Refusal` with the value as parsed JSON. Any other exception reaches the test unchanged, also
      from a timer, or from a call without `or_else`. The node's own errors raise `dist_agent.Refused` or `NotFound`.
    - Quotas need not be created, and have no limits.
    """

    # pytest would otherwise collect this class because of its name.
    __test__ = False

    def __init__(self, *parts: _Part, program: str | os.PathLike[str] | None = None) -> None:
        """Takes the arguments of `serve`; tasks may be omitted. `program` is as in `dist_agent.testing.run_node`."""
        self._app = App(parts, accepts_any_task=True)
        self._effects: list[_Effect] = []
        self._shard = Shard(program)
        self._node = Node(self._shard)
        try:
            self._shard.load(self._app)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Discards all agents, and ends the node's process."""
        self._shard.close()

    @cached_property
    def cluster(self) -> AsyncClient:
        """A client for the code under test, such as a web server. It has commands, queries, searches and `until`."""
        return LocalAsyncClient(self._node)

    @cached_property
    def sync_cluster(self) -> Client:
        """Like `cluster`, but blocking."""
        return LocalClient(self._node)

    def get(self, cls: type[A], quota: str, key: str, *, caller: Caller = _PROGRAM) -> A:
        """Returns a handle on which you can call methods and read fields. The agent need not exist.

        The default caller may also call internal methods. For an end user, pass `Caller("user", subject="ann")`.
        """
        name = definition_of(cls).name
        if self._app.definitions.get(name) is not definition_of(cls):
            raise ValueError(f"`{cls.__name__}` is not in this test: pass it to `TestAgents` or to `upgrade`")
        return cast(A, _Handle(self._shard, cls, AgentId(quota, name, key), caller))

    def exists(self, agent: Agent) -> bool:
        """Returns whether the agent of a handle exists."""
        return self._shard.request({"state": str(_handle(agent)._id)}) is not None

    def command(self, quota: str, module: str, key: str, command: object, *, caller: Caller = _PROGRAM) -> Any:
        """Sends a command as over HTTP to any module, such as `budget`. Returns the reply as parsed JSON."""
        return json.loads(_call(self._shard, "command", AgentId(quota, module, key), caller, _text(command)))

    def query(self, quota: str, module: str, key: str, query: object, *, caller: Caller = _PROGRAM) -> Any:
        """Like `command`, for a query."""
        return json.loads(_call(self._shard, "query", AgentId(quota, module, key), caller, _text(query)))

    def find(
        self,
        cls: type[Agent],
        quota: str,
        index: str,
        *prefix: object,
        from_: object = ...,
        after: object = ...,
        before: object = ...,
        to: object = ...,
        zone: str | None = None,
    ) -> list[str]:
        """Returns the keys of the agents whose value in an index begins with `prefix`, sorted by value.

        `from_` (>=), `after` (>), `before` (<) and `to` (<=) bound the member after the prefix. They take the same
        values as in `Client.find`, and so does `zone`.
        """

        def write(value: object) -> str:
            return to_json(searched(value)).decode()

        def bound(names: str, included: object, excluded: object) -> object:
            if included is ...:
                return "Unbounded" if excluded is ... else {"Excluded": write(excluded)}
            if excluded is not ...:
                raise TypeError(f"{names} are both set: pass the first to include a value, or the second to exclude it")
            return {"Included": write(included)}

        search = {
            "quota": quota,
            "module": definition_of(cls).name,
            "index": index,
            "prefix": [write(value) for value in prefix],
            "range": [bound("`from_` and `after`", from_, after), bound("`to` and `before`", to, before)],
            "zone": zone,
        }
        return list(self._shard.request({"find": search}))

    @property
    def now(self) -> datetime:
        """The virtual time, which methods get from `cx.now`."""
        return EPOCH + int(self._shard.request("now")) * MILLISECOND

    def advance(self, time: timedelta = timedelta(), /, **units: float) -> None:
        """Lets time pass, and runs the timers as they become due. Takes a `timedelta`, or its keywords."""
        time += timedelta(**units)
        if time < timedelta():
            raise ValueError(f"time cannot go back by {-time}: pass a positive duration")
        self._shard.request({"advance": time // MILLISECOND})

    def hold_calls(self) -> None:
        """Holds the calls between agents for the rest of the test, including their callbacks.

        They then arrive only in `deliver`, `deliver_one` and `deliver_all`. Commands, timers and tasks still run.
        """
        self._shard.request("hold_calls")

    def shuffle(self, seed: int) -> None:
        """Lets a seed choose which call between agents arrives next, among those that could arrive next in a cluster.

        The same test with the same seed gets the same order. The seed applies whether or not calls are held.
        """
        if not 0 <= seed < 2**64:
            raise ValueError(f"the seed {seed} is out of range: pass a number from 0 to 2**64 - 1")
        self._shard.request({"shuffle": seed})

    def held_calls(self) -> list[HeldCall]:
        """Returns the held calls, sorted by their sender and then oldest first. A rejection is sorted by its target."""
        return [_held_call(row) for row in self._shard.request("held_calls")]

    def deliver(self, call: HeldCall) -> None:
        """Delivers this held call. Fails if the call has already arrived, or is not ready."""
        self._shard.request({"deliver": call.id})

    def deliver_one(self) -> HeldCall | None:
        """Delivers one held call and returns it, or returns `None` if no call is held.

        The seed of `shuffle` chooses the call. Without a seed, it is the first of `held_calls` that can arrive.
        """
        row = self._shard.request("deliver_one")
        return None if row is None else _held_call(row)

    def deliver_all(self) -> None:
        """Repeats `deliver_one` until no call is left. The calls of later commands are held again."""
        self._shard.request("deliver_all")

    def take_task(self, task: Callable[..., Awaitable[R]]) -> TakenTask[R]:
        """Returns the oldest call of a task that the test has not taken yet. Fails if there is none."""
        method = Method(task)
        for effect in self._take(method.stored_name, limit=1):
            return TakenTask(self, method, effect)
        others = sorted({effect.target for effect in self._effects})
        raise AssertionError(f"no call of the task `{task.__name__}` is waiting; the waiting effects go to {others}")

    def take_tasks(self, task: Callable[..., Awaitable[R]]) -> list[TakenTask[R]]:
        """Returns all calls of a task that the test has not taken yet."""
        method = Method(task)
        effects = self._take(method.stored_name)
        return [TakenTask(self, method, effect) for effect in effects]

    def take_deliveries(self, sink: str) -> list[bytes]:
        """Returns the payloads for a sink since the last call."""
        return [effect.payload for effect in self._take(sink)]

    def take_told(self, agent: Agent) -> list[Any]:
        """Returns the agent's messages since the last call, as the parsed JSON that listeners get."""
        return [json.loads(message) for message in self._shard.request({"take_told": str(_handle(agent)._id)})]

    def upgrade(self, *classes: type[Agent]) -> None:
        """Replaces the classes with the same names, as if all nodes had been upgraded. The agents keep their data.

        Fails if a node would refuse the change, or if the new class cannot read the state of an agent. Earlier handles
        behave like clients that were not upgraded.
        """
        newest = self._app.definitions | {definition_of(cls).name: definition_of(cls) for cls in classes}
        app = App([definition.cls for definition in newest.values()], accepts_any_task=True)
        self._shard.load(app)
        self._app = app

    def _take(self, wanted: str, limit: int | None = None) -> list[_Effect]:
        new = self._shard.request("take_effects")
        self._effects += [_Effect(sender, target, bytes(payload)) for sender, target, payload in new]
        taken: list[_Effect] = []
        kept: list[_Effect] = []
        for effect in self._effects:
            (taken if len(taken) != limit and effect.target == wanted else kept).append(effect)
        self._effects = kept
        return taken


class _Handle:
    """Stands for an agent. Without a `__dict__`, it refuses assignments, which would not reach the agent."""

    __slots__ = ("_caller", "_definition", "_id", "_shard")

    def __init__(self, shard: Shard, cls: type[Agent], agent: AgentId, caller: Caller) -> None:
        self._shard, self._definition, self._id, self._caller = shard, definition_of(cls), agent, caller

    def __repr__(self) -> str:
        return f"<agent {self._id}>"

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        if name in self._definition.fields:
            if (state := self._shard.request({"state": str(self._id)})) is None:
                raise LookupError(f"the agent {self._id} does not exist: call a command before you read `{name}`")
            version, text = state
            return self._definition.state.load(text.encode(), version)[name]
        if (method := self._definition.methods.get(name)) is None:
            known = ", ".join([*self._definition.methods, *self._definition.fields])
            raise AttributeError(f"a handle has no `{name}`, only {known}; to read anything else, write a query")

        def call(*args: object, **kwargs: object) -> Any:
            __tracebackhide__ = True
            kind = "query" if method.kind == "query" else "command"
            with strictness(self._definition.is_strict):
                body = f"{{{_text(name)}:{method.write(args, kwargs, as_client=True)[1].decode()}}}"
            return method.load_result(_call(self._shard, kind, self._id, self._caller, body))

        return call


def _held_call(row: list[Any]) -> HeldCall:
    name, sender, target, kind, is_ready = row
    return HeldCall(name, AgentId.parse(sender), AgentId.parse(target), kind, is_ready)


def _handle(agent: object) -> _Handle:
    if not isinstance(agent, _Handle):
        raise TypeError(f"{agent!r} is not a handle: pass the result of `TestAgents.get`")
    return agent


def _call(shard: Shard, kind: str, agent: AgentId, caller: Caller, body: str) -> str:
    __tracebackhide__ = True
    details = {
        "agent": str(caller.agent),
        "sink": caller.name,
        "user": caller.subject,
        "client": [caller.name, caller.role or "admin"],
    }
    return str(shard.request({kind: [str(agent), {caller.kind: details.get(caller.kind)}, body]}))


def _text(value: object) -> str:
    return any_json(value).decode()
