"""Tests `run_node`, the fixture for users' tests, and the flags of `dist-agent dev` that it uses."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import httpx2
import pytest

from dist_agent import Client
from dist_agent.testing import run_node

PROGRAM = os.environ.get("DIST_AGENT_PROGRAM", "")
pytestmark = pytest.mark.skipif(not PROGRAM, reason="DIST_AGENT_PROGRAM is not set")

DEADLINE = 120
WITHOUT_ADMIN = f"""
[[client]]
name = "app"
role = "write"
token = "the-token-of-the-app"

[[client]]
name = "tenant"
role = "admin"
quotas = ["acme"]
token = "the-token-of-a-tenant"

[[client]]
name = "hashed"
role = "admin"
sha256 = "{"0" * 64}"

[[signer]]
name = "web-1"
algorithm = "HS256"
secret = "a secret of at least thirty-two bytes"
modules = ["topic"]
"""
ADMIN = '[[client]]\nname = "me"\nrole = "admin"\ntoken = "the-token-of-the-admin"\n'


def tokens_file(folder: Path, text: str) -> Path:
    path = folder / "my, tokens.toml"
    path.touch(mode=0o600)
    path.write_text(text)
    return path


def test_a_node_gets_tokens_and_flags_and_leaves_nothing_behind(tmp_path: Path) -> None:
    with (
        run_node(tokens=tokens_file(tmp_path, WITHOUT_ADMIN), flags=["--log-format", "json"]) as node,
        Client(node.url, token="the-token-of-the-app", timeout=DEADLINE) as cluster,
    ):
        assert cluster.agent("default", "counter", "c1").command({"add": 1}) == 1
        assert httpx2.get(f"{node.url}/v1/nodes", trust_env=False, timeout=DEADLINE).status_code == 401
        assert node.log.read_text().startswith("{")
    assert not node.log.parent.exists()


def test_a_failed_start_gives_the_reason(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(RuntimeError, match="--no-such-flag"), run_node(flags=["--no-such-flag"]):
        pass
    with pytest.raises(RuntimeError, match="no-such-file"), run_node(tokens=tmp_path / "no-such-file"):
        pass
    monkeypatch.delenv("DIST_AGENT_PROGRAM")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(FileNotFoundError, match=r"dist-agent\[node\]"), run_node():
        pass


def test_a_node_is_removed_if_the_test_process_is_killed_with_its_group() -> None:
    script = """
import os, signal
from dist_agent.testing import run_node
with run_node() as node:
    print(node.log.parent, flush=True)
    os.killpg(os.getpid(), signal.SIGKILL)
"""
    sources = Path(__file__).parents[1] / "src"
    tests = subprocess.run(
        [sys.executable, "-c", script], cwd=sources, start_new_session=True, stdout=subprocess.PIPE, text=True
    )
    assert tests.returncode == -signal.SIGKILL
    deadline = time.monotonic() + DEADLINE
    while Path(tests.stdout.strip()).exists():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_the_console_works_with_tokens_and_origins(tmp_path: Path) -> None:
    origin = "http://localhost:5173"
    flags = ["--tokens", str(tokens_file(tmp_path, WITHOUT_ADMIN + ADMIN)), "--allowed-origins", origin]
    # `bench` stops retrying when its time is over, and counts a slow command as an error. So it must not wait for a
    # disk, or for the creation of many agents.
    command = [PROGRAM, "dev", "--nodes", "1", "--base-port", "0", "--memory", *flags]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as dev:
        url = next(line.split()[1] for line in dev.stdout or () if line.startswith("  n1"))
        answer = httpx2.get(f"{url}v1/nodes", headers={"Origin": origin}, trust_env=False, timeout=DEADLINE)
        assert (answer.status_code, answer.headers["Access-Control-Allow-Origin"]) == (401, origin)
        output, _ = dev.communicate('stat\ncommand new counter c1 {"add":7}\nbench 1 1\n', timeout=DEADLINE)
    assert dev.returncode == 0, output
    assert "\n7\n" in output
    assert " 0 errors" in output
