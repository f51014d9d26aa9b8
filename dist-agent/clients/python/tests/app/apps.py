"""Runs real nodes with `--app`, from the text of a program."""

from __future__ import annotations

import atexit
import contextlib
import http.client
import json
import os
import shlex
import signal
import subprocess
import sys
import tempfile
import textwrap
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import pytest
from nodes import POLL, READY_DEADLINE, end_with_parent, free_port

import dist_agent

T = TypeVar("T")

_BYTECODE = tempfile.TemporaryDirectory(prefix="dist-agent-bytecode-")
atexit.register(_BYTECODE.cleanup)

# Only the client's tests need trio. The HTTP library would import it in each runner, in a third of its start.
Path(_BYTECODE.name, "trio.py").write_text("raise ImportError")

ENVIRONMENT = os.environ | {
    "PYTHONPATH": os.pathsep.join([str(Path(dist_agent.__file__).parents[1]), _BYTECODE.name]),
    # Without a cache, each runner spends most of its start on compiling its imports.
    "PYTHONDONTWRITEBYTECODE": "",
    "PYTHONPYCACHEPREFIX": _BYTECODE.name,
}
"""The variables with which a program imports the SDK under test."""

TIMEOUT = 60
"""How long a request or a wait may take, in seconds. The product's defaults are too short for a busy machine."""

NODE_DEFAULTS = {"DIST_AGENT_APP_RUNNERS": "2", "DIST_AGENT_APP_TIMEOUT": f"{TIMEOUT}s"}
"""The settings of a node, unless the test passes flags for them."""

EXAMPLES = Path(os.environ.get("EXAMPLES") or Path(__file__).resolve().parents[4] / "examples")

IS_FULL_SIZE = os.environ.get("DIST_AGENT_FULL_SIZE") == "1"


def node_program() -> str:
    """Returns the path of the node's program. Skips the test if there is none."""
    program = os.environ.get("DIST_AGENT_PROGRAM")
    if not program:
        pytest.skip("DIST_AGENT_PROGRAM is not set")
    return os.path.abspath(program)


def wait_for(probe: Callable[[], T | None], what: str = "the condition", timeout: float = TIMEOUT) -> T:
    """Returns the first true value of `probe`."""
    deadline = time.monotonic() + timeout
    while not (value := probe()):
        assert time.monotonic() < deadline, f"timed out after {timeout} s while waiting for {what}"
        time.sleep(POLL)
    return value


def _processes() -> dict[int, tuple[int, str]]:
    """Returns the parent and the command line of each process that has not exited."""
    listed = subprocess.check_output(["ps", "-Aww", "-o", "pid=,ppid=,stat=,args="], text=True, errors="replace")
    rows = (line.split(maxsplit=3) for line in listed.splitlines())
    return {int(row[0]): (int(row[1]), row[-1]) for row in rows if not row[2].startswith("Z")}


def is_running(pid: int) -> bool:
    return pid in _processes()


@dataclass(frozen=True)
class Response:
    status: int
    text: str
    headers: http.client.HTTPMessage

    def json(self) -> Any:
        return json.loads(self.text)


