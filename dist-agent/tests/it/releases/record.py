#!/usr/bin/env python3
"""Records a data set: the directories of three killed nodes of a release, and the answers that the nodes gave.

    record.py sets/NAME.tar.xz PROGRAM
    record.py sets/NAME.tar.xz OLDER_PROGRAM --then PROGRAM               upgrades, and holds the upgrade
    record.py sets/NAME.tar.xz OLDER_PROGRAM --then PROGRAM --release     finalizes the upgrade just before the hold

The script needs GNU tar, xz, fallocate and faketime. The nodes run with a clock that is 100 years ahead. A cluster's
log time never goes back, so nothing in the set has expired when a test opens it, not even an idempotency key. The set
has no certificates. Add a test for the new set to `releases.rs`.
"""

import argparse
import json
import os
import signal
import subprocess
import tempfile
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

NODES = ["n1", "n2", "n3"]
FIRST_PORT = 9701
"""The nodes store their addresses. These ports are below those of the tests, so no test gets packets for them."""

FUTURE = "+36500d"
SINK_FORMS = 3
"""The first forms with sinks, budgets and expiring keys."""

METHODS_FORMS = 4
"""The first forms with the modules `list` and `schedule`."""


def until(what: str, check: Callable[[], object]) -> None:
    """Waits until `check` returns a true value. A failed request counts as false."""
    deadline = time.monotonic() + 90
    while time.monotonic() < deadline:
        try:
            if check():
                return
        except OSError:
            pass
        time.sleep(0.02)
    raise TimeoutError(what)


def send(method: str, path: str, body: str | None = None, headers: dict[str, str] | None = None, at: int = 0) -> str:
    """Sends a request to a node, and returns the body of its answer."""
    url = f"http://127.0.0.1:{FIRST_PORT + at}{path}"
    request = urllib.request.Request(url, body.encode() if body else None, headers or {}, method=method)
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as answer:
            return str(answer.read().decode())
    except urllib.error.HTTPError as error:
        raise OSError(f"{method} {path}: {error.code} {error.read().decode()}") from None


def get(path: str) -> Any:
    """Returns the JSON at a path."""
    return json.loads(send("GET", path))


def command(agent: str, body: object) -> None:
    """Sends a command to the agent `QUOTA/MODULE/KEY`."""
    send("POST", f"/v1/agents/{agent}/command", json.dumps(body))


class Sink(BaseHTTPRequestHandler):
    """Rejects effects for good at `/rejecting`, and for the moment at `/down`."""

    pending: dict[str, str] = {}  # noqa: RUF012
    """The bodies of the effects for `/down`, by idempotency key."""

    def do_POST(self) -> None:
        """Answers one effect."""
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        if self.path == "/down":
            self.pending[self.headers["Idempotency-Key"]] = body
        self.send_response(503 if self.path == "/down" else 400)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        """Logs nothing."""


