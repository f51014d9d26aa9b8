"""Sends requests that are not streams, over connections that are kept open. httptools parses the responses.

httpx would cost several times as much CPU as the rest of a call. It still carries the streams, and both use the same
code to connect.
"""

from __future__ import annotations

import base64
import contextlib
import math
import re
import select
import socket
import time
from collections import deque
from collections.abc import Mapping
from typing import Generic, TypeVar

import anyio
import httpcore2
import httptools
import httpx2

from ._core import Answer
from ._network import IDLE_CONNECTION, AsyncNetwork, Network, TimeLeft
from ._tls import Tls

S = TypeVar("S", httpcore2.NetworkStream, httpcore2.AsyncNetworkStream)

READ_BYTES = 64 * 1024

MAX_HEAD_BYTES = 128 * 1024
"""The maximum size of a response before its body."""

_INVALID_IN_HEADER = re.compile(r"[^\t\x20-\x7e]")

_WITHOUT_SECRET = re.compile(r"(\w+://)?[\w.-]*(:\d+)?/?")
"""Matches an invalid address that an error may quote."""


class Origin:
    """The address of a node, with the parts of a request that never change. Only `headers` has the password."""

    def __init__(self, address: str, headers: Mapping[str, str]) -> None:
        url = _parse(address)
        self.address = str(url.copy_with(userinfo=b"")).rstrip("/")
        self.is_secure = url.scheme == "https"
        self.host, self.port = url.raw_host.decode(), url.port or (443 if self.is_secure else 80)
        self._prefix = url.raw_path.decode().rstrip("/")
        self.headers = {"Host": url.netloc.decode(), "User-Agent": "dist-agent-python", **headers}
        if url.username or url.password:
            if "Authorization" in headers:
                raise ValueError(
                    f"the address {self.address} has a user or a password, but `token` needs the same header: "
                    "remove one of them"
                )
            credentials = base64.b64encode(f"{url.username}:{url.password}".encode())
            self.headers["Authorization"] = f"Basic {credentials.decode()}"
        self._lines = _lines(self.headers)

    def request(self, method: str, path: str, headers: Mapping[str, str], body: bytes | None) -> bytes:
        """Encodes a request. `path` must be quoted."""
        length = "" if body is None and method == "GET" else f"Content-Length: {len(body or b'')}\r\n"
        head = f"{method} {self._prefix}{path} HTTP/1.1\r\n{self._lines}{_lines(headers)}{length}\r\n"
        return head.encode() + (body or b"")


def _parse(address: str) -> httpx2.URL:
    # The parser's error may quote a part of the password.
    with contextlib.suppress(httpx2.InvalidURL):
        url = httpx2.URL(address)
        if url.scheme in ("http", "https") and url.host and not url.query and not url.fragment and "@" not in url.path:
            return url
    shown = repr(address) if _WITHOUT_SECRET.fullmatch(address) else "[hidden]"
    raise ValueError(
        f"{shown} is not a node address: use a URL without a query, such as http://127.0.0.1:8101, "
        "and percent-encode its password"
    )


def _lines(headers: Mapping[str, str]) -> str:
    if _INVALID_IN_HEADER.search("".join(headers.values())):
        name = next(name for name, value in headers.items() if _INVALID_IN_HEADER.search(value))
        raise ValueError(f"the value for {name} is {headers[name]!r}, but may have only printable ASCII characters")
    return "".join([f"{name}: {value}\r\n" for name, value in headers.items()])


def encodings_in(header: str) -> list[str]:
    """Returns the encodings in the header `Content-Encoding`, in the order in which they were applied."""
    return [name for name in header.lower().replace(",", " ").split() if name != "identity"]


def undecodable(encoding: str) -> httpx2.DecodingError:
    """Returns the error for a response whose encoding the client cannot undo."""
    return httpx2.DecodingError(f"a proxy has encoded the response as {encoding!r}: switch its compression off")


