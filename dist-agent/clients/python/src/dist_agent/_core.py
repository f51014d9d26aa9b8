"""The retry policy, and the choice of idempotency keys. The caller passes in the time, the responses and random client
names, so this module uses no clock, network or randomness.

A *call* is one request with all its attempts. A *write* is a request that may change state: a command, a put or a
delete. All attempts of a write have the same idempotency key.

| result of an attempt                   | meaning         | next step                                         |
|----------------------------------------|-----------------|---------------------------------------------------|
| 2xx                                    | success         | return the response                               |
| a node's 503, or no connection         | no effect       | try the next node                                 |
| 5xx not listed here, broken connection | outcome unknown | try the next node                                 |
| 429 `overloaded`                       | no effect       | try the next node                                 |
| any other 429                          | no effect       | retry on the same node after its `retry_after_ms` |
| other 4xx, 3xx, or 500 `agent_failed`  | final           | fail                                              |

A *round* is one attempt on each node. Within a round, the client tries the next node immediately. After each round, it
backs off. At the deadline, a write fails with `UnknownOutcome` if the outcome of any attempt is unknown. Any other call
fails with `NotHappened`. For a request that ends an agent, 404 `agent_not_found` counts as a success.

An erase is *keyless*: it has no idempotency key, so a second attempt could erase an agent that was created after the
first one. Each attempt therefore gets all the time that is left, and the first unknown outcome ends the call.

A generated idempotency key has a random client name, and a serial number that increases with each write. A serial is
*open* until the outcome of its write is known. Two further digits give the distance to the oldest open serial, so that
agents can drop the replies before that one.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import Enum, auto

from ._encoding import from_json
from ._leader import LeaderSearch

WINDOW = 64
"""The maximum number of serials from a name's oldest open serial to its newest serial, inclusive. Nodes remember only
the 64 highest serials of each name."""

FIRST_PAUSE = 0.025
"""The backoff after the first round, in seconds. It doubles with each round, up to `LONGEST_PAUSE`."""

LONGEST_PAUSE = 1.0
"""The maximum backoff between two rounds, in seconds."""

FIRST_ATTEMPT_TIMEOUT = 4.0
"""The timeout of the first attempt, in seconds. A short first timeout lets the call move on from a node that hangs. The
timeout doubles after each attempt with an unknown outcome, so that retries do not pile up on slow nodes."""

LONGEST_RECONNECT = 32.0
"""The maximum timeout for reconnecting a stream. After many failures, a silent node would otherwise stall it."""

SHORTEST_FIRST_ATTEMPT = 1.0
"""If the first attempt would use all of a call's time, it gets only half, so that another node can be tried. But it
gets at least this many seconds, because a healthy node may need them."""

CANCELS_BEFORE_MOVE = 2
"""Reads that may be old move to another node after this many of them were cancelled in a row. One cancellation is weak
evidence, and the other node may have older values."""

LONGEST_RESERVE = 0.2
"""The maximum margin, in seconds, by which the node's timeout is shorter than the attempt's timeout. The margin lets
the node's response arrive in time. It is `min(timeout / 10, LONGEST_RESERVE)`."""

SHORTEST_TRY = 0.01
"""The minimum time for a retry, in seconds. If less time would be left until the deadline, the call fails instead."""

SHORT_TRY = 0.2
"""If a retry had less than this many seconds, its timeout says little. The call then fails with the previous error."""

REFUSAL_MARGIN = 2
"""After a limit has refused a call, a retry needs `REFUSAL_MARGIN * the duration of that attempt`, but at most
`FIRST_ATTEMPT_TIMEOUT`. With less time, the retry could turn a clear refusal into an unknown outcome."""

MAX_TIMEOUT = 3600.0
"""The maximum request timeout that a node accepts, in seconds."""


PERMANENT_RETRY_AFTER = MAX_TIMEOUT
"""The retry delay after a permanent failure, such as an untrusted certificate, in seconds. No call lasts longer."""


