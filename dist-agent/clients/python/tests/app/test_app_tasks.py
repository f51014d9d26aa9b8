"""Tests the results, retries and failures of tasks on one node."""

from collections.abc import Iterator
from typing import Any

import pytest
from apps import Cluster, run_app, wait_for

PROGRAM = """
import asyncio, os
from pathlib import Path
from dist_agent.app import Agent, Failure, Refusal, Task, internal, query, serve

class Job(Agent, name="job", listeners=True, show_state=True):
    results: list[str] = []

    def start(self, how: str) -> None: self.cx.run(work, how).then(self.add).or_else(self.failed)
    def start_bare(self, how: str) -> None: self.cx.run(work, how)
    def start_ignoring(self, how: str) -> None: self.cx.run(work, how).then(self.ended).or_else(self.failed)
    @internal
    def ended(self) -> None: self.results.append("ended")
    def erase(self) -> None: self.cx.erase()
    def close(self) -> None: self.cx.end()
    def start_stuck(self) -> None: self.cx.run(stuck).or_else(self.failed)
    @internal
    def add(self, text: str) -> None:
        if not text: raise Refusal("empty")
        self.results.append(text if len(text) < 1000 else f"{len(text)} characters")
    @internal
    def failed(self, why: Failure) -> None: self.results.append(f"{why.kind}: {why.refusal or why.text}")
    @query
    def read(self) -> list[str]: return self.results

async def work(task: Task, how: str) -> str:
    with open(f"{task.agent.id.key}.attempts", "a") as attempts:
        is_first = attempts.tell() == 0
        print(task.id, file=attempts)
    if how == "raise" or (how == "flaky" and is_first): raise ValueError("no model")
    if how == "crash" or (how == "die" and is_first): os._exit(1)
    while how.startswith("held") and not os.path.exists(f"{how}.released"): await asyncio.sleep(0.02)
    if how.startswith("held-secret"):
        try:
            await task.agent.call(Job.add, how)
        except Refusal as refusal:
            Path(f"{how}.refusal").write_text(refusal.value)
    if how == "huge": return "x" * (5 << 20)
    if how == "stream": task.stream("a word")
    if how.endswith("refuse"): raise Refusal("no credit")
    if how == "call":
        await task.agent.call(Job.add, "one")
        try:
            await task.agent.call(Job.add, "")
        except Refusal as refusal:
            return f"{await task.agent.call(Job.read)} {refusal.value}"
    return "x" * 4_000_000 if how == "large" else how

async def stuck(task: Task) -> None:
    try:
        await asyncio.Event().wait()
    finally:
        Path("cancelled").touch()

serve(Job, work, stuck)
"""

