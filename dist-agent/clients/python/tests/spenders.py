"""The Python callers of `test_budget_faults.py`. `spenders.ts` has the same callers in TypeScript.

All times are in milliseconds. Points in time come from the wall clock, which both processes share.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

from dist_agent import AsyncBudget, AsyncClient, AsyncHold, HoldEnded, LimitReached, NotHappened, UnknownOutcome


@dataclass(frozen=True)
class Plan:
    """The instructions for the callers of one process."""

    clients: list[list[str]]
    """The node addresses of each client. The callers take turns in using the clients."""
    callers: int
    timeout: float
    """The timeout of a call. It is short, so that faults cause unknown outcomes."""
    drain_at: float
    """When the callers begin to ask for large amounts, so that the credits run out on a machine of any speed."""
    end_at: float
    """When the callers stop, if the credits have run out."""
    give_up_at: float
    """When the callers stop, even if credits are left."""
    short_hold: int
    """The duration of a hold that its caller abandons."""
    long_hold: int
    """The duration of any other hold. It outlasts the test, because a late settlement may exceed the limit."""


@dataclass
class Report:
    """The replies that the callers of one process have received."""

    credits: int = 0
    """The sum of the credits that were taken or settled."""
    overdrafts: int = 0
    """How many replies showed a limit with fewer than 0 units left."""
    has_run_out: bool = False
    """Whether a request for a single credit was refused."""
    requests: int = 0
    """How many requests the rate has admitted."""
    seats: list[tuple[float, float]] = field(default_factory=list)
    """The intervals in which a caller certainly held a seat."""
    refusals: dict[str, int] = field(default_factory=dict)
    """The number of refusals, by limit."""
    replies: int = 0
    unknown_outcomes: int = 0
    abandoned_holds: int = 0


CLOCK_MARGIN = 100
"""How much earlier than by the wall clock a hold may end, because the cluster has its own clock."""

LONGEST_RETRY = 30_000
"""The maximum timeout of a retry."""


def now() -> float:
    return time.time() * 1000


class Spenders:
    """The callers of this process."""

    def __init__(self, plan: Plan) -> None:
        self._plan, self._report = plan, Report()
        self._credits_left = 0
        """An estimate of the credits that are left."""

    async def run(self) -> Report:
        # The event loop closes the clients' connections when it ends.
        clients = [AsyncClient(nodes, timeout=self._plan.timeout / 1000) for nodes in self._plan.clients]
        async with asyncio.TaskGroup() as tasks:
            for number in range(self._plan.callers):
                tasks.create_task(self._spend(clients[number % len(clients)].budget("acme", "faults")))
        return self._report

    async def _spend(self, budget: AsyncBudget) -> None:
        plan, report = self._plan, self._report
        while now() < (plan.end_at if report.has_run_out else plan.give_up_at):
            await asyncio.sleep(random.uniform(0, 0.04))
            amount = random.randint(1, 3 if now() < plan.drain_at else max(3, self._credits_left // 2))
            action = random.choice([self._take, self._reserve, self._request, self._sit])
            try:
                await action(budget, amount)
            except LimitReached as reached:
                report.replies += 1
                report.refusals[reached.limit] = report.refusals.get(reached.limit, 0) + 1
                if reached.limit == "credits":
                    self._credits_left //= 2
                    report.has_run_out |= amount == 1

    async def _take(self, budget: AsyncBudget, amount: int) -> None:
        # Sometimes time out within milliseconds. This loses the reply of a command that has run, which few faults do.
        timeout = random.uniform(0.001, 0.01) if random.random() < 0.2 else None
        units = {"credits": amount}
        await self._complete(lambda: budget.take(units), first=lambda: budget.take(units, timeout=timeout))
        self._report.credits += amount

    async def _request(self, budget: AsyncBudget, amount: int) -> None:
        # Sometimes take credits, too. If either limit refuses, neither may be charged.
        units = random.choice([{"requests": 1}, {"requests": 1, "credits": amount}])
        await self._complete(lambda: budget.take(units))
        self._report.requests += 1
        self._report.credits += units.get("credits", 0)

    async def _reserve(self, budget: AsyncBudget, amount: int) -> None:
        hold = await self._hold(budget, {"credits": amount})
        if hold is None:
            return
        ending = random.choice(["settle", "leave", "release"])
        if ending == "release":
            await self._complete(hold.release)
            return
        used = random.randint(0, amount) if ending == "settle" else amount

        async def block() -> AsyncHold:
            async with hold:
                if ending == "settle":
                    await hold.settle({"credits": used})
            return hold

        await self._complete(lambda: hold.settle({"credits": used}), first=block)
        self._report.credits += used

    async def _sit(self, budget: AsyncBudget, _: int) -> None:
        sent = now()
        hold = await self._hold(budget, {"seats": 1})
        began = now()
        if hold is None:
            self._report.seats.append((began, sent + self._plan.short_hold - CLOCK_MARGIN))
            return
        await asyncio.sleep(random.uniform(0.02, 0.1))
        self._report.seats.append((began, now()))
        await self._complete(hold.release)

    async def _hold(self, budget: AsyncBudget, units: dict[str, int]) -> AsyncHold | None:
        """Reserves units. Returns `None` if the caller simulates its death, and abandons the hold."""
        dies = random.random() < 0.1
        seconds = (self._plan.short_hold if dies else self._plan.long_hold) / 1000
        hold: AsyncHold | None = None
        try:
            hold = await self._complete(lambda: budget.reserve(units, seconds=seconds))
        except HoldEnded:
            # Retries may outlast a short hold.
            if not dies:
                raise
        self._report.abandoned_holds += dies
        return None if dies else hold

    async def _complete(
        self, send: Callable[[], Awaitable[Any]], first: Callable[[], Awaitable[Any]] | None = None
    ) -> Any:
        """Makes a call until it has a reply, and returns its result. `first` replaces the first use of `send`."""
        call, timeout = (first or send)(), self._plan.timeout
        while True:
            try:
                result = await call
                break
            except UnknownOutcome as unknown:
                self._report.unknown_outcomes += 1
                # With a fixed timeout, slow nodes would spend their time on retries that nobody waits for.
                timeout = min(timeout * 2, LONGEST_RETRY)
                call = unknown.retry(timeout=timeout / 1000)
            except NotHappened:
                await asyncio.sleep(0.05)
                call = send()
        left: dict[str, int] = result.left if isinstance(result, AsyncHold) else result
        self._report.replies += 1
        self._report.overdrafts += any(units < 0 for units in left.values())
        self._credits_left = left.get("credits", self._credits_left)
        return result
