"""Lets a released node write a sample of its stored files, which `test_app_released.py` opens with later programs.

After a release, run this on Linux in `clients/python`, with the release's node and SDK:

    DIST_AGENT_PROGRAM=NODE PYTHONPATH=src:tests python tests/app/write_released.py tests/app/released/forms-N.tar.xz

Then add the archive's name to that test. Never write the archive of an earlier release again. An archive contains:

- `data`: the directory of a node that was killed, so that its log has commands to replay.
- `repository`: a full point, a point with changes, and a point with deletions.
- `cluster.bak`: a backup file.
- `app.py`: the program that the node ran last.
- `expected.json`: requests, and the release's responses at the time of each point, the file and the directory.
"""

from __future__ import annotations

import json
import sys
import tarfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from apps import AppNode, Cluster, run_app, wait_for
from nodes import free_port

APP = """
import asyncio
import os
from datetime import date
from decimal import Decimal
from typing import Annotated

from pydantic import BaseModel

from dist_agent.app import Agent, Changed, List, Map, Task, Was, index, internal, query, serve

TO_TEXT = Changed(2, old=int, convert=str, back=int)

class Loan(BaseModel):
    title: str
    until: date
    fee: Decimal

async def print_card(task: Task, name: str) -> str:
    if "HOLD_TASKS" in os.environ:
        await asyncio.Event().wait()
    return f"card of {name}"

class Reader(Agent, name="reader", show_state=True):
    #1 surname: str = ""
    #2 name: Annotated[str, Was("surname")] = ""
    #1 branch: int = 0
    #2 branch: Annotated[str, TO_TEXT] = "0"
    #1 visits: List[int]
    #2 visits: Annotated[List[str], TO_TEXT]
    loans: Map[tuple[str, int], Loan]
    essay: str = ""

    def join(self, name: str, branch: int, essay: str = "") -> None:
        #1 self.surname, self.branch, self.essay = name, branch, essay
        #2 self.name, self.branch, self.essay = name, f"0{branch}", essay

    def borrow(self, shelf: str, number: int, loan: Loan) -> None:
        self.loans[shelf, number] = loan
        #1 self.visits.push(number)
        #2 self.visits.push(f"no. {number}")

    def give_back(self, shelf: str, number: int) -> None:
        del self.loans[shelf, number]

    #2 @query
    #2 def show(self) -> list:
    #2     words = self.essay.split()
    #2     return [self.name, self.branch, sorted(set(words)), len(words), list(self.visits), list(self.loans.items())]

    @index
    def by_branch(self) -> tuple[int, str]:
        #1 return self.branch, self.surname
        #2 return int(self.branch), self.name

class Shelf(Agent, name="shelf"):
    #1 label: int = 0
    #2 label: Annotated[str, TO_TEXT] = "0"

    def move(self) -> None:
        #1 self.label += 7
        #2 self.label += "7"

    #2 @query
    #2 def show(self) -> str: return self.label

class Desk(Agent, name="desk"):
    cards: List[str]

    def order_card(self, name: str) -> None:
        self.cx.run(print_card, name).then(self.file_card)

    @internal
    def file_card(self, card: str) -> None:
        self.cards.push(card)

    def remind(self, first: int, count: int) -> None:
        for number in range(first, first + count):
            self.cx.deliver("mail", number)

    def open_daily(self) -> None:
        self.cx.timer("opening").cron("15 9 * * *", "Asia/Tokyo").unlock()

    @internal
    def unlock(self) -> None: pass

    @query
    def next_opening(self) -> int: return int(self.cx.timer("opening").due().timestamp() * 1000)

    @query
    def filed(self) -> list[str]: return list(self.cards)

serve(Reader, Shelf, Desk, print_card)
"""
"""Two versions of a program. A line that begins with `#1` or `#2` belongs only to that version."""

AGENTS = "/v1/agents/town"
DAY_MS = 86_400_000
RETRY_DAYS, HISTORY_DAYS = 90, 3_650
"""The longest times for which a node keeps idempotency keys and histories."""

WORKING_FOLDER = Path("/proc/self/cwd")
"""The cluster stores the absolute path of each backup. This one is the same on all Linux machines."""

READERS = 40
REMINDERS = 1_500
"""More deliveries than an agent keeps outside the rows of a backlog."""

