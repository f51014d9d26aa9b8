"""Derives the idempotency keys of a task's commands, so that a later attempt gets the outcomes of an earlier one."""

import hashlib
import json
from collections import Counter
from heapq import heappop, heappush

from .._errors import DistAgentError, NotHappened, Refused

_KEPT_OUTCOMES = ("refused", "agent_failed", "agent_not_found", "already_exists", "idempotency_conflict")
"""The codes of `Refused` whose key the agent remembers."""


class TaskKeys:
    """The keys of one attempt. A key depends on the task's id, the command, and its count among equal commands.

    So the order of different commands may change between attempts, as it does with `asyncio.gather`.
    """

    def __init__(self, task_id: str) -> None:
        self._task_id = task_id
        self._counts: Counter[str] = Counter()
        self._unused: dict[str, list[int]] = {}

    def take(self, target: str, body: bytes) -> str:
        """Returns the key for the next command with this JSON."""
        # The order of a dict may come from a set, and then differs between processes.
        command = json.dumps([self._task_id, target, json.loads(body or b"null")], sort_keys=True)
        name = f"task-{hashlib.sha256(command.encode()).hexdigest()[:32]}"
        if unused := self._unused.get(name):
            return f"{name}-{heappop(unused)}"
        self._counts[name] += 1
        return f"{name}-{self._counts[name]}"

    def has(self, key: str | None) -> bool:
        """Whether a key comes from `take`."""
        return key is not None and key.rpartition("-")[0] in self._counts

    def give_back(self, key: str) -> None:
        """Passes a key that has left no trace on to the next equal command. Ignores a key of the user.

        Otherwise a task that sends a command again would run it under a second key. Its next attempt would then run it
        once more, under the first key.
        """
        name, _, count = key.rpartition("-")
        if self.has(key) and int(count) not in (unused := self._unused.setdefault(name, [])):
            heappush(unused, int(count))


def is_earlier_failure(outcome: object) -> bool:
    """Whether a method has raised an exception in an earlier attempt. It may have been corrected since then.

    The command is then sent again under its next key. If the task has done so itself, that key has the reply.
    """
    return isinstance(outcome, Refused) and outcome.code == "agent_failed" and outcome.is_remembered


def leaves_key_unused(error: DistAgentError) -> bool:
    """Whether a command has certainly not run, and its agent has not remembered that."""
    return isinstance(error, NotHappened) or (isinstance(error, Refused) and error.code not in _KEPT_OUTCOMES)
