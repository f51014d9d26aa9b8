"""Checks that methods with random results stay linearizable during faults.

Each command appends its unique name and a random number to a list. So the final list is the only possible order of an
agent's commands, and the checker needs no search.
"""

import contextlib
import http.client
import itertools
import math
import os
import random
import signal
import threading
import time
import uuid
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Literal

import pytest
from apps import IS_FULL_SIZE, AppNode, Cluster, run_app, wait_for
from nodes import POLL

PROGRAM = """
import contextlib, os, random

from dist_agent.app import Agent, List, Refusal, query, serve

View = tuple[int, int, tuple[str, int] | None]
cache = {}

class Dice(Agent, name="dice", show_state=True):
    total: int = 0
    rolls: List[tuple[str, int]]

    def roll(self, name: str) -> View:
        number = random.getrandbits(30)
        self.total += number
        self.rolls.push((name, number))
        # This read sends the row to the node, which must discard it if the method does not return.
        self.rolls.newest(2)
        with contextlib.suppress(FileNotFoundError):
            os.remove("die")
            os._exit(1)
        if random.random() < 0.1:
            raise Refusal("unlucky")
        if random.random() < 0.02:
            raise RuntimeError("unlucky")
        return self._view()

    @query
    def view(self) -> View:
        # The planted error: for one agent, each runner repeats its first answer.
        return cache.setdefault("view", self._view()) if self.cx.id.key == "planted" else self._view()

    def _view(self) -> View:
        return len(self.rolls), self.total, self.rolls.last()

serve(Dice)
"""
ROUNDS, CALLERS, COMMANDS_PER_FAULT = (12, 24, 300) if IS_FULL_SIZE else (1, 8, 40)
KEYS = [f"dice-{number}" for number in range(6)]
AGENTS = "/v1/agents/default/dice"
TIMEOUT = 120
ATTEMPTS = 3
EMPTY = [0, 0, None]
NOT_RUN = {"refused", "agent_failed", "overloaded", "no_leader", "not_ready"}


@dataclass(frozen=True)
class Call:
    """A call with all its retries. A query has no name."""

    name: str | None
    start: float
    end: float
    outcome: Literal["done", "failed", "unknown"]
    view: Any = None


def violations(calls: list[Call], rolls: list[Any]) -> Iterator[str]:
    """Compares the calls of one agent with its final list."""
    views: list[Any] = [EMPTY]
    for roll in rolls:
        views.append([len(views), views[-1][1] + roll[1], roll])
    may_have_run = Counter(call.name for call in calls if call.outcome != "failed")
    for name in Counter(name for name, _ in rolls) - may_have_run:
        yield f"stored too often: {name}"

    lengths = {name: length for length, (name, _) in enumerate(rolls, 1)}
    ordered: list[tuple[int, Call]] = []
    for call in calls:
        length = call.view[0] if call.name is None and call.outcome == "done" else lengths.get(call.name)
        if length is None or length > len(rolls):
            if call.outcome == "done":
                yield f"lost: {call}"
            continue
        if call.outcome == "done" and call.view != views[length]:
            yield f"wrong result: {call} should have {views[length]}"
        ordered.append((length, call))

    # A query follows the command whose state it has seen. A call with an unknown outcome may run after its end.
    latest_start = -math.inf
    for _, call in sorted(ordered, key=lambda pair: (pair[0], pair[1].name is None, pair[1].start)):
        if call.outcome == "done" and call.end < latest_start:
            yield f"out of order: {call} follows a call that started at {latest_start}"
        latest_start = max(latest_start, call.start)


