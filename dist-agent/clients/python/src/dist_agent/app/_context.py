"""`self.cx`: the address, the caller, the time, timers and effects."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, Self, TypedDict, TypeVar, Unpack, cast, overload

from pydantic_core import to_json

from .._encoding import refuse_secrets
from ._definition import Definition, definition_of
from ._losses import IS_STRICT
from ._methods import Method
from ._transaction import Transaction
from ._values import EPOCH, MILLISECOND, AgentId, Caller, Failure, any_json, in_utc

if TYPE_CHECKING:
    from ._agent import Agent
    from ._tasks import Task

A_co = TypeVar("A_co", covariant=True)
B = TypeVar("B", bound="Agent")
P = ParamSpec("P")
R = TypeVar("R")

TIMERS_PER_PAGE = 500


class _Units(TypedDict, total=False):
    weeks: float
    days: float
    hours: float
    minutes: float
    seconds: float
    milliseconds: float


class Context(Generic[A_co]):
    """The context of a running method. Timers, effects and messages are committed together with the state."""

    __slots__ = ("_definition", "_tasks", "_transaction")

    def __init__(self, definition: Definition, tasks: Callable[[Any], Method], transaction: Transaction) -> None:
        self._definition, self._tasks, self._transaction = definition, tasks, transaction

    @property
    def id(self) -> AgentId:
        """The address of this agent."""
        return AgentId.parse(self._transaction.head["id"])

    @property
    def now(self) -> datetime:
        """The time on the cluster's clock, in UTC. In `TestAgents`, this is the virtual time."""
        return _time(self._of_call("now"))

    @property
    def timer_key(self) -> str | None:
        """If a timer has called this method, a key for this run. It depends only on the agent's address, the timer's
        name, and the time for which the timer was set. So if a restore repeats the run, the key is the same."""
        key: str | None = self._transaction.head.get("timer_key")
        return key

    @property
    def caller(self) -> Caller:
        """The sender of this call. To keep a caller out, raise a `Refusal`."""
        match self._of_call("caller"):
            case {"client": client}:
                return Caller("client", name=client.get("name"), role=client["role"])
            case {"user": subject}:
                return Caller("user", subject=subject)
            case {"agent": address}:
                return Caller("agent", agent=AgentId.parse(address))
            case {"sink": name}:
                return Caller("sink", name=name)
            case "program":
                return Caller("program")
        return Caller("unknown")

    def timer(self, name: str) -> Timer[A_co]:
        """Selects a timer: `self.cx.timer("idle").after(days=1).expire()`. Setting it replaces an earlier one."""
        return Timer(self, _text("name of a timer", name), is_declared=False)

    def timers(self) -> dict[str, datetime]:
        """Returns the name and due time of each timer, the earliest first. Fails if there are more than 10,000."""
        timers: dict[str, datetime] = {}
        after = None
        while True:
            page = self._transaction.read({"timers": {"after": after, "limit": TIMERS_PER_PAGE}})
            timers |= {name: _time(due) for name, due in page}
            if len(page) < TIMERS_PER_PAGE:
                return timers
            after = page[-1]

    def call(self, method: Callable[Concatenate[B, P], R], key: str, /, *args: P.args, **kwargs: P.kwargs) -> Sent[R]:
        """Calls an agent of the same quota: `self.cx.call(Stock.take, "tea", 3)`.

        The call runs once, after this method is committed. Calls to the same agent run in order.
        """
        return self.call_in(self.id.quota, method, key, *args, **kwargs)

    def call_in(
        self, quota: str, method: Callable[Concatenate[B, P], R], key: str, /, *args: P.args, **kwargs: P.kwargs
    ) -> Sent[R]:
        """Like `call`, for an agent of any quota."""
        found = getattr(method, "_agent_method", None)
        if found is None or hasattr(method, "__self__"):
            raise TypeError(f"`call` got {method!r}: pass a public method of a class with a name, such as `Stock.take`")
        definition = definition_of(found[0])
        target = _command(definition, found[1])
        version, arguments = target.write(args, kwargs)
        command = b"{%b:%b}" % (to_json(target.stored_name), arguments)
        members = {**_address(quota, definition.name, key), "command": command, "version": to_json(version)}
        return Sent(self, "send", members, target)

    def send(self, module: str, key: str, command: object, *, quota: str | None = None) -> Sent[Any]:
        """Calls a built-in or Rust agent, with the JSON that HTTP takes: `send("budget", "acme", {"take": {...}})`."""
        address = _address(self.id.quota if quota is None else quota, module, key)
        return Sent(self, "send", {**address, "command": _sent_json(command)}, None)

    def run(self, task: Callable[Concatenate[Task, P], Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> Sent[R]:
        """Runs a task at least once, after this method is committed: `self.cx.run(ask, text).then(self.answered)`."""
        target = self._tasks(task)
        members = {"task": to_json(target.stored_name), "arguments": target.encode(args, kwargs)}
        return Sent(self, "run", members, target)

    def deliver(self, sink: str, payload: object) -> None:
        """Delivers a payload to a sink at least once. Anything but `str` and `bytes` is sent as JSON."""
        if isinstance(payload, bytes | bytearray):
            content = {"base64": b64encode(payload).decode()}
        else:
            content = {"text": payload if isinstance(payload, str) else _sent_json(payload).decode()}
        self._transaction.act(to_json({"deliver": {"sink": _text("name of a sink", sink), **content}}))

    def tell(self, message: object) -> None:
        """Sends a message to all listeners of this agent. The class option `tells` declares its type."""
        if self._definition.message is None:
            name, given = self._definition.cls.__name__, type(message).__name__
            raise TypeError(f"`{name}` declares no messages: add `tells={given}` after the `name=` of the class")
        self._transaction.act(b'{"tell":%b}' % self._definition.message.dump(message))

    def end(self) -> None:
        """Deletes the state, collections and timers when the method returns. The agent's effects still happen."""
        self._transaction.act(b'"end"')

    def erase(self) -> None:
        """Like `end`, but also deletes the history, messages and remembered replies. Dead letters prevent this."""
        self._transaction.act(b'"erase"')

    def forget(self) -> None:
        """Deletes the history, kept messages and remembered replies when the method returns, including the entry and
        the reply of this command. The agent stays, with its state, its effects and the messages of this method."""
        self._transaction.act(b'"forget"')

    def _of_call(self, name: str) -> Any:
        if self._transaction.head["kind"] == "index":
            raise RuntimeError(f"an index must depend only on its agent: store `cx.{name}` in a field, and index that")
        return self._transaction.head[name]


class Timer(Generic[A_co]):
    """A named timer. Choose its time, and then call the internal method that it should run. That call returns nothing.

    A timer is never early. If its method raises a `Refusal`, it counts as fired. After other exceptions, it is retried.
    """

    def __init__(self, context: Context[A_co], name: str, *, is_declared: bool) -> None:
        self._context, self._name, self._is_declared = context, name, is_declared

    def declared(self) -> Timer[A_co]:
        """Makes this a timer whose runs may be skipped: past times, and periods while its last delivery waits. If you
        set it again with the same times, it stays due when it was."""
        return Timer(self._context, self._name, is_declared=True)

    def after(self, delay: timedelta | None = None, /, **units: Unpack[_Units]) -> A_co:
        """Fires once, after a delay, such as `after(minutes=5)`. With a negative delay, it fires soon."""
        return self._set({"after": _milliseconds(_duration(delay, units))})

    def at(self, time: datetime) -> A_co:
        """Fires once, at a time that has a zone. If the time has passed, it fires soon."""
        return self._set({"at": _milliseconds(in_utc(time) - EPOCH)})

    def every(self, period: timedelta | None = None, /, **units: Unpack[_Units]) -> A_co:
        """Fires after each period, until it is cancelled. If it has missed several periods, it fires once. If it is set
        with this period already, it stays due when it was. To restart it, cancel it first."""
        return self._set({"every": _period(period, units)})

    def every_from(self, first: datetime, period: timedelta | None = None, /, **units: Unpack[_Units]) -> A_co:
        """Like `every`, but fires for the first time at `first`."""
        return self._set({"every_from": (_milliseconds(in_utc(first) - EPOCH), _period(period, units))})

    def cron(self, expression: str, zone: str) -> A_co:
        """Fires whenever the local time matches, such as `cron("30 2 * * MON-FRI", "Europe/Berlin")`."""
        return self._set({"cron": (_text("cron expression", expression), _text("time zone", zone))})

    def due(self) -> datetime | None:
        """Returns when the timer is due next, if it is set."""
        due = self._context._transaction.read({"timer": self._name})
        return None if due is None else _time(due)

    def cancel(self) -> bool:
        """Removes the timer, and returns whether it was set."""
        transaction = self._context._transaction
        was_set = transaction.read({"timer": self._name}) is not None
        transaction.act(to_json({"cancel": self._name}))
        return was_set

    def _set(self, when: object) -> A_co:
        transaction = self._context._transaction
        transaction.unfinished_timers += (self._name,)

        def finish(name: str, /, *args: object, **kwargs: object) -> None:
            transaction.unfinished_timers = tuple(each for each in transaction.unfinished_timers if each != self._name)
            call = _own_call(_callback(self._context._definition, name), args, kwargs)
            members = (to_json(self._name), to_json(when), to_json(self._is_declared), call)
            transaction.act(b'{"timer":{"name":%b,"when":%b,"declared":%b,"call":%b}}' % members)

        return cast("A_co", _Recorder(finish))


class _Recorder:
    """Takes the place of an agent, and passes each call to a function, together with the method's name."""

    def __init__(self, record: Callable[..., None]) -> None:
        self.__record = record

    def __getattr__(self, name: str) -> Callable[..., None]:
        return partial(self.__record, name)


class Sent(Generic[R]):
    """A call or task that starts after the commit. To get its outcome, name methods of this agent."""

    def __init__(self, context: Context[object], action: str, members: dict[str, bytes], target: Method | None) -> None:
        self._context, self._action, self._members, self._target = context, action, members, target
        context._transaction.defer(self._write)

    @overload
    def then(self: Sent[None], method: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> Sent[None]: ...
    @overload
    def then(self, method: Callable[Concatenate[R, P], object], /, *args: P.args, **kwargs: P.kwargs) -> Self: ...
    @overload
    def then(self, method: Callable[[], object], /) -> Self: ...
    def then(self, method: Callable[..., object], /, *args: Any, **kwargs: Any) -> Any:
        """If the call succeeds, runs an internal method of this agent once: `.then(self.taken, item)`.

        The method's first parameter gets the reply, unless the target is declared with `-> None`.
        """
        own = self._own(method)
        wants_reply = (self._target is None or self._target.has_result) and bool(own.parameters)
        if wants_reply and self._target is not None and self._context._definition.is_strict:
            own.check_reply_of(self._target)
        return self._add("then", _own_call(own, args, kwargs, gets_outcome=wants_reply))

    @overload
    def or_else(
        self, method: Callable[Concatenate[Failure, P], object], /, *args: P.args, **kwargs: P.kwargs
    ) -> Self: ...
    @overload
    def or_else(self, method: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> Self: ...
    def or_else(self, method: Callable[..., object], /, *args: Any, **kwargs: Any) -> Self:
        """If the target refuses, fails or does not exist, runs an internal method of this agent once.

        If the method's first parameter is a `Failure`, it gets the reason. Without `or_else`, a failed call becomes a
        dead letter.
        """
        own = self._own(method)
        return self._add("or_else", _own_call(own, args, kwargs, gets_outcome=own.takes_reason))

    def atomic(self) -> Self:
        """Makes this method and the call commit together, or not at all.

        The call runs after this method has returned. If it is refused or fails, no agent changes, and this method's
        caller gets that error. `then` runs after the commit, and `or_else` is not allowed. Call the busiest agent last,
        because the others may be locked for a few milliseconds.
        """
        if self._action == "run":
            raise TypeError("a task cannot take part in a transaction: remove `atomic` from this task")
        return self._add("atomic", b"true")

    def __bool__(self) -> bool:
        if "atomic" in self._members:
            raise TypeError("an atomic call runs after this method, so it has no result yet: remove the condition")
        return True

    def if_exists(self) -> Self:
        """Keeps the call from creating its target. If that is missing, `or_else` runs, or the call is dropped."""
        if self._action == "run":
            raise TypeError("`if_exists` applies only to calls of agents: remove it from this task")
        return self._add("if_exists", b"true")

    def _own(self, method: Any) -> Method:
        if getattr(getattr(method, "__self__", None), "cx", None) is not self._context:
            raise TypeError(f"{method!r} cannot be stored: pass a method and its arguments, as in `then(self.paid, 3)`")
        _, name = getattr(method, "_agent_method", (None, method.__name__))
        return _callback(self._context._definition, name)

    def _add(self, name: str, json: bytes) -> Self:
        if name in self._members:
            raise TypeError(f"this call has two `{name}`: remove one of them")
        self._members[name] = json
        return self

    def _write(self) -> bytes:
        members = b",".join([b'"%b":%b' % (name.encode(), json) for name, json in self._members.items()])
        return b'{"%b":{%b}}' % (self._action.encode(), members)


def _command(definition: Definition, name: str) -> Method:
    method = definition.methods.get(name)
    if method is None or method.kind == "query":
        commands = [name for name, each in definition.methods.items() if each.kind != "query"]
        raise TypeError(f"`{name}` is not a command of `{definition.cls.__name__}`: use one of {commands}")
    return method


def _callback(definition: Definition, name: str) -> Method:
    method = _command(definition, name)
    method.check_internal()
    return method


def _own_call(
    method: Method, args: Sequence[object], kwargs: Mapping[str, object], *, gets_outcome: bool = False
) -> bytes:
    into = method.parameters[0] if gets_outcome else None
    version, arguments = method.write(args, kwargs, into)
    members = (to_json(method.stored_name), arguments, to_json(into and method.arguments.stored_name(into)), version)
    return b'{"method":%b,"arguments":%b,"into":%b,"version":%d}' % members


def _sent_json(value: object) -> bytes:
    json = any_json(value)
    if IS_STRICT.get():
        refuse_secrets(value, json)
    return json


def _address(quota: str, module: str, key: str) -> dict[str, bytes]:
    return {part: to_json(_text(part, value)) for part, value in (("quota", quota), ("module", module), ("key", key))}


def _text(what: str, value: object) -> str:
    # The node would take any other type for a protocol error, and kill the runner.
    if not isinstance(value, str):
        raise TypeError(f"the {what} is {value!r}: pass a string")
    return value


def _time(milliseconds: int) -> datetime:
    return EPOCH + milliseconds * MILLISECOND


def _duration(given: timedelta | None, units: _Units) -> timedelta:
    if given is None and units:
        return timedelta(**units)
    if not isinstance(given, timedelta) or units:
        raise TypeError(f"the timer got the duration {given!r}: pass either a timedelta, or units such as `seconds=30`")
    return given


def _period(given: timedelta | None, units: _Units) -> int:
    period = _duration(given, units)
    if period <= timedelta():
        raise ValueError(f"the timer got the period {period}: pass a positive one")
    return _milliseconds(period)


def _milliseconds(duration: timedelta) -> int:
    """Rounds up, so that a timer is never early."""
    return max(-(-duration // MILLISECOND), 0)
