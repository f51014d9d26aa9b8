"""Tests `Client` and `AsyncClient` on real nodes. `DIST_AGENT_PROGRAM` is the path of the node executable. If
`DIST_AGENT_FULL` is set, the tests send more commands."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import random
import re
import subprocess
import sys
import threading
import time
import venv
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from dist_agent import (
    START,
    AgentAnswer,
    AgentWithDeadLetters,
    AsyncClient,
    Client,
    Command,
    DeadLetter,
    HoldEnded,
    KeyChange,
    LimitReached,
    Message,
    Missed,
    NotFound,
    NotHappened,
    PreconditionFailed,
    Refused,
    SentLetters,
)

PROGRAM = os.environ.get("DIST_AGENT_PROGRAM", "")
IS_FULL = "DIST_AGENT_FULL" in os.environ
COUNT = 10_000 if IS_FULL else 300
MESSAGES = 300
CALLERS = 64
TIMEOUT = 600
"""The timeout of a call, in seconds. It is long, because it only has to catch hangs: these tests do not measure
speed."""
FOLDER = Path(__file__).resolve().parents[1]
MANUAL = Path(os.environ.get("MANUAL", FOLDER / "../../../docs"))

pytestmark = pytest.mark.skipif(not PROGRAM, reason="DIST_AGENT_PROGRAM is not set")


class Nodes:
    """Runs `nodes.py` as a subprocess, and sends commands to it."""

    def __init__(self, *flags: str, program: str = PROGRAM) -> None:
        command = [sys.executable, str(Path(__file__).with_name("nodes.py")), program, *flags]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.known: dict[str, Any] = json.loads(self._read())
        self.addresses: list[str] = self.known["nodes"]

    def send_command(self, what: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(f"{what}\n")
        self._process.stdin.flush()
        self._read()

    def stop(self) -> None:
        self._process.communicate()

    def _read(self) -> str:
        assert self._process.stdout is not None
        line: str = self._process.stdout.readline()
        assert line, "nodes.py has exited: see its output above"
        return line


@pytest.fixture(scope="module")
def nodes() -> Iterator[Nodes]:
    nodes = Nodes("--sink")
    yield nodes
    nodes.stop()


def test_many_commands_run_in_order_and_fail_alone(nodes: Nodes) -> None:
    commands: list[Any] = [("counter", f"many-{number % 101}", {"add": 1}) for number in range(1010)]
    own = Command("register", "many/é", {"set": 2**64 - 1}, "many/1", 60)
    with Client(nodes.addresses, timeout=TIMEOUT) as client:
        # The wrong command is in a small request. If a large one timed out, the command's outcome would be unknown.
        wrong, first = client.commands("acme", [("counter", "many-0", "sub"), own])
        assert isinstance(wrong, Refused)
        assert client.commands("acme", commands) == [number // 101 + 1 for number in range(1010)]
        assert [first, *client.commands("acme", [own, ("register", "many/é", {"set": 1})])] == [None, None, 2**64 - 1]


def test_a_burst_of_concurrent_calls_succeeds(nodes: Nodes) -> None:
    async def main() -> None:
        async with AsyncClient(nodes.addresses, timeout=TIMEOUT) as client:
            budget = client.budget("acme", "burst")
            await budget.set({"calls": {"units": COUNT}})
            taken = await asyncio.gather(*(budget.take({"calls": 1}) for _ in range(COUNT)))
            assert sorted(left["calls"] for left in taken) == list(range(COUNT))
            counters = [client.agent("acme", "counter", f"burst/é%{number}") for number in range(COUNT)]
            assert await asyncio.gather(*(one.command({"add": 1}) for one in counters)) == [1] * COUNT
            assert await asyncio.gather(*(one.query("get") for one in counters)) == [1] * COUNT

    asyncio.run(main())


class Interruption:
    """Kills the second node after a third of the commands, and restarts the node after two thirds."""

    def __init__(self, nodes: Nodes, commands: int = COUNT) -> None:
        self._nodes, self._commands, self._lock, self._done = nodes, commands, threading.Lock(), 0
        self._threads: list[threading.Thread] = []

    def count(self) -> None:
        with self._lock:
            self._done += 1
            what = {self._commands // 3: "kill 2", self._commands * 2 // 3: "start 2"}.get(self._done)
            if what is not None:
                self._threads.append(threading.Thread(target=self._send_command, args=(what, self._threads[-1:])))
                self._threads[-1].start()

    def _send_command(self, what: str, before: list[threading.Thread]) -> None:
        for thread in before:
            thread.join()
        self._nodes.send_command(what)

    def wait(self) -> None:
        for thread in self._threads:
            thread.join()


@pytest.fixture
def second_first(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Returns the addresses with the second node first, so that the client starts on the node that will be killed."""
    monkeypatch.setattr(random, "sample", lambda given, _: given)
    # The client must stay there, even if another node leads.
    monkeypatch.setattr("dist_agent._leader.LeaderSearch.trial", lambda *_: None)
    return nodes.addresses[1:] + nodes.addresses[:1]