@dataclass(frozen=True)
class Answer:
    """The HTTP response to an attempt."""

    status: int
    body: bytes = b""
    etag: str | None = None
    leader: str | None = None
    """The header `X-Leader`."""


@dataclass(frozen=True)
class Lost:
    """The result of an attempt that got no response."""

    reason: str
    was_sent: bool
    """Whether the node may have received the request."""
    is_permanent: bool = False
    """Whether a retry within this call would fail in the same way, for instance because of an untrusted certificate."""


@dataclass(frozen=True)
class Send:
    """The plan for one attempt. `node` is the index of the node to send the request to."""

    node: int
    pause: float
    """How long to wait before the attempt, in seconds."""
    timeout: float
    """The timeout of the attempt, in seconds."""

    @property
    def node_timeout_ms(self) -> int:
        """The timeout to send to the node in `X-Timeout-Ms`. It is slightly shorter than `timeout`."""
        seconds = self.timeout - min(self.timeout / 10, LONGEST_RESERVE)
        return max(1, math.floor(seconds * 1000))


class Kind(Enum):
    """Whether a failed request took effect."""

    REFUSED = auto()
    """The request did not take effect, and a retry would fail again."""
    NOT_HAPPENED = auto()
    """The request did not take effect, but a retry may succeed."""
    UNKNOWN = auto()
    """The request may or may not have taken effect."""
    REPLY_LOST = auto()
    """The request took effect, but its reply is lost."""


@dataclass(frozen=True)
class Problem:
    """Why a call or an attempt failed."""

    kind: Kind
    code: str
    message: str
    status: int | None = None
    retry_after: float | None = None
    """How long to wait before a retry, in seconds. Set if the node specified a delay, or if the failure is
    permanent."""
    refusal: object = None
    """With the code `refused`, the error that the agent's method has returned."""
    is_refusal_lost: bool = False
    """Whether the code is `refused`, but the response lacks the method's error."""
    is_remembered: bool = False
    """Whether the idempotency key has remembered this refusal or failure."""
    agent: str | None = None
    """The agent at which a transaction has failed."""


Step = Send | Answer | Problem
"""The next step of a call: another attempt, the successful response, or the final error."""


class Next(Enum):
    """Where to retry a failed attempt, if at all."""

    ELSEWHERE = auto()
    HERE = auto()
    NOWHERE = auto()
    """Do not retry. If an earlier attempt may have taken effect, the call's outcome is unknown."""
    SETTLED = auto()
    """Do not retry. The response also covers earlier attempts, because nodes store it under the idempotency key."""


def classify(got: Answer | Lost) -> tuple[Problem, Next]:
    """Classifies a failed attempt according to the table at the top of this file."""
    if isinstance(got, Lost):
        if got.was_sent:
            return Problem(Kind.UNKNOWN, "connection_lost", got.reason), Next.ELSEWHERE
        retry_after = PERMANENT_RETRY_AFTER if got.is_permanent else None
        return Problem(Kind.NOT_HAPPENED, "unreachable", got.reason, retry_after=retry_after), Next.ELSEWHERE
    code, message, retry_after = _read_error(got)

    def problem(kind: Kind) -> Problem:
        return Problem(kind, code, message, got.status, retry_after)

    match got.status, code:
        # Trust a 503 only if it has a node's own error code. A proxy may return 503 although the request ran.
        case 503, "no_leader" | "not_ready" | "other_version" | "not_run" | "index_building":
            return problem(Kind.NOT_HAPPENED), Next.ELSEWHERE
        case (500, "agent_failed") | (409, "refused"):
            return _with_refusal(problem(Kind.REFUSED), got), Next.SETTLED
        case status, _ if status >= 500:
            return problem(Kind.UNKNOWN), Next.ELSEWHERE
        case 429, "overloaded":
            return problem(Kind.NOT_HAPPENED), Next.ELSEWHERE
        case 429, _:
            return problem(Kind.NOT_HAPPENED), Next.HERE
        case (404, "agent_not_found") | (409, "already_exists") if from_json(got.body).get("remembered"):
            return _with_refusal(problem(Kind.REFUSED), got), Next.SETTLED
        case 409, "already_done":
            return problem(Kind.REPLY_LOST), Next.SETTLED
        case 409, "serial_too_old":
            return problem(Kind.UNKNOWN), Next.SETTLED
        case 412, _:
            return problem(Kind.REFUSED), Next.SETTLED
        case _, "agent_not_found" | "already_exists" | "invalid_request":
            return _with_refusal(problem(Kind.REFUSED), got), Next.NOWHERE
        case _:
            return problem(Kind.REFUSED), Next.NOWHERE


