"""Connections that enforce one deadline for a whole attempt, and the transports of streams.

By default, httpx restarts its timeout for each address of a host, for the TLS handshake, and for each read and write.
Python's DNS lookups have no timeout at all.
"""

from __future__ import annotations

import math
import random
import socket
import ssl
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future
from typing import Any, Self

import anyio
import httpcore2
import httpx2

IDLE_CONNECTION = 60.0
"""How long an idle connection stays in the pool, in seconds. This must be less than the nodes' idle timeout of
120 s."""

WATCH_IDLE_TIMEOUT = 40.0
"""A watch or a listener reconnects to another node if it receives nothing for this many seconds. Nodes send a
keep-alive every 15 s."""

MIN_SOCKET_TIMEOUT = 0.001
"""The minimum timeout of a socket, in seconds. A timeout of 0 would make the socket non-blocking."""

LOOK_UP_POLL = 0.002
"""The interval at which the async client polls a DNS lookup, in seconds. It polls because asyncio and trio have no
common way for another thread to wake a task."""

NEXT_ADDRESS = 0.25
"""How long the async client waits for a connection, in seconds, before it also tries the host's next address."""

_Options = Iterable[tuple[int, int, int] | tuple[int, int, bytes | bytearray] | tuple[int, int, None, int]]


class TimeLeft(float):
    """A timeout in seconds that also carries its deadline. httpx passes it on like any `float`. The network backends
    below use the deadline to recompute the remaining time before each operation."""

    end: float
    longest: float
    """The limit for a single operation, in seconds."""

    def __new__(cls, end: float, longest: float = math.inf) -> Self:
        until = super().__new__(cls, max(MIN_SOCKET_TIMEOUT, min(longest, end - time.monotonic())))
        until.end, until.longest = end, longest
        return until


def _left(timeout: float | None, error: type[Exception]) -> float | None:
    """Returns the remaining time of a `TimeLeft`, or raises `error` if its deadline has passed. Returns any other
    timeout unchanged."""
    if not isinstance(timeout, TimeLeft):
        return timeout
    left = timeout.end - time.monotonic()
    if left <= 0:
        raise error("the attempt timed out")
    return max(MIN_SOCKET_TIMEOUT, min(left, timeout.longest))


class AttemptTimeouts(Mapping[str, float]):
    """The connect, read, write and pool timeouts of one attempt, in httpx's format. All four share one deadline."""

    def __init__(self, seconds: float) -> None:
        self._end, self._longest = time.monotonic() + seconds, math.inf

    def __getitem__(self, _: str) -> float:
        return TimeLeft(self._end, self._longest)

    def __iter__(self) -> Iterator[str]:
        return iter(("connect", "read", "write", "pool"))

    def __len__(self) -> int:
        return 4

    def wait_for_events(self, end: float = math.inf) -> None:
        """Moves the deadline to `end`. From now on, each read also times out after `WATCH_IDLE_TIMEOUT`."""
        self._end, self._longest = end, WATCH_IDLE_TIMEOUT


class Transport(httpx2.HTTPTransport):
    """httpx's transport for one stream, with the network backend `Network`. httpx has no argument for a custom backend,
    so this class replaces the connection pool."""

    def __init__(self, tls: ssl.SSLContext, network: Network) -> None:
        super().__init__(verify=tls, trust_env=False)
        self._pool = httpcore2.ConnectionPool(tls, network_backend=network)


class AsyncTransport(httpx2.AsyncHTTPTransport):
    """The async version of `Transport`."""

    def __init__(self, tls: ssl.SSLContext, network: AsyncNetwork) -> None:
        super().__init__(verify=tls, trust_env=False)
        self._pool = httpcore2.AsyncConnectionPool(tls, network_backend=network)


class _LookUps:
    """The DNS lookups in flight. Each lookup runs in its own thread, which may outlive the callers. Callers share the
    lookup for the same host and port, so there is at most one thread for each host and port."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._running: dict[tuple[str, int], Future[list[str]]] = {}

    def find(self, host: str, port: int) -> Future[list[str]]:
        """Starts a lookup, or joins the one in flight. Returns a future of the host's IP addresses."""
        with self._lock:
            found = self._running.get((host, port))
            if found is not None:
                return found
            found = self._running[host, port] = Future()
        try:
            threading.Thread(target=self._ask, args=(host, port, found), daemon=True).start()
        except RuntimeError:
            # Do the lookup in this thread. Either the system has run out of threads, or the interpreter is shutting
            # down and an `atexit` function is sending a command.
            self._ask(host, port, found)
        return found

    def _ask(self, host: str, port: int, found: Future[list[str]]) -> None:
        try:
            infos = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            # Shuffle the addresses, because each may be a different node and the resolver may always return the same
            # one first. Keep the resolver's preference between IPv6 and IPv4.
            families = [info[0] for info in infos]
            infos = sorted(random.sample(infos, len(infos)), key=lambda info: families.index(info[0]))
            numeric = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV
            addresses = [socket.getnameinfo(info[4], numeric)[0] for info in infos]
        except Exception as error:
            found.set_exception(httpcore2.ConnectError(f"{host}: {error}"))
        else:
            found.set_result(addresses)
        finally:
            with self._lock:
                del self._running[host, port]