def test_threads_count_exactly_while_their_node_is_killed(nodes: Nodes, second_first: list[str]) -> None:
    interruption = Interruption(nodes)
    with Client(second_first, timeout=TIMEOUT) as cluster, ThreadPoolExecutor(CALLERS + 1) as callers:
        counter = cluster.agent("acme", "counter", "threads")

        def watch() -> list[int]:
            seen = itertools.takewhile(lambda seen: seen.answer != COUNT, counter.watch("get"))
            return [one.answer for one in seen if one.active]

        def add(_: int) -> int:
            reply: int = counter.command({"add": 1})
            interruption.count()
            return reply

        watched = callers.submit(watch)
        replies = sorted(callers.map(add, range(COUNT)))
        interruption.wait()
        assert replies == list(range(1, COUNT + 1))
        assert counter.query("get") == COUNT
        assert watched.result() == sorted(set(watched.result()))


def test_tasks_count_exactly_while_their_node_is_killed(nodes: Nodes, second_first: list[str]) -> None:
    async def main() -> None:
        interruption = Interruption(nodes)
        left = iter(range(COUNT))
        async with AsyncClient(second_first, timeout=TIMEOUT) as cluster:
            counter = cluster.agent("acme", "counter", "tasks")

            async def watch() -> None:
                async for seen in counter.watch("get"):
                    watched.append(seen.answer or 0)
                    if seen.answer == COUNT:
                        break

            async def add() -> None:
                for _ in left:
                    replies.append(await counter.command({"add": 1}))
                    interruption.count()

            watched: list[int] = []
            replies: list[int] = []
            await asyncio.gather(watch(), *(add() for _ in range(CALLERS)))
            await asyncio.to_thread(interruption.wait)
            assert sorted(replies) == list(range(1, COUNT + 1))
            assert await counter.query("get") == COUNT
            assert watched == sorted(set(watched))

    asyncio.run(main())


def test_listeners_get_each_message_once_while_their_node_is_killed(nodes: Nodes, second_first: list[str]) -> None:
    async def main() -> None:
        interruption = Interruption(nodes, MESSAGES)
        left, entries = iter(range(MESSAGES)), [0] * MESSAGES
        async with AsyncClient(second_first, timeout=TIMEOUT) as cluster, asyncio.timeout(TIMEOUT):
            topic = cluster.agent("acme", "topic", "killed")

            async def publish() -> None:
                for number in left:
                    entries[await topic.command({"publish": 2**63 + number}) - 1] = 2**63 + number
                    interruption.count()

            async def read() -> list[Message | Missed]:
                return [await anext(listener) for _ in range(MESSAGES)]

            with (
                Client(second_first, timeout=TIMEOUT) as other,
                other.agent("acme", "topic", "killed").listen() as blocking,
            ):
                async with await topic.listen() as listener:
                    in_thread = asyncio.to_thread(lambda: list(itertools.islice(blocking, MESSAGES)))
                    publishing = asyncio.gather(*(publish() for _ in range(8)))
                    try:
                        items, same, _ = await asyncio.gather(read(), in_thread, publishing)
                    finally:
                        await asyncio.to_thread(interruption.wait)
            assert sorted(entries) == [2**63 + number for number in range(MESSAGES)]
            expected = [{"index": index, "value": value} for index, value in enumerate(entries)]
            assert [item.value if isinstance(item, Message) else item for item in items] == expected
            assert same == items

    asyncio.run(main())


