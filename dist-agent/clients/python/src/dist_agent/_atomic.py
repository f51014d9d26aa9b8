"""Builds the request of an atomic batch. Like `_requests`, this module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from . import _requests as requests
from ._batch import Command
from ._classes import name_of
from ._encoding import to_json


class Query(NamedTuple):
    """One query for `atomically`."""

    module: str | type
    key: str
    """The key of the agent."""
    query: Any = None


Item = Command | Query | tuple[str | type, str, Any] | Mapping[str, Any]
"""A mapping has the fields of an item over HTTP, which include `if_exists`."""


def request_of(quota: str, items: Iterable[Item], key: str | None, keep: float | None) -> requests.Request[list[Any]]:
    """Returns the request that runs the items as one transaction."""
    commands = [_item(quota, item) for item in items]
    changes = key is not None or any("command" in item for item in commands)
    body = to_json({"atomic": True, "commands": commands})
    return requests.atomically(requests.quota_path(quota), body, changes, key, keep)


def _item(quota: str, item: Item) -> dict[str, Any]:
    if isinstance(item, Mapping):
        return {**item, "module": name_of(item["module"])} if "module" in item else dict(item)
    module, key, message, *options = item
    if any(options):
        raise ValueError("an atomic batch has one idempotency key: pass `key` to `atomically`, and none to a `Command`")
    # This refuses an invalid name before anything is sent.
    requests.agent_path(quota, name_of(module), key)
    return {"module": name_of(module), "key": key, "query" if isinstance(item, Query) else "command": message}
