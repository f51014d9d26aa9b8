"""Runs the Python code of the tutorial, of the guides, and of the repository's README.

In the tutorial, a `python` block is saved under the file name before it, and a `diff` block changes `app.py`. In a
`console` block, `$` begins a shell command, and `>` a command for `dev`. Each other line must begin a line of the
output. Unlike a reader, the test uses free ports, and skips the installation.

In a guide, a block is saved under the file name before it, if there is one. The other blocks form one script, in which
`cluster` is the client of a real node. That node runs the block that calls `serve`.
"""

import re
import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from apps import ENVIRONMENT, node_program, run_app, wait_for
from test_nodes import MANUAL

TIMEOUT = 60

BLOCK = re.compile(r"(?:`(\w+\.py)`:\n\n)?```(\w+)\n(.*?)```", re.DOTALL)
"""Matches a code block. The groups are its file name, its language and its code."""

PAGES = [
    page for page in [MANUAL / "../README.md", *sorted(MANUAL.glob("build/*.md"))] if "```python" in page.read_text()
]
PAGES.remove(MANUAL / "build/exports.md")  # `test_app_export_types.py` runs this page.

PRELUDE = """
import dist_agent, dist_agent.app
cluster = dist_agent.Client("http://127.0.0.1:8101", timeout=60)
cluster.put_quota("acme", limit=None)
"""

SETUPS = {
    "browsers.md": 'SECOND_SECRET, user_id = "7" * 64, "ann"',
    "many-agents.md": 'cluster.budget("default", "ann").set({"credits": {"units": 1}})',
    "types.md": 'cluster.agent("acme", "order", "o7").command({"place": {"customer": "ann", "items": []}})',
}
"""Code that precedes a page's script, and creates what the page takes for granted."""