def send(cluster: Cluster, key: str, *, is_command: bool, is_impatient: bool = False) -> Call:
    """Calls an agent on random nodes. Half of the commands have an idempotency key, and may be retried."""
    name, start = uuid.uuid4().hex if is_command else None, time.monotonic()
    route, field, body = ("command", "reply", {"roll": {"name": name}}) if name else ("query", "answer", "view")
    once = {"Idempotency-Key": name} if name and random.random() < 0.5 else {}
    may_have_run = False
    for attempt in range(ATTEMPTS if once else 1):
        # An impatient caller either has a short deadline, or closes its connection.
        short = random.randint(1, 20)
        limits = [(short, 30_000), (5_000, short)] if is_impatient and attempt == 0 else [(5_000, 30_000)]
        deadline_ms, close_ms = random.choice(limits)
        node, headers = random.choice(cluster.nodes), once | {"X-Timeout-Ms": str(deadline_ms)}
        try:
            response = node.request("POST", f"{AGENTS}/{key}/{route}", body, headers, close_ms / 1000)
        except (OSError, http.client.HTTPException) as error:
            may_have_run |= not isinstance(error, ConnectionRefusedError)
            continue
        code = response.json().get("error")
        if code is None or (code == "agent_not_found" and not is_command):
            return Call(name, start, time.monotonic(), "done", response.json().get(field, EMPTY))
        if code != "unknown_outcome":
            # The body may arrive after a short deadline.
            assert code in NOT_RUN or (code == "invalid_request" and is_impatient), response.text
            break
        may_have_run = True
    return Call(name, start, time.monotonic(), "unknown" if may_have_run else "failed")


class Load:
    """Concurrent callers, and the calls that they have finished."""

    def __init__(self, cluster: Cluster) -> None:
        self.calls: dict[str, list[Call]] = {key: [] for key in KEYS}
        self._cluster, self._stop = cluster, threading.Event()
        self._callers: list[Future[None]] = []

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        with ThreadPoolExecutor(CALLERS) as threads:
            try:
                self._callers = [threads.submit(self._call) for _ in range(CALLERS)]
                yield
            finally:
                self._stop.set()
                for caller in self._callers:
                    caller.result()

    def count(self, outcome: str) -> int:
        """Counts the commands with this outcome."""
        return sum(call.outcome == outcome for calls in self.calls.values() for call in calls if call.name)

    def wait_for_progress(self) -> None:
        goal = self.count("done") + COMMANDS_PER_FAULT
        wait_for(lambda: self.count("done") >= goal, "successful commands", TIMEOUT)

    def _call(self) -> None:
        while not self._stop.is_set():
            key = random.choice(KEYS)
            call = send(self._cluster, key, is_command=random.random() < 0.6, is_impatient=random.random() < 0.2)
            self.calls[key].append(call)
            if call.outcome != "done":
                self._stop.wait(POLL)


def ask(node: AppNode, method: str, path: str, body: object = None, headers: dict[str, str] | None = None) -> Any:
    """Repeats a request while the cluster is unavailable."""
    attempts = (node.request(method, path, body, headers) for _ in itertools.count())
    response = wait_for(lambda: None if (last := next(attempts)).status in (429, 503, 504) else last, path, TIMEOUT)
    assert response.status < 300, response.text
    return response.json() if response.text else None


def stored_rolls(node: AppNode, key: str) -> list[Any]:
    """Reads an agent's list without a runner."""
    path = f"{AGENTS}/{key}/collections/rolls"
    pages = [ask(node, "GET", path)]
    while cursor := pages[-1].get("next"):
        pages.append(ask(node, "GET", f"{path}?cursor={cursor}"))
    return [row["value"] for page in pages for row in page["rows"]]


def succeed(cluster: Cluster, key: str, calls: list[Call], *, is_command: bool) -> None:
    """Adds new calls until one has succeeded."""

    def has_succeeded() -> bool:
        calls.append(send(cluster, key, is_command=is_command))
        return calls[-1].outcome == "done"

    wait_for(has_succeeded, f"a successful call of {key}", TIMEOUT)


def park(node: AppNode) -> None:
    """Writes enough to push the earlier agents into files."""
    ask(node, "POST", "/v1/agents/default/register/filler/command", {"set": "x" * 300_000})
    wait_for(lambda: node.metric("dist_agent_table_disk_bytes") > 0, "a file of the table", TIMEOUT)
    wait_for(lambda: node.metric("dist_agent_active_bytes") == 0, "all agents to leave memory", TIMEOUT)