class Recorder:
    """A cluster, and the requests that a later program must answer in the same way."""

    def __init__(self, folder: Path, sink_port: int) -> None:
        """Prepares a cluster whose nodes keep their directories in `folder`."""
        self.folder, self.sink_port = folder, sink_port
        self.nodes: list[subprocess.Popen[bytes]] = []
        self.requests: list[dict[str, Any]] = []

    def start(self, program: str) -> None:
        """Starts all nodes, and waits until they are ready."""
        library = subprocess.check_output(["faketime", "-m", "-f", FUTURE, "printenv", "LD_PRELOAD"], text=True)
        clock = {"LD_PRELOAD": library.strip(), "FAKETIME": FUTURE, "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        shared = ["--bootstrap-expect", "3", "--dev-tls", "tls"]
        shared += [f"--seed=127.0.0.1:{FIRST_PORT + at}" for at in range(len(NODES))]
        usage = subprocess.check_output([program, "node", "--help"], text=True)
        if "open-to-clients" in usage:
            (self.folder / "sinks.toml").write_text("down.open-to-clients = true\nrejecting.open-to-clients = true\n")
            shared += ["--sink-options", "sinks.toml"]
        if "--sink" in usage:
            shared += [f"--sink={name}=http://127.0.0.1:{self.sink_port}/{name}" for name in ("down", "rejecting")]
        for at, name in enumerate(NODES):
            address = f"127.0.0.1:{FIRST_PORT + at}"
            own = ["--name", name, "--zone", f"z{at}", "--listen", address, "--http", address, "--data-dir", name]
            with (self.folder / f"{name}.log").open("ab") as log:
                arguments = [program, "node", *own, *shared]
                self.nodes.append(subprocess.Popen(arguments, cwd=self.folder, env=os.environ | clock, stderr=log))
        until("the nodes are ready", lambda: [send("GET", "/readyz", at=at) for at in range(len(NODES))])

    def stop(self, how: signal.Signals) -> None:
        """Sends a signal to all nodes, and waits until they have ended."""
        for node in self.nodes:
            node.send_signal(how)
        while self.nodes:
            self.nodes.pop().wait(60)

    def forms(self) -> int:
        """Returns the cluster's forms. The first release has no route for them."""
        return int(get("/v1/upgrade")["forms"]) if "/v1/upgrade" in get("/v1/openapi.json")["paths"] else 1

    def note(self, method: str, path: str, body: str | None = None, **headers: str) -> None:
        """Adds a request to the set. Its answer is recorded at the end."""
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        self.requests.append({"method": method, "path": path, "body": body, "headers": headers})

    def agent(self, agent: str, commands: list[object], query: object) -> None:
        """Sends commands to an agent, and notes a query."""
        for body in commands:
            command(agent, body)
        self.note("POST", f"/v1/agents/{agent}/query", json.dumps(query))

    def once(self, method: str, path: str, body: str, key: str, **headers: str) -> None:
        """Sends a request with an idempotency key, and notes its retry."""
        self.note(method, path, body, Idempotency_Key=key, **headers)
        send(method, path, body, self.requests[-1]["headers"])

    def prepare(self) -> None:
        """Creates the quotas and keyspaces. Each keyspace gets one shard, which makes the tests cheap."""
        send("PUT", "/v1/quotas/acme", '{"limit": 500}')
        send("PUT", "/v1/quotas/free", '{"limit": null}')
        for keyspace in ("agents", "plain"):
            send("PUT", f"/v1/keyspaces/{keyspace}", '{"min_shards": 1, "max_shards": 1, "cool_down_ms": 1000}')
            self.note("GET", f"/v1/keyspaces/{keyspace}")
        until("the shards are merged", lambda: len(get("/v1/keyspaces/agents/shards")["shards"]) == 1)

    def fill(self, tag: str) -> None:
        """Writes data of each kind that the cluster's forms allow. All names begin with `tag`."""
        forms = self.forms()
        for number in range(4):
            self.agent(f"acme/counter/{tag}{number}", [{"add": number}, {"add": 10}], "get")
            send("PUT", f"/v1/kv/plain/{tag}{number}", f"grüße {number}")
            self.note("GET", f"/v1/kv/plain/{tag}{number}")
        self.agent("free/counter/all-rounds", [{"add": 1}], "get")
        self.agent(f"free/register/{tag}", [{"set": 1}, {"cas": [1, {"text": "✓", "list": [1.5, None]}]}], "get")
        self.agent(f"acme/log/{tag}", [{"append": number} for number in range(3)], {"from": 0})
        self.agent(f"acme/lease/{tag}", [{"acquire": {"owner": "ann", "ticks": 1_000_000}}], "owner")
        self.agent(f"acme/timer/{tag}", [{"after": {"ticks": 1_000_000, "note": "never"}}], "fired")
        for key in ["web:1", "web:2", *(["order-4711"] if forms > 1 else [])]:
            self.once("POST", f"/v1/agents/acme/counter/{tag}-paid/command", '{"add": 5}', key)
        self.agent(f"acme/counter/{tag}-paid", [{"add": 100}], "get")
        self.once("PUT", f"/v1/kv/plain/{tag}-once", "first", "web:1")
        send("PUT", f"/v1/kv/plain/{tag}-once", "second")
        self.note("GET", f"/v1/kv/plain/{tag}-once")
        if forms >= SINK_FORMS:
            self.fill_effects(tag)
            limits = {"set": {"credits": {"units": 100}}}
            self.agent(f"free/budget/{tag}", [limits, {"add": {"credits": 3}}, {"take": {"credits": 7}}], "usage")
            send("PUT", f"/v1/kv/plain/{tag}-expiring", "for a day", {"X-Expires-In-Ms": "86400000"})
            self.note("GET", f"/v1/kv/plain/{tag}-expiring")
        if forms >= METHODS_FORMS:
            appends: list[object] = [{"append": {"value": number}} for number in range(5)]
            self.agent(f"acme/list/{tag}", [*appends, {"remove": {"number": 2}}], {"oldest": {}})
            self.agent(f"acme/schedule/{tag}", [{"set": {"name": "a", "after_ms": 10**9, "note": tag}}], "pending")

    def fill_effects(self, tag: str) -> None:
        """Makes a pending effect and a dead letter."""
        for sink in ("down", "rejecting"):
            command(f"acme/timer/{tag}-{sink}", {"after": {"ticks": 1, "note": tag, "sink": sink}})
        letters = f"/v1/agents/acme/timer/{tag}-rejecting/dead_letters"
        until("the sinks are called", lambda: get(letters)["dead_letters"] and json.dumps(tag) in Sink.pending.values())
        self.note("GET", letters)

    def cause_snapshots(self) -> None:
        """Logs just over 1 MiB in each shard, which makes a snapshot due. More would slow down the tests."""
        for letter in "ab" * 66:
            command("free/register/padding", {"set": letter * 8_000})
            send("PUT", "/v1/kv/plain/padding", letter * 8_000)

    def hold(self, release: bool) -> None:
        """Puts the upgrade on hold. With `release`, finalizes it first, but does not wait until the shards switch."""
        if release:
            before = self.forms()
            threading.Thread(target=send, args=("POST", "/v1/upgrade/release"), daemon=True).start()
            until("the upgrade is final", lambda: get("/v1/upgrade")["forms"] > before)
        send("PUT", "/v1/upgrade", '{"hold": true}')

    def finish(self) -> None:
        """Records the answers, and kills the nodes."""
        for request in self.requests:
            request["answer"] = send(request["method"], request["path"], request["body"], request["headers"])
        quotas = {name: get(f"/v1/quotas/{name}")["limit"] for name in ("acme", "free")}
        recorded = {"forms": self.forms(), "quotas": quotas, "pending": Sink.pending, "requests": self.requests}
        (self.folder / "answers.json").write_text(json.dumps(recorded, indent=1))
        # The nodes are killed before this timer is due, so the program that opens the set must fire it.
        command("acme/timer/soon", {"after": {"ticks": 3, "note": "soon"}})
        self.stop(signal.SIGKILL)

    def check_snapshots(self, program: str) -> None:
        """Fails unless each replica of a shard has a snapshot with commands, and entries after the snapshot."""
        for name in NODES:
            printed = subprocess.check_output([program, "wal", "--output", "json", "inspect", self.folder / name])
            for replica in json.loads(printed)["replicas"]:
                is_shard = replica["group"] not in ("cluster", "kv.keyspaces", "agents.quotas")
                if is_shard and not 0 < (replica["snapshot"] or {"index": 0})["index"] < replica["last"]["index"]:
                    raise RuntimeError(f"{name} needs a snapshot, and entries after it: {replica}")


def main() -> None:
    """Records one set."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("archive")
    parser.add_argument("program", type=os.path.abspath)
    parser.add_argument("--then", type=os.path.abspath)
    parser.add_argument("--release", action="store_true")
    arguments = parser.parse_args()
    sink = ThreadingHTTPServer(("127.0.0.1", 0), Sink)
    threading.Thread(target=sink.serve_forever, daemon=True).start()
    with tempfile.TemporaryDirectory() as folder:
        recorder = Recorder(Path(folder), sink.server_port)
        try:
            recorder.start(arguments.program)
            recorder.prepare()
            recorder.fill("in-snapshot")
            recorder.cause_snapshots()
            recorder.fill("in-log")
            if arguments.then:
                recorder.stop(signal.SIGTERM)
                recorder.start(arguments.then)
                recorder.hold(arguments.release)
                recorder.fill("in-hold")
            recorder.finish()
        finally:
            recorder.stop(signal.SIGKILL)
        recorder.check_snapshots(arguments.then or arguments.program)
        # The log's segments are mostly zeros. As holes, they need no room when a test unpacks them.
        tar = ["tar", "--create", "--sparse", "--owner=0", "--group=0", "--numeric-owner"]
        for segment in Path(folder).glob("*/wal/*"):
            subprocess.check_call(["fallocate", "--dig-holes", segment])
        subprocess.check_call([*tar, "-I", "xz -9", "-f", arguments.archive, "-C", folder, "answers.json", *NODES])


if __name__ == "__main__":
    main()
