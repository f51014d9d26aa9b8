"""The errors with which a request to the cluster can fail."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from ._core import Kind, Problem


class _Report(NamedTuple):
    """An error that the client finds in a node's 2xx response."""

    code: str
    message: str
    status: int


class DistAgentError(Exception):
    """The base class of the errors with which a request can fail. The subclass shows whether the request took
    effect."""

    code: str
    """The machine-readable error code. It is one of the codes in the documentation of the HTTP interface, or one of the
    client's own codes: `unreachable`, `connection_lost`, `limit_reached`, `hold_ended`, `unfit_reply`, or
    `http_STATUS` (such as `http_502`) for a response that does not come from a node."""
    message: str
    """The human-readable description of the error."""
    status: int | None
    """The HTTP status of the last attempt, or `None` if that attempt got no response."""

    def __init__(self, problem: Problem | _Report) -> None:
        super().__init__(f"{problem.code}: {problem.message}")
        self.code, self.message, self.status = problem.code, problem.message, problem.status

    def __reduce__(self) -> tuple[Any, ...]:
        # By default, `pickle` and `copy` would pass the text to `__init__`.
        return _without_init, (type(self), *self.args), vars(self)


def _without_init(cls: type[DistAgentError], *args: object) -> DistAgentError:
    return cls.__new__(cls, *args)


class Refused(DistAgentError):
    """The request did not take effect, and a retry would fail again. Fix the request or the agent's code.

    The code `forbidden` means that this client may not send the request: either its role is too low, it has no access
    to the quota, or the agent does not allow the command from this client.

    The code `refused` means that the agent's method has returned an error. The same command may succeed once the
    agent's state has changed. If you passed your own `key`, it remembers the refusal, so use a new one.
    """

    refusal: Any
    """With the code `refused`, the error that the method has returned, as parsed JSON. Otherwise `None`."""
    is_refusal_lost: bool = False
    """Whether `refusal` is `None` because a retry has come too late for it. The nodes keep no refusal above 4 KiB, and
    none from before an agent has forgotten its past."""
    is_remembered: bool = False
    """Whether the idempotency key has remembered this error from an earlier attempt."""
    agent: str | None = None
    """If a call of a transaction has failed, its agent as `QUOTA/MODULE/KEY`. No agent has changed then."""

    def __init__(self, problem: Problem | _Report) -> None:
        super().__init__(problem)
        self.refusal = None
        if isinstance(problem, Problem):
            self.refusal, self.is_refusal_lost = problem.refusal, problem.is_refusal_lost
            self.is_remembered, self.agent = problem.is_remembered, problem.agent


class NotFound(Refused):
    """The key, agent, keyspace, quota or module does not exist. `code` shows which of them is missing."""


class PreconditionFailed(Refused):
    """The write did not take effect, because its `if_match` or `if_none_match` condition was not met."""


class NotHappened(DistAgentError):
    """The request did not take effect, because no node accepted it in time. A read also fails with this error if it
    gets no valid response. You can safely send the request again."""

    retry_after: float | None
    """How long to wait before a retry, in seconds, or `None` if the node specified no delay. After a permanent failure,
    such as an untrusted certificate, the delay is an hour."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(problem)
        self.retry_after = problem.retry_after


class ReplyLost(DistAgentError):
    """The command ran once, but its reply is lost, because the reply was too large for the nodes to keep for a retry.
    Use a query to read the agent's new state."""


class UnknownOutcome(DistAgentError):
    """The request may or may not have taken effect. Call `retry` to get its result. If the request has not run yet,
    `retry` runs it."""

    retry_after: float | None
    """How long to wait before you call `retry`, in seconds, or `None` if the node specified no delay."""

    def __init__(self, problem: Problem, retry: Callable[[float | None], Any]) -> None:
        super().__init__(problem)
        self.retry_after, self._retry = problem.retry_after, retry

    def retry(self, timeout: float | None = None) -> Any:
        """Sends the request again with the same idempotency key, so that it still runs only once. An erase has no such
        key, so it may run again.

        Returns the result that the original call would have returned. With an `AsyncClient`, await the result.
        `timeout` is in seconds, and defaults to the client's timeout.

        You can retry until 4 minutes after the original call's deadline. If you passed a `key`, you can retry for the
        `keep` time (by default a day) minus one minute, or for half of the `keep` time if that is longer. After that,
        this method raises `ValueError`, because the nodes may have forgotten the idempotency key.
        """
        return self._retry(timeout)


class LimitReached(DistAgentError):
    """A limit of the budget has too few units left. Nothing was taken or reserved.

    If you passed your own `key`, the budget remembers this refusal under it. So try again with a new key.
    """

    limit: str
    """The name of the limit."""
    retry_after: float | None
    """How long to wait before you try again, in seconds, or `None` if waiting does not help."""

    def __init__(self, limit: str, retry_after: float | None, *, has_key: bool = False) -> None:
        advice = "waiting does not help" if retry_after is None else f"try again in {retry_after} seconds"
        advice += ". This `key` stays refused, so use a new one" if has_key else ""
        super().__init__(_Report("limit_reached", f"the limit {limit!r} has too few units left: {advice}", 200))
        self.limit, self.retry_after = limit, retry_after


class HoldEnded(DistAgentError):
    """A budget's hold is no longer open, or may have expired. You can still settle it.

    The hold may have expired if `reserve` or `extend` needed more than one attempt, and `seconds` have passed since the
    call began. If the hold is still open, it ends automatically, and its units are returned or charged as `at_end`
    specifies.
    """

    hold: str
    """The name of the hold."""

    def __init__(self, hold: str) -> None:
        message = f"the hold {hold!r} has ended or may have ended: reserve again if you still need its units"
        super().__init__(_Report("hold_ended", message, 200))
        self.hold = hold


class Refusal(Exception):
    """Refuses the call, and discards all changes of the method. An HTTP client gets 409 `refused`, with `value`."""

    def __init__(self, value: object) -> None:
        """`value` is any JSON value, enum or pydantic model. If an agent or task is the caller, use plain JSON."""
        super().__init__(value)
        self.value: Any = value


class MethodRefusal(Refusal, Refused):
    """A method's `Refusal` in a client. Handlers for the client's errors catch it, too."""

    def __init__(self, error: Refused) -> None:
        Refused.__init__(self, Problem(Kind.REFUSED, error.code, error.message, error.status, agent=error.agent))
        self.value = self.refusal = error.refusal
        self.is_refusal_lost, self.is_remembered = error.is_refusal_lost, error.is_remembered


def error_of(problem: Problem, retry: Callable[[float | None], Any]) -> DistAgentError:
    """Converts a `Problem` into the public error of the matching class."""
    match problem.kind, problem.status:
        case Kind.UNKNOWN, _:
            return UnknownOutcome(problem, retry)
        case Kind.REPLY_LOST, _:
            return ReplyLost(problem)
        case Kind.NOT_HAPPENED, _:
            return NotHappened(problem)
        case _, 404:
            return NotFound(problem)
        case _, 412:
            return PreconditionFailed(problem)
        case _:
            return Refused(problem)
