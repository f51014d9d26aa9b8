"""Tests the runner of tasks. The test plays the node, so that it controls the order of messages."""

import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
from apps import ENVIRONMENT

PROGRAM = """
import asyncio, sys
from decimal import Decimal
from typing import Annotated, Any
from dist_agent.app import Agent, Task, Was, query
from dist_agent.app._task_runner import serve_tasks

class Box(Agent, name="box"):
    @query
    def echo(self, text: str) -> str: return text

async def speak(task: Task, texts: list[str]) -> int:
    for text in texts:
        await asyncio.to_thread(task.stream, text)
    return len(texts)

async def ramble(task: Task) -> None:
    while True:
        task.stream("word")
        await asyncio.sleep(0.01)

async def give_up(task: Task) -> str:
    first = asyncio.create_task(task.agent.call(Box.echo, "first"))
    await asyncio.sleep(0)
    first.cancel()
    return await task.agent.call(Box.echo, "second")

async def fail(task: Task, how: str) -> str:
    if how == "exit": sys.exit(1)
    if how == "cancel": raise asyncio.CancelledError
    return "x" * (5 << 20) if how == "large" else 7

async def charge(task: Task) -> dict[str, Any]: return {"paid": Decimal("1.10")}

@Was("former")
async def renamed(task: Task, text: Annotated[str, Was("word")], times: int = 2) -> str: return text * times

serve_tasks([speak, ramble, give_up, fail, charge, renamed], 0, 1)
"""


class Runner:
    def __init__(self, calls: socket.socket, results: Iterator[bytes]) -> None:
        self._calls, self._results, self._number = calls, results, 0

    def start(self, task: str, takes_result: bool | None = True, **arguments: object) -> None:
        self._number += 1
        head = {} if takes_result is None else {"takes_result": takes_result}
        self.send("start", arguments, task=task, id="id", agent="q/box/k", max_requests=1, **head)

    def send(self, kind: str, body: object = None, **head: object) -> None:
        head |= {"kind": kind, "number": self._number}
        self._calls.sendall(f"{json.dumps(head)}\t{json.dumps(body)}\n".encode())

    def receive(self) -> Any:
        head, body = (json.loads(part or "null") for part in next(self._results)[:-1].split(b"\t"))
        assert head.pop("number") == self._number
        return head | {"body": body}


@pytest.fixture(scope="module")
def runner() -> Iterator[Runner]:
    (calls, stdin), (results, stdout) = socket.socketpair(), socket.socketpair()
    results.settimeout(30)
    with stdin, stdout:
        command = [sys.executable, "-c", PROGRAM]
        process = subprocess.Popen(command, stdin=stdin.fileno(), stdout=stdout.fileno(), env=ENVIRONMENT)
    with process, calls, results, results.makefile("rb") as lines:
        try:
            yield Runner(calls, lines)
            calls.close()
            assert process.wait(30) == 0
        finally:
            process.kill()


def test_text_is_merged_split_and_sent_before_the_result(runner: Runner) -> None:
    texts, received = [f"{number}\t\n" for number in range(200)] + ["é" * 9_000], []
    runner.start("speak", texts=texts)
    while (message := runner.receive())["kind"] == "stream":
        received.append(message["body"]["text"])
        runner.send("done")
    assert message == {"kind": "done", "body": 201}
    assert "".join(received) == "".join(texts)
    assert len(received) < 100
    assert max(map(len, received)) == 4_096


def test_a_failed_message_ends_the_stream_but_not_the_task(runner: Runner) -> None:
    runner.start("speak", texts=["x" * 9_000, "y"])
    assert runner.receive()["kind"] == "stream"
    runner.send("failed", code="overloaded", message="the disk is full")
    assert runner.receive() == {"kind": "done", "body": 2}


def test_too_much_text_ends_the_stream(runner: Runner) -> None:
    runner.start("speak", texts=["x" * (2 << 20), "after the gap"])
    assert runner.receive() == {"kind": "done", "body": 2}


def test_a_call_never_gets_the_reply_to_a_cancelled_one(runner: Runner) -> None:
    runner.start("give_up")
    for text in ("first", "second"):
        assert runner.receive() == {"kind": "query", "body": {"echo": {"text": text}}}
        runner.send("done", text)
    assert runner.receive() == {"kind": "done", "body": "second"}


def test_a_cancelled_attempt_sends_nothing_more(runner: Runner) -> None:
    runner.start("give_up")
    assert runner.receive()["kind"] == "query"
    runner.send("cancel")
    runner.start("speak", texts=[""])
    assert runner.receive() == {"kind": "done", "body": 1}


@pytest.mark.parametrize(("how", "is_final"), [("exit", False), ("cancel", False), ("large", True), ("type", True)])
def test_only_unfinished_work_is_retried(runner: Runner, how: str, is_final: bool) -> None:
    runner.start("fail", how=how)
    message = runner.receive()
    assert (message["kind"], message["is_final"], message["is_done"]) == ("failed", is_final, is_final)


@pytest.mark.parametrize("how", ["large", "type"])
def test_a_result_that_no_then_takes_is_dropped(runner: Runner, how: str) -> None:
    runner.start("fail", takes_result=False, how=how)
    assert runner.receive() == {"kind": "done", "body": None}


def test_a_node_that_would_run_or_else_gets_a_changed_result(runner: Runner) -> None:
    runner.start("charge", takes_result=None)
    assert runner.receive() == {"kind": "done", "body": {"paid": "1.10"}}


def test_arguments_of_another_release_wait(runner: Runner) -> None:
    runner.start("fail", how=[1])
    assert runner.receive()["kind"] == "unable"


def test_a_pending_call_survives_changes_of_its_task(runner: Runner) -> None:
    runner.start("former", word="a", dropped=1)
    assert runner.receive() == {"kind": "done", "body": "aa"}


def test_a_streaming_task_stops_when_its_agent_has_ended(runner: Runner) -> None:
    runner.start("ramble")
    assert runner.receive()["kind"] == "stream"
    runner.send("refused", "ended")
    assert runner.receive() == {"kind": "refused", "body": "ended"}