class _Response:
    """Collects one response. The parser calls the methods `on_…`."""

    def __init__(self) -> None:
        self._parser: httptools.HttpResponseParser | None = httptools.HttpResponseParser(self)
        self._headers: dict[bytes, bytes] = {}
        self._body: list[bytes] = []
        self._status, self._bytes, self._keeps_alive = 0, 0, False
        self.is_complete = self.is_reusable = False

    def feed(self, data: bytes) -> None:
        """Takes the next bytes of the connection. Empty bytes mean its end."""
        assert self._parser is not None  # noqa: S101
        if not data:
            if not self._status or b"content-length" in self._headers or b"transfer-encoding" in self._headers:
                raise httpcore2.RemoteProtocolError("the connection was closed before the response was complete")
            self.is_complete = True
            return
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            self.is_reusable = False
            if not self.is_complete:
                raise httpcore2.RemoteProtocolError(f"the response is not valid HTTP: {error}") from None
        self._bytes += len(data)
        if not self._status and self._bytes > MAX_HEAD_BYTES:
            raise httpcore2.RemoteProtocolError(f"the headers of the response exceed {MAX_HEAD_BYTES} bytes")

    def answer(self) -> Answer:
        # The parser refers to this object. Without the cycle, the body is freed with the answer.
        self._parser = None
        headers, body = self._headers, b"".join(self._body)
        if body and (encodings := headers.get(b"content-encoding")):
            # A proxy may ignore `Accept-Encoding`.
            for encoding in reversed(encodings_in(encodings.decode("latin-1"))):
                encoded, body = body, httpx2.Response(200, headers={"content-encoding": encoding}, content=body).content
                # httpx leaves the body as it is if it has no decoder.
                if body == encoded:
                    raise undecodable(encoding)
        etag, leader = headers.get(b"etag"), headers.get(b"x-leader")
        return Answer(
            self._status,
            body,
            None if etag is None else etag.decode("latin-1"),
            None if leader is None else leader.decode("latin-1"),
        )

    def on_message_begin(self) -> None:
        if self.is_complete:
            raise ValueError("a second response to one request")

    def on_header(self, name: bytes, value: bytes) -> None:
        if (name := name.lower()) == b"content-encoding" and name in self._headers:
            value = b"%b,%b" % (self._headers[name], value)
        self._headers[name] = value

    def on_headers_complete(self) -> None:
        assert self._parser is not None  # noqa: S101
        if (status := self._parser.get_status_code()) < 200:
            self._headers.clear()
        else:
            self._status, self._keeps_alive = status, self._parser.should_keep_alive()

    def on_body(self, body: bytes) -> None:
        self._body.append(body)

    def on_message_complete(self) -> None:
        self.is_complete, self.is_reusable = self._status != 0, self._keeps_alive


class Losses:
    """Keeps requests off connections that may have died unnoticed. A NAT or a load balancer that fails over forgets all
    its connections at the same time. So the pools of all nodes share this object."""

    def __init__(self) -> None:
        self.doubted_until = -math.inf
        """A connection that has been idle since this time or longer is not used again."""

    def record(self, error: BaseException, began: float) -> None:
        """Records a request that got no response. A cancellation is weak evidence, so it spares the connections that
        have answered meanwhile."""
        self.doubted_until = max(self.doubted_until, time.monotonic() if isinstance(error, Exception) else began)


class _Connection(Generic[S]):
    def __init__(self, stream: S) -> None:
        self.stream: S = stream
        self.socket: socket.socket = stream.get_extra_info("socket")
        self.idle_since = 0.0

    def is_usable(self, losses: Losses) -> bool:
        """Whether an idle connection is still open. A request into a closed one has an unknown outcome."""
        if self.idle_since <= max(losses.doubted_until, time.monotonic() - IDLE_CONNECTION) or self.socket.fileno() < 0:
            return False
        if not hasattr(select, "poll"):
            return not select.select([self.socket], [], [], 0)[0]
        poll = select.poll()
        poll.register(self.socket, select.POLLIN)
        return not poll.poll(0)


class _Pool(Generic[S]):
    """It needs no lock, because each change of its collections is atomic."""

    def __init__(self, origin: Origin, tls: Tls, losses: Losses) -> None:
        self._origin, self._tls, self._losses = origin, tls, losses
        self._idle: deque[_Connection[S]] = deque()
        self._open: set[_Connection[S]] = set()
        self._is_closed = False

    def _take_idle(self) -> _Connection[S] | None:
        """Returns the connection that was used last, unless the oldest one has expired and must be closed."""
        try:
            has_expired = self._idle[0].idle_since + IDLE_CONNECTION <= time.monotonic()
            return self._idle.popleft() if has_expired else self._idle.pop()
        except IndexError:
            return None

    def _put_back(self, connection: _Connection[S]) -> None:
        connection.idle_since = time.monotonic()
        self._idle.append(connection)