READS: list[tuple[str, str, object]] = [
    ("GET", AGENTS, None),
    ("POST", "/v1/query_all/town/reader", "show"),
    ("POST", "/v1/query_all/town/shelf", "show"),
    ("POST", "/v1/query_all/town/counter", "get"),
    ("POST", "/v1/query_all/town/list", {"oldest": {"limit": 100}}),
    ("POST", "/v1/query_all/town/budget", "usage"),
    ("POST", "/v1/query_all/village/reader", "show"),
    ("POST", "/v1/find/town/reader/by_branch", {}),
    ("POST", "/v1/find/town/reader/by_branch", {"prefix": [2], "reverse": True}),
    ("GET", "/v1/kv/signs", None),
    ("GET", "/v1/kv/signs/door", None),
    ("GET", "/v1/kv/signs/rules", None),
    ("GET", "/v1/kv/signs/caf%C3%A9", None),
]
"""Requests whose responses do not depend on the time."""


def version(number: int) -> str:
    return APP.replace(f"#{number} ", "")


def send(node: AppNode, method: str, path: str, body: object = None, headers: dict[str, str] | None = None) -> Any:
    """Sends a request that must succeed. Returns the response's JSON, or its text if it is not JSON."""
    response = node.request(method, path, body, headers)
    assert response.status < 300, f"{method} {path}: {response.text}"
    return response.json() if "json" in response.headers.get("Content-Type", "") else response.text


def read(node: AppNode, method: str, path: str, body: object = None, headers: dict[str, str] | None = None) -> Any:
    """Sends a request, and joins the pages of its response. Sorts the rows if their order depends on the shards."""
    response = send(node, method, path, body, headers)
    rows = next((name for name in ("agents", "keys") if isinstance(response, dict) and name in response), None)
    if rows is None:
        return response
    found = response[rows]
    while cursor := response.get("next"):
        response = send(node, method, f"{path}{'&' if '?' in path else '?'}cursor={cursor}", body, headers)
        found += response[rows]
    if path.startswith(("/v1/query_all/", "/v1/changed/")):
        found.sort(key=lambda row: row if rows == "keys" else row["key"])
    return found


def command(node: AppNode, agent: str, method: str, **arguments: object) -> None:
    send(node, "POST", f"{AGENTS}/{agent}/command", {method: arguments})


def borrow(node: AppNode, reader: str, number: int) -> None:
    loan = {"title": f"Märchen {number}", "until": "2027-03-01", "fee": f"{number}.10"}
    command(node, f"reader/{reader}", "borrow", shelf="tales", number=number, loan=loan)


def record(node: AppNode, requests: Sequence[tuple[Any, ...]] = READS) -> list[dict[str, object]]:
    return [{"request": request, "response": read(node, *request)} for request in requests]


def write_first_version(cluster: Cluster) -> None:
    """Writes more data than fits into the node's memory, so that the node parks agents in a table."""
    node = cluster.nodes[0]
    for quota in ("town", "village"):
        send(node, "PUT", f"/v1/quotas/{quota}", {"limit": 500})
    for number in range(READERS):
        command(node, f"reader/r{number}", "join", name=f"Zoë {number}", branch=number % 4, essay=f"w{number} " * 4_000)
        for loan in range(number % 3):
            borrow(node, f"r{number}", loan)
    command(node, "shelf/tales", "move")


def write_second_version(cluster: Cluster) -> None:
    """Converts the shelf, leaves most readers in their first version, and adds all other kinds of data."""
    node = cluster.nodes[0]
    new_reader = {"join": {"name": "Ann", "branch": 2}}
    wait_for(
        lambda: node.request("POST", f"{AGENTS}/reader/ann/command", new_reader).status == 200, "the second version"
    )
    cluster.ctl("convert", "shelf", "--force")
    borrow(node, "r2", 9)
    command(node, "desk/front", "order_card", name="Ann")
    command(node, "desk/front", "open_daily")
    for first in range(0, REMINDERS, 500):
        command(node, "desk/post", "remind", first=first, count=500)
    command(node, "schedule/chores", "set", name="dust", cron="45 20 * * *", time_zone="Asia/Tokyo", note="dust")
    for number in range(8):
        command(node, "list/wishes", "append", value={"wish": number}, keep=6)
    command(node, "budget/copies", "set", pages={"units": 50})
    command(node, "budget/copies", "take", pages=8)
    send(node, "PUT", "/v1/keyspaces/signs", {"min_shards": 2})
    for key in ("door", "caf%C3%A9", "lift"):
        send(node, "PUT", f"/v1/kv/signs/{key}", f"the sign of the {key}".encode())


