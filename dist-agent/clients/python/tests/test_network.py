"""Tests that a call's timeout covers every phase: the DNS lookup, connecting, TLS, sending and receiving."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from servers import Servers

from dist_agent import AsyncClient, Client, DistAgentError, NotHappened, UnknownOutcome, _cluster, _network

TIMEOUT = 1.0
Run = Callable[[str], None]


@pytest.fixture(autouse=True)
def large_bodies(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allows a body that fills the buffers of a connection on loopback."""
    monkeypatch.setattr(_cluster, "MAX_BODY_BYTES", 24 << 20)


def put(address: str) -> None:
    with Client(address, timeout=TIMEOUT) as client:
        client.keyspace("orders").put("o-17", bytes(24 << 20))


def put_async(address: str) -> None:
    async def main() -> None:
        async with AsyncClient(address, timeout=TIMEOUT) as client:
            await client.keyspace("orders").put("o-17", bytes(24 << 20))

    asyncio.run(main())


both = pytest.mark.parametrize("run", [put, put_async])


@contextlib.contextmanager
def ends_in_time(error: type[DistAgentError], match: str | None = None) -> Iterator[None]:
    began = time.monotonic()
    with pytest.raises(error, match=match):
        yield
    # If any phase restarted the timeout, the call would take about `2 * TIMEOUT`.
    assert time.monotonic() - began < TIMEOUT * 1.75


@contextlib.contextmanager
def silent(addresses: list[str]) -> Iterator[int]:
    """Yields a port at which connection attempts hang. The accept queues are full, so the kernel does not respond."""
    with contextlib.ExitStack() as stack:
        port = 0
        for address in addresses:
            server = stack.enter_context(socket.create_server((address, port), backlog=0))
            port = server.getsockname()[1]
            for _ in range(3):
                waiting = stack.enter_context(socket.socket())
                waiting.setblocking(False)
                waiting.connect_ex((address, port))
        yield port


def resolve_to(addresses: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    real = socket.getaddrinfo

    def look_up(host: Any, port: Any, *given: Any, **settings: Any) -> list[Any]:
        hosts = addresses if host in ("cluster.test", b"cluster.test") else [host]
        return [info for one in hosts for info in real(one, port, *given, **settings)]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)


@both
def test_unresponsive_addresses_share_one_timeout(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]
    resolve_to(addresses, monkeypatch)
    with silent(addresses) as port, ends_in_time(NotHappened):
        run(f"http://cluster.test:{port}")


def test_the_next_address_is_tried_before_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    with Servers([{"reply": 1}], []) as servers:
        port = int(servers.addresses[0].rpartition(":")[2])
        resolve_to(["127.0.0.2", "127.0.0.1"], monkeypatch)
        with contextlib.ExitStack() as stack:
            server = stack.enter_context(socket.create_server(("127.0.0.2", port), backlog=0))
            for _ in range(3):
                waiting = stack.enter_context(socket.socket())
                waiting.setblocking(False)
                waiting.connect_ex(server.getsockname())
            with Client(f"http://cluster.test:{port}", timeout=TIMEOUT * 2) as client:
                assert client.agent("acme", "counter", "c1").command({"add": 1}) == 1


@both
def test_a_hanging_dns_lookup_does_not_extend_the_timeout(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    ended, looked_up = threading.Event(), []

    def look_up(host: Any, *_: Any, **__: Any) -> Any:
        looked_up.append(host)
        ended.wait(30)
        raise socket.gaierror("no name server answers")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    try:
        with ends_in_time(NotHappened, "cluster.test"):
            run("http://cluster.test:8101")
        assert len(looked_up) == 1
    finally:
        ended.set()


def test_addresses_are_shuffled_within_each_ip_version(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve_to(["::1", "127.0.0.1", "127.0.0.2"], monkeypatch)
    orders = {tuple(_network._LookUps().find("cluster.test", 80).result(10)) for _ in range(60)}
    assert orders == {("::1", "127.0.0.1", "127.0.0.2"), ("::1", "127.0.0.2", "127.0.0.1")}


def watch(address: str) -> None:
    with Client(address, timeout=TIMEOUT) as client:
        next(client.agent("acme", "counter", "c1").watch("get"))


def watch_async(address: str) -> None:
    async def main() -> None:
        async with AsyncClient(address, timeout=TIMEOUT) as client:
            await anext(client.agent("acme", "counter", "c1").watch("get"))

    asyncio.run(main())


@pytest.mark.parametrize("answer", ["HTTP/1.1 200 OK\r\nX: ", "HTTP/1.1 503 Busy\r\nContent-Length: 99\r\n\r\n"])
@pytest.mark.parametrize("run", [watch, watch_async])
def test_a_slow_response_does_not_extend_the_timeout_of_a_watch(run: Run, answer: str) -> None:
    ended = threading.Event()

    def give(server: socket.socket) -> None:
        with contextlib.suppress(OSError):
            connection, _ = server.accept()
            with connection:
                connection.recv(1 << 20)
                connection.sendall(answer.encode())
                while not ended.wait(TIMEOUT / 20):
                    connection.sendall(b"x")

    with socket.create_server(("127.0.0.1", 0)) as server:
        giving = threading.Thread(target=give, args=(server,))
        giving.start()
        try:
            with ends_in_time(NotHappened):
                run(f"http://127.0.0.1:{server.getsockname()[1]}")
        finally:
            ended.set()
            giving.join()


def test_a_dns_lookup_works_if_no_thread_can_be_started(monkeypatch: pytest.MonkeyPatch) -> None:
    def start(_: threading.Thread) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(threading.Thread, "start", start)
    assert _network._LookUps().find("127.0.0.1", 80).result(0) == ["127.0.0.1"]


@both
def test_the_tls_handshake_gets_only_the_remaining_time(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    resolve_to(["127.0.0.1"], monkeypatch)
    look_up, delays = socket.getaddrinfo, [TIMEOUT * 0.9]

    def slow(*given: Any, **settings: Any) -> Any:
        if delays:
            threading.Event().wait(delays.pop())
        return look_up(*given, **settings)

    monkeypatch.setattr(socket, "getaddrinfo", slow)
    # The kernel accepts the connection, but the server never answers the TLS handshake.
    with socket.create_server(("127.0.0.1", 0)) as server, ends_in_time(NotHappened):
        run(f"https://cluster.test:{server.getsockname()[1]}")


@both
def test_a_node_that_reads_the_body_slowly_does_not_extend_the_timeout(run: Run) -> None:
    ended = threading.Event()

    def take(server: socket.socket) -> None:
        with contextlib.suppress(OSError):
            connection, _ = server.accept()
            with connection:
                while connection.recv(1 << 20):
                    ended.wait(TIMEOUT / 3)

    with socket.create_server(("127.0.0.1", 0)) as server:
        taking = threading.Thread(target=take, args=(server,))
        taking.start()
        try:
            with ends_in_time(UnknownOutcome):
                run(f"http://127.0.0.1:{server.getsockname()[1]}")
        finally:
            ended.set()
            taking.join()


def test_the_url_scheme_is_case_insensitive(monkeypatch: pytest.MonkeyPatch) -> None:
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    monkeypatch.setattr(ssl, "create_default_context", lambda **_: trusting)
    for scheme, trusts in (("HTTP", False), ("https", True), ("HTTPS", True)):
        assert (Client(f"{scheme}://n1:8101", ca="ca.pem")._tls.context() is trusting) == trusts