def inject_faults(cluster: Cluster, load: Load, shards: int) -> None:
    first, marker = cluster.nodes[0], cluster.folder / "die"

    def leader() -> AppNode:
        name = wait_for(lambda: ask(first, "GET", f"{AGENTS}/{random.choice(KEYS)}").get("leader"), "a leader", TIMEOUT)
        return next(node for node in cluster.nodes if node.name == name)

    marker.touch()
    wait_for(lambda: not marker.exists(), "a runner to die in a method", TIMEOUT)
    load.wait_for_progress()

    for pid in wait_for(leader().runner_pids, "a runner", TIMEOUT):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    load.wait_for_progress()

    victim = leader()
    ask(first, "PUT", "/v1/keyspaces/agents", {"min_shards": shards, "max_shards": shards, "cool_down_ms": 1000})
    victim.kill()
    load.wait_for_progress()
    victim.start()

    def phases() -> list[str]:
        return [shard.get("phase") for shard in ask(first, "GET", "/v1/keyspaces/agents/shards")["shards"]]

    wait_for(lambda: phases() == ["serving"] * shards, f"{shards} shards", TIMEOUT)
    load.wait_for_progress()


def wait_for_replica(node: AppNode, key: str, rolls: list[Any]) -> None:
    """Checks that the node's own replica has the same random numbers as the leader."""
    view, headers = [len(rolls), sum(number for _, number in rolls), rolls[-1]], {"X-Max-Age-Ms": "3600000"}
    path = f"{AGENTS}/{key}/query"
    wait_for(lambda: ask(node, "POST", path, "view", headers)["answer"] == view, f"{key} on {node.name}", TIMEOUT)


@pytest.mark.parametrize("is_parked", [False, True], ids=["in_memory", "parked"])
def test_random_methods_stay_linearizable_and_a_replay_calls_no_runner(is_parked: bool) -> None:
    flags = ["--max-memory", "1MiB"] if is_parked else []
    with run_app(PROGRAM, nodes=3, flags=flags) as cluster:
        first, load = cluster.nodes[0], Load(cluster)
        for key, calls in load.calls.items():
            succeed(cluster, key, calls, is_command=True)
        if is_parked:
            park(first)
        with load.running():
            for shards in itertools.islice(itertools.cycle([2, 5, 3, 1]), ROUNDS):
                inject_faults(cluster, load, shards)
            wait_for(lambda: load.count("unknown") and load.count("failed"), "commands with each outcome", TIMEOUT)
            # The nodes die under load, so their last commands are only in the logs.
            for node in cluster.nodes:
                node.kill()

        def runner_calls() -> float:
            return sum(node.metric("dist_agent_app_call_seconds_count") for node in cluster.nodes)

        cluster.start()
        stored = {key: stored_rolls(first, key) for key in KEYS}
        assert runner_calls() == 0
        for key, rolls in stored.items():
            assert list(violations(load.calls[key], rolls)) == []
            for node in cluster.nodes:
                wait_for_replica(node, key, rolls)
        assert runner_calls() > 0

        # With more queries than runners, one runner must answer twice.
        planted: list[Call] = []
        for is_command in [True, False] * 7:
            succeed(cluster, "planted", planted, is_command=is_command)
        assert any(found.startswith("out of order") for found in violations(planted, stored_rolls(first, "planted")))


A, B = ["a", 5], ["b", 7]


@pytest.mark.parametrize(
    ("later", "rolls", "expected"),
    [
        ([Call(None, 1, 3, "done", EMPTY), Call("b", 3, 4, "unknown")], [A], []),
        ([Call("b", 3, 4, "unknown"), Call(None, 5, 6, "done", [1, 5, A])], [A, B], []),
        ([], [], ["lost"]),
        ([Call(None, 3, 4, "done", [2, 12, B])], [A], ["lost"]),
        ([], [["a", 6]], ["wrong result"]),
        ([Call("b", 3, 4, "unknown")], [A, B, B], ["stored too often"]),
        ([Call("b", 3, 4, "failed")], [A, B], ["stored too often"]),
        ([Call(None, 3, 4, "done", EMPTY)], [A], ["out of order"]),
        ([Call(None, 3, 4, "done", [2, 12, B]), Call("b", 5, 6, "unknown")], [A, B], ["out of order"]),
    ],
)
def test_the_checker_finds_each_kind_of_error(later: list[Call], rolls: list[Any], expected: list[str]) -> None:
    found = violations([Call("a", 0, 2, "done", [1, 5, A]), *later], rolls)
    assert [text.partition(":")[0] for text in found] == expected