def test_a_listener_begins_now_at_the_start_or_at_a_position(nodes: Nodes) -> None:
    def first(after: str | None, count: int) -> list[Any]:
        with Client(nodes.addresses, timeout=TIMEOUT) as own, own.agent("acme", "topic", "l").listen(after) as items:
            return [
                item.value["index"] if isinstance(item, Message) else None for item in itertools.islice(items, count)
            ]

    with Client(nodes.addresses, timeout=TIMEOUT) as cluster:
        topic = cluster.agent("acme", "topic", "l")
        topic.command({"publish": "before"})
        with topic.listen() as listener:
            began = listener.position
            topic.command({"publish": "one"})
            topic.command({"publish": "two"})
            position = next(listener).position
        assert (first(START, 3), first(began, 2), first(position, 1)) == ([0, 1, 2], [1, 2], [2])
        # An agent keeps 128 KiB of messages, so only the last four of these remain.
        for _ in range(5):
            topic.command({"publish": "x" * 30_000})
        # The nodes keep the others for ten seconds more.
        deadline = time.monotonic() + TIMEOUT
        while first(START, 1) != [None] or first(position, 1) != [None]:
            assert time.monotonic() < deadline, "the old messages are still there"
            time.sleep(0.5)
        assert first(position, 2) == first(START, 2) == [None, 4]
        for agent, after in [(topic, "nonsense"), (cluster.agent("acme", "counter", "c"), None)]:
            with pytest.raises(Refused, match="invalid_request"):
                agent.listen(after)


def test_dead_letters_are_listed_sent_again_and_dropped(nodes: Nodes) -> None:
    def wait_for_letter() -> DeadLetter:
        deadline = time.monotonic() + TIMEOUT
        while not (letters := timer.dead_letters()) and time.monotonic() < deadline:
            time.sleep(0.05)
        [letter] = letters
        return letter

    with Client(nodes.addresses, timeout=TIMEOUT) as cluster:
        timer = cluster.agent("acme", "timer", "dead")
        timer.command({"after": {"ticks": 1, "note": "bill", "sink": "refusing"}})
        reason = wait_for_letter().reason
        assert "400" in reason
        assert list(cluster.agents_with_dead_letters("acme")) == [AgentWithDeadLetters("timer", "dead", 1, reason)]
        assert list(cluster.agents_with_dead_letters("acme", "counter")) == []
        assert timer.send_dead_letters() == SentLetters(sent=1, left=0)
        wait_for_letter()
        assert [timer.drop_dead_letters(key=key) for key in ("drop-1", "drop-1", None)] == [1, 1, 0]
        assert (timer.dead_letters(), list(cluster.agents_with_dead_letters("acme"))) == ([], [])


def test_integers_are_returned_unchanged_or_are_refused(nodes: Nodes) -> None:
    with Client(nodes.addresses) as client:
        register = client.agent("acme", "register", "numbers")
        for number in (2**64 - 1, -(2**63), 10**20, 1.2345678901234568e20):
            register.command({"set": number})
            assert register.query("get") == number
        for number in (123456789012345680000, 2**64, 10**23):
            with pytest.raises(Refused, match=f"{number} would become"):
                register.command({"set": number})


def test_200_callers_of_one_agent_are_never_refused(nodes: Nodes) -> None:
    async def main() -> None:
        async with AsyncClient(nodes.addresses, timeout=TIMEOUT) as cluster:
            counter = cluster.agent("acme", "counter", "crowd")

            async def add() -> None:
                for _ in range(2):
                    await counter.command({"add": 1})

            await asyncio.gather(*(add() for _ in range(200)))
            assert await counter.query("get") == 400

    asyncio.run(main())


def test_keys_support_conditional_writes_and_are_listed_in_order(nodes: Nodes) -> None:
    with Client(nodes.addresses, timeout=TIMEOUT) as cluster:
        orders = cluster.keyspace("orders")
        first = orders.put("a/b é%?#", b"new", if_none_match="*")
        assert orders.get("a/b é%?#") == (b"new", first)
        with pytest.raises(PreconditionFailed):
            orders.put("a/b é%?#", b"newer", if_none_match="*")
        second = orders.put("a/b é%?#", b"\x00\xff", if_match=first)
        with pytest.raises(PreconditionFailed):
            orders.delete("a/b é%?#", if_match=first)
        assert orders.get("a/b é%?#") == (b"\x00\xff", second)
        for key in (".", "..", "b"):
            orders.put(key, key.encode())
        assert list(orders.keys()) == [".", "..", "a/b é%?#", "b"]
        assert list(orders.keys("a/")) == ["a/b é%?#"]
        for key in list(orders.keys()):
            orders.delete(key)
        with pytest.raises(NotFound, match="key_not_found"):
            orders.get("b")


