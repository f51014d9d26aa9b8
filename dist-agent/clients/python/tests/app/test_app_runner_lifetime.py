"""Tests that runners live exactly as long as their node."""

import os
import signal

from apps import is_running, run_app, wait_for

PROGRAM = """
import os, sys, threading
from pathlib import Path
from dist_agent.app import Agent, serve

class Probe(Agent, name="probe"):
    def pid(self) -> int:
        return os.getpid()

    def modules(self) -> list[str]:
        return list(sys.modules)

    def hang(self) -> None:
        Path("hanging").touch()
        threading.Event().wait(300)

serve(Probe)
"""


def test_runners_survive_sigterm_and_even_a_stuck_one_ends_with_a_killed_node() -> None:
    with run_app(PROGRAM, flags=["--app-timeout", "never"]) as cluster:
        node, agent = cluster.nodes[0], cluster.agent("probe", "a")
        runners, used = node.runner_pids(), agent.command("pid")
        assert used in runners
        # The HTTP libraries would take a quarter of a runner's start.
        assert not {"anyio", "httpcore2", "httpx2"} & set(agent.command("modules"))
        # A service manager also signals the shell that has started the runner.
        for pid in runners:
            assert os.getpgid(pid) != os.getpgid(0)
            os.killpg(os.getpgid(pid), signal.SIGTERM)
        assert agent.command("pid") == used

        def hang() -> bool:
            node.request("POST", "/v1/agents/default/probe/a/command", "hang", {"X-Timeout-Ms": "300"})
            return (cluster.folder / "hanging").exists()

        wait_for(hang, "the stuck method")
        node.kill()
        wait_for(lambda: not any(map(is_running, runners)), "the end of the runners")
        assert not list(cluster.folder.glob("dist-agent-pipes-*"))


def test_a_program_that_hangs_before_serve_ends_with_its_node() -> None:
    with run_app("import time; time.sleep(300)", start=False) as cluster:
        node = cluster.nodes[0]
        node.start(wait=False)
        runners = wait_for(node.runner_pids, "the program")
        node.stop()
        wait_for(lambda: not any(map(is_running, runners)), "the end of the program")
