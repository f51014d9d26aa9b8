"""`serve`: connects the program to the node that has started it, and answers calls until the node closes the pipes."""

import gc
import mmap
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from pydantic_core import to_json

from ._agent import Agent
from ._calls import PROTOCOL, App
from ._fingerprints import of_program
from ._transaction import Aborted
from ._values import DefinitionError

EXIT_GRACE_SECONDS = 0.5
"""How long a runner may outlive its pipes, for example in a stuck method or in `atexit`."""

PAGE_SECONDS = 0.02
"""After this time, a runner begins no further query of a page."""

PAGE_BYTES = 256 << 10
"""A runner also ends a page once its endings have this size."""

_BUFFER_BYTES = 64 << 10


def serve(*parts: type[Agent] | Callable[..., Awaitable[object]], retired: Iterable[str] = ()) -> None:
    """Serves classes of agents and their tasks. Call it once, at the end of your program.

    If a node has started the program, the process exits when the node stops. Otherwise this function returns
    immediately, so that tests and web servers can import the file.

    `retired` has the names of the classes that you have removed on purpose. Without it, a node refuses a release that
    drops a class with agents.
    """
    # The program's own child processes must not take themselves for runners.
    folder, role = os.environ.pop("DIST_AGENT_PIPES", None), os.environ.pop("DIST_AGENT_RUNNER", None)
    if folder is None:
        if sys._getframe(1).f_globals.get("__name__") == "__main__":
            sys.stderr.write(f'Only a node can serve agents. Run: dist-agent dev --app "python {sys.argv[0]}"\n')
        return

    # A service manager signals all processes, but the node needs its runners while it stops. Child processes would
    # inherit `SIG_IGN`.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: None)
    with _pipes(folder) as (calls, results):
        progress = _progress(folder)
        threading.Thread(target=_exit_after_node, args=(os.dup(calls),), daemon=True).start()
        try:
            app = App(parts, retired=retired)
            has_indexes = any(definition.indexes for definition in app.definitions.values())
            program = of_program() if has_indexes else ""
            manifest = app.manifest_line(skips_indexes=True, answers_pages=True, program=program)
        except DefinitionError as error:
            _write(results, to_json({"protocol": PROTOCOL, "error": str(error)}) + b"\n")
            sys.exit(1)
        if role == "tasks":
            # Only tasks need the HTTP libraries. They come after the manifest, which hashes the imported modules.
            from ._task_runner import serve_tasks
        # A full collection would otherwise pause a call to visit all imported modules.
        gc.freeze()
        _write(results, manifest)
        if role == "tasks":
            serve_tasks(app.tasks, os.dup(calls), os.dup(results), app.lenient_modules)
        else:
            _answer_calls(app, calls, results, progress)
    sys.exit(0)


@contextmanager
def _pipes(folder: str | os.PathLike[str]) -> Iterator[list[int]]:
    with ExitStack() as stack, suppress(BrokenPipeError):
        pipes = []
        for name, mode in (("calls", os.O_RDONLY), ("results", os.O_WRONLY)):
            # If the node has died, a blocking `open` would wait forever.
            pipes.append(os.open(os.path.join(folder, name), mode | os.O_NONBLOCK))
            stack.callback(os.close, pipes[-1])
            os.set_blocking(pipes[-1], True)
        yield pipes


def _progress(folder: str) -> memoryview:
    """Returns the number in which the node finds the call of a page that hangs. An older node has no such file."""
    with suppress(OSError), open(os.path.join(folder, "progress"), "r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), 8)).cast("Q")
    return memoryview(bytearray(8)).cast("Q")


def _answer_calls(app: App, calls: int, results: int, progress: memoryview) -> None:
    with open(calls, "rb", _BUFFER_BYTES, closefd=False) as lines:
        thread, unsent = threading.get_ident(), bytearray()

        def send(line: bytes) -> None:
            if unsent:
                line = bytes(unsent) + line
                unsent.clear()
            _write(results, line)

        def exchange(request: bytes) -> bytes:
            if threading.get_ident() != thread:
                raise RuntimeError("another thread has used an agent: read rows and timers in the method's own thread")
            send(request)
            if not (answer := lines.readline()).endswith(b"\n"):
                raise Aborted("the node has stopped")
            return answer

        while (line := lines.readline()).endswith(b"\n"):
            if line.startswith(b"{"):
                send(app.answer(line, exchange))
                continue
            page, end, size = [lines.readline() for _ in range(int(line))], time.monotonic() + PAGE_SECONDS, 0
            for position, query in enumerate(page, 1):
                if not query.endswith(b"\n"):
                    return
                progress[0] = position
                unsent.extend(ending := app.answer(query, exchange))
                size += len(ending)
                # The node repeats a failed query alone, and then all later ones.
                has_failed = not ending.startswith((b'{"end":"done"', b'{"end":"refused"'))
                if has_failed or size >= PAGE_BYTES or time.monotonic() >= end:
                    break
            progress[0] = 0
            send(b"\n")


def _write(pipe: int, line: bytes) -> None:
    while line:
        line = line[os.write(pipe, line) :]


def _exit_after_node(calls: int) -> None:
    hangup = select.poll()
    hangup.register(calls, 0)
    hangup.poll()
    time.sleep(EXIT_GRACE_SECONDS)
    os._exit(0)
