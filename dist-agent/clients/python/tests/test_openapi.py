"""Generates a client from a node's OpenAPI description with openapi-python-client, and calls the node with it."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest
from nodes import Node, free_port

PROGRAM = os.environ.get("DIST_AGENT_PROGRAM", "")

DEADLINE = 300
"""How long the generator or a request may take, in seconds."""

pytestmark = pytest.mark.skipif(not PROGRAM, reason="DIST_AGENT_PROGRAM is not set")


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    flags = ["--name", "n1", "--memory", "--listen", f"127.0.0.1:{free_port()}", "--dev-tls", f"{tmp_path}/tls"]
    node = Node(PROGRAM, flags, free_port(), tmp_path / "node.log", None)
    try:
        node.start()
        node.ask_until({204}, "PUT", "/v1/quotas/acme", '{"limit": null}')
        node.ask_until({200}, "POST", "/v1/agents/acme/counter/first/command", '{"add": 1}')
        yield node.address
    finally:
        node.kill()


def test_a_generated_client_sends_commands(address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # The default hooks would only format the code.
    (tmp_path / "config.yaml").write_text(f"post_hooks: []\nhttp_timeout: {DEADLINE}\n")
    generate = [sys.executable, "-m", "openapi_python_client", "generate", "--url", f"{address}/v1/openapi.json"]
    flags = ["--config", "config.yaml", "--meta", "none", "--output-path", "generated", "--fail-on-warning"]
    subprocess.run([*generate, *flags], cwd=tmp_path, check=True, timeout=DEADLINE)
    monkeypatch.syspath_prepend(tmp_path)
    models = import_module("generated.models")
    general, counter, schedule = (
        import_module(f"generated.api.{name}").sync
        for name in ("default.command", "counter.counter_command", "schedule.schedule_command")
    )

    with import_module("generated").Client(address, timeout=DEADLINE) as client:
        common = {"client": client, "x_timeout_ms": DEADLINE * 1_000}
        for _ in range(2):
            assert counter("acme", "c1", body=models.CounterCommandAdd(2), idempotency_key="once", **common).reply == 2
        assert general("acme", "counter", "c1", body={"add": 3}, **common).reply == 5
        without_time = models.ScheduleCommandSet.from_dict({"set": {"name": "reminder"}})
        assert "has no time" in schedule("acme", "s1", body=without_time, **common).message
