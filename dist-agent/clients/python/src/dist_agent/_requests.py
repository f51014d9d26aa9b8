"""Builds the requests of the HTTP interface, and parses their responses. Like `_core`, this module does no I/O."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from types import EllipsisType
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeVar
from urllib.parse import quote, urlencode

from ._core import Answer, Kind, Problem
from ._encoding import from_json, to_json
from ._errors import DistAgentError, Refused

T = TypeVar("T")
U = TypeVar("U")

# The type of a message or an answer. Only type checkers need its default, which Python supports from 3.13 on.
if TYPE_CHECKING:
    import typing_extensions

    V = typing_extensions.TypeVar("V", default=Any)
else:
    V = TypeVar("V")

# Always ask the node to refuse integers that it would round. This is safe because Python writes a large float with an
# exponent, whereas JavaScript writes it like an integer.
_JSON = {"Content-Type": "application/json", "X-Exact-Integers": "true"}
# Accept JSON, too. A node treats a client that accepts only events as a browser's `EventSource`, and reports temporary
# errors to such a client only by ending the stream.
_EVENTS = {"Accept": "text/event-stream, application/json"}
_BYTES = {"Content-Type": "application/octet-stream"}

MAX_KEY = 255
"""The maximum length of an idempotency key that the caller supplies, in characters."""

MAX_COMMANDS = 1000
"""The maximum number of commands in one request."""

START = "0"
"""The position before an agent's first message. Pass it to `listen` to begin at the oldest message that is kept."""

DAY = 24 * 3600


class HoldTime(NamedTuple):
    """The name of a budget's hold, and how long the hold lasts after its command has run."""

    name: str
    seconds: float


@dataclass(frozen=True)
class Request(Generic[T]):
    """An HTTP request, with the function that parses its response."""

    method: str
    path: str
    read: Callable[[Answer], T]
    """Parses a 2xx response. Raises `ValueError`, `KeyError` or `TypeError` if a node would not send this response.
    Raises a `DistAgentError` if the response is valid, but means that the call has failed."""
    body: bytes | None = None
    headers: Mapping[str, str] = field(default_factory=dict)
    changes: bool = False
    """Whether the request may change state. Such a request needs an idempotency key, so that retries are safe."""
    key: str | None = None
    """The idempotency key, if the caller supplied one."""
    keep_ms: int | None = None
    """How long the nodes must remember the caller's idempotency key, if the caller supplied a time."""
    ends_agent: bool = False
    """Whether the request ends an agent. If so, `read` also gets the response 404 `agent_not_found`."""
    is_keyless: bool = False
    """Whether the request is a write for which the nodes take no idempotency key."""
    hold: HoldTime | None = None
    """The hold that the request reserves or extends, if any."""
    may_be_old: bool = False
    """Whether the request is a read that allows an old answer."""
    is_command: bool = False
    """Whether the request is a command for an agent, and so can be part of a batch."""
    if_exists: bool = False
    """Whether the command must not create its agent. Only a batch can say so."""
    forgets_refusals: bool = False
    """Whether the nodes must remember the caller's idempotency key only if the command succeeds."""
    as_error: Callable[[DistAgentError], DistAgentError] = lambda error: error
    """Converts the error of a failed call."""


class Value(NamedTuple):
    """The value of a key in a keyspace, with its ETag."""

    value: bytes
    etag: str
    """Identifies this version of the value, and changes with each write. Pass it as `if_match` to make a write
    conditional."""


@dataclass(frozen=True)
class Seen(Generic[V]):
    """One event of a watch: the agent's answer to the query at one point in time."""

    active: bool
    """Whether the agent exists."""
    version: int | None
    """The agent's version, which changes with each write. `None` if the agent does not exist."""
    answer: V
    """The agent's answer to the query. `None` if the agent does not exist."""


@dataclass(frozen=True)
class Message(Generic[V]):
    """A message that an agent has sent to its listeners."""

    value: V
    """The content of the message, in the format that the agent's module defines."""
    position: str
    """The position just after this message. Pass it to `listen` to continue with the next message."""


@dataclass(frozen=True)
class Missed:
    """A gap in an agent's messages. Query the agent's state again. The listener continues after the gap. A gap means
    that the agent no longer keeps all messages after the listener's position. It can also stand for a message that the
    node cannot read, because the node's program defines that message with a different type."""

    position: str
    """The position just after the gap."""


