"""Tries the packages for pip and npm as a new user would: in an empty folder, and without cargo on the `PATH`.

    python3 dist-agent/packages/check.py target/dist
    DIST_AGENT_PROGRAM=target/debug/dist-agent python3 dist-agent/packages/check.py

The first form tries the packages in a folder, with a time limit. `cargo xtask dist --check` runs it. The second form
packs an existing program first. It has no time limit, because CI runs it with a debug program on a busy machine.

The commands and programs come from `docs/start-without-rust.md`. Only their ports are changed. A further check
writes an agent in Python, kills its nodes, and changes its code.
"""

# ruff: noqa: S101, S602, S603, T201

from __future__ import annotations

import faulthandler
import itertools
import os
import re
import shlex
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from pack import ROOT, pack

MAX_SECONDS = 60
"""The time within which a release must get from an empty folder to a spent credit."""

MAX_AGENT_SECONDS = 120
"""The time within which a release must get from an empty folder to an own agent that has survived a killed node."""

MAX_RELOAD_SECONDS = 3
"""The time within which a release must get from a saved change to its answer, as the median of `RELOADS` changes."""

RELOADS = 5

HANGING_AFTER = 900
"""The seconds after which this script exits with a traceback. The nodes then stop, because their input closes."""

STAND_IN = """#!/usr/bin/env node
process.on("SIGINT", () => process.exit(41)).on("SIGTERM", () => process.exit(42)).stdin.resume();
console.log("ready");
"""
"""A program for the launcher, whose exit code shows which signal it got."""

AGENT = """
from dist_agent.app import Agent, List, query, serve

class Notes(Agent, name="notes"):
    lines: List[str]

    def add(self, text: str) -> None:
        self.lines.push(text)

    @query
    def read(self) -> str:
        return " ".join(self.lines)

serve(Notes)
"""

AGENT_TEST = """
from app import Notes
from dist_agent.app import TestAgents

with TestAgents(Notes) as agents:
    notes = agents.get(Notes, "acme", "ann")
    notes.add("tested")
    print(notes.read())
"""

AGENT_EDITOR = """
import pathlib, sys, time
from dist_agent import Client

url, number = sys.argv[1:]
source, mark = pathlib.Path("app.py"), f"change {number}: "
with Client(url, timeout=60) as client:
    notes = client.agent("default", "notes", "ann")
    notes.command({"add": {"text": "kept"}})
    before, began = notes.query("read"), time.monotonic()
    source.write_text(source.read_text().replace("return ", f"return {mark!r} + "))
    while (answer := notes.query("read")) == before:
        time.sleep(0.02)
    print(time.monotonic() - began)
    assert answer == mark + before, answer
"""
"""Saves a change of the agent, and prints the seconds until a client gets the changed answer."""

AGENT_SCRIPT = """
command default notes ann {"add":{"text":"one"}}
kill n1
command default notes ann {"add":{"text":"two"}}
kill all
start all
query default notes ann "read"
"""
"""The console's commands. `kill all` makes sure that the agent's leader dies, too."""

PAGE = (ROOT / "docs/start-without-rust.md").read_text("utf-8")


def blocks(heading: str) -> list[str]:
    """Returns the code blocks of a section of the page."""
    section = PAGE.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)


def run(command: str, code: int = 0) -> str:
    """Runs a shell command, checks its exit code, and returns its output. For an expected failure, adds its errors."""
    ran = subprocess.run(command, shell=True, input="", capture_output=True, text=True)
    assert ran.returncode == code, f"`{command}` ended with {ran.returncode}, not {code}:\n{ran.stdout}{ran.stderr}"
    return ran.stdout if code == 0 else ran.stdout + ran.stderr


def expect(command: str, pattern: str, code: int = 0) -> None:
    """Runs a shell command, and checks that its output has a match of the pattern."""
    output = run(command, code)
    assert re.search(pattern, output, re.DOTALL), f"`{command}` did not print {pattern!r}:\n{output}"


