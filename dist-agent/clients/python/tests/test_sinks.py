"""Runs the manual's Flask and Express sinks, a slow sink and a sink that verifies signatures against real nodes.

    SINK_EFFECTS=10000 SINK_SECONDS=60 DIST_AGENT_PROGRAM=... python -m pytest -s tests/test_sinks.py

`SINK_EFFECTS` is the number of effects for each of the manual's sinks, and `SINK_SECONDS` is how long a call of the
slow sink takes. `-s` shows the figures. Run `npm ci` in the TypeScript client's folder first.
"""

from __future__ import annotations

import base64
import contextlib
import http.client
import http.server
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from nodes import POLL, Node, cluster, end_with_parent, free_port, open_sinks
from standardwebhooks import Webhook, WebhookVerificationError
from test_nodes import MANUAL, PROGRAM

from dist_agent import Client

EFFECTS = int(os.environ.get("SINK_EFFECTS", "200"))
SECONDS = float(os.environ.get("SINK_SECONDS", "2"))
KILLS = 2 if EFFECTS < 1000 else 5
TIMERS = 20
DEADLINE = 60 + SECONDS + EFFECTS / 20
EXAMPLES = MANUAL / "../dist-agent/examples/sinks"
NODE_MODULES = Path(__file__).parents[2] / "typescript/node_modules"

needs_nodes = pytest.mark.skipif(not PROGRAM, reason="DIST_AGENT_PROGRAM is not set")


def until(what: str, condition: Callable[[], object], progress: Callable[[], int] = lambda: 0) -> None:
    """Waits for `condition`. The timeout restarts whenever `progress` grows."""
    reached, deadline = 0, time.monotonic() + DEADLINE
    while not condition():
        if (count := progress()) > reached:
            reached, deadline = count, time.monotonic() + DEADLINE
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(POLL)


@contextlib.contextmanager
def running(folder: Path, flags: Callable[[str], list[str]]) -> Iterator[dict[str, Node]]:
    """Runs three nodes. `flags` returns the extra flags for a node's name."""
    nodes = {f"n{number + 1}": node for number, node in enumerate(cluster(str(PROGRAM), folder))}
    try:
        for name, node in nodes.items():
            node.command += ["--tick-interval", "100ms", *flags(name)]
            node.start()
        for node in nodes.values():
            node.ask_until({200}, "GET", "/readyz")
        yield nodes
    finally:
        for node in nodes.values():
            node.kill()


@contextlib.contextmanager
def running_alone(folder: Path, flags: list[str]) -> Iterator[Node]:
    """Runs a cluster of one node, with these extra flags."""
    arguments = ["--name=n1", "--memory", "--listen=127.0.0.1:0", "--tick-interval=100ms", "--insecure-http", *flags]
    node = Node(str(PROGRAM), arguments, free_port(), folder / "n1.log", None)
    try:
        node.start()
        node.ask_until({200}, "GET", "/readyz")
        yield node
    finally:
        node.kill()


def get(node: Node, path: str) -> Any:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(node.address + path, timeout=10) as answer:
        return json.load(answer)


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def all_delivered(node: Node) -> bool:
    """Returns whether all timers have ended. A timer is listed as long as it has undelivered notes or dead letters."""
    try:
        return not get(node, "/v1/agents/default")["agents"]
    except urllib.error.HTTPError as error:
        # The list needs a leader in each shard, and an election may still be running.
        if error.code in (503, 504):
            return False
        raise


class Example:
    """The process of one of the manual's sinks. Each note is a number, and the sink prints it."""

    def __init__(self, name: str, folder: Path) -> None:
        self.name, self.port, self.output = name, free_port(), folder / f"{name}.out"
        self.folder = shutil.copytree(EXAMPLES, folder / name)
        (self.folder / "node_modules").symlink_to(NODE_MODULES)
        flask = [sys.executable, "-m", "flask", "--app", "flask_sink", "run", "--port", str(self.port)]
        self.command = flask if name == "flask" else ["node", "express_sink.mjs"]
        self.kills = 0
        self.start()

    def start(self) -> None:
        with self.output.open("ab") as output, (self.folder / "errors").open("ab") as errors:
            environment = os.environ | {"PORT": str(self.port)}
            self.process = subprocess.Popen(
                self.command, cwd=self.folder, env=environment, stdout=output, stderr=errors, preexec_fn=end_with_parent
            )

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def calls(self) -> list[tuple[str, str, str]]:
        """Returns the key, the agent and the note of each call so far."""
        assert self.process.poll() is None, (self.folder / "errors").read_text()
        return re.findall(r"([0-9a-f]{32}:\d+) from (\S+): \[(\d+)\]", self.output.read_text())

    def restart_if_due(self) -> bool:
        """Kills and restarts the sink `KILLS` times, spread over the effects. Returns whether all kills are done."""
        if self.kills < KILLS and len(self.calls()) >= EFFECTS * (self.kills + 1) // (KILLS + 1):
            self.kill()
            self.start()
            self.kills += 1
        return self.kills == KILLS


