"""Makes concurrent calls with the Python client, and prints the results as one line of JSON.

    calls.py CLIENT_FOLDER LOAD COUNT SECONDS NODE...

The loads `callers` and `queries` run COUNT callers for SECONDS, and measure the CPU time per command or query. `sync`
is one caller with the sync client. The loads `spread` and `budget` gather COUNT calls: each to a new counter, or all to
one budget. `calls.mjs` does the same with the TypeScript client.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from typing import Any

sys.dont_write_bytecode = True
sys.path.insert(0, sys.argv[1])

from dist_agent import AsyncClient, Client  # noqa: E402

QUOTA = "bench"


def sync_caller(cluster: Client, seconds: float) -> dict[str, Any]:
    """Like `callers`, for one thread."""
    counter = cluster.agent(QUOTA, "counter", "sync")
    for duration in (seconds / 2, seconds):
        cpu, end, calls = time.process_time(), time.monotonic() + duration, 0
        while calls == 0 or time.monotonic() < end:
            counter.command({"add": 1}, timeout=60)
            calls += 1
    return {"calls": calls, "cpu_us": (time.process_time() - cpu) * 1e6 / calls}


async def callers(cluster: AsyncClient, load: str, count: int, seconds: float) -> dict[str, Any]:
    """Runs callers that each wait for their replies. The first third of the time is a warm-up."""

    async def caller(number: int, end: float) -> int:
        counter, calls = cluster.agent(QUOTA, "counter", f"agent-{number:07}"), 0
        while calls == 0 or time.monotonic() < end:
            if load == "queries" and calls > 0:
                await counter.query("get", timeout=60)
            else:
                await counter.command({"add": 1}, timeout=60)
            calls += 1
        return calls

    async def run(seconds: float) -> int:
        end = time.monotonic() + seconds
        return sum(await asyncio.gather(*(caller(number, end) for number in range(count))))

    await run(seconds / 2)
    cpu = time.process_time()
    calls = await run(seconds)
    return {"calls": calls, "cpu_us": (time.process_time() - cpu) * 1e6 / calls}


async def gather(cluster: AsyncClient, load: str, count: int) -> dict[str, Any]:
    """Starts all calls at once. A call fails if it raises an error, or if its reply shows that a call ran twice."""
    budget = cluster.budget(QUOTA, "shared")
    await budget.set({"units": {"units": count}})

    async def call(number: int) -> None:
        if load == "budget":
            await budget.take({"units": 1})
        elif (value := await cluster.agent(QUOTA, "counter", f"spread-{number}").command({"add": 1})) != 1:
            raise ValueError(f"a new counter has the value {value}")

    start = time.monotonic()
    results = await asyncio.gather(*(call(number) for number in range(count)), return_exceptions=True)
    seconds, errors = time.monotonic() - start, [repr(error) for error in results if error is not None]
    if load == "budget" and not errors and (used := (await budget.usage())["units"]["used"]) != count:
        raise ValueError(f"{count} units were taken, but {used} are used")
    return {"seconds": seconds, "failed": len(errors), "error": errors[0] if errors else None}


async def main() -> None:
    """Runs the load that the command line names."""
    load, count, seconds, *nodes = sys.argv[2:]
    if load == "sync":
        with Client(nodes) as client:
            print(json.dumps(sync_caller(client, float(seconds))), flush=True)
        return
    async with AsyncClient(nodes) as cluster:
        if load in ("callers", "queries"):
            print(json.dumps(await callers(cluster, load, int(count), float(seconds))), flush=True)
        else:
            print(json.dumps(await gather(cluster, load, int(count))), flush=True)


asyncio.run(main())