def hide_rust(tools: Path) -> None:
    """Removes Rust and any installed node from the `PATH`. Keeps the needed tools, which may share their folders."""
    tools.mkdir()
    for name in ("python3", "node", "npm", "npx", "sh", "bash"):
        (tools / name).symlink_to(shutil.which(name) or sys.exit(f"error: {name} is not on the PATH"))
    hidden = ("cargo", "rustc", "dist-agent")
    kept = [folder for folder in os.get_exec_path() if not any(shutil.which(name, path=folder) for name in hidden)]
    os.environ["PATH"] = os.pathsep.join([*kept, str(tools)])


def follow_the_page(tool: str, fixture: str) -> float:
    """Runs the page's commands for pip or npm. Returns the seconds until the first credit is spent."""
    commands, program, spend = blocks(f"With {tool}")
    *installation, start = commands.splitlines()
    file = Path(spend.split()[-1])
    began = time.monotonic()
    for command in installation:
        run(command)
    installed = time.monotonic() - began
    pipe = subprocess.PIPE
    with subprocess.Popen(f"{start} --base-port 0", shell=True, stdin=pipe, stdout=pipe, text=True) as dev:
        assert dev.stdout is not None
        greeting = "".join(itertools.takewhile(lambda line: "`quit`" not in line, dev.stdout))
        assert "3 nodes ready" in greeting, greeting
        for number, url in re.findall(r"n(\d)  (http://\S+)/", greeting):
            program = program.replace(f"http://127.0.0.1:810{number}", url)
        file.write_text(program)
        expect(spend, "^99$")
        seconds = time.monotonic() - began
        print("kill n2", file=dev.stdin, flush=True)
        assert "n2 killed" in dev.stdout.readline()
        expect(spend, "^98$")
        dev.communicate("quit\n")
    assert dev.returncode == 0
    print(f"{tool}: installed after {installed:.1f} s, credit spent on three nodes after {seconds:.1f} s", flush=True)
    file.write_text(fixture)
    expect(spend, "^1$")
    return seconds


def write_an_agent() -> float:
    """Installs the wheels, writes an agent, and kills its nodes. Returns the seconds until the agent has survived."""
    began = time.monotonic()
    # Name the files, so that pip takes only the dependencies from the registry.
    wheels = Path(os.environ["DIST"], "pip").glob("*.whl")
    wanted = [f"{wheel}[app]" if wheel.name.startswith("dist_agent-") else str(wheel) for wheel in wheels]
    run(f"python3 -m venv .venv && .venv/bin/pip install {shlex.join(wanted)}")
    for name, text in [("app.py", AGENT), ("test_app.py", AGENT_TEST), ("script", AGENT_SCRIPT)]:
        Path(name).write_text(text)
    dev = '. .venv/bin/activate && dist-agent dev --app "python app.py" --nodes 3 --script script'
    expect(dev, "n1 killed.*all nodes killed.*one two")
    seconds = time.monotonic() - began
    print(f"pip: an agent in Python survived killed nodes after {seconds:.1f} s", flush=True)
    expect(".venv/bin/python test_app.py", "^tested$")
    return seconds