@dataclass(frozen=True)
class Ready:
    """The first event of each stream of messages, with the position at which the stream begins."""

    position: str


@dataclass(frozen=True)
class DeadLetter:
    """An effect that has failed permanently."""

    effect: str
    """A description of the effect."""
    reason: str
    """Why the effect has failed."""


@dataclass(frozen=True)
class SentLetters:
    """The result of `send_dead_letters`."""

    sent: int
    """How many dead letters have become waiting effects again."""
    left: int
    """How many dead letters remain, because the agent has too many waiting effects. Send them later."""


@dataclass(frozen=True)
class AgentWithDeadLetters:
    """An agent that has dead letters."""

    module: str
    key: str
    letters: int
    """How many dead letters the agent has."""
    last_reason: str
    """Why the latest of these effects has failed."""


@dataclass(frozen=True)
class AgentAnswer:
    """One agent's answer to `query_all`."""

    key: str
    answer: Any
    """The agent's answer to the query. `None` if the query has failed."""
    error: str | None = None
    """The error code if the query has failed for this agent, such as `agent_failed` or `too_large`."""
    message: str | None = None
    """The human-readable description of the error."""
    refusal: Any = None
    """With the error `refused`, the error that the agent's method has returned."""


def then(request: Request[T], convert: Callable[[T], U]) -> Request[U]:
    """Returns a copy of the request that passes its result through `convert`. `UnknownOutcome.retry` returns the
    converted result, too."""
    untyped: Request[Any] = request
    return replace(untyped, read=lambda answer: convert(request.read(answer)))


def agent_path(quota: str, module: str, key: str) -> str:
    """Returns the URL path of an agent."""
    return f"/v1/agents/{_quoted(quota)}/{_quoted(module)}/{_quoted(key)}"


def quota_path(quota: str) -> str:
    """Returns the URL path of a quota's agents."""
    return f"/v1/agents/{_quoted(quota)}"


def keyspace_path(keyspace: str) -> str:
    """Returns the URL path of a keyspace."""
    return f"/v1/kv/{_quoted(keyspace)}"


def put_quota(
    quota: str, limit: int | None, rate_limit: str | EllipsisType | None, max_bytes: int | EllipsisType | None
) -> Request[None]:
    """Builds the request that creates or changes a quota."""
    limits = {"limit": limit, "rate_limit": rate_limit, "max_bytes": max_bytes}
    body = {name: value for name, value in limits.items() if value is not ...}
    return Request("PUT", f"/v1/quotas/{_quoted(quota)}", _no_content, to_json(body), _JSON, changes=True)


def put_keyspace(keyspace: str, policy: Mapping[str, float] | None) -> Request[None]:
    """Builds the request that creates a keyspace, or changes its policy."""

    def read(answer: Answer) -> None:
        if answer.status != 201:
            _check_status(answer, 204)

    return Request("PUT", f"/v1/keyspaces/{_quoted(keyspace)}", read, to_json(dict(policy or {})), _JSON, changes=True)


def command(path: str, command: Any, key: str | None, keep: float | None = None) -> Request[Any]:
    """Builds the request that sends a command to an agent."""
    request = Request(
        "POST", f"{path}/command", _member("reply"), to_json(command), _JSON, changes=True, is_command=True
    )
    return _with_key(request, key, keep)


def commands(path: str, body: bytes) -> Request[Any]:
    """Builds the request with many commands. It needs no idempotency key, because each command has its own."""
    return Request("POST", path, _member("results"), body, _JSON)


def atomically(path: str, body: bytes, changes: bool, key: str | None, keep: float | None) -> Request[list[Any]]:
    """Builds the request of an atomic batch."""

    def read(answer: Answer) -> list[Any]:
        return [result["reply"] for result in from_json(answer.body)["results"]]

    return _with_key(Request("POST", path, read, body, _JSON, changes=changes), key, keep)


def end(path: str, force: bool, key: str | None, keep: float | None) -> Request[bool]:
    """Builds the request that ends an agent. Its result is whether the agent existed."""
    target = f"{path}?force=true" if force else path
    return _with_key(Request("DELETE", target, _existed, changes=True, ends_agent=True), key, keep)


