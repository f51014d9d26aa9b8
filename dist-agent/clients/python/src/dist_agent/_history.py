"""Builds the request for a page of an agent's history, and parses its response."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any
from urllib.parse import urlencode

from ._core import Answer
from ._encoding import from_json
from ._requests import Request, then


@dataclass(frozen=True)
class SentEffect:
    """An effect that a change has sent to an agent or a sink."""

    target: str
    content: Any


@dataclass(frozen=True)
class TimerChange:
    """When a timer was due before and after a change. `None` means that the timer was not set."""

    name: str
    before: datetime | None
    after: datetime | None


@dataclass(frozen=True)
class CollectionChange:
    """The number of rows in a collection before and after a change."""

    name: str
    before: int
    after: int


@dataclass(frozen=True)
class RowChange:
    """The value of a row before and after a change. A row that did not exist has the value `None`."""

    collection: str
    key: Any
    before: Any
    after: Any


@dataclass(frozen=True)
class Change:
    """One change in an agent's history. A value that does not exist, or that the node does not show, is `None`."""

    id: int
    """Later changes have higher ids."""
    time: datetime
    cause: str
    """`command`, `timer`, `expiry`, `end`, `restore` or `rewind`. Newer nodes may add causes."""
    to: datetime | None
    """The time to which a rewind has returned the agent."""
    caller: str | None
    method: str | None
    """The command's name. The node shows it even if the module hides its values."""
    command: Any
    reply: Any
    existed: bool
    """Whether the agent existed before the change."""
    exists: bool
    """Whether the agent existed after the change."""
    before: Any
    """The state before the change."""
    after: Any
    """The state after the change."""
    effects: list[SentEffect]
    timers: list[TimerChange]
    collections: list[CollectionChange]
    rows: list[RowChange]
    """The first rows that the change has written or deleted."""
    more_rows: int
    """The number of further such rows."""
    missing: list[str]
    """Sentences that say which values are not shown, and why."""
    together: Sequence[str] = ()
    """Up to 16 agents that have changed in the same transaction, each as `QUOTA/MODULE/KEY`."""


@dataclass(frozen=True)
class HistoryPage:
    """A part of an agent's history."""

    changes: list[Change]
    """The changes, the newest first."""
    next: str | None
    """If older changes may follow, pass this as `cursor` to get them."""
    earliest: datetime | None
    """The earliest time to which the agent can be rewound. `None` if the module's history is switched off."""


def history_page(path: str, cursor: str | None, limit: int | None) -> Request[HistoryPage]:
    """Builds the request for one page of an agent's history."""
    asked = urlencode({name: value for name, value in [("cursor", cursor), ("limit", limit)] if value is not None})
    return Request("GET", f"{path}/history{asked and '?'}{asked}", _page)


def changes(path: str, cursor: str | None) -> Request[tuple[list[Change], str | None]]:
    """Like `history_page`, but the result has only the changes and the next cursor."""
    return then(history_page(path, cursor, None), lambda page: (page.changes, page.next))


def _page(answer: Answer) -> HistoryPage:
    found = from_json(answer.body)
    return HistoryPage([_change(one) for one in found["changes"]], found.get("next"), _time(found.get("earliest")))


def _change(found: dict[str, Any]) -> Change:
    return Change(
        id=found["id"],
        time=datetime.fromisoformat(found["time"]),
        cause=found["cause"],
        to=_time(found.get("to")),
        caller=found.get("caller"),
        together=found.get("together", []),
        method=found.get("method"),
        command=found.get("command"),
        reply=found.get("reply"),
        existed=found["existed"],
        exists=found["exists"],
        before=found.get("before"),
        after=found.get("after"),
        effects=[SentEffect(one["target"], one.get("content")) for one in found["effects"]],
        timers=[TimerChange(one["name"], _time(one.get("before")), _time(one.get("after"))) for one in found["timers"]],
        collections=[CollectionChange(one["name"], one["before"], one["after"]) for one in found["collections"]],
        rows=[
            RowChange(one["collection"], one.get("key"), one.get("before"), one.get("after")) for one in found["rows"]
        ],
        more_rows=found["more_rows"],
        missing=found["missing"],
    )


def _time(text: str | None) -> datetime | None:
    return None if text is None else datetime.fromisoformat(text)