def test_a_watch_yields_the_keys_and_then_their_changes(nodes: Nodes) -> None:
    with Client(nodes.addresses, timeout=TIMEOUT) as cluster:
        orders, key = cluster.keyspace("orders"), "w &é/1"
        etag = orders.put(key, b"new")
        changes = orders.watch("w &é")
        assert [next(changes), next(changes)] == [KeyChange("put", key, etag), KeyChange("ready")]
        orders.delete(key)
        assert next(changes) == KeyChange("removed", key)


def test_300_successive_clients_are_never_refused(nodes: Nodes) -> None:
    for number in range(1, 301):
        with Client(nodes.addresses, timeout=TIMEOUT) as cluster:
            assert cluster.agent("acme", "counter", "clients").command({"add": 1}) == number


def test_a_command_with_the_callers_key_runs_once_across_clients(nodes: Nodes) -> None:
    for _ in range(2):
        with Client(nodes.addresses, timeout=TIMEOUT) as cluster:
            counter = cluster.agent("acme", "counter", "own-key")
            assert counter.command({"add": 1}, key="order-4711") == 1
            with pytest.raises(Refused, match="idempotency_conflict"):
                counter.command({"add": 2}, key="order-4711")


def test_nodes_accept_the_shortest_and_the_longest_keep(nodes: Nodes) -> None:
    with Client(nodes.addresses, timeout=TIMEOUT) as cluster:
        counter = cluster.agent("acme", "counter", "keep")
        replies = [counter.command({"add": 1}, key=f"for-{keep}", keep=keep) for keep in (60, 86_400) * 2]
        assert replies == [1, 2, 1, 2]


def test_all_agents_of_a_module_are_queried(nodes: Nodes) -> None:
    async def collect() -> list[AgentAnswer]:
        async with AsyncClient(nodes.addresses, timeout=TIMEOUT) as cluster:
            return [row async for row in cluster.query_all("default", "log", {"from": 0})]

    with Client(nodes.addresses, timeout=TIMEOUT) as cluster:
        # One page cannot have all of these answers, and the last answer is too large for any page.
        values = {f"found/{number}": ["x" * 150_000] for number in range(3)} | {"large": ["x" * 600_000] * 2}
        for key, appended in values.items():
            for value in appended:
                cluster.agent("default", "log", key).command({"append": value})
        for rows in (list(cluster.query_all("default", "log", {"from": 0})), asyncio.run(collect())):
            found = sorted((row.key, row.error, row.answer == values[row.key]) for row in rows if row.key in values)
            assert found == [*((f"found/{number}", None, True) for number in range(3)), ("large", "too_large", False)]


def test_an_ended_agent_loses_its_state(nodes: Nodes) -> None:
    with Client(nodes.addresses, timeout=TIMEOUT) as cluster:
        counter = cluster.agent("acme", "counter", "ended")
        counter.command({"add": 5})
        assert [counter.end(), counter.end()] == [True, False]
        assert counter.command({"add": 1}) == 1


def test_a_key_expires(nodes: Nodes) -> None:
    with Client(nodes.addresses, timeout=TIMEOUT) as cluster:
        orders = cluster.keyspace("orders")
        orders.put("long", b"new", expires=3600)
        orders.put("short", b"new", expires=1)
        deadline = time.monotonic() + TIMEOUT
        while list(orders.keys("short")) and time.monotonic() < deadline:
            time.sleep(0.05)
        with pytest.raises(NotFound, match="key_not_found"):
            orders.get("short")
        assert orders.get("long").value == b"new"
        orders.delete("long")