def erase(path: str, force: bool) -> Request[None]:
    """Builds the request that erases an agent."""
    return Request("POST", f"{path}/erase{'?force=true' if force else ''}", _no_content, changes=True, is_keyless=True)


def query(path: str, query: Any, max_age: float | None = None) -> Request[Any]:
    """Builds the request that sends a query to an agent."""
    return _with_max_age(Request("POST", f"{path}/query", _member("answer"), to_json(query), _JSON), max_age)


def answer_page(
    quota: str, module: str, query: Any, cursor: str | None
) -> Request[tuple[list[AgentAnswer], str | None]]:
    """Builds the request for one page of a query to all agents. Its result has the answers, and the cursor of the next
    page, if any. A page may be empty although more pages follow."""
    asked = "" if cursor is None else f"?{urlencode({'cursor': cursor})}"

    def read(answer: Answer) -> tuple[list[AgentAnswer], str | None]:
        found = from_json(answer.body)
        rows = [
            AgentAnswer(row["key"], None, row["error"], row["message"], row.get("refusal"))
            if "error" in row
            else AgentAnswer(row["key"], row["answer"])
            for row in found["agents"]
        ]
        return rows, found.get("next")

    return Request("POST", f"/v1/query_all/{_quoted(quota)}/{_quoted(module)}{asked}", read, to_json(query), _JSON)


def watch(path: str, query: Any) -> Request[None]:
    """Builds the request that watches an agent. `Changes` parses the resulting event stream."""
    asked = urlencode({"query": to_json(query).decode()})
    return Request("GET", f"{path}/watch?{asked}", _no_stream, headers=_EVENTS | {"X-Exact-Integers": "true"})


def listen(path: str) -> Request[None]:
    """Builds the request that listens to an agent. `Messages` adds the position, and parses the event stream."""
    return Request("GET", f"{path}/listen", _no_stream, headers=_EVENTS)


def dead_letters(path: str) -> Request[list[DeadLetter]]:
    """Builds the request that reads an agent's dead letters."""

    def read(answer: Answer) -> list[DeadLetter]:
        return [DeadLetter(row["effect"], row["reason"]) for row in from_json(answer.body)["dead_letters"]]

    return Request("GET", f"{path}/dead_letters", read)


def send_dead_letters(path: str, key: str | None, keep: float | None) -> Request[SentLetters]:
    """Builds the request that sends an agent's dead letters again."""

    def read(answer: Answer) -> SentLetters:
        found = from_json(answer.body)
        return SentLetters(found["sent"], found["left"])

    return _with_key(Request("POST", f"{path}/dead_letters", read, changes=True), key, keep)


def drop_dead_letters(path: str, key: str | None, keep: float | None) -> Request[int]:
    """Builds the request that deletes an agent's dead letters. Its result is their number."""
    return _with_key(Request("DELETE", f"{path}/dead_letters", _member("dropped"), changes=True), key, keep)


def dead_letter_page(
    quota: str, module: str | None, cursor: str | None
) -> Request[tuple[list[AgentWithDeadLetters], str | None]]:
    """Builds the request for one page of the agents that have dead letters. Its result also has the cursor of the next
    page, if any. A page may be empty although more pages follow."""
    given = {"dead_letters": "true", "module": module, "cursor": cursor}
    asked = urlencode({name: value for name, value in given.items() if value is not None})

    def read(answer: Answer) -> tuple[list[AgentWithDeadLetters], str | None]:
        found = from_json(answer.body)
        rows = found["agents"]
        agents = [AgentWithDeadLetters(row["module"], row["key"], row["letters"], row["last_reason"]) for row in rows]
        return agents, found.get("next")

    return Request("GET", f"/v1/agents/{_quoted(quota)}?{asked}", read)


def get(path: str, key: str, max_age: float | None = None) -> Request[Value]:
    """Builds the request that reads a key."""
    return _with_max_age(Request("GET", f"{path}/{_quoted(key)}", _value), max_age)


def put(
    path: str,
    key: str,
    value: bytes | bytearray | memoryview | str,
    conditions: Mapping[str, str | None],
    expires: float | None = None,
) -> Request[str]:
    """Builds the request that writes a key. Its result is the new ETag."""
    headers = _BYTES | _given(conditions)
    if expires is not None:
        headers["X-Expires-In-Ms"] = str(milliseconds("expires", expires, 1, 3650 * DAY, "1 second to 3,650 days"))
    return Request("PUT", f"{path}/{_quoted(key)}", _new_etag, _bytes(value), headers, changes=True)