def write_retries(node: AppNode, *keys: str) -> list[dict[str, object]]:
    """Sends a command with each idempotency key."""
    headers = ({"Idempotency-Key": key, "Idempotency-Keep-Ms": str(RETRY_DAYS * DAY_MS)} for key in keys)
    return record(node, [("POST", f"{AGENTS}/counter/guests/command", {"add": 3}, each) for each in headers])


def write_history(cluster: Cluster) -> list[tuple[str, str]]:
    """Changes readers of two quotas. Returns the requests that read and search their histories."""
    node, history = cluster.nodes[0], f"{AGENTS}/reader/r4/history"
    cluster.ctl("history", "keep", "reader", f"{HISTORY_DAYS}d")

    def is_recorded() -> bool:
        command(node, "reader/r4", "join", name="Ida", branch=1)
        return bool(send(node, "GET", history)["changes"])

    wait_for(is_recorded, "the history to begin")
    since = send(node, "GET", history)["changes"][0]["time"]
    for reader in ("r4", "r7"):
        borrow(node, reader, 5)
    send(node, "POST", "/v1/agents/village/reader/bob/command", {"join": {"name": "Bob", "branch": 3}})
    searches = [f"/v1/changed/{quota}/reader?since={since}" for quota in ("town", "village")]
    return [("GET", path) for path in (history, *searches)]


def write_backups(cluster: Cluster) -> dict[str, object]:
    """Changes the data before each point and the file, and once more afterwards."""
    node, points = cluster.nodes[0], []

    def add_point() -> None:
        cluster.ctl("backups", "add", WORKING_FOLDER / "repository")
        points.append(record(node))

    add_point()
    borrow(node, "r1", 6)
    command(node, "reader/cy", "join", name="Cy", branch=2)
    command(node, "budget/copies", "take", pages=3)
    send(node, "PUT", "/v1/kv/signs/door", b"closed")
    add_point()
    send(node, "DELETE", f"{AGENTS}/reader/r14")
    send(node, "DELETE", "/v1/kv/signs/lift")
    command(node, "reader/r5", "give_back", shelf="tales", number=0)
    command(node, "list/wishes", "remove", number=4)
    add_point()
    borrow(node, "r8", 7)
    cluster.ctl("backup", WORKING_FOLDER / "cluster.bak")
    file = record(node)
    borrow(node, "r11", 8)
    send(node, "PUT", "/v1/kv/signs/door", b"open again")
    return {"points": points, "file": file, "data": record(node)}


def without_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
    return entry


def main(archive: Path) -> None:
    flags = ["--max-memory", "1MiB", "--verify-every", "5s", "--sink-stop-timeout", "0s"]
    flags += ["--sink", f"mail=http://127.0.0.1:{free_port()}/"]
    with run_app(version(1), flags=flags, env={"HOLD_TASKS": "1"}) as cluster:
        node, folder = cluster.nodes[0], cluster.folder
        write_first_version(cluster)
        node.restart(version(2))
        write_second_version(cluster)
        began_ms = int(time.time() * 1000)
        retries = write_retries(node, "gate:1", "gate:2", "gate:5", "school-class")
        history = write_history(cluster)
        # A purge takes snapshots.
        cluster.ctl("purge")
        wait_for((node.data / "verified").exists, "a verification")
        # A shard takes a snapshot after 1 MiB of commands. A snapshot above 64 KiB gets its own file.
        for _ in range(16):
            send(node, "PUT", "/v1/kv/signs/rules", b"Be quiet. " * 8_000)
        retries += write_retries(node, "gate:6", "side-gate:1")
        expected = write_backups(cluster)
        expected["retries"] = {"until_ms": began_ms + RETRY_DAYS * DAY_MS, "exchanges": retries}
        expected["history"] = {"until_ms": began_ms + HISTORY_DAYS * DAY_MS, "exchanges": record(node, history)}
        # A clean stop would take another snapshot, and leave no commands to replay.
        node.close()
        for name in ("snapshots", "tables"):
            assert any((node.data / name).glob("*")), f"the node has too little data for files in {name}/"
        (folder / "expected.json").write_text(json.dumps(expected, indent=1))
        with tarfile.open(archive, "x:xz") as packed:
            packed.add(node.data, "data", filter=without_owner)
            for path in (folder / "repository", folder / "cluster.bak", node.source, folder / "expected.json"):
                packed.add(path, path.name, filter=without_owner)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
