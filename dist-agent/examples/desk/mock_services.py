"""A mock of a language model and of a mail service. Usage: python mock_services.py [PORT]"""

import contextlib
import json
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class MockServices(ThreadingHTTPServer):
    """The model quotes the latest comment, for one credit a word. Mails are only printed."""

    request_queue_size = 1_024

    def __init__(self, port: int, seconds_per_word: float = 0.2) -> None:
        """Listens on loopback. Port 0 picks a free port."""
        super().__init__(("127.0.0.1", port), _Handler)
        self.seconds_per_word = seconds_per_word
        self.questions: list[str] = []
        self.mails: dict[str, str] = {}
        self.may_finish = threading.Event()
        """While a test keeps this event cleared, no draft ends."""
        self.may_finish.set()


class _Handler(BaseHTTPRequestHandler):
    server: MockServices

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        with contextlib.suppress(ConnectionError):
            self.send_response(200)
            self.end_headers()
            if self.path == "/draft":
                self._draft(body["thread"][-1], body["max_credits"])
            elif body["id"] not in self.server.mails:
                self.server.mails[body["id"]] = body["text"]
                sys.stderr.write(f"mail to {body['org']}: {body['text']}\n")

    def _draft(self, question: str, max_credits: int) -> None:
        self.server.questions.append(question)
        words = f"You wrote: {question}".split()[:max_credits]
        for word in words:
            self._send_line({"text": f"{word} "})
            time.sleep(self.server.seconds_per_word)
        self.server.may_finish.wait()
        self._send_line({"credits": len(words)})

    def _send_line(self, value: object) -> None:
        self.wfile.write(json.dumps(value).encode() + b"\n")

    def log_message(self, *_: object) -> None:
        pass


if __name__ == "__main__":
    with MockServices(int(sys.argv[1]) if sys.argv[1:] else 8200) as mock, contextlib.suppress(KeyboardInterrupt):
        sys.stderr.write(f"the mock services listen on http://127.0.0.1:{mock.server_port}\n")
        mock.serve_forever()
