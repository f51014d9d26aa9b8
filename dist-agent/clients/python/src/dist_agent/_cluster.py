"""The code that `Client` and `AsyncClient` share: everything except the I/O."""

from __future__ import annotations

import json
import math
import os
import random
import secrets
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import httpcore2
import httpx2

from ._core import MAX_TIMEOUT, Answer, Call, FirstNodes, Kind, Lost, Names, Problem, Send, Serial
from ._errors import DistAgentError, HoldEnded, error_of
from ._network import AttemptTimeouts
from ._pool import Origin, encodings_in, undecodable
from ._requests import Request
from ._tls import Tls

T = TypeVar("T")
H = TypeVar("H")

KEPT_AFTER_CALL = 300.0
"""How long after a call's deadline the nodes must remember a generated idempotency key, in seconds. The time is short,
because an agent remembers only a limited number of keys, and many short-lived processes could otherwise reach this
limit. A key that the caller supplies is remembered for `keep`, which defaults to `KEPT_OWN_KEY`."""

KEPT_OWN_KEY = 24 * 3600.0

KEPT_MARGIN = 60.0
"""The client stops retrying this many seconds before the idempotency key expires, because the nodes' clocks may be
ahead. If the key is kept for less than twice this margin, the client stops halfway through the key's lifetime."""

MAX_BODY_BYTES = 1 << 20
"""The maximum size of a request's body."""

# The errors that can occur only before the request is sent.
_UNSENT = (httpcore2.ConnectError, httpcore2.ConnectTimeout, httpx2.ConnectError, httpx2.ConnectTimeout)

BROKEN = (httpx2.NetworkError, httpx2.TimeoutException, httpx2.RemoteProtocolError, httpx2.DecodingError)
"""The connection errors after which a watch or a listener reconnects to another node."""

CLOSED = Lost("the client was closed", was_sent=False, is_permanent=True)
"""The result of an attempt if the client was closed during the call."""


def too_large(request: Request[Any]) -> Answer | None:
    """Returns a node's refusal of a body above its limit. The node may close the connection before it has read such a
    body. Its own response would then be lost, and the outcome would seem unknown."""
    if (size := len(request.body or b"")) <= MAX_BODY_BYTES:
        return None
    message = f"the body has {size} bytes, and the limit is {MAX_BODY_BYTES} bytes: send less in one call"
    return Answer(413, json.dumps({"error": "too_large", "message": message}).encode())


def lost(error: Exception) -> Lost:
    """Classifies an exception that occurred while a request was sent or its response was read."""
    reason = f"{type(error).__name__} {error}".strip()
    was_sent = not isinstance(error, _UNSENT)
    return Lost(reason, was_sent=was_sent, is_permanent=not was_sent and "CERTIFICATE_VERIFY_FAILED" in reason)


def is_stream(response: httpx2.Response) -> bool:
    """Whether the response is a stream of server-sent events. Raises `DecodingError` if that stream is compressed."""
    kind = response.headers.get("content-type", "")
    if response.status_code != 200 or not kind.startswith("text/event-stream"):
        return False
    if encodings := encodings_in(response.headers.get("content-encoding", "")):
        raise undecodable(encodings[-1])
    return True


def answer_of(response: httpx2.Response) -> Answer:
    """Converts a response to an `Answer`. The response's body must have been read."""
    headers = response.headers
    return Answer(response.status_code, response.content, headers.get("etag"), headers.get("x-leader"))


_forks = 0


def _count_fork() -> None:
    global _forks
    _forks += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_count_fork)


def _this_process() -> tuple[int, int]:
    # Identify the process by both its pid and the fork count. A pid can be reused, for instance in another namespace.
    # The count misses the forks of uWSGI, which bypasses Python's fork hooks.
    return os.getpid(), _forks


class ProcessState(Generic[H]):
    """The state that a forked child must not share with its parent. With the parent's client names, the child would
    generate the same idempotency keys for different commands. On the parent's connections, the child would read the
    parent's replies."""

    def __init__(self, connections: H) -> None:
        self.process = _this_process()
        self.names = Names(lambda: secrets.token_hex(8))
        # The lock is reentrant, because a finalizer or a signal handler may send a command while its thread is in
        # `Names.take`.
        self.lock = threading.RLock()
        self.connections = connections