class AppNode:
    """One node. It has its own copy of the program, so that nodes can run different releases."""

    def __init__(self, name: str, folder: Path, command: list[str], flags: Sequence[str], env: dict[str, str]) -> None:
        self.name = name
        self.data = folder / name
        self.source = folder / f"{name}-app" / "app.py"
        self.source.parent.mkdir()
        self.app = shlex.join([sys.executable, str(self.source)])
        self._port = free_port()
        self.url = f"http://127.0.0.1:{self._port}"
        storage = [] if "--memory" in flags else ["--data-dir", str(self.data)]
        self.executable = command[0]
        self._command = [*command[1:], "--name", name, *storage, "--http", f"127.0.0.1:{self._port}"]
        self._folder, self._flags, self._env = folder, flags, env
        self._log = folder / f"{name}.log"
        self._log.touch()
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        assert self._process is not None, f"{self.name} was never started"
        return self._process.pid

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def write(self, program: str) -> None:
        """Replaces the program's file, without a restart."""
        new = self.source.with_suffix(".new")
        new.write_text(textwrap.dedent(program))
        new.replace(self.source)

    def start(self, program: str | None = None, *, flags: Sequence[str] | None = None, wait: bool = True) -> None:
        """Starts the node. By default, it keeps its former program and flags."""
        assert not self.is_running, f"{self.name} is already running"
        if program is not None:
            self.write(program)
        if flags is not None:
            self._flags = flags
        # A program without a file of its own is in `test_node`, which selects it by `argv[0]`.
        named = Path(self.executable)
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                [self.executable, *self._command, *(["--app", self.app] if self.app else []), *self._flags],
                executable=named if named.exists() else named.with_name("test_node"),
                cwd=self._folder,
                env=self._env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                preexec_fn=end_with_parent,
            )
        if wait:
            self.wait_until_ready()

    def fail_to_start(self, program: str | None = None, *, flags: Sequence[str] | None = None) -> str:
        """Starts a node that must exit with an error. Returns the log of this run."""
        before = len(self.log())
        self.start(program, flags=flags, wait=False)
        assert self._wait() != 0, self.log()[before:]
        return self.log()[before:]

    def wait_until_ready(self) -> None:
        def is_ready() -> bool:
            assert self.is_running, f"{self.name} has exited; its log ends with\n{self.log()[-4000:]}"
            with contextlib.suppress(OSError, http.client.HTTPException):
                return self.request("GET", "/readyz").status == 200
            return False

        wait_for(is_ready, f"{self.name} to become ready", READY_DEADLINE)

    def stop(self) -> int:
        """Sends SIGTERM, and returns the exit code."""
        assert self._process is not None
        self._process.terminate()
        return self._wait()

    def kill(self) -> None:
        """Sends SIGKILL to the node, but not to its runners."""
        if self._process is not None:
            self._process.kill()
            self._wait()

    def restart(self, program: str | None = None, *, flags: Sequence[str] | None = None) -> None:
        self.stop()
        self.start(program, flags=flags)

    def close(self) -> None:
        """Kills the node and its runners, which a test may have paused."""
        runners = self.runner_pids()
        self.kill()
        for pid in runners:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def _wait(self) -> int:
        assert self._process is not None
        return self._process.wait(READY_DEADLINE)

    def log(self) -> str:
        """Returns the output of all runs of this node, and of their runners."""
        return self._log.read_text(errors="replace")

    def wait_for_log(self, text: str) -> str:
        wait_for(lambda: text in self.log(), f"{text!r} in the log of {self.name}")
        return self.log()

    def runner_pids(self) -> list[int]:
        """Returns the processes that run the program for this node, including the runner of tasks."""
        if not self.is_running:
            return []
        processes, family = _processes(), [self.pid]
        for member in family:
            family.extend(pid for pid, (parent, _) in processes.items() if parent == member)
        return sorted(pid for pid in family[1:] if processes[pid][1].split()[1:] == [str(self.source)])

    def request(
        self,
        method: str,
        path: str,
        body: object = None,
        headers: Mapping[str, str] | None = None,
        timeout: float = TIMEOUT,
    ) -> Response:
        """Sends one request, without retries. A body other than bytes is sent as JSON."""
        content = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self._port, timeout=timeout)) as connection:
            connection.request(method, path, content, {"X-Timeout-Ms": str(TIMEOUT * 1000), **(headers or {})})
            response = connection.getresponse()
            # A stream never ends, so return its beginning.
            is_stream = response.headers.get_content_type() == "text/event-stream"
            content = response.read1() if is_stream else response.read()
            return Response(response.status, content.decode(errors="replace"), response.headers)

    def command(self, module: str, key: str, body: object) -> Response:
        return self.request("POST", f"/v1/agents/default/{module}/{key}/command", body)

    def query(self, module: str, key: str, body: object) -> Response:
        return self.request("POST", f"/v1/agents/default/{module}/{key}/query", body)

    def problems(self) -> dict[str, Any]:
        """Returns the cluster's worst problem of each code."""
        return {problem["code"]: problem for problem in reversed(self.request("GET", "/v1/health").json()["problems"])}

    def metric(self, name: str, **labels: str) -> float:
        """Returns the sum of the metric's series that have these labels."""
        wanted = [f'{label}="{value}"' for label, value in labels.items()]
        lines = self.request("GET", "/metrics").text.splitlines()
        series = (line for line in lines if line.startswith((name + " ", name + "{")))
        return sum(float(line.split()[-1]) for line in series if all(label in line for label in wanted))


