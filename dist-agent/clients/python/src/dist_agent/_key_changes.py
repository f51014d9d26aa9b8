"""Builds the request that watches the keys with a prefix, and parses its events."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from ._encoding import from_json
from ._requests import _EVENTS, Events, Request, _no_stream, page


@dataclass(frozen=True)
class KeyChange:
    """One event of a watch of keys."""

    kind: Literal["put", "removed", "ready"]
    """`put` means that the key exists, or has a new value. `removed` means that the key was deleted, or has expired.
    `ready` comes once, after the keys that existed when the watch began."""
    key: str = ""
    """The key; empty for `ready`."""
    etag: str | None = None
    """The ETag of the key's value, for `put`."""


def watch_keys(path: str, prefix: str) -> Request[None]:
    """Builds the request that watches keys. `KeyChanges` parses the resulting event stream."""
    return Request("GET", f"{page(path, prefix, None).path}&watch=true", _no_stream, headers=_EVENTS)


class KeyChanges(Events[KeyChange]):
    """Parses the events of a watch of keys. Each stream begins with all keys, so after a reconnect the parser returns
    only the differences."""

    def __init__(self) -> None:
        self._etags: dict[str, str] = {}
        self._was_ready = False
        super().__init__()

    def connect(self) -> None:
        """Resets the parser for a new stream. A known key counts as removed unless it is sent again before `ready`."""
        super().connect()
        self._unconfirmed = set(self._etags)

    def _items(self, kind: str, _event_id: str, data: bytes, /) -> list[KeyChange]:
        if kind == "put":
            event = from_json(data)
            key, etag = event["key"], event["etag"]
            self._unconfirmed.discard(key)
            before, self._etags[key] = self._etags.get(key), etag
            return [] if before == etag else [KeyChange("put", key, etag)]
        if kind == "removed":
            return [self._remove(from_json(data)["key"])]
        if kind == "ready":
            removed = [self._remove(key) for key in sorted(self._unconfirmed)]
            was_ready, self._was_ready = self._was_ready, True
            return removed if was_ready else [*removed, KeyChange("ready")]
        # Skip the kinds of events that newer nodes may add.
        return []

    def _remove(self, key: str) -> KeyChange:
        self._etags.pop(key, None)
        self._unconfirmed.discard(key)
        return KeyChange("removed", key)