@dataclass
class Sending(Generic[T]):
    """A request with its idempotency key. If the outcome is unknown, this object outlives the call, so that
    `UnknownOutcome.retry` can send the request again."""

    request: Request[T]
    serial: Serial | None
    wall_start: float
    """When the first call started, by the wall clock. This clock keeps running while the machine is suspended."""
    monotonic_start: float
    """When the first call started, by the monotonic clock. This clock is never set back."""
    kept: float
    """How long the nodes remember the idempotency key, in seconds."""
    may_have_happened: bool = False
    """Whether the caller has already got `UnknownOutcome` for this request. If so, the outcome stays unknown until a
    node returns the result for this idempotency key."""
    is_finished: bool = False
    """Whether the outcome of the request is known."""
    answer: Answer | None = None
    """The successful response, if there was one. A later `retry` uses this response and sends nothing, because the
    nodes may forget a generated idempotency key once its request has finished. This matters if the cleanup of a
    budget's hold has sent the request again before the caller calls `retry`."""
    refusal: DistAgentError | None = None
    """The error that has finished the request, if there was one. A later `retry` raises it again."""
    attempts: int = 0
    """The number of attempts so far, including those of `retry`."""

    def resumed(self) -> Sending[T]:
        """Keeps the idempotency key valid for a cleanup, even if the call is cancelled."""
        if self.serial is not None:
            self.serial.is_resumed = True
        return self

    def age(self) -> float:
        """Returns the seconds since the first call started."""
        return max(time.time() - self.wall_start, time.monotonic() - self.monotonic_start)

    def read(self, answer: Answer) -> T:
        """Parses a successful response. Raises `HoldEnded` if the response may be the stored reply to an earlier
        attempt, and the hold may have expired since then. The hold's duration is counted from the first attempt, which
        is its earliest possible start."""
        found, hold = self.request.read(answer), self.request.hold
        if hold is not None and self.attempts > 1 and self.age() >= hold.seconds:
            raise HoldEnded(hold.name)
        return found

    def finish(self, refusal: DistAgentError | None = None) -> None:
        """Records that the outcome of the request is known."""
        # Only a caller that has got `UnknownOutcome` can retry. Others would keep a cycle through the traceback.
        self.refusal = refusal if self.may_have_happened else None
        self.is_finished = True
        if self.serial is not None:
            self.serial.close()