CASES = {
    "plain": ("plain", 1),
    "flaky": ("flaky", 2),
    "refuse": ("refused: no credit", 1),
    "large": ("4000000 characters", 1),
    "raise": ("other: ValueError: no model (app.py:", 3),
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with run_app(PROGRAM, flags=["--sink-patience", "stuck=3s"]) as cluster:
        cluster.ctl("history", "keep", "job", "1d")
        # This also waits for the runner of tasks.
        start(cluster, "first", "plain")
        results(cluster, "first")
        yield cluster


def start(cluster: Cluster, key: str, how: str) -> None:
    cluster.agent("job", key).command({"start": {"how": how}})


def results(cluster: Cluster, key: str, count: int = 1) -> Any:
    return cluster.agent("job", key).until("read", lambda results: len(results) >= count, timeout=60)


def attempts(cluster: Cluster, key: str) -> list[str]:
    return (cluster.folder / f"{key}.attempts").read_text().splitlines()


def test_each_task_ends_once_and_keeps_its_id(cluster: Cluster) -> None:
    for how in CASES:
        start(cluster, how, how)
    for how, (expected, count) in CASES.items():
        [result] = results(cluster, how)
        assert result.startswith(expected)
        assert attempts(cluster, how) == attempts(cluster, how)[:1] * count
    assert 'raise ValueError("no model")' in cluster.logs()


def test_the_tasks_of_one_agent_run_in_order(cluster: Cluster) -> None:
    for how in ("flaky", "second", "third"):
        start(cluster, "order", how)
    assert results(cluster, "order", 3) == ["flaky", "second", "third"]


def test_a_task_calls_its_agent(cluster: Cluster) -> None:
    start(cluster, "call", "call")
    assert results(cluster, "call", 2) == ["one", "['one'] empty"]


def test_a_failure_without_or_else_is_a_dead_letter(cluster: Cluster) -> None:
    agent = cluster.agent("job", "bare")
    agent.command({"start_bare": {"how": "refuse"}})
    [letter] = wait_for(agent.dead_letters, "the dead letter")
    assert "no credit" in letter.reason


def test_a_task_that_has_succeeded_never_runs_or_else(cluster: Cluster) -> None:
    agent = cluster.agent("job", "huge")
    start(cluster, "huge", "huge")
    agent.command({"start_ignoring": {"how": "huge"}})
    assert results(cluster, "huge") == ["ended"]
    [letter] = wait_for(agent.dead_letters, "the dead letter")
    assert "the task has succeeded" in letter.reason
    assert len(attempts(cluster, "huge")) == 2


def test_a_timeout_cancels_the_task_and_is_final(cluster: Cluster) -> None:
    cluster.agent("job", "stuck").command("start_stuck")
    assert "--sink-patience stuck=" in results(cluster, "stuck")[0]
    wait_for((cluster.folder / "cancelled").exists, "the cancellation")


def test_a_task_runs_again_after_its_runner_has_died(cluster: Cluster) -> None:
    start(cluster, "die", "die")
    assert results(cluster, "die") == ["die"]
    assert len(attempts(cluster, "die")) == 2


def test_a_task_that_always_crashes_fails_alone(cluster: Cluster) -> None:
    start(cluster, "innocent", "held")
    wait_for((cluster.folder / "innocent.attempts").exists, "the start of the task")
    start(cluster, "crash", "crash")
    assert "died 5 times" in results(cluster, "crash")[0]
    (cluster.folder / "held.released").touch()
    assert results(cluster, "innocent") == ["held"]


def test_a_client_cannot_stream(cluster: Cluster) -> None:
    forged = {"$stream": {"stream": "s", "attempt": "a", "text": "forged"}}
    assert cluster.nodes[0].command("job", "first", forged).status in (400, 403)


@pytest.mark.parametrize("eraser", ["method", "client"])
def test_the_task_of_an_erased_agent_does_not_reach_the_next_one(cluster: Cluster, eraser: str) -> None:
    agent, how = cluster.agent("job", eraser), f"held-secret-{eraser}"
    start(cluster, eraser, how)
    wait_for((cluster.folder / f"{eraser}.attempts").exists, "the start of the task")
    if eraser == "method":
        agent.command("erase")
    else:
        agent.erase(force=True)
    start(cluster, eraser, "new")
    (cluster.folder / f"{how}.released").touch()
    assert results(cluster, eraser) == ["new"]
    assert "has ended" in (cluster.folder / f"{how}.refusal").read_text()
    assert not agent.dead_letters()


def test_streamed_text_stays_out_of_the_history(cluster: Cluster) -> None:
    start(cluster, "stream", "stream")
    results(cluster, "stream")
    history = cluster.nodes[0].request("GET", "/v1/agents/default/job/stream/history").json()
    assert len(history["changes"]) == 2, history


def test_the_failed_task_of_an_erased_agent_leaves_no_dead_letter(cluster: Cluster) -> None:
    agent = cluster.agent("job", "gone")
    agent.command({"start_bare": {"how": "held-refuse"}})
    agent.command("erase")
    start(cluster, "gone", "new")
    (cluster.folder / "held-refuse.released").touch()
    assert results(cluster, "gone") == ["new"]
    assert not agent.dead_letters()


@pytest.mark.parametrize("method", ["start", "start_bare"])
def test_the_failed_task_of_an_ended_agent_is_a_dead_letter_that_keeps_its_id(cluster: Cluster, method: str) -> None:
    agent, how = cluster.agent("job", method), f"held-{method}-refuse"
    agent.command({method: {"how": how}})
    agent.command("close")
    (cluster.folder / f"{how}.released").touch()
    [letter] = wait_for(agent.dead_letters, "the dead letter")
    assert ("no credit" if method == "start_bare" else "its answer failed") in letter.reason
    agent.send_dead_letters()
    wait_for(lambda: len(attempts(cluster, method)) == 2, "the second run")
    assert len(set(attempts(cluster, method))) == 1
