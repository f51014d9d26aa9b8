"""Runs a real node for your tests. The extra `dist-agent[node]` installs the node's program.

The node runs under `dist-agent dev`, whose input is a pipe from this process. If this process is killed, the pipe
closes. `dev` then stops the node and deletes its data.
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import os
import re
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

__all__ = ["RunningNode", "run_node"]

_READY = re.compile(r"^  n1  (http://\S+)/\ndata and logs: (.+)\n", re.MULTILINE)
"""The lines that `dev` prints when the node is ready."""


@dataclass(frozen=True)
class RunningNode:
    """A node that `run_node` has started."""

    url: str
    """The address to pass to a client, such as `http://127.0.0.1:40123`."""
    log: Path
    """The node's log file. It is deleted when the node stops."""


@contextlib.contextmanager
def run_node(
    *,
    tokens: str | os.PathLike[str] | None = None,
    flags: Sequence[str] = (),
    program: str | os.PathLike[str] | None = None,
) -> Iterator[RunningNode]:
    """Runs a new cluster of one node on a free port, until the `with` block ends. The quota `default` exists.

    - `tokens`: the path of a file with clients and signers, as for `--tokens`.
    - `flags`: further flags of `dist-agent node`, such as `["--tick-interval", "50ms"]`.
    - `program`: the path of the node's program. The default is the variable `DIST_AGENT_PROGRAM`, then the program of
      the package `dist-agent-node`, then `dist-agent` on the `PATH`.

    Raises `RuntimeError` with the end of the node's log if the node exits, or is not ready within a minute.
    """
    if isinstance(flags, str):
        raise TypeError(f"flags is the string {flags!r}: pass a list, such as {flags.split()!r}")
    command = [program or _find_program(), "dev", "--nodes", "1", "--base-port", "0"]
    if tokens is not None:
        command += ["--tokens", tokens]
    with subprocess.Popen(  # noqa: S603
        [*command, "--", *flags],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        errors="replace",
        # In its own session, `dev` can clean up even if the whole process group of the tests is killed.
        start_new_session=True,
    ) as dev:
        try:
            yield _wait_until_ready(dev)
        finally:
            # Closing the pipe is not enough, because a forked process may still have it open.
            dev.terminate()


def _wait_until_ready(dev: subprocess.Popen[str]) -> RunningNode:
    output = ""
    for line in dev.stdout or ():
        output += line
        if ready := _READY.search(output):
            return RunningNode(url=ready[1], log=Path(ready[2], "n1.log"))
    raise RuntimeError(f"the node did not start (exit code {dev.wait()}):\n{output}")


def _find_program() -> str:
    program = os.environ.get("DIST_AGENT_PROGRAM") or _packaged_program() or shutil.which("dist-agent")
    if program is None:
        raise FileNotFoundError(
            'the node\'s program is not installed: install "dist-agent[node]", or set DIST_AGENT_PROGRAM to its path'
        )
    return program


def _packaged_program() -> str | None:
    """Finds the package's program, which is on the `PATH` only while its virtual environment is activated."""
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        for file in importlib.metadata.files("dist-agent-node") or ():
            if file.name == "dist-agent":
                return shutil.which(str(file.locate()))
    return None
