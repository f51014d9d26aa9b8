"""Runs a node in the files of the Containerfile's last stage, as a container engine would. This needs root.

The node gets the image's entry point and user, a read-only root folder, and the process id 1. The build stage is not
run: a given executable takes the place of its result, and must be statically linked.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

ENGINE_FILES = ["/etc/hosts", "/dev/null", "/dev/random", "/dev/urandom"]
"""Files that a container engine adds to every container."""


def command(program: str, root: Path, volumes: dict[str, Path], arguments: list[str]) -> list[str]:
    """Creates the container's files in the folder `root`, and returns the command that starts the container.

    `volumes` has the local file or folder for each mount path. Empty `arguments` select the image's default command.
    """
    root.mkdir()
    stage = last_stage()
    for instruction, text in stage:
        if instruction == "COPY":
            copy(text, program, root)
        elif instruction not in ("USER", "EXPOSE", "ENTRYPOINT", "CMD"):
            sys.exit(f"Containerfile: image.py cannot carry out {instruction}; add it there")
    settings = dict(stage)
    user, group = settings["USER"].split(":")
    (root / "proc").mkdir()
    mounts = volumes | {path: Path(path) for path in ENGINE_FILES}
    for path, source in mounts.items():
        prepare_mount(source, root / path.lstrip("/"), int(group))
    mount("--bind", "--read-only", str(root), str(root))
    for path, source in mounts.items():
        mount("--bind", str(source), f"{root}{path}")
    # Give the full path, because the node's environment has no PATH.
    unshare = [shutil.which("unshare") or "unshare", "--pid", "--fork", "--mount-proc", f"--root={root}"]
    start = json.loads(settings["ENTRYPOINT"]) + (arguments or default_command())
    return [*unshare, f"--setuid={user}", f"--setgid={group}", *start]


def default_command() -> list[str]:
    """Returns the arguments that the entry point gets if the container has none."""
    return list(json.loads(dict(last_stage())["CMD"]))


def stop(container: subprocess.Popen[bytes], timeout: float) -> int:
    """Sends SIGTERM to the node, and returns its exit code. Process 1 ignores the signal unless it has a handler."""
    node = Path(f"/proc/{container.pid}/task/{container.pid}/children").read_text()
    os.kill(int(node), signal.SIGTERM)
    return container.wait(timeout)


def last_stage() -> list[tuple[str, str]]:
    """Returns each instruction of the last stage, with the rest of its line."""
    base, *lines = Path("Containerfile").read_text().rsplit("\nFROM ", 1)[1].splitlines()
    if base != "scratch":
        sys.exit(f"Containerfile: the last stage begins with {base}, but image.py supports only scratch")
    parts = [line.partition(" ") for line in lines if line and not line.startswith("#")]
    return [(instruction, text) for instruction, _, text in parts]


def copy(text: str, program: str, root: Path) -> None:
    """Carries out a COPY instruction. The build stage makes only the executable and an empty folder."""
    *flags, source, path = text.split()
    target = root / path.lstrip("/")
    target.parent.mkdir(parents=True, exist_ok=True)
    if source == "/dist-agent":
        shutil.copy(program, target)
    elif source == "/empty":
        target.mkdir()
    else:
        sys.exit(f"Containerfile: image.py knows only /dist-agent and /empty, not {source}; add it there")
    for flag in flags:
        if flag.startswith("--chown="):
            os.chown(target, *map(int, flag.removeprefix("--chown=").split(":")))


def prepare_mount(source: Path, target: Path, group: int) -> None:
    """Creates the mount point `target` if the image has none, and sets the owner of the volume `source`."""
    if not source.is_dir():
        target.parent.mkdir(parents=True, exist_ok=True)
        target.touch()
        return
    target.mkdir(exist_ok=True)
    if files := list(source.iterdir()):
        # Kubernetes gives the files of a secret to the pod's group (`fsGroup`).
        for file in files:
            os.chown(file, -1, group)
    else:
        # In Docker, a new volume inherits the owner of its mount point.
        os.chown(source, target.stat().st_uid, target.stat().st_gid)


def mount(*arguments: str) -> None:
    """Runs `mount`, and raises an exception if it fails."""
    subprocess.run(["mount", *arguments], check=True)