def _unanswered(host: str) -> httpcore2.ConnectTimeout:
    return httpcore2.ConnectTimeout(f"the DNS lookup of {host} timed out")


class Network(httpcore2.SyncBackend):
    """Opens connections."""

    def __init__(self) -> None:
        self._look_ups = _LookUps()

    def connect_tcp(
        self,
        host: str,
        port: int,
        timeout: float | None = None,
        local_address: str | None = None,
        socket_options: _Options | None = None,
    ) -> httpcore2.NetworkStream:
        try:
            addresses = self._look_ups.find(host, port).result(timeout)
        except TimeoutError:
            raise _unanswered(host) from None
        for index, address in enumerate(addresses):
            # Divide the remaining time among the remaining addresses, so that an unresponsive address cannot use it
            # all.
            left = _left(timeout, httpcore2.ConnectTimeout)
            share = None if left is None else left / (len(addresses) - index)
            try:
                return _Stream(super().connect_tcp(address, port, share, local_address, socket_options))
            except (httpcore2.ConnectError, httpcore2.ConnectTimeout) as error:
                failure = error
        raise failure


class _Stream(httpcore2.NetworkStream):
    def __init__(self, stream: httpcore2.NetworkStream) -> None:
        self._stream = stream

    def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        return self._stream.read(max_bytes, _left(timeout, httpcore2.ReadTimeout))

    def write(self, buffer: bytes, timeout: float | None = None) -> None:
        if not buffer:
            return
        connection: socket.socket = self._stream.get_extra_info("socket")
        try:
            connection.settimeout(_left(timeout, TimeoutError))
            connection.sendall(buffer)
        except TimeoutError as error:
            raise httpcore2.WriteTimeout(str(error)) from error
        except OSError as error:
            raise httpcore2.WriteError(str(error)) from error

    def close(self) -> None:
        self._stream.close()

    def start_tls(
        self, ssl_context: ssl.SSLContext, server_hostname: str | None = None, timeout: float | None = None
    ) -> httpcore2.NetworkStream:
        return _Stream(self._stream.start_tls(ssl_context, server_hostname, _left(timeout, httpcore2.ConnectTimeout)))

    def get_extra_info(self, info: str) -> Any:
        return self._stream.get_extra_info(info)


class AsyncNetwork(httpcore2.AnyIOBackend):
    """The async version of `Network`."""

    def __init__(self) -> None:
        self._look_ups = _LookUps()

    async def connect_tcp(
        self,
        host: str,
        port: int,
        timeout: float | None = None,
        local_address: str | None = None,
        socket_options: _Options | None = None,
    ) -> httpcore2.AsyncNetworkStream:
        # Avoid the event loop's own resolver, because a loop that shuts down waits for its lookups without a timeout.
        found = self._look_ups.find(host, port)
        with anyio.move_on_after(timeout):
            while not found.done():  # noqa: ASYNC110
                await anyio.sleep(LOOK_UP_POLL)
        if not found.done():
            raise _unanswered(host)
        connected: list[httpcore2.AsyncNetworkStream] = []
        failures: list[Exception] = []

        async def connect(address: str, ended: anyio.Event) -> None:
            try:
                left = _left(timeout, httpcore2.ConnectTimeout)
                stream = await super(AsyncNetwork, self).connect_tcp(address, port, left, local_address, socket_options)
            except (httpcore2.ConnectError, httpcore2.ConnectTimeout) as error:
                failures.append(error)
                ended.set()
            else:
                connected.append(stream)
                tasks.cancel_scope.cancel()

        async with anyio.create_task_group() as tasks:
            for address in found.result():
                ended = anyio.Event()
                tasks.start_soon(connect, address, ended)
                with anyio.move_on_after(NEXT_ADDRESS):
                    await ended.wait()
        for stream in connected[1:]:
            await stream.aclose()
        if not connected:
            raise failures[-1]
        return _AsyncStream(connected[0])


class _AsyncStream(httpcore2.AsyncNetworkStream):
    def __init__(self, stream: httpcore2.AsyncNetworkStream) -> None:
        self._stream = stream

    async def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        return await self._stream.read(max_bytes, _left(timeout, httpcore2.ReadTimeout))

    async def write(self, buffer: bytes, timeout: float | None = None) -> None:
        await self._stream.write(buffer, _left(timeout, httpcore2.WriteTimeout))

    async def aclose(self) -> None:
        await self._stream.aclose()

    async def start_tls(
        self, ssl_context: ssl.SSLContext, server_hostname: str | None = None, timeout: float | None = None
    ) -> httpcore2.AsyncNetworkStream:
        left = _left(timeout, httpcore2.ConnectTimeout)
        return _AsyncStream(await self._stream.start_tls(ssl_context, server_hostname, left))

    def get_extra_info(self, info: str) -> Any:
        return self._stream.get_extra_info(info)