def change_the_agent(changes: int) -> float:
    """Saves changes of the agent while its console runs. Returns the median seconds from a save to its answer."""
    start = '. .venv/bin/activate && dist-agent dev --app "python app.py" --base-port 0'
    Path("edit.py").write_text(AGENT_EDITOR)
    with subprocess.Popen(start, shell=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as dev:
        assert dev.stdout is not None
        url = next(line.split()[-1] for line in dev.stdout if "n1  http://" in line)
        seconds = []
        for number in range(changes):
            seconds.append(float(run(f".venv/bin/python edit.py {url} {number}")))
            # The node answers earlier: this line also waits until another node could safely be restarted.
            assert any("reloaded after" in line for line in dev.stdout), "the console has ended"
        dev.communicate("quit\n")
    assert dev.returncode == 0
    print("pip: saved changes answered after", ", ".join(f"{each:.1f} s" for each in seconds), flush=True)
    return statistics.median(seconds)


def check_pip() -> None:
    """Checks that the client's extra selects the wheel, and that other platforms get the message."""
    run(".venv/bin/pip uninstall --yes dist-agent-node")
    install = '.venv/bin/pip install --dry-run --no-index --find-links "$DIST/pip" "dist-agent[node]"'
    expect(install, "Would install dist.agent.node")
    expect(f"_PYTHON_HOST_PLATFORM=freebsd-14-amd64 {install}", "no program for freebsd-14-amd64, only wheels for", 1)


def check_npm() -> None:
    """Checks that the launcher passes on arguments, exit codes and signals, and explains a missing program."""
    assert "hasInstallScript" not in Path("package-lock.json").read_text()
    launcher = "node_modules/.bin/dist-agent"
    expect(f"{launcher} 'no $such command'", r"no \$such command", 2)
    Path("windows.cjs").write_text('Object.defineProperty(process, "platform", { value: "win32" });')
    expect(f"node --require ./windows.cjs {launcher}", r"no program for win32-\w+, only for \w+", 1)
    [program] = Path("node_modules").glob("dist-agent-node-*/dist-agent")
    program.unlink()
    expect(launcher, "--include=optional", 1)
    program.write_text(STAND_IN)
    program.chmod(0o755)
    for sent, code in [(signal.SIGINT, 41), (signal.SIGTERM, 42), (signal.SIGHUP, -signal.SIGHUP)]:
        with subprocess.Popen([launcher], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as ran:
            assert ran.stdout is not None
            assert ran.stdout.readline() == b"ready\n"
            ran.send_signal(sent)
            assert ran.wait() == code, f"{sent.name} gave {ran.returncode}, not {code}"


def main() -> None:
    """Tries the packages with both tools."""
    program = os.environ.pop("DIST_AGENT_PROGRAM", "")
    release = Path(sys.argv[1]).resolve() if len(sys.argv) == 2 else None
    if not (release.is_dir() if release else program):
        sys.exit(__doc__)
    faulthandler.dump_traceback_later(HANGING_AFTER, exit=True)
    # Turn SIGTERM into a normal exit, so that the temporary folder is removed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with tempfile.TemporaryDirectory(prefix="dist-agent-packages-") as temporary:
        packages = release or Path(temporary, "built packages")
        if release is None:
            pack(Path(program), packages)
        hide_rust(Path(temporary, "tools"))
        os.environ.update(DIST=str(packages), PIP_DISABLE_PIP_VERSION_CHECK="1", NO_COLOR="1")
        # Offline and with an empty cache, npm can install only the packages that were built here.
        os.environ.update(npm_config_offline="true", npm_config_cache=str(Path(temporary, "cache")))
        in_python, in_javascript = blocks("In your tests")
        for tool, fixture, check_more in [("pip", in_python, check_pip), ("npm", in_javascript, check_npm)]:
            empty = Path(temporary, f"with-{tool}")
            empty.mkdir()
            os.chdir(empty)
            seconds = follow_the_page(tool, fixture)
            assert release is None or seconds <= MAX_SECONDS, f"{tool} took {seconds:.0f} s; {MAX_SECONDS} are allowed"
            check_more()
        os.chdir(tempfile.mkdtemp(dir=temporary))
        seconds = write_an_agent()
        is_in_time = release is None or seconds <= MAX_AGENT_SECONDS
        assert is_in_time, f"the agent in Python took {seconds:.0f} s; {MAX_AGENT_SECONDS} are allowed"
        seconds = change_the_agent(RELOADS if release else 1)
        is_in_time = release is None or seconds <= MAX_RELOAD_SECONDS
        assert is_in_time, f"a saved change took {seconds:.1f} s; {MAX_RELOAD_SECONDS} are allowed"


if __name__ == "__main__":
    main()
