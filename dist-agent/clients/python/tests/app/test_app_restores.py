"""Tests the steps after a disaster, and their rehearsal, as the manual gives them."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from apps import Cluster, run_app, wait_for

PROGRAM = """
import asyncio, os
from dist_agent.app import Agent, List, Task, index, internal, query, serve

async def charge(task: Task, key: str) -> None:
    with open("charged", "a") as charged:
        charged.write(f"{key} {task.id}\\n")

async def pay(task: Task, who: str) -> None:
    while os.path.exists("original"):
        await asyncio.sleep(0.2)
    with open("paid", "a") as paid:
        paid.write(f"{who}\\n")

class Plan(Agent, name="plan"):
    notes: List[str]

    def subscribe(self) -> bool:
        self.notes.push("subscribed")
        self.cx.timer("bill").after(seconds=0).bill()
        return self.cx.timer_key is None
    def pay_out(self, who: str) -> None: self.cx.run(pay, who)
    @internal
    def bill(self) -> None: self.cx.run(charge, self.cx.timer_key)
    @query
    def read(self) -> int: return len(list(self.notes))
    @index
    def kind(self) -> str: return "plan"

serve(Plan, charge, pay)
"""

QUICK = ["--tick-interval", "10ms"]
NEW = [*QUICK, "--await-restore"]


def lines(cluster: Cluster, name: str) -> list[str]:
    path = cluster.folder / name
    return path.read_text().splitlines() if path.exists() else []


def letters(cluster: Cluster, *words: str) -> Any:
    return json.loads(cluster.ctl("--output", "json", "dead-letters", *words).stdout)["agents"]


@pytest.fixture(scope="module")
def original() -> Iterator[Cluster]:
    """A cluster whose point has a due timer, pending tasks in two tenants, and a dead letter."""
    with run_app(PROGRAM, flags=QUICK) as cluster:
        (cluster.folder / "original").touch()
        (node,) = cluster.nodes
        assert node.request("PUT", "/v1/quotas/other", {"limit": None}).status < 300
        # A drill keeps the timer from firing before the point is taken.
        assert node.request("POST", "/v1/restore/begin", {"name": "nothing"}).json()["drill"] is True
        cluster.ctl("restore", "--end")
        cluster.agent("plan", "old").command({"pay_out": {"who": "given up"}})
        effects = ["effects", "default", "plan", "old"]
        (waiting,) = json.loads(cluster.ctl("--output", "json", *effects).stdout)["waiting"]
        cluster.ctl(*effects, "--give-up", waiting["id"])
        for quota in ["default", "other"]:
            cluster.client.agent(quota, "plan", "old").command({"pay_out": {"who": quota}})
        assert cluster.agent("plan", "ann").command({"subscribe": {}}) is True
        cluster.ctl("backups", "add", "repository")
        cluster.ctl("restore", "--go-live")
        wait_for(lambda: lines(cluster, "charged"), "the charge")
        yield cluster


@pytest.fixture
def repository(original: Cluster) -> Path:
    return original.folder / "repository"


def test_a_drill_holds_timers_and_tasks_until_it_goes_live(original: Cluster, repository: Path) -> None:
    with run_app(PROGRAM, flags=NEW, start=False) as drill:
        (node,) = drill.nodes
        node.start(wait=False)
        assert "in a drill" in drill.ctl("restore", repository).stdout.splitlines()[-1]
        assert drill.agent("plan", "ann").query("read") == 1
        assert "--force" in drill.ctl("backups", "add", repository, "--take-over", check=False).stderr
        drill.ctl("dead-letters", "--restored", "--send")
        node.restart()
        wait_for(lambda: "drill" in node.problems(), "the problem")
        assert "backup_overdue" not in node.problems()
        assert lines(drill, "charged") == lines(drill, "paid") == []

        drill.ctl("restore", "--go-live")
        wait_for(lambda: lines(drill, "charged") and len(lines(drill, "paid")) == 2, "the held work")
        wait_for(lambda: "drill" not in node.problems(), "the end of the problem")
        [(key, task)], [(first_key, first_task)] = (map(str.split, lines(it, "charged")) for it in (drill, original))
        assert key == first_key != "None"
        assert task == first_task


def test_the_printed_command_sends_exactly_the_pending_tasks(repository: Path) -> None:
    with run_app(PROGRAM, flags=NEW, start=False) as new:
        new.nodes[0].start(wait=False)
        text = new.ctl("restore", repository, "--go-live").stdout
        assert "is live" in text.splitlines()[-1]
        indexes = new.nodes[0].request("GET", "/v1/indexes").json()["indexes"]
        assert [index["ready"] for index in indexes] == [True]
        found = re.search(r"since the backup: 2\. .* run `ctl ([^`]+)`", text)
        assert found, text
        assert sorted(agent["quota"] for agent in letters(new, "--restored")) == ["default", "other"]
        assert new.ctl(*found[1].split()).stdout == "2 dead letters are sent again\n"
        wait_for(lambda: len(lines(new, "paid")) == 2, "the payouts")
        assert new.ctl(*found[1].split()).stdout == "0 dead letters are sent again\n"
        assert sorted(lines(new, "paid")) == ["default", "other"]
        assert [agent["letters"] for agent in letters(new, "default")] == [1]


def test_a_program_that_would_misread_the_point_is_refused_before_the_first_write(repository: Path) -> None:
    with run_app(PROGRAM.replace("List[str]", "List[tuple[str, int]]"), flags=QUICK) as new:
        (node,) = new.nodes
        for flags in [["--check", "--app", node.app], ["--dry-run"], []]:
            refused = new.ctl("restore", repository, *flags, check=False)
            assert refused.returncode == 1
            assert re.search("notes.*--ignore-types", refused.stderr, re.DOTALL), refused.stderr
        assert node.request("GET", "/v1/quotas/other").status == 404
        assert node.request("GET", "/v1/restore/unfinished").json()["names"] == []
        new.ctl("restore", repository, "--ignore-types")
        assert node.request("GET", "/v1/quotas/other").status == 200


TRANSFERS = """
from decimal import Decimal
from dist_agent.app import Agent, Refusal, Task, internal, query, serve

