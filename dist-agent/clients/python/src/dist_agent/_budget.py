"""Budgets and holds for the blocking client. The async client shares most of these methods: see `_twins`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from types import TracebackType
from typing import Self

from . import _budget_requests as requests
from ._budget_requests import AtEnd, Limit, OpenHold, Units, Usage
from ._cluster import Sending
from ._errors import LimitReached
from ._hold import CLEANUP_TIMEOUT, BaseHold, is_orphaned
from ._requests import Request, end, then
from ._sender import Sender


class Budget:
    """A handle to one budget: a set of named limits, such as credits, rates and seats.

    Each write except `reserve` and `Hold.extend` accepts an idempotency key as `key`. `keep` is the number of seconds
    for which that key is remembered. Both work as in `Agent.command`.

    `set`, `add`, `drop`, `take` and `charge` return a map from limit names to the units that are left. If you name an
    unknown limit, the call raises `Refused`.
    """

    def __init__(self, client: Sender, path: str) -> None:
        self._client, self._path = client, path

    def set(
        self,
        limits: Mapping[str, Limit],
        *,
        key: str | None = None,
        keep: float | None = None,
        timeout: float | None = None,
    ) -> dict[str, int]:
        """Creates or changes the named limits."""
        return self._client._run(requests.set_limits(self._path, limits, key, keep), timeout)

    def add(
        self, units: Units, *, key: str | None = None, keep: float | None = None, timeout: float | None = None
    ) -> dict[str, int]:
        """Adds extra units to the named limits, such as credits that a customer has bought."""
        return self._client._run(requests.add(self._path, units, key, keep), timeout)

    def drop(
        self, *names: str, key: str | None = None, keep: float | None = None, timeout: float | None = None
    ) -> dict[str, int]:
        """Removes the named limits."""
        return self._client._run(requests.drop(self._path, names, key, keep), timeout)

    def take(
        self,
        units: Units,
        *,
        limits: Mapping[str, Limit] | None = None,
        key: str | None = None,
        keep: float | None = None,
        timeout: float | None = None,
    ) -> dict[str, int]:
        """Takes units from all limits that `units` names, or raises `LimitReached` and takes nothing. The argument
        `limits` defines limits to create first, if they do not exist yet."""
        return self._client._run(requests.take(self._path, units, limits, key, keep), timeout)

    def charge(
        self, units: Units, *, key: str | None = None, keep: float | None = None, timeout: float | None = None
    ) -> dict[str, int]:
        """Charges units that have already been used, even if this exceeds a limit."""
        return self._client._run(requests.settle(self._path, None, units, key, keep), timeout)

    def reserve(
        self,
        units: Units,
        *,
        seconds: float = 120,
        hold: str | None = None,
        at_end: AtEnd = "return",
        limits: Mapping[str, Limit] | None = None,
        timeout: float | None = None,
    ) -> Hold:
        """Reserves units from all limits that `units` names, or raises `LimitReached` and reserves nothing.

        ```python
        with budget.reserve({"tokens": 900}) as hold:
            hold.settle({"tokens": call_the_model()})
        ```

        - `seconds`: how long the hold (the reservation) lasts, from 1 millisecond to 366 days. This time starts when
          the cluster runs the command, so it starts before you get the reply.
        - `hold`: the name that identifies the hold, 1 to 128 bytes. It defaults to a random name. If a hold with this
          name is still open and has the same units, the call renews it.
        - `at_end`: whether the units are returned or charged if the hold is still open after `seconds`.
        - `limits`: limits to create if they do not exist. A refused call creates none.

        If the call raises `UnknownOutcome`, call the error's `retry` method to get the hold. If the client needed more
        than one attempt, and `seconds` have passed since the call began, the hold may already have ended. The call or
        its `retry` then raises `HoldEnded` instead of returning the hold.

        If the call is interrupted or raises `HoldEnded`, the client releases the hold, unless you have named it. This
        takes up to 5 seconds.

        This method accepts no idempotency `key`, because a repeated call with the same key would report success even
        after the hold has ended.
        """
        handle = self.hold(requests.hold_name(hold))
        request = requests.reserve(self._path, handle.name, units, seconds, at_end, limits)
        return handle._reserve(request, timeout, is_named=hold is not None)

    def hold(self, name: str) -> Hold:
        """Returns a handle to a hold, such as one that another process has reserved. Sends no request."""
        return Hold(self._client, self._path, name)

    def usage(self, *, timeout: float | None = None) -> dict[str, Usage]:
        """Returns the state of each limit. Raises `NotFound` if the budget does not exist."""
        return self._client._run(requests.usage(self._path), timeout)

    def holds(self, *, timeout: float | None = None) -> Iterator[OpenHold]:
        """Yields all open holds, sorted by name. The holds are fetched in pages of up to 1,000, and `timeout` applies
        to each page."""
        return self._client._rows(lambda after, _: requests.holds(self._path, after), timeout)

    def end(
        self, *, force: bool = False, key: str | None = None, keep: float | None = None, timeout: float | None = None
    ) -> bool:
        """Deletes the budget with its limits and holds, and returns whether the budget existed."""
        return self._client._run(end(self._path, force, key, keep), timeout)


class Hold(BaseHold[Sender]):
    """A handle to a hold: units that are reserved in a budget. When you leave a `with` block on the hold, the first
    matching rule applies:

    - If you have called `settle` or `release`, the hold is not charged or released automatically, even if your call
      failed. If your call was interrupted or its outcome is unknown, the client sends that call once more. The client
      uses the same idempotency key, so the call still takes effect only once.
    - If the block raised an exception, the hold is released. But if you have called `record`, the
      hold is settled with the recorded units.
    - Otherwise, the recorded or reserved units are charged. If this fails, you get the same errors as from `settle`.

    In the first two cases, the cleanup takes at most 5 seconds, and raises no error of its own. If the cleanup request
    fails, the hold stays open until it expires.
    """

    def settle(
        self,
        units: Units | None = None,
        *,
        key: str | None = None,
        keep: float | None = None,
        timeout: float | None = None,
    ) -> dict[str, int]:
        """Closes the hold, charges the units that you have really used, and returns the units that are left.

        If `units` omits a limit of the hold, that limit is charged the reserved amount. The units are charged even if
        they exceed a limit, or if the hold has ended. So after `UnknownOutcome`, call the error's `retry`: another
        `settle` could charge twice. After `NotHappened`, call `settle` again.
        """
        return self._client._run_again(self._prepare_settle(units, key, keep, timeout), timeout)

    def release(
        self, *, key: str | None = None, keep: float | None = None, timeout: float | None = None
    ) -> dict[str, int]:
        """Closes the hold without a charge, and returns the units that are left. You can call this even if the hold has
        already ended."""
        return self._client._run_again(self._prepare_release(key, keep, timeout), timeout)

    def extend(self, seconds: float, *, timeout: float | None = None) -> int:
        """Makes the hold last for `seconds` from the moment when the cluster runs the command. Returns the hold's new
        end time, in milliseconds since 1970.

        Raises `HoldEnded` if the hold is no longer open. If the client needed more than one attempt, and `seconds` have
        passed since the call began, the hold may already have ended. The call then raises `HoldEnded`, too, and so does
        `UnknownOutcome.retry`.
        """
        return self._client._run(requests.extend(self._path, self.name, seconds), timeout)

    def _reserve(self, request: Request[dict[str, int]], timeout: float | None, *, is_named: bool) -> Self:
        reserving = self._client._begin(then(request, self._reserved), timeout)
        try:
            return self._client._run_again(reserving.resumed(), timeout)
        except BaseException as error:
            if not is_named and is_orphaned(reserving, error):
                self._abandon(reserving, CLEANUP_TIMEOUT / 2)
            raise

    def _abandon(self, reserving: Sending[Self], timeout: float) -> None:
        """Finishes a `reserve`, and releases its hold. An earlier release could overtake the `reserve`."""
        with contextlib.suppress(Exception):
            try:
                if not reserving.is_finished:
                    self._client._run_again(reserving, timeout)
            except LimitReached:
                return
        with contextlib.suppress(Exception):
            self.release(timeout=timeout)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if error is None and not self._is_closed:
                self.settle()
        finally:
            # A failed cleanup must not replace the caller's exception.
            with contextlib.suppress(Exception):
                if cleanup := self._cleanup():
                    self._client._run_again(*cleanup)
