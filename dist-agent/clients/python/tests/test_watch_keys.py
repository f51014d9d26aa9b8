"""Tests how a watch of keys reconnects. Fake nodes break their streams at chosen points."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest
from both import BOTH, connected

from dist_agent import KeyChange, Refused

pytestmark = BOTH


def stream(*events: str) -> dict[str, str]:
    """Returns a stream that ends after these events. Each event is its name, key and ETag, with spaces between."""
    text = ""
    for name, *values in map(str.split, events):
        text += f"event: {name}\ndata: {json.dumps(dict(zip(['key', 'etag'], values, strict=False)))}\n\n"
    return {"stream": text}


async def test_only_the_differences_are_reported_after_a_break(kind: Any) -> None:
    answers = [
        stream("put a 1", "put b 1", "put c 1", "put d 1", "ready", "removed d", "unknown"),
        stream("put a 1"),
        stream("put a 1", "put b 2", "ready", "put c 1"),
        [413, "too_large"],
    ]
    async with connected(kind, answers) as (client, _):
        changes = client.keyspace("orders").watch("o-")

        async def take() -> Any:
            return next(changes) if isinstance(changes, Iterator) else await anext(changes)

        assert [await take() for _ in range(9)] == [
            *(KeyChange("put", key, "1") for key in "abcd"),
            KeyChange("ready"),
            KeyChange("removed", "d"),
            KeyChange("put", "b", "2"),
            KeyChange("removed", "c"),
            KeyChange("put", "c", "1"),
        ]
        with pytest.raises(Refused, match="too_large"):
            await take()
