"""The code that `Hold` and `AsyncHold` share: everything except the I/O."""

from __future__ import annotations

from typing import Any, Generic, Self, TypeVar

from . import _budget_requests as requests
from ._budget_requests import Units
from ._cluster import Cluster, Sending
from ._errors import DistAgentError, HoldEnded
from ._requests import Request, then

C = TypeVar("C", bound=Cluster[Any])

CLEANUP_TIMEOUT = 5.0
"""The maximum timeout of the request that cleans up after a `with` block, in seconds. The time is short, because this
request delays the caller's exception or cancellation. The time is still long enough to try another node if one node
hangs."""

BACKGROUND_TIMEOUT = 10.0
"""The timeout of each request that cleans up in the background, in seconds. It outlasts an election."""


def is_orphaned(reserving: Sending[Any], error: BaseException) -> bool:
    """Whether a `reserve` that has ended with `error` may have left a hold that its caller cannot reach."""
    # After `UnknownOutcome`, the error's `retry` returns the hold. `GeneratorExit` allows no further I/O.
    is_cancelled = not isinstance(error, DistAgentError | GeneratorExit)
    return reserving.attempts > 0 and (is_cancelled or isinstance(error, HoldEnded))


class BaseHold(Generic[C]):
    """The base class of `Hold` and `AsyncHold`. It records how the hold was *closed*, that is, settled or released."""

    name: str
    """The name of the hold. Another process can pass it to `Budget.hold`."""
    left: dict[str, int]
    """The units left in the limits, from the latest reply to `reserve`, `settle` or `release`. The handle from
    `Budget.hold` starts with an empty `dict`."""

    def __init__(self, client: C, path: str, name: str) -> None:
        self._client, self._path = client, path
        self.name, self.left = name, {}
        self._is_closed = False
        """Whether `settle` or `release` has been called, even if the call failed."""
        self._closing: Sending[dict[str, int]] | None = None
        """The latest request to settle or release the hold."""
        self._recorded: dict[str, int] | None = None

    def record(self, units: Units) -> None:
        """Records the units that you have used so far, and sends nothing. Each number replaces the earlier one of its
        limit. The hold is then settled with these units even if its block raises an exception or is cancelled, as when
        a user stops a stream. `settle` uses them for each limit that its own `units` omit."""
        for name, count in units.items():
            # Check now, because a cleanup reports no errors.
            if type(count) is not int or count < 0:
                raise ValueError(f"the units of {name!r} are {count!r}, but must be an `int` of at least 0")
        self._recorded = {**(self._recorded or {}), **units}

    def _reserved(self, left: dict[str, int]) -> Self:
        self.left = left
        return self

    def _prepare_settle(
        self, units: Units | None, key: str | None, keep: float | None, timeout: float | None
    ) -> Sending[dict[str, int]]:
        self._is_closed = True
        if self._recorded is not None:
            units = {**self._recorded, **(units or {})}
        return self._prepare(requests.settle(self._path, self.name, units, key, keep), timeout)

    def _prepare_release(self, key: str | None, keep: float | None, timeout: float | None) -> Sending[dict[str, int]]:
        self._is_closed = True
        return self._prepare(requests.release(self._path, self.name, key, keep), timeout)

    def _prepare(self, request: Request[dict[str, int]], timeout: float | None) -> Sending[dict[str, int]]:
        self._closing = self._client._prepare(then(request, lambda left: self._reserved(left).left), timeout)
        return self._closing.resumed()

    def _cleanup(self) -> tuple[Sending[dict[str, int]], float] | None:
        """Returns the request to send when the caller leaves the `with` block, if any, and its timeout.

        If the caller has called neither `settle` nor `release`, the request settles the recorded units. If there are
        none, it releases the hold.

        If the outcome of the caller's `settle` or `release` is unknown, that request is sent again. It keeps its
        idempotency key, so it takes effect once. A different request would be wrong: a release would leave used units
        uncharged, and a new `settle` could charge twice.

        If that request has certainly failed, nothing is sent. An error has already informed the caller that nothing was
        charged, and the caller may rely on this.
        """
        timeout = min(self._client._timeout, CLEANUP_TIMEOUT)
        if not self._is_closed and self._recorded is not None:
            return self._prepare_settle(None, None, None, timeout), timeout
        if not self._is_closed:
            return self._prepare_release(None, None, timeout), timeout
        if self._closing is not None and not self._closing.is_finished:
            return self._closing, timeout
        return None