def test_the_manual_shows_the_examples() -> None:
    for name in ("flask_sink.py", "express_sink.mjs"):
        code = (EXAMPLES / name).read_text()
        assert f"\n{code}```" in (MANUAL / "build/sinks.md").read_text()
        assert len(code.splitlines()) <= 10


@pytest.mark.parametrize("name", ["flask", "express"])
def test_the_examples_receive_each_content_type(name: str, tmp_path: Path) -> None:
    # The built-in agents send only JSON, so this test makes the requests itself.
    payloads = {
        "text/plain; charset=utf-8": "grün".encode(),
        "application/json": b'{"order":7}',
        "application/octet-stream": b"a\xff",
    }
    sink = Example(name, tmp_path)
    try:
        until("the sink listens", lambda: is_listening(sink.port))
        for kind, payload in payloads.items():
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", sink.port, timeout=DEADLINE)) as node:
                node.request("POST", "/hook", payload, {"Content-Type": kind, "Idempotency-Key": "k", "X-Agent": "a"})
                assert node.getresponse().status == 204
    finally:
        sink.kill()
    assert re.findall("k from a: (.*)", sink.output.read_text()) == ["grün", '{"order":7}', "a\ufffd"]


@needs_nodes
def test_each_effect_arrives_under_one_key_while_the_sinks_are_killed(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        sinks = [Example(name, tmp_path) for name in ("flask", "express")]
        for sink in sinks:
            stack.callback(sink.kill)
        flags = [f"--sink={sink.name}=http://127.0.0.1:{sink.port}/hook" for sink in sinks]
        flags.append(open_sinks(tmp_path, *(sink.name for sink in sinks)))
        nodes = stack.enter_context(running(tmp_path, lambda _: flags))
        client = stack.enter_context(Client([node.address for node in nodes.values()], timeout=DEADLINE))
        began, kills_ended = time.monotonic(), threading.Event()

        def schedule(timer: int) -> None:
            for number in range(timer, EFFECTS, TIMERS):
                # Hold the last effects back, so that fast nodes cannot deliver everything before the last kill.
                if number >= max(EFFECTS - TIMERS, EFFECTS * KILLS // (KILLS + 1)):
                    kills_ended.wait()
                for sink in sinks:
                    after = {"ticks": 1, "note": [number], "sink": sink.name}
                    client.agent("default", "timer", f"{sink.name}-{timer}").command({"after": after})

        def arrived() -> int:
            return sum(len({note for _, _, note in sink.calls()}) for sink in sinks)

        with ThreadPoolExecutor(TIMERS) as threads:
            scheduled = threads.map(schedule, range(TIMERS))
            try:
                # Restart the sinks on this thread, because each process ends with the thread that started it.
                until("all kills are done", lambda: sum(sink.restart_if_due() for sink in sinks) == len(sinks), arrived)
            finally:
                kills_ended.set()
                # If a failed command has caused a timeout above, this raises its error.
                list(scheduled)
        until("all effects are delivered", lambda: all_delivered(nodes["n1"]), arrived)

        distinct = [set(sink.calls()) for sink in sinks]
        assert len({key for calls in distinct for key, _, _ in calls}) == 2 * EFFECTS, "no key for two effects"
        for sink, calls in zip(sinks, distinct, strict=True):
            expected = [(f"default/timer/{sink.name}-{number % TIMERS}", str(number)) for number in range(EFFECTS)]
            assert sorted((agent, note) for _, agent, note in calls) == sorted(expected), "one key for each effect"
            print(f"\n{sink.name}: {EFFECTS} effects, {len(calls)} keys, {len(sink.calls())} calls, {KILLS} kills")
        print(f"{time.monotonic() - began:.0f} s")


@needs_nodes
def test_standardwebhooks_verifies_each_attempt_with_each_secret(tmp_path: Path) -> None:
    calls: list[tuple[bytes, dict[str, str]]] = []

    class FailsOnce(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            calls.append((self.rfile.read(int(self.headers["Content-Length"])), dict(self.headers)))
            self.send_response_only(500 if len(calls) == 1 else 204)
            self.end_headers()

    old, new, other = (f"whsec_{base64.b64encode(bytes(range(size))).decode()}" for size in (24, 32, 64))
    options, note = tmp_path / "sinks.toml", {"name": "Zoë"}
    options.touch(0o600)
    options.write_text(f'[s]\nopen-to-clients = true\nsigning-secrets = ["{old}", "{new}"]\n')
    with http.server.HTTPServer(("127.0.0.1", 0), FailsOnce) as sink:
        sink.timeout = DEADLINE
        flags = [f"--sink=s=http://127.0.0.1:{sink.server_port}", f"--sink-options={options}"]
        with running_alone(tmp_path, flags) as node, Client([node.address]) as client:
            client.agent("default", "timer", "t").command({"after": {"ticks": 1, "note": note, "sink": "s"}})
            sink.handle_request()
            sink.handle_request()

    assert [headers["Webhook-Id"] for _, headers in calls] == [calls[0][1]["Idempotency-Key"]] * 2
    for body, headers in calls:
        assert [Webhook(secret).verify(body, headers) for secret in (old, new)] == [note, note]
        for secret, received in ((other, body), (new, body + b" ")):
            with pytest.raises(WebhookVerificationError):
                Webhook(secret).verify(received, headers)


class SlowSink(http.server.ThreadingHTTPServer):
    """Answers each call after `SECONDS`, but not before `may_answer` is set. The path names the calling node."""

    request_queue_size = 128

    def __init__(self) -> None:
        self.calls: list[tuple[str, str, str]] = []
        """The agent, the key and the node of each call."""
        self.may_answer = threading.Event()
        sink = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                self.rfile.read(int(self.headers["Content-Length"]))
                sink.calls.append((self.headers["X-Agent"], self.headers["Idempotency-Key"], self.path[1:]))
                time.sleep(SECONDS)
                sink.may_answer.wait(DEADLINE)
                with contextlib.suppress(OSError):
                    self.send_response_only(204)
                    self.end_headers()

        super().__init__(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def begin_calls(self, node: Node) -> dict[str, str]:
        """Makes each of several timers call this sink. Returns the calling node of each timer."""
        with Client([node.address]) as client:
            for timer in range(TIMERS):
                client.agent("default", "timer", str(timer)).command({"after": {"ticks": 1, "note": 1, "sink": "s"}})
        until("all calls have begun", lambda: len(self.calls) >= TIMERS)
        return {agent: caller for agent, _, caller in self.calls}

    def finish_calls(self, node: Node) -> Counter[str]:
        """Waits until all effects are delivered. Returns the number of calls of each timer."""
        self.may_answer.set()
        until("all effects are delivered", lambda: all_delivered(node))
        assert len({(agent, key) for agent, key, _ in self.calls}) == TIMERS, "a repeated call has the same key"
        return Counter(agent for agent, _, _ in self.calls)


@pytest.fixture
def slow() -> Iterator[SlowSink]:
    with SlowSink() as sink:
        yield sink
        sink.shutdown()


@pytest.fixture
def nodes(tmp_path: Path, slow: SlowSink) -> Iterator[dict[str, Node]]:
    url, options = f"http://127.0.0.1:{slow.server_port}", open_sinks(tmp_path, "s")
    with running(tmp_path, lambda name: [f"--sink=s={url}/{name}", "--sink-patience=10m", options]) as nodes:
        yield nodes


@needs_nodes
@pytest.mark.skipif("SINK_SECONDS" not in os.environ, reason="long: SINK_SECONDS is not set")
def test_a_slow_sink_is_called_once_although_the_leader_changes(slow: SlowSink, nodes: dict[str, Node]) -> None:
    # A restarted node becomes the leader of its shards again. So the leaders change while the calling nodes still run.
    absent = get(nodes["n1"], "/v1/agents/default/timer/0")["leader"]
    present = next(node for name, node in nodes.items() if name != absent)
    nodes[absent].kill()
    callers, began = slow.begin_calls(present), time.monotonic()
    nodes[absent].start()

    def moved() -> int:
        return sum(get(present, f"/v1/agents/{agent}")["leader"] == absent for agent in callers)

    until("a leadership has moved", moved)
    print(f"\n{moved()} of {TIMERS} agents have a new leader {time.monotonic() - began:.0f} s after the calls began")
    assert slow.finish_calls(present) == dict.fromkeys(callers, 1)
    print(f"{TIMERS} effects of {SECONDS:.0f} s: {len(slow.calls)} calls")


@needs_nodes
def test_a_slow_sink_is_called_again_after_the_calling_node_died(slow: SlowSink, nodes: dict[str, Node]) -> None:
    callers = slow.begin_calls(nodes["n1"])
    [(victim, lost)] = Counter(callers.values()).most_common(1)
    present = next(node for name, node in nodes.items() if name != victim)
    nodes[victim].kill()
    killed = time.monotonic()
    until("the lost calls are repeated", lambda: len(slow.calls) >= TIMERS + lost)
    print(f"\n{lost} calls of a killed node were repeated within {time.monotonic() - killed:.1f} s")
    assert slow.finish_calls(present) == {agent: 2 if caller == victim else 1 for agent, caller in callers.items()}
    print(f"{TIMERS} effects of {SECONDS:.0f} s: {len(slow.calls)} calls")