class Cluster(Generic[H]):
    """The base class of both clients, with the node addresses and the settings. `H` is the type that holds the
    connections of one process."""

    def __init__(
        self,
        nodes: str | Sequence[str],
        *,
        token: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        certificate: tuple[str | os.PathLike[str], str | os.PathLike[str]] | None = None,
        timeout: float = 10.0,
    ) -> None:
        """Creates a client. The client connects on its first request.

        - `nodes`: one or more node addresses, such as `https://n1:8101`. Any node can serve any request.
        - `token`: the bearer token with which the client authenticates.
        - `ca`: the path of the CA certificate that signed the nodes' certificates. By default, the client trusts the
          system's CAs, or those of `SSL_CERT_FILE` and `SSL_CERT_DIR`.
        - `certificate`: the paths of a client certificate and its private key, to authenticate without a token.
        - `timeout`: the default timeout of a whole call, including retries, in seconds.
        """
        given = [node.strip() for node in nodes.split(",")] if isinstance(nodes, str) else list(nodes)
        if not given:
            raise ValueError("no nodes given: pass at least one, such as http://127.0.0.1:8101")
        # Shuffle the nodes, so that the clients of a failed node do not all fail over to the same node.
        addresses = random.sample(given, len(given))
        if callable(token):
            raise TypeError("`token` is a function, but must be a string: only the TypeScript client renews tokens")
        if token is not None and not (token.isascii() and token.isprintable()):
            raise ValueError("the token is not a valid header value: check it for a line break")
        headers = {"Accept-Encoding": "identity"}
        if token is not None:
            headers["Authorization"] = f"Bearer {token}"
        self._origins = [Origin(address, headers) for address in addresses]
        self._nodes = [origin.address for origin in self._origins]
        self._tls = Tls(ca, certificate, is_used=any(origin.is_secure for origin in self._origins))
        self._timeout = _checked(timeout)
        self._first = FirstNodes(len(self._nodes))
        self._latest = ProcessState(self._connect())

    def _connect(self) -> H:
        raise NotImplementedError

    @property
    def _own(self) -> ProcessState[H]:
        """The state of the current process. A forked child gets a new state on first use."""
        own = self._latest
        if own.process != _this_process():
            # Several threads of a forked child may get here at the same time. Each thread then creates its own state,
            # which is harmless.
            own = self._latest = ProcessState(self._connect())
        return own

    def _prepare(self, request: Request[T], timeout: float | None) -> Sending[T]:
        """Records the start time of a request. Generates an idempotency key if the request is a write without one."""
        kept = KEPT_OWN_KEY if request.key is not None else self._seconds(timeout) + KEPT_AFTER_CALL
        if request.keep_ms is not None:
            kept = request.keep_ms / 1000
        serial, own = None, self._own
        if request.changes and request.key is None and not request.is_keyless:
            with own.lock:
                serial = own.names.take()
        return Sending(request, serial, time.time(), time.monotonic(), kept)

    def _seconds(self, timeout: float | None) -> float:
        return self._timeout if timeout is None else _checked(timeout)

    def _call(self, sending: Sending[Any], timeout: float | None, *, is_ordered: bool = False) -> Call:
        seconds = self._seconds(timeout)
        if sending.request.changes:
            seconds = min(seconds, sending.kept - min(KEPT_MARGIN, sending.kept / 2) - sending.age())
            if seconds <= 0:
                raise ValueError("too late to retry: the request could run twice; check whether it took effect")
        now = time.monotonic()
        # A trial retries refusals. In an ordered batch, a refused command could then run after later ones.
        skips_trial = is_ordered or sending.request.may_be_old or sending.request.is_keyless
        return Call(
            nodes=len(self._nodes),
            first=self._first.choose(sending.request.may_be_old),
            trial=None if skips_trial else self._first.trial(seconds, now),
            deadline=now + seconds,
            changes=sending.request.changes,
            may_have_happened=sending.may_have_happened,
            ends_agent=sending.request.ends_agent,
            is_keyless=sending.request.is_keyless,
        )

    def _encode(self, sending: Sending[Any], send: Send) -> bytes:
        request, headers = sending.request, self._own_headers(sending, send)
        return self._origins[send.node].request(request.method, request.path, headers, request.body)

    def _stream_request(self, sending: Sending[Any], send: Send, timeouts: AttemptTimeouts) -> httpx2.Request:
        url = self._nodes[send.node] + sending.request.path
        headers = self._origins[send.node].headers | self._own_headers(sending, send)
        return httpx2.Request(sending.request.method, url, headers=headers, extensions={"timeout": timeouts})

    def _own_headers(self, sending: Sending[Any], send: Send) -> dict[str, str]:
        request = sending.request
        headers = {"X-Timeout-Ms": str(send.node_timeout_ms), **request.headers}
        if sending.serial is not None:
            headers["Idempotency-Key"] = sending.serial.key
            headers["Idempotency-Keep-Ms"] = str(math.ceil(sending.kept * 1000))
        elif request.key is not None:
            headers["Idempotency-Key"] = request.key
            if request.keep_ms is not None:
                headers["Idempotency-Keep-Ms"] = str(request.keep_ms)
            if request.forgets_refusals:
                headers["Idempotency-Refusals"] = "forget"
        return headers

    def _not_from_node(self, sending: Sending[Any], call: Call, status: int, reason: str) -> Problem:
        """Returns the `Problem` for a 2xx response that a node would not send, such as a proxy's login page."""
        kind = Kind.UNKNOWN if sending.request.changes else Kind.NOT_HAPPENED
        message = f"{self._nodes[call.node]} sent a response that a node would not send: {reason}"
        return Problem(kind, f"http_{status}", message, status)

    def _settle(
        self, sending: Sending[T], call: Call, end: Answer | Problem, retry: Callable[[float | None], Any]
    ) -> T:
        """Finishes a call: closes or abandons its serial, and then returns the result or raises the error."""
        if isinstance(end, Answer):
            try:
                found = sending.read(end)
            except DistAgentError as refusal:
                sending.finish(refusal)
                raise
            except Exception as error:
                end = self._not_from_node(sending, call, end.status, repr(error))
            else:
                sending.answer = end
                sending.finish()
                return found
        if end.kind is not Kind.UNKNOWN:
            sending.finish(sending.request.as_error(error_of(end, retry)))
        elif sending.serial is not None:
            sending.serial.abandon()
        sending.may_have_happened = end.kind is Kind.UNKNOWN
        raise sending.request.as_error(error_of(end, retry))


def _checked(timeout: float) -> float:
    if not 0 < timeout <= MAX_TIMEOUT:
        raise ValueError(f"the timeout {timeout!r} must be greater than 0 and at most {MAX_TIMEOUT:.0f} seconds")
    return timeout
