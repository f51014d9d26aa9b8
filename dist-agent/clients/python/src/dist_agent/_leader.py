"""Searches for the leader's node among the client's addresses. The caller passes in the time, in seconds.

A node that forwards a request names the leader in `X-Leader`. If many answers in a row name the same leader, a *trial*
begins: for a short time, calls start at the next address. After a success, the client stays there, as it does after a
failover. The search ends at a node that sends no hints. It never compares names with addresses, so it also works
through proxies.
"""

from __future__ import annotations

import math

HINTS_BEFORE_TRIAL = 16
"""How many answers in a row must name the same leader. Calls that are spread over several leaders rarely do so."""

TRIAL_TIME = 4.0
"""How long a trial lasts. During this time, late answers from the previous address cannot draw the client back."""

FIRST_TRIAL_PAUSE = 60.0
"""How long an address gets no trial after it was used. The pause doubles if the first attempt after it fails."""

LONGEST_TRIAL_PAUSE = 3600.0


class LeaderSearch:
    """The state of the search. Threads need no lock, because a lost update only adds or omits a trial."""

    def __init__(self, nodes: int) -> None:
        self._leader: str | None = None
        self._hints = 0
        self._trial, self._trial_end = 0, -math.inf
        self._pauses, self._due_at = [FIRST_TRIAL_PAUSE] * nodes, [-math.inf] * nodes

    def trial(self, now: float) -> int | None:
        """Returns the node that is on trial."""
        return self._trial if now < self._trial_end else None

    def succeeded(self, node: int, leader: str | None, now: float) -> None:
        """Records a successful answer. `leader` is its header `X-Leader`."""
        self._pauses[node], self._due_at[node] = FIRST_TRIAL_PAUSE, now + FIRST_TRIAL_PAUSE
        if self.trial(now) not in (None, node):
            return
        earlier = self._hints if leader == self._leader else 0
        self._leader, self._hints = leader, 0 if leader is None else earlier + 1
        if self._hints >= HINTS_BEFORE_TRIAL:
            self._hints = 0
            for other in (*range(node + 1, len(self._due_at)), *range(node)):
                if now >= self._due_at[other]:
                    self._trial, self._trial_end = other, now + TRIAL_TIME
                    return

    def failed(self, node: int, now: float) -> None:
        """Records an attempt with any other result."""
        if now >= self._due_at[node]:
            self._pauses[node] = min(2 * self._pauses[node], LONGEST_TRIAL_PAUSE)
        self._due_at[node] = now + self._pauses[node]
        if self._trial == node:
            self._trial_end = -math.inf
