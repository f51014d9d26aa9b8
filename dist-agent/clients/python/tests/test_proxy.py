"""Runs `ctl` through a real nginx that has the manual's configuration."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from nodes import Node, end_with_parent, free_port
from test_nodes import MANUAL, PROGRAM
from test_sinks import get, is_listening, needs_nodes, running_alone, until


@contextlib.contextmanager
def nginx(folder: Path, node: Node) -> Iterator[str]:
    """Runs nginx in front of the node. Yields the node's URL behind the proxy."""
    block = (MANUAL / "operate/security.md").read_text().split("```nginx\n")[1].split("```")[0]
    assert "http://10.0.0.1:8101" in block
    port = free_port()
    server = f"server {{ listen 127.0.0.1:{port}; {block.replace('http://10.0.0.1:8101', node.address)} }}"
    paths = "".join(f"{kind}_temp_path temporary;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (folder / "nginx.conf").write_text(
        f"daemon off; master_process off; pid nginx.pid; events {{}} http {{ access_log off; {paths} {server} }}"
    )
    command = ["nginx", "-p", str(folder), "-e", "stderr", "-c", "nginx.conf"]
    with subprocess.Popen(command, preexec_fn=end_with_parent) as process:
        try:
            until("nginx listens", lambda: is_listening(port))
            yield f"http://127.0.0.1:{port}/ops/cluster/"
        finally:
            process.kill()


@needs_nodes
@pytest.mark.skipif(not shutil.which("nginx"), reason="nginx is not installed")
def test_keys_and_large_backups_pass_the_proxy_unchanged(tmp_path: Path) -> None:
    keys = ["config", "/config", "users/7", "users//7", "a/../config", "50% + ü?#", "%2F"]
    large, backup = b"x" * (1 << 20), str(tmp_path / "backup")
    with running_alone(tmp_path, []) as node, nginx(tmp_path, node) as proxy:

        def ctl(*arguments: str, given: bytes = b"") -> bytes:
            return subprocess.check_output([str(PROGRAM), "ctl", "--http", proxy, *arguments], input=given)

        ctl("keyspace", "put", "d", '{"min_shards": 1}')
        for key in keys:
            ctl("put", "d", key, key)
        assert [ctl("get", "d", key).decode() for key in keys] == keys
        ctl("delete", "d", "/config")
        assert set(get(node, "/v1/kv/d")["keys"]) == set(keys) - {"/config"}

        ctl("put", "d", "config", given=large)
        ctl("backup", backup)
        ctl("put", "d", "config", "changed")
        ctl("restore", "--replace", backup)
        assert ctl("get", "d", "config") == large