def _with_refusal(problem: Problem, answer: Answer) -> Problem:
    """Adds the details of a node's response to a command that the agent has refused, or at which it has failed."""
    error = from_json(answer.body)
    is_lost = problem.code == "refused" and "refusal" not in error
    problem = replace(problem, agent=error.get("agent"), is_remembered="remembered" in error)
    return replace(problem, refusal=error.get("refusal"), is_refusal_lost=is_lost)


def _read_error(answer: Answer) -> tuple[str, str, float | None]:
    """Parses the code, the message and the retry delay in seconds of an error response. If the response does not come
    from a node, the code is `http_STATUS`, and the message quotes the start of the body."""
    try:
        error = from_json(answer.body)
        code, message, retry_after_ms = error["error"], error["message"], error.get("retry_after_ms")
        if isinstance(code, str) and isinstance(message, str):
            return code, message, retry_after_ms / 1000 if isinstance(retry_after_ms, int) else None
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        pass
    text = answer.body[:200].decode(errors="replace").strip()
    return f"http_{answer.status}", f"status {answer.status} is not from a node: {text}", None


class Call:
    """The retry state of one request. The request is retried, round after round, until its deadline. All times are in
    seconds, and must come from the same clock."""

    def __init__(
        self,
        *,
        nodes: int,
        first: int,
        deadline: float,
        changes: bool,
        may_have_happened: bool = False,
        ends_agent: bool = False,
        is_keyless: bool = False,
        trial: int | None = None,
    ) -> None:
        self.node = first if trial is None else trial
        self._fallback = None if self.node == first else first
        """Where to continue if the node on trial fails, or refuses: it may have other tokens or modules."""
        self._nodes = nodes
        self._deadline = deadline
        self._changes = changes
        self._may_have_happened = may_have_happened
        self._ends_agent = ends_agent
        self._is_keyless = is_keyless
        self._attempt_began = 0.0
        self._delay: tuple[Problem, float] | None = None
        """The latest error in which a node specified a retry delay, and the time at which this delay ends."""
        self._index_building: Problem | None = None
        """The error to report at a search's deadline. The last attempt is short, so it often only times out."""
        self._previous: Problem | None = None
        """The latest error that may be temporary."""
        self._attempt_timeout, self._round_pause = FIRST_ATTEMPT_TIMEOUT, FIRST_PAUSE
        self._start_round()

    @property
    def deadline(self) -> float:
        """When the call must end."""
        return self._deadline

    def begin(self, now: float) -> Send:
        """Returns the first attempt."""
        send, left = self._send(now, 0.0), self._deadline - now
        if self._nodes == 1 or self._is_keyless or left > FIRST_ATTEMPT_TIMEOUT:
            return send
        return replace(send, timeout=min(left, max(left / 2, SHORTEST_FIRST_ATTEMPT)))

    def after(self, now: float, got: Answer | Lost) -> Step:
        """Takes the result of an attempt, and returns the next step."""
        if isinstance(got, Answer) and 200 <= got.status < 300:
            return got
        problem, then = classify(got)
        if self._ends_agent and isinstance(got, Answer) and (got.status, problem.code) == (404, "agent_not_found"):
            return got
        if then is Next.SETTLED:
            return self._end(problem)
        if then is Next.NOWHERE and self._fallback is None:
            return self._end(problem, unknown=self._may_have_happened)
        if problem.kind is Kind.UNKNOWN:
            self._may_have_happened |= self._changes
            if self._is_keyless:
                return self._end(problem)
            longest = LONGEST_RECONNECT if self._deadline == math.inf else MAX_TIMEOUT
            self._attempt_timeout = min(self._attempt_timeout * 2, longest)
        pause = self._choose_node(problem, then)
        if self._deadline == math.inf:
            # Without this pause, streams that end right after their first event would cause a busy loop.
            pause = max(pause, FIRST_PAUSE)
        if problem.status is not None and problem.retry_after:
            self._delay = problem, now + problem.retry_after
        if problem.code == "index_building":
            self._index_building = problem
        is_limited = then is Next.HERE or (self._is_keyless and problem.status == 429)
        is_refused = is_limited and not self._may_have_happened
        needed = min(REFUSAL_MARGIN * (now - self._attempt_began), FIRST_ATTEMPT_TIMEOUT) if is_refused else 0.0
        is_cut_short = now + SHORTEST_TRY >= self._deadline and self._attempt_began + SHORT_TRY > self._deadline
        if isinstance(got, Lost) and is_cut_short:
            problem = self._previous or problem
        elif problem.kind is not Kind.REFUSED:
            self._previous = problem
        if now + pause + max(needed, SHORTEST_TRY) >= self._deadline:
            return self._end(self._index_building or self._with_delay(now, problem), unknown=self._may_have_happened)
        return self._send(now, pause)

    def stream_started(self, end: float = math.inf) -> None:
        """Records that a stream has delivered an event. Lets the call reconnect until `end`, and resets the backoff
        and the attempt timeout."""
        self._deadline = end
        self._attempt_timeout, self._round_pause = FIRST_ATTEMPT_TIMEOUT, FIRST_PAUSE
        self._start_round()

    def _start_round(self) -> None:
        self._asked, self._shortest_pause = 0, math.inf

    def _choose_node(self, problem: Problem, then: Next) -> float:
        """Chooses the node for the next attempt, and returns the pause before that attempt."""
        fallback, self._fallback = self._fallback, None
        if then is Next.HERE:
            self._start_round()
            return problem.retry_after or LONGEST_PAUSE
        if fallback is not None:
            self.node = fallback
            return 0.0
        self.node = (self.node + 1) % self._nodes
        self._asked += 1
        self._shortest_pause = min(self._shortest_pause, problem.retry_after or self._round_pause)
        if self._asked < self._nodes:
            return 0.0
        pause = self._shortest_pause
        self._round_pause = min(self._round_pause * 2, LONGEST_PAUSE)
        self._start_round()
        return pause

    def _with_delay(self, now: float, last: Problem) -> Problem:
        """Returns the error to report at the deadline. If the last error has no retry delay, but an earlier delay has
        not ended yet, returns the earlier error. Without this, the error from one unreachable node could hide that
        another node has asked for a delay of hours."""
        if last.retry_after or self._delay is None:
            return last
        earlier, end = self._delay
        return replace(earlier, retry_after=end - now) if end > now else last

    def _send(self, now: float, pause: float) -> Send:
        self._attempt_began, left = now + pause, self._deadline - now - pause
        timeout = left if self._is_keyless else min(left, self._attempt_timeout)
        return Send(self.node, pause, timeout)

    def _end(self, problem: Problem, *, unknown: bool = False) -> Problem:
        if unknown or (problem.kind is Kind.UNKNOWN and self._changes):
            message = f"the request may or may not have happened; last error: {problem.code}: {problem.message}"
            return Problem(Kind.UNKNOWN, "unknown_outcome", message, problem.status, problem.retry_after)
        if problem.kind is Kind.UNKNOWN:
            return Problem(Kind.NOT_HAPPENED, problem.code, problem.message, problem.status, problem.retry_after)
        return problem


