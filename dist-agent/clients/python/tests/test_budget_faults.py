"""Spends one budget from Python and TypeScript while nodes are killed and paused, and checks every limit exactly.

    BUDGET_CALLERS=1000 BUDGET_SECONDS=60 DIST_AGENT_PROGRAM=... python -m pytest -s tests/test_budget_faults.py

`BUDGET_CALLERS` is the number of concurrent callers in both languages together, and `BUDGET_SECONDS` is how long they
spend. `-s` shows the figures. Run `npm ci` in the TypeScript client's folder first. Times are in milliseconds, unless
their name says otherwise.
"""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import itertools
import json
import os
import random
import resource
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from pathlib import Path

import pytest
from nodes import end_with_parent
from spenders import CLOCK_MARGIN, Plan, Report, Spenders, now
from test_nodes import PROGRAM, TIMEOUT, Nodes

from dist_agent import Client

CALLERS = int(os.environ.get("BUDGET_CALLERS", "24"))
SECONDS = float(os.environ.get("BUDGET_SECONDS", "6"))
CREDITS = 10_000_000
RATE = 5
"""The units of the rate, which refills once a second."""
SEATS = max(2, CALLERS // 50)
SHORT_HOLD = 500
CALL_TIMEOUT = 500 + 4 * CALLERS
FAULT_SECONDS = CALL_TIMEOUT / 1000 + 1
"""How long a node stays killed or paused. A fault outlasts a call, so that it causes unknown outcomes."""
TYPESCRIPT = Path(__file__).parents[2] / "typescript"

pytestmark = pytest.mark.skipif(not PROGRAM, reason="DIST_AGENT_PROGRAM is not set")


@pytest.fixture
def script(tmp_path: Path) -> Path:
    """Compiles `spenders.ts` into a folder of its own, because the TypeScript tests may be compiling in parallel."""
    compiler = TYPESCRIPT / "node_modules/typescript/bin/tsc"
    assert compiler.exists(), f"the TypeScript compiler is missing: run `npm ci` in {TYPESCRIPT}"
    subprocess.run(["node", compiler, "--project", TYPESCRIPT / "test", "--noCheck", "--outDir", tmp_path], check=True)
    (tmp_path / "package.json").write_text('{"type": "module"}')
    return tmp_path / "test/spenders.js"


@pytest.fixture
def nodes() -> Iterator[Nodes]:
    # Each caller may have a connection to each node. The nodes and Node.js inherit this limit.
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = max(soft, 4 * CALLERS + 256)
    resource.setrlimit(resource.RLIMIT_NOFILE, (wanted if hard == resource.RLIM_INFINITY else min(wanted, hard), hard))
    nodes = Nodes()
    yield nodes
    nodes.stop()


def plan_for(addresses: list[str], callers: int) -> Plan:
    # Half of the clients know one node each, so that every node has callers throughout. The others fail over.
    clients = [known for address in addresses for known in ([address], addresses)] * max(1, callers // 48)
    end_at = now() + SECONDS * 1000
    return Plan(
        clients=clients,
        callers=callers,
        timeout=CALL_TIMEOUT,
        drain_at=end_at - SECONDS * 300,
        end_at=end_at,
        give_up_at=end_at + 60_000,
        short_hold=SHORT_HOLD,
        long_hold=24 * 3_600_000,
    )


def leader(nodes: Nodes) -> int:
    """Returns the number of the node that leads the budget's shard, or of a random node if the leader is unknown."""
    connection = http.client.HTTPConnection(nodes.addresses[0].removeprefix("http://"), timeout=5)
    with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
        connection.request("GET", "/v1/agents/acme/budget/faults")
        if name := json.load(connection.getresponse()).get("leader"):
            return int(name.removeprefix("n"))
    return random.randint(1, 3)


def inject_faults(nodes: Nodes, end_at: float) -> list[str]:
    """Alternately kills and pauses one node at a time, until `end_at`. The first two faults hit the leader, and always
    happen. Returns the faults."""
    faults: list[str] = []
    for fault, repair in itertools.cycle([("kill", "start"), ("pause", "resume")]):
        time.sleep(0.7)
        if len(faults) >= 2 and now() + FAULT_SECONDS * 1000 > end_at:
            break
        number = leader(nodes) if len(faults) < 2 or random.random() < 0.5 else random.randint(1, 3)
        faults.append(f"{fault} {number}")
        nodes.send_command(faults[-1])
        time.sleep(FAULT_SECONDS)
        nodes.send_command(f"{repair} {number}")
    return faults


def spend(nodes: Nodes, script: Path) -> tuple[dict[str, Report], list[str]]:
    """Runs the callers of both languages, and injects faults. Returns the report of each language, and the faults."""
    plan = plan_for(nodes.addresses, CALLERS // 2)
    command = ["node", str(script), json.dumps(asdict(replace(plan, callers=CALLERS - plan.callers)))]
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE, preexec_fn=end_with_parent) as process,
        ThreadPoolExecutor(1) as thread,
    ):
        try:
            faults = thread.submit(inject_faults, nodes, plan.end_at)
            python = asyncio.run(asyncio.wait_for(Spenders(plan).run(), SECONDS + TIMEOUT))
            output, _ = process.communicate(timeout=TIMEOUT)
        finally:
            process.kill()
    assert process.returncode == 0, "spenders.ts has failed: see its output above"
    return {"Python": python, "TypeScript": Report(**json.loads(output))}, faults.result()


def most_at_once(intervals: list[tuple[float, float]]) -> int:
    """Returns the highest number of overlapping intervals. Ignores an interval that ends before it begins."""
    changes = sorted(change for begin, end in intervals if begin < end for change in ((begin, 1), (end, -1)))
    return max(itertools.accumulate(step for _, step in changes), default=0)


def test_limits_hold_exactly_while_nodes_are_killed_and_paused(script: Path, nodes: Nodes) -> None:
    with Client(nodes.addresses, timeout=TIMEOUT) as cluster:
        budget = cluster.budget("acme", "faults")
        began = now()
        budget.set(
            {"credits": {"units": CREDITS}, "requests": {"units": RATE, "every_ms": 1000}, "seats": {"units": SEATS}}
        )
        by_language, faults = spend(nodes, script)
        elapsed_seconds = (now() - began) / 1000
        time.sleep((SHORT_HOLD + CLOCK_MARGIN) / 1000)
        usage, open_holds = budget.usage(), list(budget.holds())

    reports = by_language.values()
    reported = sum(report.credits for report in reports)
    requests = sum(report.requests for report in reports)
    most_requests = RATE + RATE * elapsed_seconds
    seats = most_at_once([interval for report in reports for interval in report.seats])
    used, left = usage["credits"]["used"], usage["credits"]["left"]
    held = {name: one["held"] for name, one in usage.items()}
    print(f"\n{CALLERS} callers for {elapsed_seconds:.1f} s, with the faults: {', '.join(faults)}")
    for language, report in by_language.items():
        print(f"{language}:", asdict(report) | {"seats": len(report.seats)})
    print(f"credits: {reported} reported to callers, {used} used, {left} left, limit {CREDITS}")
    print(f"rate: {requests} admitted, limit {most_requests:.1f}")
    print(f"seats: at most {seats} at the same time, limit {SEATS}")
    print(f"held at the end: {held}")

    assert used == reported
    assert used + left == CREDITS
    assert reported <= CREDITS
    assert [report.overdrafts for report in reports] == [0, 0]
    assert 0 < requests <= most_requests
    assert 0 < seats <= SEATS
    assert (held, open_holds) == ({"credits": 0, "requests": 0, "seats": 0}, [])
    assert (usage["seats"]["used"], usage["seats"]["left"]) == (0, SEATS)
    # Check that the run has tested something: both languages have spent credits until none were left.
    assert all(report.credits > 0 and report.has_run_out for report in reports)
    assert sum(report.unknown_outcomes for report in reports) > 0
