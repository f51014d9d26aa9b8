"""Limits the requests to one node, and combines concurrent commands into batches. The caller passes in the time and
does the I/O. A gate is not thread-safe.

Each attempt of a call enters the gate of its node as a *ticket*. A *flight* is one HTTP request, for one ticket or for
a batch of them. A ticket gets the result that it would have got alone, so each call keeps its own retry state.

```text
enter --> queued --> in a flight --> result
  |         |  ^          |
  |         |  +----------+  the node has refused the batch as a whole
  |         +--> not sent:   the ticket has waited too long, or the node has stopped answering
  +------------> not sent:   the node was unreachable a moment ago
```

Tickets wait in *lanes*, which take turns. The commands of a quota have two lanes, one for first attempts and one for
retries, so that a command that keeps failing slowly does not delay new commands. All other tickets share one lane.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from . import _requests as requests
from ._batch import KEY_BYTES, answers_of, item_of
from ._cluster import MAX_BODY_BYTES, Sending
from ._core import Answer, FirstNodes, Lost, Send

MAX_OPEN_REQUESTS = 64
"""The maximum number of open requests to one node. Streams do not count."""

MAX_RECENT_REQUESTS = 4
"""The maximum number of recent requests in a lane of commands. Further commands wait, and then share a request."""

RECENT = 0.05
"""How long a request counts as recent, in seconds, unless it succeeds earlier. So a slow request delays other commands
by at most this time, and requests that fail immediately cannot follow each other without a pause."""

MAX_BATCH_COMMANDS = 256
"""The maximum number of commands in one batch."""

MAX_OPEN_COMMANDS = 1024
"""A lane of commands starts no request while this many of its commands are in flight."""

MAX_BATCHED_BYTES = 64 << 10
"""A larger command is sent alone, because a batch would save little."""

PROBE_PAUSE = 0.1
"""The time between two attempts to connect to an unreachable node, in seconds."""

MAX_NEEDED_TIME = 1.0
"""A ticket that has waited is sent only if it has twice the duration of the latest successful request left, or this
many seconds. Otherwise, a long queue would send each call just before its deadline, and all outcomes would be
unknown."""

_WAITED = Lost("the call has waited too long behind this client's other requests to the node", was_sent=False)
_TIMED_OUT = Lost("the attempt timed out", was_sent=True)
_INTERRUPTED = Lost("the request was interrupted", was_sent=True)

_Lane = tuple[str, bool] | None
"""The path of a quota, and whether the commands are retries. `None` is the lane of the tickets that are sent alone."""


class Ticket:
    """One attempt of a call. While `is_waiting` holds, the caller must wait until `wake` is called or `check_at` has
    come, and then call `Gate.check`. In the end, it must call `Gate.leave`."""

    def __init__(self, sending: Sending[Any], send: Send, deadline: float, now: float) -> None:
        self.sending, self.send, self.deadline, self.entered_at = sending, send, deadline, now
        request = sending.request
        self.size = len(request.body or b"") + 2 * len(request.path) + KEY_BYTES
        """An upper bound for the bytes that a command takes in a batch."""
        self.lane: _Lane = None
        if request.is_command and self.size <= MAX_BATCHED_BYTES:
            self.lane = request.path.rsplit("/", 3)[0], sending.attempts > 0
        self.check_at = min(deadline, now + send.timeout)
        self.wake: Callable[[], object] = lambda: None
        self.is_queued = self.is_sent = False
        self.to_send: Flight | None = None
        """The flight that this ticket's caller must send, and then pass to `Gate.land`."""
        self.result: Answer | Lost | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether the caller has neither a result nor a flight to send."""
        return self.result is None and self.to_send is None


@dataclass(eq=False)
class Flight:
    """One HTTP request."""

    tickets: list[Ticket]
    lane: _Lane
    began: float
    end: float
    """When the request times out. No ticket of the flight has an earlier deadline."""
    is_open: bool = True

    def request(self, now: float) -> tuple[Sending[Any], Send]:
        """Returns the request, and the plan of its attempt."""
        first = self.tickets[0]
        send = replace(first.send, timeout=self.end - now)
        if self.lane is None or len(self.tickets) == 1:
            return first.sending, send
        body = b'{"ordered":false,"commands":[%b]}' % b",".join(item_of(ticket.sending) for ticket in self.tickets)
        return replace(first.sending, request=requests.commands(self.lane[0], body), serial=None), send


class Gate:
    """The tickets and flights of one node. `send_batch` must send a batch in the background, and then call `land`.
    Without it, the caller of the batch's first ticket sends the batch."""

    def __init__(self, first: FirstNodes, send_batch: Callable[[Flight], None] | None = None) -> None:
        self._first, self._send_batch = first, send_batch
        self._lanes: OrderedDict[_Lane, OrderedDict[Ticket, None]] = OrderedDict()
        """The queues that have tickets, in the order of their next turns."""
        self._flights: list[Flight] = []
        """The flights that are open or recent."""
        self._unreachable: Lost | None = None
        self._probe_at = self._answered_at = -math.inf
        self._needed_time = 0.0

    def enter(self, ticket: Ticket, now: float) -> None:
        """Queues a ticket, and starts its flight if there is room."""
        if self._unreachable is not None:
            if now < self._probe_at:
                ticket.result = self._unreachable
                return
            self._probe_at = now + PROBE_PAUSE
        is_first = ticket.lane not in self._lanes
        self._queue(ticket)
        if is_first:
            self._dispatch(now)

    def check(self, ticket: Ticket, now: float) -> None:
        """Acts on the time that has passed for a ticket."""
        if not ticket.is_waiting or now < ticket.check_at:
            return
        is_head = ticket.is_queued and next(iter(self._lanes[ticket.lane])) is ticket
        # A ticket keeps its place while the node answers other requests.
        silent_at = math.inf if ticket.is_sent else max(ticket.entered_at, self._answered_at) + ticket.send.timeout
        ticket.check_at = min(ticket.deadline, silent_at)
        if now >= ticket.check_at:
            self._finish(ticket, _TIMED_OUT if ticket.is_sent else _WAITED)
        if is_head:
            self._dispatch(now)

    def leave(self, ticket: Ticket, now: float) -> None:
        """Forgets a ticket. If its call was cancelled, the other tickets of its batch still get their results."""
        if ticket.result is not None:
            return
        self._finish(ticket, _INTERRUPTED)
        if ticket.to_send is not None:
            self.land(ticket.to_send, None, now)
        else:
            self._dispatch(now)

    def land(self, flight: Flight, got: Answer | Lost | None, now: float) -> None:
        """Records the result of a flight. `None` stands for a request that was cancelled."""
        flight.is_open = False
        first, count = flight.tickets[0], len(flight.tickets)
        first.to_send = None
        if count > 1 and isinstance(got, Answer) and got.status >= 300 and not _is_temporary(got):
            self._send_alone(flight, now)
        else:
            results = [got or _INTERRUPTED] * count if got is None or count == 1 else answers_of(got, count)
            for ticket, result in zip(flight.tickets, results, strict=True):
                self._finish(ticket, result)
            # A batch counts as a success of the node if any command has a final result.
            got = got and next((result for result in results if not _is_temporary(result)), results[0])
        self._first.after(first.send.node, first.sending.request.may_be_old, got, now)
        if flight in self._flights and (got is None or flight.lane is None or not _is_temporary(got)):
            self._flights.remove(flight)
        if isinstance(got, Answer):
            self._unreachable, self._answered_at = None, now
            if got.status < 300:
                self._needed_time = min(2 * (now - flight.began), MAX_NEEDED_TIME)
        elif got is not None and self._answered_at <= flight.began:
            self._turn_away(got, now)
        self._dispatch(now)

    def _send_alone(self, flight: Flight, now: float) -> None:
        """Queues the tickets of a refused batch again. The refusal may not apply to single commands, because a proxy
        may have rules of its own."""
        for ticket in flight.tickets:
            if ticket.result is None:
                ticket.sending.attempts -= 1
                ticket.lane, ticket.is_sent, ticket.check_at = None, False, now
                self._queue(ticket)
                ticket.wake()

    def _turn_away(self, failure: Lost, now: float) -> None:
        """Ends the waiting of all tickets, so that their calls can try another node."""
        unsent = replace(failure, was_sent=False)
        if not failure.was_sent:
            self._unreachable, self._probe_at = unsent, now + PROBE_PAUSE
        for ticket in [ticket for queue in self._lanes.values() for ticket in queue]:
            self._finish(ticket, unsent)

    def _dispatch(self, now: float) -> None:
        """Starts flights until all requests are in use, or all lanes must wait."""
        if not self._lanes:
            return
        self._flights = [one for one in self._flights if one.is_open or now < one.began + RECENT]
        room, waiting = MAX_OPEN_REQUESTS - sum(one.is_open for one in self._flights), 0
        while room > 0 and waiting < len(self._lanes):
            lane, queue = next(iter(self._lanes.items()))
            self._lanes.move_to_end(lane)
            head, is_batched = next(iter(queue)), lane is not None
            if self._is_too_late(head, now):
                # The ticket waits outside the queue until it times out. Its call would otherwise queue it again.
                self._unqueue(head)
                waiting = 0
            elif is_batched and (turn := self._next_turn(lane)) > now:
                waiting += 1
                if turn < head.check_at:
                    head.check_at = turn
                    head.wake()
            else:
                self._start(self._batch_of(queue, now) if is_batched else [head], now)
                room, waiting = room - 1, 0

    def _is_too_late(self, ticket: Ticket, now: float) -> bool:
        has_waited = now - ticket.entered_at > RECENT
        return has_waited and ticket.deadline - now <= self._needed_time

    def _next_turn(self, lane: _Lane) -> float:
        """Returns when a lane of commands may start its next flight, unless a flight lands before."""
        flights = [one for one in self._flights if one.lane == lane]
        if sum(len(one.tickets) for one in flights if one.is_open) >= MAX_OPEN_COMMANDS:
            return math.inf
        return flights[-MAX_RECENT_REQUESTS].began + RECENT if len(flights) >= MAX_RECENT_REQUESTS else -math.inf

    def _batch_of(self, queue: OrderedDict[Ticket, None], now: float) -> list[Ticket]:
        """Chooses the first ticket, and others with similar timeouts. A batch gets the shortest timeout of its tickets,
        which is at least half of each ticket's own timeout."""
        batch: list[Ticket] = []
        size, shortest, longest = 0, math.inf, 0.0
        for ticket in queue:
            if len(batch) == MAX_BATCH_COMMANDS or size + ticket.size > MAX_BODY_BYTES:
                break
            timeout = _timeout(ticket, now)
            if not batch or (longest / 2 <= timeout <= 2 * shortest and not self._is_too_late(ticket, now)):
                batch.append(ticket)
                size, shortest, longest = size + ticket.size, min(shortest, timeout), max(longest, timeout)
        return batch

    def _start(self, tickets: list[Ticket], now: float) -> None:
        first = tickets[0]
        flight = Flight(tickets, first.lane, now, now + min(_timeout(ticket, now) for ticket in tickets))
        self._flights.append(flight)
        for ticket in tickets:
            self._unqueue(ticket)
            ticket.is_sent = True
            ticket.sending.attempts += 1
        if len(tickets) > 1 and self._send_batch is not None:
            self._send_batch(flight)
        else:
            first.to_send = flight
            first.wake()

    def _queue(self, ticket: Ticket) -> None:
        self._lanes.setdefault(ticket.lane, OrderedDict())[ticket] = None
        ticket.is_queued = True

    def _unqueue(self, ticket: Ticket) -> None:
        if ticket.is_queued:
            ticket.is_queued, queue = False, self._lanes[ticket.lane]
            del queue[ticket]
            if not queue:
                del self._lanes[ticket.lane]

    def _finish(self, ticket: Ticket, result: Answer | Lost) -> None:
        self._unqueue(ticket)
        if ticket.result is None:
            ticket.result = result
            ticket.wake()


def _timeout(ticket: Ticket, now: float) -> float:
    return min(ticket.send.timeout, ticket.deadline - now)


def _is_temporary(got: Answer | Lost) -> bool:
    """Whether the result is a failure that may be temporary."""
    return isinstance(got, Lost) or got.status == 429 or got.status >= 500
