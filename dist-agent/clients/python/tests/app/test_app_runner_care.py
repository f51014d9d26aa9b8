"""Tests how a node treats runners that grow, lose their wrapper, or wait for a processor."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest
from apps import Cluster, is_running, run_app, wait_for

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the node reads /proc")

PROGRAM = """
import asyncio, os, time
from pathlib import Path
from dist_agent.app import Agent, Task, internal, query, serve

kept = []

async def leak(task: Task) -> int:
    kept.append(b"x" * (2 << 20))
    return os.getpid()

async def wait(task: Task, name: str, seconds: float) -> int:
    with open(name, "a") as starts:
        print(os.getpid(), os.getppid(), file=starts)
    while not Path(name + ".go").exists():
        await asyncio.sleep(0.05)
    await asyncio.sleep(seconds)
    return os.getpid()

class Labels(Agent, name="labels"):
    pids: list[int] = []

    def render(self) -> int:
        kept.append(b"x" * (2 << 20))
        return os.getpid()

    def leak(self) -> None:
        self.cx.run(leak).then(self.done)

    def wait(self, name: str, seconds: float = 0) -> None:
        self.cx.run(wait, name, seconds).then(self.done)

    def compute(self) -> None:
        end = time.thread_time() + 0.01
        while time.thread_time() < end:
            pass

    def nap(self) -> None:
        # The node reports 1 s, after it has subtracted the waits for a processor.
        time.sleep(3)

    @internal
    def done(self, pid: int) -> None:
        self.pids.append(pid)

    @query
    def results(self) -> list[int]:
        return self.pids

serve(Labels, leak, wait)
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with run_app(PROGRAM, flags=["--app-max-growth", "16MiB"], start=False) as cluster:
        cluster.nodes[0].app += "; exit"
        cluster.start()
        yield cluster


def start_task(cluster: Cluster, name: str, seconds: float = 0) -> list[int]:
    """Returns the ids of the task's runner and of its wrapper."""
    cluster.agent("labels", name).command({"wait": {"name": name, "seconds": seconds}})
    starts = cluster.folder / name
    return [int(pid) for pid in wait_for(lambda: starts.read_text() if starts.exists() else None).split()]


def finish_task(cluster: Cluster, name: str, runner: int) -> None:
    (cluster.folder / f"{name}.go").touch()
    assert wait_for(lambda: cluster.agent("labels", name).query("results")) == [runner]


def test_a_leaking_runner_is_replaced_between_calls(cluster: Cluster) -> None:
    [node] = cluster.nodes
    first = node.command("labels", "a", "render").json()["reply"]
    wait_for(lambda: node.command("labels", "a", "render").json()["reply"] != first, "another runner")
    wait_for(lambda: not is_running(first), "the end of the first runner")
    assert "--app-max-growth" in node.problems()["app_memory"]["message"]
    assert node.metric("dist_agent_app_runner_failures_total", cause="memory") == 1
    assert "app_runner_lost" not in node.problems()
    assert 20 << 20 < wait_for(lambda: node.metric("dist_agent_app_memory_bytes")) < 500 << 20


def test_a_leaking_runner_of_tasks_finishes_its_tasks(cluster: Cluster) -> None:
    (first, _), agent = start_task(cluster, "long"), cluster.agent("labels", "b")

    def is_replaced() -> bool:
        agent.command("leak")
        return any(pid != first for pid in agent.query("results"))

    wait_for(is_replaced, "another runner")
    finish_task(cluster, "long", first)
    wait_for(lambda: not is_running(first), "the end of the first runner")


def test_a_task_outlives_its_wrapper(cluster: Cluster) -> None:
    # The node checks a silent runner's process once a second.
    runner, wrapper = start_task(cluster, "wrapped", seconds=2.5)
    assert wrapper != cluster.nodes[0].pid
    os.kill(wrapper, signal.SIGTERM)
    finish_task(cluster, "wrapped", runner)


def test_waiting_for_a_processor_is_not_slow_but_sleeping_is() -> None:
    with run_app(PROGRAM) as cluster, subprocess.Popen(["sh", "-c", "while :; do :; done"]) as busy:
        [node] = cluster.nodes
        try:
            for pid in [busy.pid, *node.runner_pids()]:
                os.sched_setaffinity(pid, [min(os.sched_getaffinity(0))])
            for pid in node.runner_pids():
                os.setpriority(os.PRIO_PROCESS, pid, os.getpriority(os.PRIO_PROCESS, 0) + 12)
            while node.metric("dist_agent_app_call_seconds_sum") < 2:
                assert node.command("labels", "a", "compute").status == 200
        finally:
            busy.kill()
        assert "app_method_slow" not in node.problems()
        assert node.command("labels", "a", "nap").status == 200
        assert "labels.nap" in node.problems()["app_method_slow"]["message"]
