"""Tests of behavior that `cases.json` does not cover: `retry`, invalid values and settings, forks and threads."""

from __future__ import annotations

import asyncio
import importlib
import os
import re
import threading
import time
from array import array
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from servers import Servers, all_keys, echo

from dist_agent import Agent, AsyncClient, Client, NotHappened, UnknownOutcome, _cluster
from dist_agent._requests import put


def test_retry_resolves_an_unknown_outcome_with_the_same_idempotency_key() -> None:
    overloaded = [429, "overloaded", 60_000]
    answers = ["break", *[overloaded] * 5, {"reply": 1}, {"reply": 2}, {"reply": 3}]
    with Servers(answers, []) as servers, Client(servers.addresses) as client:
        agent = client.agent("acme", "counter", "c1")
        with pytest.raises(UnknownOutcome) as unknown:
            agent.command({"add": 1})
        assert agent.command({"add": 1}) == 1
        assert unknown.value.retry(timeout=60) == 2
        assert agent.command({"add": 1}) == 3
        *tries, between, again, last = [one.headers["idempotency-key"] for one in servers.asked]
        assert {*tries} == {again}
        assert len({between, again, last}) == 3


def test_an_outcome_stays_unknown_until_a_node_returns_the_result() -> None:
    overloaded = [429, "overloaded", 60_000]
    answers = ["break", *[overloaded] * 8, [403, "forbidden"], {"reply": 1}]
    with Servers(answers, []) as servers, Client(servers.addresses) as client:
        send: Callable[[], Any] = partial(client.agent("acme", "counter", "c1").command, {"add": 1})
        for _ in range(3):
            with pytest.raises(UnknownOutcome) as unknown:
                send()
            send = unknown.value.retry
        assert send() == 1
        assert len({one.headers["idempotency-key"] for one in servers.asked}) == 1


def test_retry_sends_nothing_once_the_idempotency_key_may_have_expired(monkeypatch: pytest.MonkeyPatch) -> None:
    overloaded = [429, "overloaded", 60_000]
    with Servers(["break", *[overloaded] * 5, {"reply": 1}], []) as servers, Client(servers.addresses) as client:
        with pytest.raises(UnknownOutcome) as unknown:
            client.agent("acme", "counter", "c1").command({"add": 1})
        began, count = time.time(), len(servers.asked)
        monkeypatch.setattr(time, "time", lambda: began + 250)
        with pytest.raises(ValueError, match="twice"):
            unknown.value.retry()
        with monkeypatch.context() as set_back:
            later = time.monotonic() + 250
            set_back.setattr(time, "time", lambda: began - 3600)
            set_back.setattr(time, "monotonic", lambda: later)
            with pytest.raises(ValueError, match="twice"):
                unknown.value.retry()
        assert len(servers.asked) == count
        monkeypatch.setattr(time, "time", lambda: began + 240)
        assert unknown.value.retry() == 1


def test_a_page_from_a_proxy_does_not_confirm_a_write() -> None:
    weak, strong = ({"bytes": "<html>Log in", "etag": etag} for etag in ('W/"c-1"', '"c-1"'))
    answers = [weak, strong, {"etag": 'W/"c-1"'}, {"etag": ""}, weak, strong]
    with Servers(answers, []) as servers, Client(servers.addresses) as client:
        orders = client.keyspace("orders")
        for write in [partial(orders.put, "o-17", b"paid")] * 4 + [partial(orders.delete, "o-17")] * 2:
            with pytest.raises(UnknownOutcome, match="a node would not send"):
                write()


def test_get_does_not_treat_204_as_an_empty_value() -> None:
    with Servers([{"etag": '"8"'}], []) as servers, Client(servers.addresses) as client:
        orders = client.keyspace("orders")
        with pytest.raises(NotHappened, match="a node would send 200"):
            orders.get("o-17")


def test_a_non_finite_number_in_an_answer_raises_an_error_that_quotes_it() -> None:
    for answer in ("1e400", "-1.5E+999", "Infinity", "NaN"):
        expected = pytest.raises(NotHappened, match=f"the number {re.escape(answer)} cannot be")
        with Servers([{"bytes": f'{{"answer":{answer}}}'}], []) as servers, Client(servers.addresses[0]) as client:
            agent = client.agent("acme", "counter", "c1")
            with expected:
                agent.query("get")
    # An invalid event ends the watch. The client must not reconnect forever and get the same event each time.
    with Servers([{"events": [float("inf")]}], []) as servers, Client(servers.addresses[0]) as client:
        seen = client.agent("acme", "counter", "c1").watch("get")
        with pytest.raises(NotHappened, match="the number Infinity cannot be"):
            next(seen)
        assert len(servers.asked) == 1


def test_each_attempt_sends_the_whole_value() -> None:
    numbers = array("H", [1, 2, 300])
    values: list[tuple[Any, bytes]] = [
        (b"abc", b"abc"),
        (bytearray(b"abc"), b"abc"),
        ("a\u00e9", b"a\xc3\xa9"),
        (memoryview(b"abcdef")[::2], b"ace"),
        (memoryview(numbers), numbers.tobytes()),
        (b"", b""),
    ]
    with Servers([[503, "no_leader"], {"etag": '"8"'}] * len(values), []) as servers:
        with Client(servers.addresses) as client:
            for value, _ in values:
                assert client.keyspace("orders").put("o-17", value) == '"8"'
        assert [one.body for one in servers.asked] == [sent for _, sent in values for _ in range(2)]


