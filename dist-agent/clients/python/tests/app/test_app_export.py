"""Tests `ctl export` with agents in Python."""

import json
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from apps import Cluster, run_app, wait_for

OLD = """
from datetime import datetime
from decimal import Decimal
from pydantic import BaseModel
from dist_agent.app import Agent, List, Map, internal, serve

class Comment(BaseModel):
    body: str
    at: datetime
    minutes: int = 1

class Ticket(Agent, name="ticket", show_state=True):
    title: str = ""
    euros: int = 0
    due: datetime | None = None
    price: Decimal = Decimal("0.10")
    comments: List[Comment]
    labels: Map[tuple[str, int], dict[str, int]]

    def fill(self, title: str, count: int, euros: int = 3) -> None:
        self.title, self.euros, self.due = title, euros, datetime.fromisoformat("2026-01-05T15:30:00+01:00")
        for number in range(count):
            self.comments.push(Comment(body=f"{number}" + " " * 1000, at=self.due))
        self.labels["a", 1] = {"_key": 2**70}
    def close(self) -> None: self.cx.end()

class Secret(Agent, name="secret"):
    text: str = ""
    def keep(self, text: str) -> None: self.text = text

class Account(Agent, name="account", show_state=True):
    balance: int = 100
    sent: int = 0
    received: int = 0

    def send(self, to: str, amount: int) -> None:
        self.balance, self.sent = self.balance - amount, self.sent + amount
        self.cx.call(Account.receive, to, amount)
    @internal
    def receive(self, amount: int) -> None: self.balance, self.received = self.balance + amount, self.received + amount

serve(Ticket, Secret, Account)
"""

MARKS = """
from typing import Annotated
from dist_agent.app import Changed, Removed, Was
IN_SECONDS = Changed(2, old=int, convert=lambda minutes: minutes * 60, back=lambda count: count // 60, was="minutes")
IN_CENTS = Changed(2, old=int, convert=lambda euros: 300 // euros, back=lambda cents: 300 // cents, was="euros")
"""

NEW = MARKS + (
    OLD.replace("    body: str", '    text: Annotated[str, Was("body")]')
    .replace("    minutes: int = 1", "    seconds: Annotated[int, IN_SECONDS] = 60")
    .replace('    title: str = ""', '    subject: Annotated[str, Was("title")] = ""')
    .replace("    euros: int = 0", "    cents: Annotated[int, IN_CENTS] = 1")
    .replace("Map[tuple[str, int], dict[str, int]]", "Annotated[Map[tuple[str, int], dict[str, int]], Removed(2)]")
)

DUE = "2026-01-05T14:30:00.000000Z"


def read(folder: Path) -> dict[str, Any]:
    """Returns the summary, and the sorted lines of each file."""
    found = {path.name: sorted(path.read_text().splitlines()) for path in folder.glob("*.jsonl")}
    summary = json.loads((folder / "export.json").read_text())
    assert {path.name for path in folder.iterdir()} == {*summary["files"], "export.json", "types.json", "views.sql"}
    assert summary["files"] == {name: len(lines) for name, lines in found.items()}
    return {name: list(map(json.loads, lines)) for name, lines in found.items()} | {"summary": summary}


def export(cluster: Cluster, *arguments: str, program: str = OLD, code: int = 0) -> dict[str, Any]:
    source = cluster.folder / "exporting.py"
    source.write_text(program)
    app = cluster.nodes[0].app.replace(str(cluster.nodes[0].source), str(source))
    ran = cluster.ctl("export", "out", "--app", app, *arguments, check=False)
    assert ran.returncode == code, ran.stdout + ran.stderr
    assert (cluster.folder / "out/export.json").exists(), ran.stderr
    return read(cluster.folder / "out") | {"error": ran.stderr}


@pytest.fixture(scope="module")
def desk() -> Iterator[Cluster]:
    with run_app(OLD) as cluster:
        cluster.client.put_quota("acme", limit=None)
        cluster.agent("ticket", "small").command({"fill": {"title": 'a "b"\n', "count": 2}})
        for _ in range(6):
            cluster.agent("ticket", "large").command({"fill": {"title": "large", "count": 900}})
        cluster.agent("ticket", "ended").command({"fill": {"title": "ended", "count": 1}})
        cluster.agent("ticket", "ended").command("close")
        cluster.agent("secret", "s").command({"keep": {"text": "hidden"}})
        cluster.client.agent("acme", "ticket", "free").command({"fill": {"title": "free", "count": 1, "euros": 0}})
        yield cluster