def delete(path: str, key: str, conditions: Mapping[str, str | None]) -> Request[None]:
    """Builds the request that deletes a key."""
    headers = _given(conditions)
    return Request("DELETE", f"{path}/{_quoted(key)}", _no_content, headers=headers, changes=True)


def page(path: str, prefix: str, cursor: str | None) -> Request[tuple[list[str], str | None]]:
    """Builds the request for one page of sorted keys. Its result also has the cursor of the next page, if any."""
    if not isinstance(prefix, str | bytes):
        raise TypeError(f"the prefix is {prefix!r}, but must be a str: omit it to get all keys")
    asked = urlencode({"prefix": prefix} | ({} if cursor is None else {"cursor": cursor}))

    def read(answer: Answer) -> tuple[list[str], str | None]:
        found = from_json(answer.body)
        return found["keys"], found.get("next")

    return Request("GET", f"{path}?{asked}", read)


class InvalidEvent(Exception):
    """The stream contained an event that a node would not send, or that the client cannot parse."""


class Events(ABC, Generic[T]):
    """Parses server-sent events into items of type `T`. One parser reads all successive streams of a call."""

    def __init__(self) -> None:
        self.connect()

    def resume(self, request: Request[None]) -> Request[None]:
        """Returns the request that opens the next stream."""
        return request

    def connect(self) -> None:
        """Resets the parser for a new stream. Discards any incomplete event, which the new stream replaces."""
        self.has_begun = False
        """Whether the current stream has delivered an event."""
        self._rest = b""
        self._fields: dict[bytes, list[bytes]] = {}

    def read(self, chunk: bytes) -> list[T]:
        """Parses the next chunk of the stream, and returns the new items. Raises `InvalidEvent` for a bad event."""
        *lines, self._rest = (self._rest + chunk).split(b"\n")
        found: list[T] = []
        for line in lines:
            if line.strip():
                name, _, value = line.partition(b":")
                self._fields.setdefault(name, []).append(value.strip())
                continue
            fields, self._fields = self._fields, {}
            if b"data" in fields:
                try:
                    kind, event_id = (fields.get(name, [b""])[-1].decode() for name in (b"event", b"id"))
                    found += self._items(kind, event_id, b"\n".join(fields[b"data"]))
                except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
                    raise InvalidEvent(repr(error)) from error
                self.has_begun = True
        return found

    @abstractmethod
    def _items(self, kind: str, event_id: str, data: bytes, /) -> list[T]:
        """Returns the item of one event, or an empty list to skip the event."""


class Changes(Events[Seen]):
    """Parses the events of a watch, and drops duplicates, even across reconnects."""

    _shown: str | None = None
    """The `active` and `answer` fields of the last event, as text. Used to detect duplicates."""

    def _items(self, _kind: str, _event_id: str, data: bytes, /) -> list[Seen]:
        event = from_json(data)
        if "refusal" in event:
            message = "the agent has refused the query of the watch"
            raise Refused(Problem(Kind.REFUSED, "refused", message, 409, refusal=event["refusal"]))
        seen = Seen(event["active"], event.get("version"), event.get("answer"))
        before, self._shown = self._shown, repr([seen.active, seen.answer])
        # Skip an event that repeats the last answer. A new stream starts with the current answer, which may be
        # unchanged even if the agent's version has changed.
        return [] if self._shown == before else [seen]


class Messages(Events[Ready | Message | Missed]):
    """Parses the events of a listener. Each new stream continues after the last complete event."""

    def __init__(self, after: str | None) -> None:
        super().__init__()
        self._position = after

    def resume(self, request: Request[None]) -> Request[None]:
        """Returns the request that continues at the current position."""
        if self._position is None:
            return request
        return replace(request, path=f"{request.path}?{urlencode({'after': self._position})}")

    def _items(self, kind: str, event_id: str, data: bytes, /) -> list[Ready | Message | Missed]:
        # Skip the kinds of events that newer nodes may add.
        if self.has_begun and kind not in ("", "missed"):
            return []
        if not self.has_begun and kind != "ready":
            raise ValueError("the stream does not begin with the event `ready`")
        if not event_id:
            raise ValueError("the event has no id")
        self._position = event_id
        if kind == "ready":
            return [Ready(event_id)]
        return [Missed(event_id) if kind == "missed" else Message(from_json(data), event_id)]


