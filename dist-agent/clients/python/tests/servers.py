"""Three fake nodes on loopback that send scripted responses, in the format of `answers` in `cases.json`. In addition,
`{"no_content": HEADERS}` is a 204 with these headers, and a function computes the response from the request."""

from __future__ import annotations

import contextlib
import json
import ssl
import threading
import time
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any


@dataclass
class Asked:
    server: int
    at: float
    headers: dict[str, str]
    body: bytes
    connection: int
    """The client's TCP port, which identifies the connection."""
    target: str
    """The method and the path, such as `GET /v1/kv/orders`."""
    closed: threading.Event = field(default_factory=threading.Event)
    """Set when the client closes a stream that stays open."""


def items(asked: Asked) -> list[dict[str, Any]]:
    """Returns the commands of a request as the items of a batch, even if the request has a single command."""
    if asked.target.endswith("/command"):
        return [{"command": json.loads(asked.body), "idempotency_key": asked.headers["idempotency-key"]}]
    return list(json.loads(asked.body)["commands"])


def echo(asked: Asked) -> Any:
    """Replies to each command of a request with the command itself."""
    results = [{"reply": item["command"]} for item in items(asked)]
    return results[0] if asked.target.endswith("/command") else {"results": results}


def all_keys(asked: list[Asked]) -> list[str]:
    """Returns the idempotency keys of all commands in these requests."""
    return [item["idempotency_key"] for one in asked for item in items(one)]


class _Server(ThreadingHTTPServer):
    request_queue_size = 256


class Servers:
    """Three servers that share one list of responses. Each incoming request gets the next response in the list."""

    def __init__(self, answers: list[Any], down: list[int], tls: ssl.SSLContext | None = None) -> None:
        self.asked: list[Asked] = []
        self._answers = answers
        self._lock = threading.Lock()
        self._ended = threading.Event()
        self._servers = [_Server(("127.0.0.1", 0), self._handler(number)) for number in range(3)]
        self.addresses = [f"http://127.0.0.1:{server.server_port}" for server in self._servers]
        for number, server in enumerate(self._servers):
            server.daemon_threads = True
            if tls is not None:
                server.socket = tls.wrap_socket(server.socket, server_side=True)
            if number in down:
                server.server_close()
            else:
                threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        self._up = [server for number, server in enumerate(self._servers) if number not in down]

    def __enter__(self) -> Servers:
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        for server in self._up:
            server.shutdown()
            server.server_close()

    def _handler(servers, number: int) -> type[BaseHTTPRequestHandler]:
        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            # Otherwise, each body waits 40 ms for the acknowledgement of its headers.
            disable_nagle_algorithm = True

            def answer(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                with servers._lock:
                    headers = {name.lower(): value for name, value in self.headers.items()}
                    port = self.client_address[1]
                    target = f"{self.command} {self.path}"
                    servers.asked.append(Asked(number, time.monotonic(), headers, body, port, target))
                    count = len(servers.asked)
                answer = servers._answers[count - 1] if count <= len(servers._answers) else [400, "one_too_many"]
                if callable(answer):
                    answer = answer(servers.asked[count - 1])
                if answer == "hang":
                    servers._ended.wait()
                if answer in ("hang", "break"):
                    self.close_connection = True
                elif isinstance(answer, list):
                    self.refuse(*answer)
                elif "events" in answer:
                    events = (f":\n\nevent: agent\nid: 1\ndata: {json.dumps(event)}\n\n" for event in answer["events"])
                    self.send_stream("".join(events))
                elif "stream" in answer:
                    self.send_stream(answer["stream"])
                    if answer.get("stays_open"):
                        with contextlib.suppress(OSError):
                            self.rfile.read()
                        servers.asked[count - 1].closed.set()
                elif "drops" in answer:
                    self.drip(answer["drops"])
                elif "no_content" in answer:
                    self.send(204, b"", more=answer["no_content"])
                elif answer.keys() == {"etag"}:
                    # A node confirms a write with 204 and the new ETag.
                    self.send(204, b"", answer["etag"])
                else:
                    body = answer["bytes"].encode() if "bytes" in answer else json.dumps(answer).encode()
                    self.send(answer.get("with_status", 200), body, answer.get("etag"))

            def refuse(self, status: int, code: str | None, retry_after_ms: int | None = None) -> None:
                error = {"error": code, "message": "as the case says", "retry_after_ms": retry_after_ms}
                self.send(status, b"<html>" if code is None else json.dumps(error).encode())

            def send_stream(self, text: str) -> None:
                self.send_response(200)
                self.send_header("Content-Type", "text/event-stream")
                self.send_header("Connection", "close")
                self.end_headers()
                self.wfile.write(text.encode())

            def drip(self, drops: int) -> None:
                self.close_connection = True
                self.send_response(200)
                self.send_header("Content-Length", str(drops))
                self.end_headers()
                # The client may have disconnected.
                with contextlib.suppress(OSError):
                    for _ in range(drops):
                        self.wfile.write(b" ")
                        servers._ended.wait(0.1)

            def send(
                self, status: int, body: bytes, etag: str | None = None, more: dict[str, str] | None = None
            ) -> None:
                self.send_response(status)
                # Set a cookie, like a load balancer with sticky sessions.
                self.send_header("Set-Cookie", f"node={number}")
                self.send_header("Content-Length", str(len(body)))
                if etag is not None:
                    self.send_header("ETag", etag)
                for name, value in (more or {}).items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_: object) -> None:
                pass

            do_GET = do_POST = do_PUT = do_DELETE = answer

        return Handler
