"""Runs real nodes on loopback, for the tests of the Python and TypeScript clients.

`python nodes.py PROGRAM` starts three nodes, creates the quota `acme` and the keyspace `orders`, and prints the nodes'
addresses as JSON. It then reads commands from stdin, and prints `done` after each command:

- `kill 1` kills the first node.
- `start 1` restarts the first node, and waits until the node is ready.
- `pause 1` stops the first node with SIGSTOP, and `resume 1` continues it.

When stdin is closed, the script kills the nodes and deletes their data.

With `--sink`, the nodes have the HTTP sink `refusing`, which turns each effect into a dead letter.

With `--secure`, the script starts a single node, which uses HTTPS and requires authentication. The JSON then also
contains tokens and the paths of certificates. Add `--browsers` for a node whose clients have only tokens.

The arguments after `--` are passed to each node.
"""

from __future__ import annotations

import contextlib
import ctypes
import http.client
import json
import os
import random
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

READY_DEADLINE = 60.0
"""How long to wait for a node to become ready, in seconds."""

POLL = 0.05
"""The interval between two readiness checks, in seconds."""

TOKEN = "a-token-for-tests-only"
READER = "a-readers-token-for-tests"


class Node:
    """One node process."""

    def __init__(
        self, program: str, arguments: list[str], http_port: int, log: Path, tls: ssl.SSLContext | None
    ) -> None:
        self.command = [program, "node", "--http", f"127.0.0.1:{http_port}", *arguments]
        # These programs are in `test_node`, which selects a program by `argv[0]`.
        is_in_test_node = Path(program).name in ("browsing", "refusing", "saas")
        self.executable = Path(program).with_name("test_node") if is_in_test_node else program
        self.log = log
        self.process: subprocess.Popen[bytes] | None = None
        self._port, self._tls = http_port, tls

    @property
    def address(self) -> str:
        return f"{'https' if self._tls else 'http'}://127.0.0.1:{self._port}"

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self.command, executable=self.executable, stdout=log, stderr=log, preexec_fn=end_with_parent
            )

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def ask(self, method: str, path: str, body: str = "") -> int:
        """Sends a request, and returns the status of the response, or 0 if there is no response."""
        if self._tls:
            connection: http.client.HTTPConnection = http.client.HTTPSConnection(
                "127.0.0.1", self._port, timeout=10, context=self._tls
            )
        else:
            connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=10)
        with contextlib.closing(connection):
            try:
                connection.request(method, path, body, {"Authorization": f"Bearer {TOKEN}"})
                return connection.getresponse().status
            except (OSError, http.client.HTTPException):
                return 0

    def ask_until(self, wanted: set[int], method: str, path: str, body: str = "") -> None:
        """Repeats a request until its status is in `wanted`. Exits after `READY_DEADLINE`, or if the node has died."""
        deadline = time.monotonic() + READY_DEADLINE
        while (status := self.ask(method, path, body)) not in wanted:
            if time.monotonic() > deadline or self.process is None or self.process.poll() is not None:
                log = self.log.read_text()[-2000:]
                sys.exit(f"{method} {self.address}{path} returned {status}; the node's log ends with\n{log}")
            time.sleep(POLL)