async def payout(task: Task, to: str) -> None:
    await task.cluster.agent("default", "wallet", to).command({"deposit": {"cents": 10}})

class Wallet(Agent, name="wallet"):
    cents: int = 0

    def deposit(self, cents: int) -> None: self.cents += cents
    def pay_later(self, to: str) -> None: self.cx.timer("pay").after(seconds=0).pay(to)
    @internal
    def pay(self, to: str) -> None:
        if self.cents < 10:
            raise Refusal({"have": Decimal(self.cents)})
        self.cents -= 10
        self.cx.run(payout, to)
    @query
    def balance(self) -> int: return self.cents
    @query
    def is_due(self) -> bool: return self.cx.timer("pay").due() is not None

serve(Wallet, payout)
"""


def test_the_credit_of_a_task_is_not_lost_in_a_restore_or_a_rewind() -> None:
    with run_app(TRANSFERS, flags=QUICK) as cluster:
        (node,), ann, bob = cluster.nodes, cluster.agent("wallet", "ann"), cluster.agent("wallet", "bob")
        # A drill keeps the timer from firing before the backup is taken.
        assert node.request("POST", "/v1/restore/begin", {"name": "nothing"}).json()["drill"] is True
        cluster.ctl("restore", "--end")
        cluster.ctl("history", "keep", "wallet", "1d")
        for wallet in (ann, bob):
            wallet.command({"deposit": {"cents": 100}}, key="first")
        ann.command({"pay_later": {"to": "bob"}})
        cluster.ctl("backup", "saved.bak")
        cluster.ctl("restore", "--go-live")
        wait_for(lambda: bob.query("balance") == 110, "the credit")

        opened = node.request("GET", "/v1/agents/default/wallet/bob/history").json()["changes"][-1]["time"]
        cluster.ctl("rewind", "default", "wallet", "--to", opened, "--yes", check=False)
        assert (ann.query("balance"), bob.query("balance")) == (90, 110)

        for flag in ("--replace", "--keep-existing"):
            bob.command({"deposit": {"cents": 1}})
            if flag == "--keep-existing":
                assert node.request("DELETE", "/v1/agents/default?module=wallet").status == 204
            cluster.ctl("restore", "saved.bak", flag)
            wait_for(lambda: bob.query("balance") == 110, "the repeated credit")
            bob.command({"deposit": {"cents": 100}}, key="first")
            assert (ann.query("balance"), bob.query("balance")) == (90, 110)


def test_a_refused_timer_has_fired_whatever_the_refusal_holds() -> None:
    with run_app(TRANSFERS, flags=QUICK) as cluster:
        ann = cluster.agent("wallet", "ann")
        ann.command({"pay_later": {"to": "bob"}})
        wait_for(lambda: not ann.query("is_due"), "the timer's end")