def test_a_block_settles_releases_or_charges_its_hold(nodes: Nodes) -> None:
    with Client(nodes.addresses, timeout=TIMEOUT) as cluster:
        budget = cluster.budget("acme", "blocks")
        budget.set({"tokens": {"units": 1000}, "calls": {"units": 10}})
        with budget.reserve({"tokens": 900, "calls": 1}) as hold:
            assert hold.left == {"tokens": 100, "calls": 9}
            ends_at_ms = hold.extend(600)
            assert [(one["hold"], one["ends_at_ms"]) for one in budget.holds()] == [(hold.name, ends_at_ms)]
            assert hold.settle({"tokens": 50}) == {"tokens": 950, "calls": 9}
        with pytest.raises(HoldEnded):
            hold.extend(600)
        with pytest.raises(ZeroDivisionError), budget.reserve({"tokens": 900}):
            raise ZeroDivisionError
        with budget.reserve({"tokens": 200}):
            pass
        budget.set({"mails": {"units": 5, "notify": {"sink": "refusing", "at_percent": [80]}}})
        assert budget.usage()["mails"]["limit"]["notify"] == {"sink": "refusing", "at_percent": [80]}
        budget.drop("mails")
        tokens = budget.usage()["tokens"]
        assert (tokens["used"], tokens["held"], tokens["left"]) == (250, 0, 750)
        assert budget.charge({"tokens": 800})["tokens"] == -50
        assert budget.add({"tokens": 60})["tokens"] == 10
        budget.drop("calls")
        with pytest.raises(Refused, match="invalid_request"):
            budget.take({"calls": 1})
        assert [budget.end(), budget.end()] == [True, False]


def test_a_refused_caller_is_admitted_after_the_reported_delay(nodes: Nodes) -> None:
    async def main() -> None:
        async with AsyncClient(nodes.addresses, timeout=TIMEOUT) as cluster:
            budget = cluster.budget("acme", "rate")
            await budget.take({"requests": 1}, limits={"requests": {"units": 1, "every_ms": 500}})
            # On a slow machine, the rate may admit several calls before it refuses one.
            for number in range(100):
                try:
                    await budget.take({"requests": 1}, key=f"call-{number}")
                except LimitReached as error:
                    reached = error
                    break
            assert reached.limit == "requests"
            assert reached.retry_after is not None
            assert 0 < reached.retry_after <= 0.5
            await asyncio.sleep(reached.retry_after)
            with pytest.raises(LimitReached, match="This `key` stays refused, so use a new one"):
                await budget.take({"requests": 1}, key=f"call-{number}")
            assert await budget.take({"requests": 1}, key="next-call") == {"requests": 0}

    asyncio.run(main())


def test_tokens_and_certificates() -> None:
    nodes = Nodes("--secure")
    try:
        ca, certificate = nodes.known["ca"], (nodes.known["certificate"], nodes.known["key"])
        for number, proof in enumerate([{"token": nodes.known["token"]}, {"certificate": certificate}], 1):
            with Client(nodes.addresses, timeout=TIMEOUT, ca=ca, **proof) as cluster:
                assert cluster.agent("acme", "counter", "secure").command({"add": 1}) == number
        with (
            Client(nodes.addresses, timeout=TIMEOUT) as stranger,
            pytest.raises(NotHappened, match="CERTIFICATE_VERIFY_FAILED"),
        ):
            stranger.agent("acme", "counter", "secure").query("get")
    finally:
        nodes.stop()


def test_the_readmes_example_runs_with_only_the_wheel_installed(nodes: Nodes, tmp_path: Path) -> None:
    def pip(*arguments: str) -> None:
        subprocess.run([sys.executable, "-m", "pip", *arguments], check=True, cwd=tmp_path)

    pip("wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", ".", str(FOLDER))
    [wheel] = tmp_path.glob("*.whl")
    venv.create(tmp_path / "empty", with_pip=False)
    python = str(tmp_path / "empty/bin/python")
    pip("--python", python, "install", "--constraint", str(FOLDER / "requirements.txt"), str(wheel))
    [example] = re.findall(r"```python\n(.*?)```", (FOLDER / "README.md").read_text(), re.DOTALL)
    for number, address in enumerate(nodes.addresses, 1):
        example = example.replace(f"http://127.0.0.1:810{number}", address)
    run = subprocess.run([python, "-I", "-c", example], cwd=tmp_path, check=True, stdout=subprocess.PIPE, text=True)
    first, seen, message, keys, left = run.stdout.splitlines()
    assert message == "{'index': 0, 'value': 'hello'}"
    assert (first, seen.split()[1], keys, left) == ("1", "1", "['o-17']", "{'tokens': 999150}")
