"""Budgets and holds for the async client. They take most of their methods from `_budget`: see `_twins`."""

from __future__ import annotations

import contextlib
from collections.abc import Coroutine, Generator, Mapping
from types import TracebackType
from typing import Any, Self

import anyio

from . import _budget_requests as requests
from ._budget import Budget, Hold
from ._budget_requests import AtEnd, Limit, Units
from ._cluster import Sending
from ._errors import LimitReached
from ._hold import BaseHold, is_orphaned
from ._requests import Request, then
from ._sender import AsyncSender
from ._twins import awaited, iterated


class AsyncBudget:
    """A handle to one budget: a set of named limits, such as credits, rates and seats.

    Each write except `reserve` and `AsyncHold.extend` accepts an idempotency key as `key`. `keep` is the number of
    seconds for which that key is remembered. Both work as in `AsyncAgent.command`.

    `set`, `add`, `drop`, `take` and `charge` return a map from limit names to the units that are left. If you name an
    unknown limit, the call raises `Refused`.
    """

    set = awaited(Budget.set)
    add = awaited(Budget.add)
    drop = awaited(Budget.drop)
    take = awaited(Budget.take)
    charge = awaited(Budget.charge)
    usage = awaited(Budget.usage)
    holds = iterated(Budget.holds)
    end = awaited(Budget.end)

    def __init__(self, client: AsyncSender, path: str) -> None:
        self._client, self._path = client, path

    def reserve(
        self,
        units: Units,
        *,
        seconds: float = 120,
        hold: str | None = None,
        at_end: AtEnd = "return",
        limits: Mapping[str, Limit] | None = None,
        timeout: float | None = None,
    ) -> Reserving:
        """Reserves units from all limits that `units` names, or raises `LimitReached` and reserves nothing.

        ```python
        async with budget.reserve({"tokens": 900}) as hold:
            await hold.settle({"tokens": await call_the_model()})
        ```

        To get the hold without a block, write `hold = await budget.reserve(...)`.

        - `seconds`: how long the hold (the reservation) lasts, from 1 millisecond to 366 days. This time starts when
          the cluster runs the command, so it starts before you get the reply.
        - `hold`: the name that identifies the hold, 1 to 128 bytes. It defaults to a random name. If a hold with this
          name is still open and has the same units, the call renews it.
        - `at_end`: whether the units are returned or charged if the hold is still open after `seconds`.
        - `limits`: limits to create if they do not exist. A refused call creates none.

        If the call raises `UnknownOutcome`, call the error's `retry` method to get the hold. If the client needed more
        than one attempt, and `seconds` have passed since the call began, the hold may already have ended. The call or
        its `retry` then raises `HoldEnded` instead of returning the hold.

        If the call is cancelled or raises `HoldEnded`, the client releases the hold, unless you have named it. With
        asyncio, this happens in the background. With trio, it takes up to 5 seconds.

        This method accepts no idempotency `key`, because a repeated call with the same key would report success even
        after the hold has ended.
        """
        handle = self.hold(requests.hold_name(hold))
        request = requests.reserve(self._path, handle.name, units, seconds, at_end, limits)
        return Reserving(handle._reserve(request, timeout, is_named=hold is not None))

    def hold(self, name: str) -> AsyncHold:
        """Returns a handle to a hold, such as one that another process has reserved. Sends no request."""
        return AsyncHold(self._client, self._path, name)


class AsyncHold(BaseHold[AsyncSender]):
    """A handle to a hold: units that are reserved in a budget. When you leave an `async with` block on the hold, the
    first matching rule applies:

    - If you have called `settle` or `release`, the hold is not charged or released automatically, even if your call
      failed. If your call was cancelled or its outcome is unknown, the client sends that call once more. The client
      uses the same idempotency key, so the call still takes effect only once.
    - If the block raised an exception or was cancelled, the hold is released. But if you have called `record`, the
      hold is settled with the recorded units.
    - Otherwise, the recorded or reserved units are charged. If this fails, you get the same errors as from `settle`.

    In the first two cases, the cleanup takes at most 5 seconds, and raises no error of its own. If the cleanup request
    fails, the hold stays open until it expires.
    """

    settle = awaited(Hold.settle)
    release = awaited(Hold.release)
    extend = awaited(Hold.extend)

    async def _reserve(self, request: Request[dict[str, int]], timeout: float | None, *, is_named: bool) -> Self:
        reserving = await self._client._begin(then(request, self._reserved), timeout)
        try:
            return await self._client._run_again(reserving.resumed(), timeout)
        except BaseException as error:
            if not is_named and is_orphaned(reserving, error):
                connections = await self._client._connections()
                await connections.clean_up(lambda seconds: self._abandon(reserving, seconds))
            raise

    async def _abandon(self, reserving: Sending[Self], timeout: float) -> None:
        """Finishes a `reserve`, and releases its hold. An earlier release could overtake the `reserve`."""
        with contextlib.suppress(Exception):
            try:
                if not reserving.is_finished:
                    await self._client._run_again(reserving, timeout)
            except LimitReached:
                return
        with contextlib.suppress(Exception):
            await self.release(timeout=timeout)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if error is None and not self._is_closed:
                await self.settle()
        finally:
            # A failed cleanup must not replace the caller's exception. The shield lets a cancelled task clean up.
            with anyio.CancelScope(shield=True), contextlib.suppress(Exception):
                if cleanup := self._cleanup():
                    await self._client._run_again(*cleanup)


class Reserving(Coroutine[Any, Any, AsyncHold]):
    """The result of `AsyncBudget.reserve`: a coroutine that returns the hold, and that also supports `async with`."""

    def __init__(self, call: Coroutine[Any, Any, AsyncHold]) -> None:
        self._call = call

    def __await__(self) -> Generator[Any, None, AsyncHold]:
        return self._call.__await__()

    def send(self, value: Any) -> Any:
        return self._call.send(value)

    def throw(self, *error: Any) -> Any:
        return self._call.throw(*error)

    def close(self) -> None:
        self._call.close()

    async def __aenter__(self) -> AsyncHold:
        self._hold = await self._call
        return self._hold

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._hold.__aexit__(kind, error, trace)