class FirstNodes:
    """Chooses the node at which each call begins. Reads that may be old stay with a node of their own, because another
    node could return an older value. Threads need no lock, because a lost update costs at most one attempt."""

    def __init__(self, nodes: int) -> None:
        self._nodes, self._usual, self._cancels = nodes, 0, 0
        self._for_old_reads: int | None = None
        self._search = LeaderSearch(nodes)

    def choose(self, may_be_old: bool) -> int:
        """Returns the node at which a call's first round begins."""
        return self._for_old_reads if may_be_old and self._for_old_reads is not None else self._usual

    def trial(self, timeout: float, now: float) -> int | None:
        """Returns the node that is on trial, if a call with this timeout can afford that the node hangs."""
        return self._search.trial(now) if timeout >= 2 * FIRST_ATTEMPT_TIMEOUT else None

    def after(self, node: int, may_be_old: bool, got: Answer | Lost | None, now: float) -> None:
        """Records the result of an attempt. `None` stands for an attempt that was cancelled."""
        if isinstance(got, Answer) and (200 <= got.status < 300 or (may_be_old and got.status == 404)):
            if may_be_old:
                self._for_old_reads, self._cancels = node, 0
            else:
                self._usual = node
                self._search.succeeded(node, got.leader, now)
            return
        self._search.failed(node, now)
        if got is None or classify(got)[1] is Next.ELSEWHERE:
            following = (node + 1) % self._nodes
            if self._usual == node:
                self._usual = following
            if may_be_old and self._for_old_reads == node:
                self._cancels += 1
                if got is not None or self._cancels >= CANCELS_BEFORE_MOVE:
                    self._for_old_reads, self._cancels = following, 0