CHECKS = {
    "README.md": """
lobby = cluster.agent("acme", Room, "lobby")
assert (lobby.call(Room.say, "hi"), lobby.call(Room.say, "ho"), lobby.call(Room.latest)) == (0, 1, ["ho", "hi"])
""",
    "agents.md": """
assert ann.call(Account.balance) == 70
""",
    "callers.md": """
from dist_agent.app import Caller
with dist_agent.app.TestAgents(Order) as agents:
    agents.get(Order, "acme", "7").place("ann", "Elm Street")
    ann, bob = (agents.get(Order, "acme", "7", caller=Caller("user", subject=name)) for name in ("ann", "bob"))
    assert (ann.address(), bob.address()) == ("Elm Street", None)
    agents.get(Order, "acme", "7", caller=Caller("client", name="eve", role="admin")).approve()
    assert ann.approved_by == "eve"
""",
    "collections.md": """
tea = cluster.agent("acme", Forum, "tea")
tea.call(Forum.post, "ann", "green")
tea.call(Forum.post, "bob", "black")
assert (tea.call(Forum.page, 1), tea.call(Forum.latest_of, "bob")) == ([(0, "green")], ["black"])
""",
    "effects.md": """
with dist_agent.app.TestAgents(Shelf, Cart) as agents:
    agents.get(Shelf, "acme", "tea").fill(3)
    ann = agents.get(Cart, "acme", "ann")
    ann.add("tea", 2)
    ann.add("tea", 2)
    assert (ann.lines, ann.problem) == ([("tea", 200)], "only 1 left")
""",
    "lists.md": """
assert cluster.count("acme", Ticket, where=[("tags", "contains", "vip")]) == 1
""",
    "push.md": """
lobby = cluster.agent("acme", Room, "lobby")
lobby.call(Room.say, "hi")
assert next(follow(lobby, dist_agent.START)) == "hi"
""",
    "queries.md": """
north = cluster.agent("acme", Door, "north")
seen = follow(north)
assert next(seen) == "the agent does not exist"
north.call(Door.enter)
assert (next(seen), wait_until_open(north)) == ("1 guests", 1)
""",
    "searching.md": """
import contextlib
with dist_agent.app.TestAgents(Email, User) as agents:
    ann, bob = (agents.get(User, "acme", name) for name in ("ann", "bob"))
    bob.change_email("c@x")
    for user, wanted, result in [(ann, "A@x", "a@x"), (bob, "a@x", "c@x"), (ann, "b@x", "b@x"), (bob, "a@x", "a@x")]:
        with contextlib.suppress(dist_agent.app.Refusal):
            user.change_email(wanted)
        assert user.email() == result
    assert agents.get(Email, "acme", "a@x").owner() == "bob"
""",
    "sinks.md": """
from datetime import UTC, datetime
secret, now = "whsec_" + "A" * 32, datetime.now(UTC)
headers = {"Webhook-Id": "1", "Webhook-Timestamp": int(now.timestamp())}
with app.test_request_context(data="7", headers=headers | {"Webhook-Signature": Webhook(secret).sign("1", now, "7")}):
    verify(secret)
""",
    "tasks.md": """
import asyncio
with dist_agent.app.TestAgents(Chat) as agents:
    ann = agents.get(Chat, "acme", "ann")
    ann.say("hi")
    asyncio.run(agents.take_task(ask).run())
    assert [message["text"] for message in agents.take_told(ann)] == ["thinking"]
""",
    "timers.md": """
with dist_agent.app.TestAgents(Trial, Report) as agents:
    agents.get(Trial, "acme", "ann").begin()
    report = agents.get(Report, "acme", "all")
    report.plan()
    agents.advance(days=40)
    assert (agents.take_deliveries("mail"), report.days) == ([b"a tip"] * 4, 40)
""",
    "transactions.md": """
assert (ann, bob) == (70, 30)
""",
    "versions.md": """
class Former(Agent, name="ticket"):
    title: str = ""
    zip: int = 1234
    fax: str = ""

    def set_title(self, text: str) -> None:
        self.title = text

with dist_agent.app.TestAgents(Former) as agents:
    agents.get(Former, "acme", "7").set_title("jam")
    agents.upgrade(Ticket)
    ticket = agents.get(Ticket, "acme", "7")
    assert (ticket.subject, ticket.priority, ticket.zip) == ("jam", 0, "1234")
""",
}
"""Code that follows a page's script, and calls what the page only defines. `test_recipes.py` does this for budgets."""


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
        for file, language, block in BLOCK.findall(page):
            reader.follow(language, block, file)
        assert reader.console.wait(TIMEOUT) == 0


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_the_code_of_a_page_works(page: Path, tmp_path: Path) -> None:
    blocks = python_blocks(page)
    assert not any("strict=" in code for _, code in blocks)
    environment = ENVIRONMENT | {"DIST_AGENT_PROGRAM": node_program()}

    if files := {file: code for file, code in blocks if file}:
        for file, code in {"app.py": app_of(MANUAL / "python/start.md"), **files}.items():
            (tmp_path / file).write_text(code)
        run([sys.executable, "-m", "pytest", "-q", *files], tmp_path, environment)

    # The page on generated types calls the chat example, and the agent of the page on searching.
    is_typed = page.name == "types.md"
    app = app_of(page.with_name("searching.md") if is_typed else page) or app_of(MANUAL / "python/start.md")
    with run_app(app, executable="chat" if is_typed else None) as cluster:
        if is_typed:
            (tmp_path / "agents.py").write_text(cluster.ctl("types", "python").stdout)
        unsaved = [code for file, code in blocks if not file]
        script = "\n".join([PRELUDE, SETUPS.get(page.name, ""), *unsaved, CHECKS.get(page.name, "")])
        (tmp_path / "page.py").write_text(script.replace("http://127.0.0.1:8101", cluster.urls[0]))
        run([sys.executable, "page.py"], tmp_path, environment)


def test_each_check_has_its_page() -> None:
    assert {*SETUPS, *CHECKS} <= {page.name for page in PAGES}


def python_blocks(page: Path) -> list[tuple[str, str]]:
    """Returns the file name, which may be empty, and the code of each block."""
    return [(file, code) for file, language, code in BLOCK.findall(page.read_text()) if language == "python"]


def app_of(page: Path) -> str:
    """Returns the page's block that calls `serve`, or an empty text."""
    return next((code for _, code in python_blocks(page) if "\nserve(" in code), "")