def _no_stream(answer: Answer) -> None:
    raise ValueError(f"the status is {answer.status}, but the response is not an event stream")


def milliseconds(name: str, seconds: float, least: float, most: float, allowed: str) -> int:
    """Converts the argument `name` to whole milliseconds. Its value must be from `least` to `most`, and `allowed`
    describes this range in the error message."""
    if not least <= seconds <= most:
        raise ValueError(f"`{name}` is {seconds!r} seconds, but must be {allowed}")
    return round(seconds * 1000)


def _with_max_age(request: Request[T], max_age: float | None) -> Request[T]:
    """Allows the answer to a read to be up to `max_age` seconds old."""
    max_age_ms = 0 if max_age is None else milliseconds("max_age", max_age, 0, DAY, "0 to 24 hours")
    if max_age_ms == 0:
        return request
    return replace(request, headers={**request.headers, "X-Max-Age-Ms": str(max_age_ms)}, may_be_old=True)


def _with_key(request: Request[T], key: str | None, keep: float | None) -> Request[T]:
    """Adds the caller's idempotency key to a write, if there is one."""
    if key is None:
        if keep is not None:
            raise ValueError(f"`keep` is {keep!r}, but applies only to your own idempotency key: pass `key`, too")
        return request
    keep_ms = None if keep is None else milliseconds("keep", keep, 60, 90 * DAY, "1 minute to 90 days")
    return replace(request, key=_own_key(key), keep_ms=keep_ms)


def _own_key(key: str) -> str:
    # Refuse a quote or a space at either end, because a node strips surrounding quotes and spaces from the key.
    if 0 < len(key) <= MAX_KEY and key.isascii() and key.isprintable() and key == key.strip(' "'):
        return key
    allowed = f"1 to {MAX_KEY} printable ASCII characters, without a quote or a space at either end"
    raise ValueError(f"the idempotency key {key!r} must be {allowed}: for other text, pass its SHA-256 in hex")


def _member(name: str) -> Callable[[Answer], Any]:
    return lambda answer: from_json(answer.body)[name]


def _bytes(value: object) -> bytes:
    """Converts a value to immutable bytes, because each attempt must send the same body. Refuses files and iterators,
    because the first attempt would consume them."""
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if isinstance(value, str):
        return value.encode()
    raise TypeError(
        f"the value has type {type(value).__name__}, but must be bytes, bytearray, memoryview or str: pass "
        '`file.read()` for a file opened with "rb", and call `delete` to remove a value'
    )


def _etag(answer: Answer) -> str:
    if answer.etag is None:
        raise ValueError("the response has no ETag")
    return answer.etag


def _value(answer: Answer) -> Value:
    _check_status(answer, 200)
    return Value(answer.body, _etag(answer))


def _new_etag(answer: Answer) -> str:
    _check_status(answer, 204)
    # Reject a weak ETag. Nodes never send one, but web frameworks add weak ETags to pages such as a login form.
    if not (etag := _etag(answer)).startswith('"'):
        raise ValueError(f"the ETag {etag!r} is not a strong ETag")
    return etag


def _existed(answer: Answer) -> bool:
    if answer.status == 404:
        return False
    _check_status(answer, 204)
    return True


def _no_content(answer: Answer) -> None:
    _check_status(answer, 204)


def _check_status(answer: Answer, expected: int) -> None:
    """Checks the exact status, because a proxy may respond with a different 2xx, such as 200 with its own page."""
    if answer.status != expected:
        raise ValueError(f"the status is {answer.status}, but a node would send {expected}")


def _given(conditions: Mapping[str, str | None]) -> dict[str, str]:
    given = {name: value for name, value in conditions.items() if value is not None}
    for value in given.values():
        if not (value.isascii() and value.isprintable() and value == value.strip()):
            raise ValueError(f"the ETag {value!r} is not a valid header value: pass it as `get` or `put` returned it")
    return given


def _quoted(name: str) -> str:
    if not name:
        raise ValueError("the name or key is empty, but must have at least 1 byte")
    # Percent-encode the names "." and "..", because URL normalization would remove them from the path.
    return "%2E" * len(name) if name in (".", "..") else quote(name, safe="")