def test_a_value_is_copied_before_the_first_attempt() -> None:
    value = bytearray(b"abc")
    request = put("/v1/kv/orders", "o-17", value, {})
    value[:] = b"xyz"
    assert request.body == b"abc"


def test_a_value_of_the_wrong_type_is_refused_before_it_is_sent(tmp_path: Path) -> None:
    path = tmp_path / "value"
    path.write_bytes(b"abc")
    with path.open("rb") as file, Servers([], []) as servers, Client(servers.addresses) as client:
        orders, other = client.keyspace("orders"), AsyncClient(servers.addresses).keyspace("orders")
        wrong: list[Any] = [None, file, iter([b"abc"]), [b"abc"], 5, {"a": 1}]
        for value in wrong:
            with pytest.raises(TypeError, match=r"file\.read\(\)"):
                orders.put("o-17", value)
            with pytest.raises(TypeError, match=type(value).__name__):
                asyncio.run(other.put("o-17", value))
        with pytest.raises(TypeError, match="the prefix is None"):
            next(orders.keys(None))  # type: ignore[arg-type]
        assert servers.asked == []
        assert file.read() == b"abc"


def test_a_slow_response_body_does_not_extend_the_timeout() -> None:
    with Servers([{"drops": 200}], []) as servers, Client(servers.addresses, timeout=1) as client:
        began = time.monotonic()
        with pytest.raises(NotHappened):
            client.keyspace("orders").get("o-17")
        assert time.monotonic() - began < 10


def test_a_forked_process_generates_its_own_idempotency_keys() -> None:
    with Servers([{"reply": number} for number in range(4)], []) as servers, Client(servers.addresses) as client:
        agent = client.agent("acme", "counter", "c1")
        agent.command("first")
        child = os.fork()
        if child == 0:
            # Always exit here, so that the child does not continue to run pytest.
            try:
                agent.command("child")
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        agent.command("parent")
        assert len({one.headers["idempotency-key"] for one in servers.asked}) == 3


def test_threads_of_a_forked_process_share_no_keys_or_connections_with_the_parent() -> None:
    count, threads = 10, 8
    with Servers([echo] * count * (threads + 2), []) as servers:
        for _ in range(count):
            with Client(servers.addresses[0], timeout=60) as client:
                agent = client.agent("acme", "counter", "c1")
                agent.command("first")
                child = os.fork()
                if child == 0:
                    end = 1
                    try:
                        together = threading.Barrier(threads)
                        replies: list[Any] = []

                        def call(agent: Agent, together: threading.Barrier, replies: list[Any]) -> None:
                            together.wait()
                            replies.append(agent.command("child"))

                        callers = [
                            threading.Thread(target=call, args=(agent, together, replies)) for _ in range(threads)
                        ]
                        for caller in callers:
                            caller.start()
                        for caller in callers:
                            caller.join()
                        end = 0 if replies == ["child"] * threads else 1
                    finally:
                        os._exit(end)
                agent.command("parent")
                assert os.waitpid(child, 0)[1] == 0
        assert len({*all_keys(servers.asked)}) == count * (threads + 2)
        parents = [one.connection for one in servers.asked if b'"child"' not in one.body]
        children = [one.connection for one in servers.asked if b'"child"' in one.body]
        assert sum(one.body.count(b'"child"') for one in servers.asked) == count * threads
        assert not {*parents} & {*children}


def test_a_fork_is_detected_by_the_hook_or_by_the_pid(monkeypatch: pytest.MonkeyPatch) -> None:
    client = Client("http://127.0.0.1:9")
    before = client._own
    assert client._own is before
    # Simulate Python's fork hook without a new pid, as if the child had reused the pid of its grandparent.
    _cluster._count_fork()
    forked = client._own
    # Simulate a fork by uWSGI, which changes the pid but bypasses the hook.
    monkeypatch.setattr(os, "getpid", lambda: -1)
    for one, other in ((before, forked), (forked, client._own)):
        assert one.names is not other.names
        assert one.lock is not other.lock
        assert one.connections is not other.connections


def test_threads_never_share_an_idempotency_key() -> None:
    with Servers([echo] * 400, []) as servers, Client(servers.addresses, timeout=60) as client:
        agent = client.agent("acme", "counter", "c1")
        threads = [threading.Thread(target=lambda: [agent.command(None) for _ in range(20)]) for _ in range(20)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert len({*all_keys(servers.asked)}) == len(all_keys(servers.asked)) == 400


def test_the_constructor_refuses_invalid_settings() -> None:
    for nodes in ([], "127.0.0.1:8101", ["ftp://n1"], ["http://"]):
        with pytest.raises(ValueError, match=r"such as http://127\.0\.0\.1:8101"):
            Client(nodes)
    with pytest.raises(ValueError, match="line break"):
        Client("http://n1:8101", token="secret\n")
    for timeout in (0, -1, 3601, float("nan")):
        with pytest.raises(ValueError, match="seconds"):
            Client("http://n1:8101", timeout=timeout)


def test_each_public_name_can_be_imported() -> None:
    for package in map(importlib.import_module, ("dist_agent", "dist_agent.app")):
        assert all(getattr(package, name) and name in dir(package) for name in package.__all__)
        assert not hasattr(package, "AsyncSender")
