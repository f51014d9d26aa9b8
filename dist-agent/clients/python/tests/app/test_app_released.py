"""Today's node opens the files that released nodes have written. `write_released.py` describes the archives."""

from __future__ import annotations

import contextlib
import json
import tarfile
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from apps import AppNode, Cluster, run_app, wait_for
from nodes import POLL
from write_released import AGENTS, DAY_MS, REMINDERS, read, send

pytestmark = pytest.mark.parametrize("release", ["forms-5", "forms-6"])


@dataclass(frozen=True)
class Sample:
    """An unpacked archive, with a cluster that has not started yet."""

    cluster: Cluster
    expected: Any
    mailed: list[dict[str, Any]]
    """The deliveries that the sink `mail` has received."""

    @property
    def node(self) -> AppNode:
        return self.cluster.nodes[0]

    def adopt_data(self) -> None:
        (self.cluster.folder / "data").rename(self.node.data)


@contextlib.contextmanager
def run_sink(received: list[dict[str, Any]]) -> Iterator[str]:
    """Runs a sink that accepts batches, and yields its URL."""

    class Sink(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            received.extend(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Sink) as server:
        threading.Thread(target=server.serve_forever, args=(POLL,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()


@pytest.fixture
def sample(release: str) -> Iterator[Sample]:
    mailed: list[dict[str, Any]] = []
    with (
        run_sink(mailed) as url,
        run_app("", flags=["--sink", f"mail={url}", "--sink-batch", "mail=500"], start=False) as cluster,
    ):
        with tarfile.open(Path(__file__).with_name("released") / f"{release}.tar.xz") as archive:
            # Python has extraction filters only from 3.11.4 on.
            archive.extraction_filter = getattr(tarfile, "data_filter", None)
            archive.extractall(cluster.folder)
        cluster.nodes[0].write((cluster.folder / "app.py").read_text())
        yield Sample(cluster, json.loads((cluster.folder / "expected.json").read_text()), mailed)


def without_new_fields(response: Any, recorded: Any) -> Any:
    """Drops the fields that later releases have added to a response."""
    if isinstance(response, dict) and isinstance(recorded, dict):
        return {name: without_new_fields(value, recorded[name]) for name, value in response.items() if name in recorded}
    if isinstance(response, list) and isinstance(recorded, list) and len(response) == len(recorded):
        return list(map(without_new_fields, response, recorded))
    return response


def compare(node: AppNode, exchanges: list[dict[str, Any]]) -> None:
    assert exchanges
    for exchange in exchanges:
        request, recorded = exchange["request"], exchange["response"]
        assert without_new_fields(read(node, *request), recorded) == recorded, request


def compare_until_expiry(node: AppNode, part: dict[str, Any]) -> None:
    """Compares data that a node cannot keep forever: idempotency keys last 90 days, and histories last 10 years."""
    if time.time() * 1000 < part["until_ms"] - DAY_MS:
        compare(node, part["exchanges"])


def query(node: AppNode, agent: str, name: str) -> Any:
    return send(node, "POST", f"{AGENTS}/{agent}/query", name)["answer"]


def check_cron_timers(node: AppNode) -> None:
    """An overdue timer fires first, and gets its next time from its stored expression and zone."""

    def next_times() -> list[str] | None:
        (chore,) = query(node, "schedule/chores", "pending")
        times_ms = (query(node, "desk/front", "next_opening"), chore["at_ms"])
        if min(times_ms) < time.time() * 1000:
            return None
        return [f"{datetime.fromtimestamp(ms / 1000, UTC):%H:%M}" for ms in times_ms]

    assert wait_for(next_times, "overdue timers to fire") == ["00:15", "11:45"], "09:15 and 20:45 in Tokyo"


def check_pending_work(sample: Sample) -> None:
    """Waits for the task, and for the sink's backlog."""
    assert wait_for(lambda: query(sample.node, "desk/front", "filed"), "the task") == ["card of Ann"]

    def payloads() -> list[int]:
        return list({delivery["id"]: delivery["payload"] for delivery in list(sample.mailed)}.values())

    wait_for(lambda: len(payloads()) >= REMINDERS, "the backlog")
    assert payloads() == list(range(REMINDERS))


def check_restore(sample: Sample, exchanges: list[dict[str, Any]], *source: str) -> None:
    sample.cluster.start()
    sample.cluster.ctl("restore", "--go-live", *source)
    compare_until_expiry(sample.node, sample.expected["retries"])
    compare(sample.node, exchanges)
    check_cron_timers(sample.node)
    # A restore turns pending deliveries into dead letters.
    sample.cluster.ctl("dead-letters", "town", "--send")
    check_pending_work(sample)


def test_a_node_continues_with_the_data_directory(sample: Sample) -> None:
    sample.adopt_data()
    sample.cluster.start()
    compare_until_expiry(sample.node, sample.expected["retries"])
    compare_until_expiry(sample.node, sample.expected["history"])
    compare(sample.node, sample.expected["data"])
    check_cron_timers(sample.node)
    check_pending_work(sample)


def test_the_recorded_types_refuse_an_unmarked_change(sample: Sample) -> None:
    sample.adopt_data()
    changed = sample.node.source.read_text().replace("fee: Decimal", "fee: bool")
    assert "`Loan.fee`" in sample.node.fail_to_start(changed)


def test_the_repository_is_intact(sample: Sample) -> None:
    sample.cluster.ctl("backups", "verify", "repository")


@pytest.mark.parametrize("point", [1, 2, 3])
def test_a_point_is_restored(sample: Sample, point: int) -> None:
    check_restore(sample, sample.expected["points"][point - 1], "repository", "--point", str(point))


def test_the_backup_file_is_restored(sample: Sample) -> None:
    check_restore(sample, sample.expected["file"], "cluster.bak")
