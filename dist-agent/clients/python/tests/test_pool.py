"""Tests the responses that proxies may send, and the reuse of connections."""

import asyncio
import gzip
import logging
import socket
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import pytest

from dist_agent import AsyncClient, Client, DistAgentError, NotHappened, UnknownOutcome

BODY = b'{"reply":7}'
ZIPPED = gzip.compress(BODY)
OK = b"HTTP/1.1 200 OK\r\n"
PLAIN = OK + b"Content-Length: 11\r\n\r\n" + BODY


@dataclass
class Seen:
    address: str
    requests: list[bytes] = field(default_factory=list)
    connections: int = 0
    closed: threading.Event = field(default_factory=threading.Event)


@contextmanager
def server(response: bytes, *, closes: bool) -> Iterator[Seen]:
    """Sends the same bytes for each request, which must be a GET, or have the body 1."""

    def serve() -> None:
        while True:
            try:
                connection, _ = listener.accept()
                seen.connections += 1
                with connection:
                    answer(connection)
                seen.closed.set()
            except OSError:
                if listener.fileno() < 0:
                    return

    def answer(connection: socket.socket) -> None:
        request = b""
        while more := connection.recv(4096):
            request += more
            if request.endswith(b"\r\n\r\n" if request.startswith(b"GET ") else b"\r\n\r\n1"):
                seen.requests.append(request)
                connection.sendall(response)
                request = b""
                if closes:
                    return

    with socket.create_server(("127.0.0.1", 0)) as listener:
        seen = Seen(f"127.0.0.1:{listener.getsockname()[1]}")
        listener.settimeout(0.05)
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield seen
    thread.join()


@pytest.mark.parametrize(
    ("response", "closes", "connections"),
    [
        (PLAIN, False, 1),
        (b"HTTP/1.1 103 Early Hints\r\nContent-Encoding: gzip\r\n\r\n" + PLAIN, False, 1),
        (OK + b'Transfer-Encoding: chunked\r\n\r\n4\r\n{"re\r\n7\r\nply":7}\r\n0\r\nTrailer: x\r\n\r\n', False, 1),
        (OK + b"Content-Encoding: gzip\r\nContent-Length: %d\r\n\r\n%b" % (len(ZIPPED), ZIPPED), False, 1),
        (b"HTTP/1.0 200 OK\r\n\r\n" + BODY, True, 2),
        (PLAIN.replace(OK, OK + b"Connection: close\r\n"), False, 2),
        (PLAIN + PLAIN.replace(b"7", b"8"), False, 2),
        (PLAIN, True, 2),
    ],
    ids=["plain", "informational", "chunked", "gzip", "until the end", "close", "two responses", "closed when idle"],
)
def test_a_response_is_read_and_its_connection_is_reused_only_if_that_is_safe(
    response: bytes, closes: bool, connections: int
) -> None:
    async def twice(seen: Seen) -> None:
        async with AsyncClient(f"http://{seen.address}") as client:
            for _ in range(2):
                assert await client.agent("q", "m", "k").command(1) == 7
                assert not closes or await asyncio.to_thread(seen.closed.wait, 60)

    with server(response, closes=closes) as seen, Client(f"http://{seen.address}") as client:
        for _ in range(2):
            assert client.agent("q", "m", "k").command(1) == 7
            assert not closes or seen.closed.wait(60)
    assert (len(seen.requests), seen.connections) == (2, connections)
    with server(response, closes=closes) as seen:
        asyncio.run(twice(seen))
    assert (len(seen.requests), seen.connections) == (2, connections)


@pytest.mark.parametrize(
    "response", [b"", PLAIN[:-1], b"SSH-2.0\r\n", OK + b"X: " + b"x" * 300_000], ids=["none", "cut", "other", "huge"]
)
def test_a_broken_response_leaves_the_outcome_unknown(response: bytes) -> None:
    with (
        server(response, closes=True) as seen,
        Client(f"http://{seen.address}", timeout=1) as client,
        pytest.raises(UnknownOutcome),
    ):
        client.agent("q", "m", "k").command(1)


@pytest.mark.parametrize("encoding", [b"compress", b"compress, gzip", b"compress\r\nContent-Encoding: gzip"])
def test_a_body_that_cannot_be_decoded_is_an_error(encoding: bytes) -> None:
    head = (
        b'ETag: "1"\r\nContent-Type: text/event-stream\r\nConnection: close\r\nContent-Encoding: %b\r\n\r\n' % encoding
    )
    with server(OK + head + ZIPPED, closes=True) as seen, Client(f"http://{seen.address}", timeout=0.5) as client:
        with pytest.raises(NotHappened, match="encoded the response as 'compress'"):
            client.keyspace("orders").get("a")
        with pytest.raises(NotHappened, match="switch its compression off"):
            next(iter(client.agent("q", "m", "k").watch(1)))


def test_the_address_of_a_proxy_may_have_a_path_and_a_password() -> None:
    with server(PLAIN, closes=False) as seen, Client(f"http://ann:s%2F@{seen.address}/da/") as client:
        client.agent("q", "m", "k").command(1)
    (request,) = seen.requests
    assert request.startswith(b"POST /da/v1/agents/q/m/k/command HTTP/1.1\r\nHost: %b\r\n" % seen.address.encode())
    assert b"\r\nAuthorization: Basic YW5uOnMv\r\n" in request


def test_errors_and_logs_show_no_password(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    with (
        server(OK + b"Connection: close\r\n\r\n<html>", closes=True) as seen,
        Client(f"http://ann:MARK@{seen.address}", timeout=1) as client,
    ):
        agent = client.agent("q", "m", "k")
        calls: list[Callable[[], object]] = [lambda: agent.query(1), lambda: next(iter(agent.watch(1)))]
        for call in calls:
            with pytest.raises(DistAgentError) as raised:
                call()
            assert "MARK" not in f"{raised.value!r}{raised.value}{caplog.text}{client!r}"
    assert len(seen.requests) >= 2
    assert all(b"\r\nAuthorization: Basic YW5uOk1BUks=\r\n" in request for request in seen.requests)


@pytest.mark.parametrize(
    ("address", "token", "expected"),
    [
        ("http://ann:MARK@n1", "MARK", "http://n1 has a user or a password"),
        ("ann:MARK@n1", None, "not a node address"),
        ("http://ann:MARK/@n1", None, "percent-encode"),
        ("http://ann:1/MARK@n1", None, "percent-encode"),
        ("http://ann:MARK,MARK@n1", None, "percent-encode"),
        ("http://n1?key=MARK", None, "without a query"),
        ("n1:8101", None, "'n1:8101' is not"),
    ],
)
def test_a_wrong_address_is_refused_without_its_secret(address: str, token: str | None, expected: str) -> None:
    with pytest.raises(ValueError, match=expected) as raised:
        Client(address, token=token)
    assert "MARK" not in "".join(traceback.format_exception(raised.value))