class Pool(_Pool[httpcore2.NetworkStream]):
    """The connections to one node. Any number of threads can share them."""

    def __init__(self, origin: Origin, tls: Tls, network: Network, losses: Losses) -> None:
        super().__init__(origin, tls, losses)
        self._network = network

    def send(self, request: bytes, seconds: float) -> Answer:
        """Returns the response. Only `ConnectError` and `ConnectTimeout` mean that nothing was sent."""
        timeout, response = TimeLeft(time.monotonic() + seconds), _Response()
        while (connection := self._take_idle()) is not None and not connection.is_usable(self._losses):
            self._discard(connection)
        connection = connection or self._connect(timeout)
        began = time.monotonic()
        try:
            # A server may refuse a request, and close the connection before it has read the whole body.
            with contextlib.suppress(httpcore2.WriteError):
                connection.stream.write(request, timeout)
            while not response.is_complete:
                response.feed(connection.stream.read(READ_BYTES, timeout))
        except BaseException as error:
            self._losses.record(error, began)
            raise
        finally:
            if response.is_reusable and not self._is_closed:
                self._put_back(connection)
            else:
                self._discard(connection)
        return response.answer()

    def close(self) -> None:
        self._is_closed = True
        for connection in self._open.copy():
            self._discard(connection)

    def _connect(self, timeout: TimeLeft) -> _Connection[httpcore2.NetworkStream]:
        stream = self._network.connect_tcp(self._origin.host, self._origin.port, timeout)
        if self._origin.is_secure:
            stream = stream.start_tls(self._tls.context(), self._origin.host, timeout)
        self._open.add(connection := _Connection(stream))
        return connection

    def _discard(self, connection: _Connection[httpcore2.NetworkStream]) -> None:
        self._open.discard(connection)
        connection.stream.close()


class AsyncPool(_Pool[httpcore2.AsyncNetworkStream]):
    """The async version of `Pool`, for one event loop."""

    def __init__(self, origin: Origin, tls: Tls, network: AsyncNetwork, losses: Losses) -> None:
        super().__init__(origin, tls, losses)
        self._network = network

    async def send(self, request: bytes, seconds: float) -> Answer:
        """Returns the response. Only `ConnectError` and `ConnectTimeout` mean that nothing was sent."""
        timeout, response = TimeLeft(time.monotonic() + seconds), _Response()
        while (connection := self._take_idle()) is not None and not connection.is_usable(self._losses):
            await self._discard(connection)
        connection = connection or await self._connect(timeout)
        began = time.monotonic()
        try:
            with contextlib.suppress(httpcore2.WriteError):
                await connection.stream.write(request, timeout)
            while not response.is_complete:
                response.feed(await connection.stream.read(READ_BYTES, timeout))
        except BaseException as error:
            self._losses.record(error, began)
            raise
        finally:
            if response.is_reusable and not self._is_closed:
                self._put_back(connection)
            else:
                await self._discard(connection)
        return response.answer()

    async def close(self) -> None:
        self._is_closed = True
        for connection in self._open.copy():
            await self._discard(connection)

    async def _connect(self, timeout: TimeLeft) -> _Connection[httpcore2.AsyncNetworkStream]:
        stream = await self._network.connect_tcp(self._origin.host, self._origin.port, timeout)
        if self._origin.is_secure:
            try:
                stream = await stream.start_tls(self._tls.context(), self._origin.host, timeout)
            except BaseException:
                with anyio.CancelScope(shield=True):
                    await stream.aclose()
                raise
        self._open.add(connection := _Connection(stream))
        return connection

    async def _discard(self, connection: _Connection[httpcore2.AsyncNetworkStream]) -> None:
        self._open.discard(connection)
        with anyio.CancelScope(shield=True):
            await connection.stream.aclose()
