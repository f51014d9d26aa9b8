"""Runs the code in `docs/python`, and the agent in the repository's README.

In the tutorial, a `python` block is saved under the file name before it, and a `diff` block changes `app.py`. In a
`console` block, `$` begins a shell command, and `>` a command for `dev`. Each other line must begin a line of the
output. Unlike a reader, the test uses free ports, and skips the installation.
"""

import re
import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from apps import ENVIRONMENT, node_program, wait_for
from test_nodes import MANUAL

TIMEOUT = 60


class Reader:
    """Follows the tutorial in a folder."""

    console: subprocess.Popen[bytes]

    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        self._folder, self._cleanup = folder, cleanup
        self._environment = ENVIRONMENT | {"DIST_AGENT_PROGRAM": node_program(), "no_proxy": "127.0.0.1"}
        self._environment["PATH"] = f"{Path(sys.executable).parent}:{ENVIRONMENT['PATH']}"
        self._log = folder / "console.log"
        self._read = 0
        self._shell_output: str | None = None
        self._real_urls: dict[str, str] = {}

    def follow(self, language: str, block: str, file: str) -> None:
        self._shell_output = None
        if language == "python":
            (self._folder / file).write_text(block)
        elif language == "diff":
            (self._folder / file).write_text(patched((self._folder / file).read_text(), block))
        elif language == "console":
            for line in block.splitlines():
                self._follow_line(line)
        else:
            assert "pip install" in block, f"the tutorial has a block in {language!r}: use python, diff or console"

    def _follow_line(self, line: str) -> None:
        if line.startswith("$ dist-agent "):
            self._start([node_program(), *shlex.split(line)[2:], "--base-port", "0"])
        elif line.startswith("$ "):
            command = re.sub(r"http://[^/]+/", lambda url: self._real_urls[url[0]], line[2:])
            self._shell_output = run(shlex.split(command), self._folder, self._environment)
        elif line.startswith("> "):
            assert self.console.stdin is not None
            self.console.stdin.write(f"{line[2:]}\n".encode())
        else:
            self._expect(line)

    def _start(self, command: list[str]) -> None:
        self._cleanup.callback(lambda: print(self._log.read_text()))
        with self._log.open("w") as log:
            self.console = subprocess.Popen(
                command, bufsize=0, cwd=self._folder, env=self._environment, stdin=subprocess.PIPE, stdout=log
            )
        self._cleanup.enter_context(self.console)
        self._cleanup.callback(self.console.terminate)

    def _expect(self, line: str) -> None:
        text, scheme, address = line.partition("http://")
        pattern = re.compile("^" + re.escape(text) + (r"(http://\S+/)$" if scheme else "( |$)"), re.MULTILINE)
        if self._shell_output is not None:
            assert pattern.search(self._shell_output), f"{line!r} is missing from:\n{self._shell_output}"
            return
        found = wait_for(lambda: pattern.search(self._log.read_text(), self._read), repr(line), TIMEOUT)
        self._read = found.end()
        if scheme:
            self._real_urls[scheme + address] = found[1]


def patched(source: str, diff: str) -> str:
    for hunk in diff.split("@@\n"):
        old, new = ("".join(line[1:] for line in hunk.splitlines(keepends=True) if line[0] != other) for other in "+-")
        assert source.count(old) == 1, f"this change must fit in one place:\n{hunk}"
        source = source.replace(old, new)
    return source


def run(command: list[str], folder: Path, environment: dict[str, str]) -> str:
    ran = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=TIMEOUT)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout


def test_the_tutorial_works(tmp_path: Path) -> None:
    page = (MANUAL / "python/start.md").read_text()
    with ExitStack() as cleanup:
        reader = Reader(tmp_path, cleanup)
        for file, language, block in re.findall(r"(?:`(\w+\.py)`:\n\n)?```(\w+)\n(.*?)```", page, re.DOTALL):
            reader.follow(language, block, file)
        assert reader.console.wait(TIMEOUT) == 0


def test_the_agents_of_the_other_pages_work(tmp_path: Path) -> None:
    pages = ["../README.md", "python/agents.md", "python/tasks.md", "python/versions.md"]
    blocks = re.findall(r"```python\n(.*?)```", "".join((MANUAL / page).read_text() for page in pages), re.DOTALL)
    assert all("strict=True" in line for line in re.findall(r"class \w+\(Agent.*", "".join(blocks)))
    uses = """
with TestAgents(Room, Shelf, Cart, Chat, Ticket) as agents:
    lobby = agents.get(Room, "acme", "lobby")
    assert (lobby.say("hi"), lobby.say("ho"), lobby.latest()) == (0, 1, ["ho", "hi"])
    cart = agents.get(Cart, "acme", "c1")
    cart.open("ann")
    cart.add("tea")
    assert agents.get(Shelf, "acme", "tea").left == 2
    agents.get(Chat, "acme", "ann").say("hi")
    task = agents.take_task(ask)
    assert task.arguments == {"question": "hi"}
    task.reply("hello")
"""
    (tmp_path / "pages.py").write_text("".join(blocks) + uses)
    run([sys.executable, "pages.py"], tmp_path, ENVIRONMENT | {"DIST_AGENT_PROGRAM": node_program()})


def test_the_web_server_works(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(python_blocks("python/start.md")[0])
    for file, block in zip(["web.py", "test_web.py"], python_blocks("python/servers.md"), strict=True):
        (tmp_path / file).write_text(block)
    environment = ENVIRONMENT | {"DIST_AGENT_PROGRAM": node_program()}
    assert "1 passed" in run([sys.executable, "-m", "pytest", "-q"], tmp_path, environment)


def python_blocks(page: str) -> list[str]:
    return re.findall(r"```python\n(.*?)```", (MANUAL / page).read_text(), re.DOTALL)