def end_with_parent() -> None:
    """Asks Linux to kill the node when this script dies, because a killed script cannot clean up."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(1, signal.SIGKILL)


PORTS_PER_BLOCK = 50

_reserved_ports: list[int] = []


def _reserve_ports() -> range:
    """Reserves a block of ports among all processes that use this file, by keeping its first port bound until exit."""
    while True:
        first = random.randrange(12_000, 30_000, PORTS_PER_BLOCK)
        with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as lock:
            lock.bind(("127.0.0.1", first))
            lock.detach()
            return range(first + 1, first + PORTS_PER_BLOCK)


def free_port() -> int:
    """Returns a port that is free for TCP and UDP. The port is below the ephemeral range, so that no outgoing
    connection can take it while its node is down. No port is returned twice, because a port still looks free until its
    node has started."""
    while True:
        if not _reserved_ports:
            _reserved_ports.extend(_reserve_ports())
        port = _reserved_ports.pop()
        with contextlib.suppress(OSError):
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                with socket.socket(socket.AF_INET, kind) as probe:
                    probe.bind(("127.0.0.1", port))
            return port


def cluster(program: str, folder: Path) -> list[Node]:
    """Configures three nodes, without starting them."""
    ports = [free_port() for _ in range(3)]
    seeds = ",".join(f"127.0.0.1:{port}" for port in ports)
    nodes = []
    for number, port in enumerate(ports):
        name = f"n{number + 1}"
        arguments = ["--name", name, "--listen", f"127.0.0.1:{port}", "--data-dir", str(folder / name)]
        arguments += ["--dev-tls", str(folder / "tls"), "--seed", seeds, "--bootstrap-expect", "3"]
        nodes.append(Node(program, arguments, free_port(), folder / f"{name}.log", None))
    return nodes


def secure(program: str, folder: Path) -> tuple[list[Node], dict[str, str]]:
    """Configures one HTTPS node, without starting it. Also returns the credentials for its clients."""
    ca = folder / "ca"
    for made in (
        ["init-ca", str(ca)],
        ["issue", str(ca), "--node", "--name", "n1", "--host", "127.0.0.1"],
        ["issue", str(ca), "--client", "--name", "ann"],
    ):
        subprocess.run([program, "tls", *made], check=True, stdout=subprocess.DEVNULL)
    clients = folder / "clients.toml"
    clients.touch(0o600)
    clients.write_text(
        f'[[client]]\nname = "tests"\nrole = "admin"\ntoken = "{TOKEN}"\n'
        f'[[client]]\nname = "reader"\nrole = "read"\ntoken = "{READER}"\n'
    )
    if "--browsers" not in sys.argv:
        clients.write_text(clients.read_text() + '[[client]]\nname = "ann"\nrole = "write"\ncertificate = "ann"\n')
    arguments = ["--name", "n1", "--memory", "--listen", f"127.0.0.1:{free_port()}", "--http-tls", str(ca)]
    arguments += ["--tls-dir", str(ca), "--tokens", str(clients)]
    tls = ssl.create_default_context(cafile=ca / "ca.pem")
    proofs = {"ca": ca / "ca.pem", "certificate": ca / "ann.pem", "key": ca / "ann.key"}
    node = Node(program, arguments, free_port(), folder / "n1.log", tls)
    return [node], {"token": TOKEN, "reader": READER} | {name: str(path) for name, path in proofs.items()}


class Refusing(BaseHTTPRequestHandler):
    """A sink that responds to each effect with 400."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_error(400)

    def log_message(self, *_: object) -> None:
        pass


def open_sinks(folder: Path, *names: str) -> str:
    """Returns a flag that opens these sinks to clients."""
    options = folder / "sinks.toml"
    options.write_text("".join(f"{name}.open-to-clients = true\n" for name in names))
    return f"--sink-options={options}"


def add_sink(nodes: list[Node], folder: Path) -> None:
    """Starts the sink `refusing`, which runs until this script ends, and adds it to the flags of the nodes."""
    sink = ThreadingHTTPServer(("127.0.0.1", 0), Refusing)
    threading.Thread(target=sink.serve_forever, daemon=True).start()
    for node in nodes:
        node.command += ["--sink", f"refusing=http://127.0.0.1:{sink.server_port}/", open_sinks(folder, "refusing")]


def run_commands(nodes: list[Node]) -> None:
    """Runs the commands from stdin until stdin is closed."""
    for line in sys.stdin:
        verb, number = line.split()
        node = nodes[int(number) - 1]
        if verb == "kill":
            node.kill()
        elif verb in ("pause", "resume"):
            assert node.process is not None
            node.process.send_signal(signal.SIGSTOP if verb == "pause" else signal.SIGCONT)
        else:
            node.start()
            node.ask_until({200}, "GET", "/readyz")
        print("done", flush=True)


def main() -> None:
    program = os.path.abspath(sys.argv[1])
    # Turn SIGTERM into a normal exit, so that the cleanup below runs.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    folder = Path(tempfile.mkdtemp(prefix="dist-agent-nodes-"))
    nodes: list[Node] = []
    try:
        nodes, proofs = secure(program, folder) if "--secure" in sys.argv else (cluster(program, folder), {})
        if "--sink" in sys.argv:
            add_sink(nodes, folder)
        for node in nodes:
            node.command += sys.argv[sys.argv.index("--") + 1 :] if "--" in sys.argv else []
            node.start()
        for node in nodes:
            node.ask_until({200}, "GET", "/readyz")
        nodes[0].ask_until({204}, "PUT", "/v1/quotas/acme", '{"limit": null}')
        nodes[0].ask_until({201, 204}, "PUT", "/v1/keyspaces/orders", '{"min_shards": 1}')
        print(json.dumps({"nodes": [node.address for node in nodes], **proofs}), flush=True)
        run_commands(nodes)
    finally:
        for node in nodes:
            node.kill()
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main()