class Serial:
    """The generated idempotency key of one write. The methods need no lock and are safe to call at any time. In
    particular, the garbage collector may call them while the same thread is in `Names.take`."""

    def __init__(self, lane: _Lane, number: int) -> None:
        self._lane, self._number = lane, number
        self.key = f"_auto7_{lane.name}:{number}{number - lane.oldest_open():02}"
        self.is_resumed = False
        """Whether a cleanup sends the write again if its call is cancelled."""

    def close(self) -> None:
        """Closes the serial. Call this when the outcome of the write is known."""
        self._lane.open.discard(self._number)
        self._lane.abandoned.discard(self._number)

    def interrupt(self) -> None:
        """Closes the serial of a cancelled call. An abandoned serial stays open, because the caller still has an
        earlier `UnknownOutcome` and may call its `retry`."""
        if self.is_resumed and self._number in self._lane.open:
            self.abandon()
        elif self._number not in self._lane.abandoned:
            self.close()

    def abandon(self) -> None:
        """Marks the serial as abandoned: its call has ended with `UnknownOutcome`. The serial stays open, because the
        caller may retry the write later."""
        self._lane.abandoned.add(self._number)


class _Lane:
    """One client name with its sliding window of serials. The lane is *stuck* if its window is full and its oldest open
    serial is abandoned. A stuck lane is never used again."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.next = self._oldest = 1
        self.open: set[int] = set()
        self.abandoned: set[int] = set()

    def oldest_open(self) -> int:
        """Call this only while a serial is open."""
        oldest = self._oldest
        while oldest not in self.open:
            oldest += 1
        self._oldest = oldest
        return oldest

    def has_room(self) -> bool:
        # No open serial is older than this one, because a full lane gives out no serial.
        return self.next - WINDOW not in self.open

    def is_stuck(self) -> bool:
        return not self.has_room() and self.next - WINDOW in self.abandoned


class Names:
    """Generates the idempotency keys of writes. Uses as few client names as possible, because an agent remembers only a
    limited number of names. Adds a name only if every existing name would otherwise push an open serial out of its
    window."""

    def __init__(self, new_name: Callable[[], str]) -> None:
        self._new_name = new_name
        self._lanes: list[_Lane] = []
        self._latest: _Lane | None = None

    def take(self) -> Serial:
        """Returns the idempotency key for a new write."""
        lane = self._latest
        if lane is None or not lane.has_room():
            self._lanes = [lane for lane in self._lanes if not lane.is_stuck()]
            lane = next((lane for lane in self._lanes if lane.has_room()), None)
        if lane is None:
            lane = _Lane(self._new_name())
            self._lanes.append(lane)
        self._latest = lane
        number, lane.next = lane.next, lane.next + 1
        lane.open.add(number)
        return Serial(lane, number)
