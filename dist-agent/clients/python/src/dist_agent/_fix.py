"""Decides which commands `call_all` sends next. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from . import _requests as requests
from ._classes import MethodCall, search_of
from ._errors import DistAgentError, NotFound, NotHappened, Refusal, ReplyLost, UnknownOutcome
from ._find import ALL, Module, Search
from ._requests import MAX_COMMANDS, Request


class Fix:
    """One `call_all`. The nodes pace its commands, so it continues for as long as each round finishes some."""

    def __init__(self, quota: str, call: MethodCall, key: str, keep: float | None) -> None:
        if call.is_query:
            raise TypeError("`call_all` got a query: pass a command, or give the query to `find`")
        if not isinstance(key, str):
            raise TypeError(f'`key` is {key!r}: pass a text that names this fix, such as "fix-7"')
        self.quota, self._call = quota, call
        request = call.request_for(self._path("any"), key, keep, None)
        self._request = replace(request, if_exists=True, forgets_refusals=True)
        self._waiting: list[str] = []
        self._sent: list[str] = []
        self._results: dict[str, Any] = {}
        self._failures: dict[str, DistAgentError] = {}
        self._unknown: dict[str, DistAgentError] = {}

    def search(self, index: Module, options: Mapping[str, Any]) -> Search:
        """Returns the search for the agents."""
        module, name = (self._call.cls, index) if isinstance(index, str) else (index, ALL)
        search = search_of(self.quota, module, name, options)
        self._call.check_module(search.names[1])
        return Search(search.names, search.options)

    def begin(self, keys: Iterable[str]) -> None:
        """Takes the keys of all agents. The commands could change an index, so none is sent before its end is read."""
        self._waiting = sorted(set(keys), reverse=True)

    def next_round(self) -> list[Request[Any]]:
        """Returns the next commands, or none at the end."""
        self._sent = [self._waiting.pop() for _ in range(min(MAX_COMMANDS, len(self._waiting)))]
        return [replace(self._request, path=f"{self._path(key)}/command") for key in self._sent]

    def after(self, results: list[Any]) -> None:
        """Records the results of a round."""
        unfinished: dict[str, DistAgentError] = {}
        for key, result in zip(self._sent, results, strict=True):
            if isinstance(result, UnknownOutcome):
                self._unknown[key] = result
            if isinstance(result, NotHappened | UnknownOutcome):
                unfinished[key] = self._unknown.get(key, result)
            elif isinstance(result, Refusal | ReplyLost) or not isinstance(result, DistAgentError):
                self._results[key] = result
            elif not (isinstance(result, NotFound) and result.code == "agent_not_found"):
                self._failures[key] = result
        if len(unfinished) == len(results):
            self._failures |= unfinished
            self._fail()
        self._waiting += reversed(unfinished)

    def results(self) -> dict[str, Any]:
        """Returns the result of the whole call."""
        if self._failures:
            self._fail()
        return self._results

    def _path(self, key: str) -> str:
        return requests.agent_path(self.quota, self._call.module, key)

    def _fail(self) -> None:
        key, error = next(iter(self._failures.items()))
        left = len(self._failures) + len(self._waiting)
        error.add_note(
            f"This is the error of the agent {key!r}. {len(self._results)} agents have a result, and {left} have none: "
            "to continue, correct the cause, and repeat the call with the same `key`."
        )
        raise error
