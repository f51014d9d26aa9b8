"""Tests `dist-agent dev --app`, as a developer uses it: save a file, send a request, and read the console."""

import contextlib
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from apps import ENVIRONMENT, is_running, node_program, wait_for

from dist_agent import Agent, Client, DistAgentError

PROGRAM = """\
import os
from dist_agent.app import Agent, query, serve

class Door(Agent, name="door"):
    visits: int = 0

    def enter(self, name: str) -> int:
        print("welcome,", name)
        self.visits += 1
        return self.visits

    def divide(self) -> float:
        return 1 / 0

    def spin(self) -> None:
        print("spinning in", os.getpid())
        while "RELEASE" == "endless":
            pass

    @query
    def release(self) -> str:
        return "RELEASE"

serve(Door)
"""
BROKEN = PROGRAM.replace("def divide(self)", "def divide(self")


class Dev:
    """A running console, whose output goes to a file."""

    door: Agent

    def __init__(self, folder: Path) -> None:
        self.source, self.output = folder / "app.py", folder / "output"
        self._read = 0

    def save(self, release: str) -> None:
        self.source.write_text(PROGRAM.replace("RELEASE", release))

    def expect(self, pattern: str) -> re.Match[str]:
        """Waits for a match in the output that follows the previous match."""
        compiled = re.compile(pattern, re.DOTALL)
        found = wait_for(lambda: compiled.search(self.output.read_text(), self._read), repr(pattern), 60)
        self._read = found.end()
        return found


@pytest.fixture(scope="module")
def dev(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dev]:
    """Begins with a broken program, which the console must survive, too."""
    command = [node_program(), "dev", "--base-port", "0", "--app", f"{shlex.quote(sys.executable)} app.py"]
    dev = Dev(folder := tmp_path_factory.mktemp("project"))
    dev.source.write_text(BROKEN)
    with (
        dev.output.open("w") as output,
        subprocess.Popen(command, cwd=folder, env=ENVIRONMENT, stdin=subprocess.PIPE, stdout=output) as console,
    ):
        try:
            dev.expect("SyntaxError.*the program did not start")
            dev.save("first")
            with Client(dev.expect(r"1 nodes ready.*n1  (http://\S+)/\n")[1], timeout=60) as client:
                dev.door = client.agent("default", "door", "front")
                dev.door.command({"enter": {"name": "ann"}})
                yield dev
        finally:
            print(dev.output.read_text())
    assert console.returncode == 0


def test_print_reaches_the_console(dev: Dev) -> None:
    dev.door.command({"enter": {"name": "bob"}})
    dev.expect("\nwelcome, bob\n")
    assert " INFO " not in dev.output.read_text()


def test_a_traceback_points_to_the_users_line(dev: Dev) -> None:
    with pytest.raises(DistAgentError, match=r"agent_failed.*ZeroDivisionError"):
        dev.door.command("divide")
    traceback = dev.expect(r"Traceback.*?\n *ZeroDivisionError")[0]
    assert re.findall(r'File ".*/(.+)", line (\d+), in (\w+)\n', traceback) == [("app.py", "13", "divide")]


def test_a_saved_change_answers_the_same_client(dev: Dev) -> None:
    dev.save("changed")
    dev.expect(r"app\.py has changed.*reloaded after")
    assert dev.door.query("release") == "changed"


def test_the_console_and_the_data_survive_a_syntax_error(dev: Dev) -> None:
    visits = dev.door.command({"enter": {"name": "cay"}})
    dev.source.write_text(BROKEN)
    dev.expect(r'app\.py", line 12.*SyntaxError.*the program did not start')
    dev.save("fixed")
    dev.expect("reloaded after")
    assert dev.door.command({"enter": {"name": "cay"}}) == visits + 1


def test_a_save_ends_an_endless_loop(dev: Dev) -> None:
    dev.save("endless")
    dev.expect("reloaded after")
    assert dev.door.query("release") == "endless"

    def spin() -> bool:
        with contextlib.suppress(DistAgentError):
            dev.door.command("spin", timeout=0.3)
        return "spinning in" in dev.output.read_text()

    wait_for(spin, "the loop to begin")
    runner = int(dev.expect(r"spinning in (\d+)\n")[1])
    dev.save("finite")
    dev.expect("reloaded after")
    assert dev.door.query("release") == "finite"
    wait_for(lambda: not is_running(runner), "the old runner to exit")