class Cluster:
    """The nodes of a test. `folder` is the working folder of nodes and runners."""

    def __init__(self, folder: Path, nodes: list[AppNode]) -> None:
        self.folder, self.nodes = folder, nodes
        self.urls = [node.url for node in nodes]
        self.client = dist_agent.Client(self.urls, timeout=TIMEOUT)

    def start(self) -> None:
        for node in self.nodes:
            node.start(wait=False)
        for node in self.nodes:
            node.wait_until_ready()
        wait_for(lambda: self.nodes[0].request("GET", "/v1/quotas/default").status in (200, 401), "the default quota")

    def roll(self, program: str | None = None, *, flags: Sequence[str] | None = None) -> None:
        """Restarts one node after the other."""
        for node in self.nodes:
            node.restart(program, flags=flags)

    def agent(self, module: str, key: str) -> dist_agent.Agent:
        return self.client.agent("default", module, key)

    def leader(self, module: str, key: str) -> AppNode:
        path = f"/v1/agents/default/{module}/{key}"
        name = wait_for(lambda: self.nodes[0].request("GET", path).json().get("leader"), "a leader")
        return next(node for node in self.nodes if node.name == name)

    def logs(self) -> str:
        return "".join(node.log() for node in self.nodes)

    def ctl(self, *arguments: str | Path, check: bool = True, token: str = "") -> subprocess.CompletedProcess[str]:
        url = next((node.url for node in self.nodes if node.is_running), self.urls[0])
        command = [node_program(), "ctl", "--http", url, *arguments]
        env = ENVIRONMENT | ({"DIST_AGENT_CTL_TOKEN": token} if token else {})
        ran = subprocess.run(command, cwd=self.folder, env=env, capture_output=True, text=True, timeout=120)
        assert not check or ran.returncode == 0, ran.stdout + ran.stderr
        return ran


@contextlib.contextmanager
def run_app(
    program: str,
    *,
    nodes: int = 1,
    flags: Sequence[str] = (),
    env: Mapping[str, str] | None = None,
    executable: str | None = None,
    start: bool = True,
) -> Iterator[Cluster]:
    """Runs a new cluster until the `with` block ends. `executable` names an example to run instead of `dist-agent`."""
    path = Path(node_program()).parent / "examples" / executable if executable else node_program()
    with contextlib.ExitStack() as cleanup:
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="dist-agent-app-")))
        seeds = [f"127.0.0.1:{free_port()}" for _ in range(nodes)]
        command = [str(path), "node", "--dev-tls", str(folder / "tls")]
        if nodes > 1:
            command += ["--seed", ",".join(seeds), "--bootstrap-expect", str(nodes)]
        # A killed node cannot delete its temporary files.
        variables = {**ENVIRONMENT, **NODE_DEFAULTS, "TMPDIR": str(folder), **(env or {})}
        members = [
            AppNode(f"n{number}", folder, [*command, "--listen", seed], flags, variables)
            for number, seed in enumerate(seeds, 1)
        ]
        for node in members:
            node.write(program)
            cleanup.callback(node.close)
        cluster = Cluster(folder, members)
        cleanup.enter_context(cluster.client)
        try:
            if start:
                cluster.start()
            yield cluster
        finally:
            # pytest shows this only for a failed test.
            for node in members:
                print(f"the log of {node.name} ends with\n{node.log()[-4000:]}")