def test_an_export_has_each_state_and_row_once(desk: Cluster) -> None:
    found = export(desk, "--only", "default")
    head = {"_quota": "default", "_key": "small"}
    assert found["ticket.jsonl"][1:] == [head | {"title": 'a "b"\n', "euros": 3, "due": DUE, "price": "0.10"}]
    assert found["ticket.labels.jsonl"][1] == head | {"_row": ["a", 1], "_value": {"_key": 2**70}}
    assert found["ticket.comments.jsonl"][-1] == head | {"_row": 1, "body": "1" + " " * 1000, "at": DUE, "minutes": 1}
    assert sorted(row["_row"] for row in found["ticket.comments.jsonl"][:-2]) == list(range(5400))
    assert (found["summary"]["hidden"], found["summary"]["complete"]) == (["secret"], True)


def test_old_data_gets_the_names_and_types_of_the_program(desk: Cluster) -> None:
    desk.ctl("backup", "file")
    found = export(desk, "--from", "file", program=NEW, code=1)
    assert "acme/ticket/free" in found["error"]
    assert [(row["subject"], row["cents"]) for row in found["ticket.jsonl"]] == [("large", 100), ('a "b"\n', 100)]
    assert "ticket.labels.jsonl" not in found
    comments = found["ticket.comments.jsonl"]
    assert {(*row, row["seconds"]) for row in comments} == {("_quota", "_key", "_row", "text", "at", "seconds", 60)}
    # The conversion fails for one ticket, whose rows must be missing, too.
    assert len(comments) == 5402
    assert "ZeroDivisionError" in found["summary"]["failed"][0]
    assert not found["summary"]["complete"]


def test_a_failed_export_keeps_the_earlier_one(desk: Cluster) -> None:
    before = export(desk, "--only", "acme")
    old_sdk = "from dist_agent.app import _fields\n_fields.describe = lambda _: []\n"
    mistakes = {
        "a newer SDK": ([], old_sdk + OLD),
        "matches no agent": (["--only", "acne"], OLD),
        "would misread": ([], OLD.replace("    euros: int = 0", '    euros: str = ""')),
    }
    for message, (arguments, program) in mistakes.items():
        after = export(desk, *arguments, program=program, code=2)
        assert message in after["error"]
        assert after | {"error": ""} == before | {"error": ""}
    (desk.folder / "out/.partial-export/left by a killed export").mkdir(parents=True)
    assert "--app" in desk.ctl("export", "out", check=False).stderr
    assert read(desk.folder / "out") | {"error": ""} == before | {"error": ""}
    desk.client.put_quota("empty", limit=None)
    assert export(desk, "--only", "empty")["summary"]["files"] == {}
    (desk.folder / "ticket.jsonl").write_text("mine")
    assert "is not replaced" in desk.ctl("export", ".", "--app", desk.nodes[0].app, check=False).stderr
    assert (desk.folder / "ticket.jsonl").read_text() == "mine"
    (desk.folder / "ticket.jsonl").rename(desk.folder / "views.sql")
    assert "is not replaced" in desk.ctl("export", ".", "--app", desk.nodes[0].app, check=False).stderr
    assert (desk.folder / "views.sql").read_text() == "mine"


def test_an_export_during_transfers_is_one_moment_and_equals_that_of_a_backup() -> None:
    with run_app(OLD, nodes=3) as cluster:
        cluster.client.put_keyspace("agents", {"min_shards": 4})
        wait_for(lambda: len(cluster.nodes[0].request("GET", "/v1/keyspaces/agents/shards").json()["shards"]) >= 4)
        keys, stops = [f"a{number}" for number in range(24)], threading.Event()

        def transfer() -> None:
            # Each command is acknowledged before the next is sent, so one moment has a beginning of this sequence.
            while not stops.is_set():
                for key in keys:
                    cluster.agent("account", key).command({"send": {"to": "bank", "amount": 1}})

        writer = threading.Thread(target=transfer)
        writer.start()
        try:
            wait_for(lambda: cluster.nodes[0].request("GET", f"/v1/agents/default/account/{keys[-1]}").json()["active"])
            for _ in range(3):
                accounts = {row["_key"]: row for row in export(cluster)["account.jsonl"]}
                sent = [accounts[key]["sent"] for key in keys]
                assert sent == sorted(sent, reverse=True)
                assert sent[0] - sent[-1] <= 1
                under_way = sum(sent) - accounts["bank"]["received"]
                assert under_way >= 0
                assert sum(row["balance"] for row in accounts.values()) + under_way == 100 * len(accounts)
        finally:
            stops.set()
            writer.join()

        def settled() -> dict[str, Any] | None:
            found = export(cluster)
            return found if sum(row["balance"] for row in found["account.jsonl"]) == 2500 else None

        live = wait_for(settled)
        cluster.ctl("backup", "file")
        cluster.ctl("backups", "add", "points")
        for source in ("file", "points"):
            assert export(cluster, "--from", source)["account.jsonl"] == live["account.jsonl"]
