"""Runs the cases in `cases.json` with `Client` and with `AsyncClient`."""

from __future__ import annotations

import itertools
import json
import random
from dataclasses import asdict, astuple
from pathlib import Path
from typing import Any

import anyio
import pytest
from servers import Servers

from dist_agent import AsyncClient, Client, DistAgentError, Message, Missed

CASES = json.loads((Path(__file__).parents[2] / "cases.json").read_text())["cases"]
WRITES = ("command", "put", "send_dead_letters", "drop_dead_letters")


def row(item: Message | Missed) -> list[Any]:
    return [item.position] if isinstance(item, Missed) else [item.position, item.value]


def call(client: Client, do: str, arguments: list[Any]) -> Any:
    agent, keyspace = client.agent("acme", "counter", "c1"), client.keyspace("orders")
    match do, arguments:
        case "command", [command, *key]:
            return agent.command(command, key=key[0] if key else None)
        case "number", [number]:
            return agent.command(float(number))
        case "query", [query]:
            return agent.query(query)
        case "watch", [query, count]:
            return [seen.answer for seen in itertools.islice(agent.watch(query), count)]
        case "listen", [after, count]:
            with agent.listen(after) as listener:
                return [listener.position, *map(row, itertools.islice(listener, count))]
        case "dead_letters", []:
            return [list(astuple(letter)) for letter in agent.dead_letters()]
        case "send_dead_letters", key:
            return asdict(agent.send_dead_letters(key=key[0] if key else None))
        case "drop_dead_letters", key:
            return agent.drop_dead_letters(key=key[0] if key else None)
        case "agents_with_dead_letters", [module]:
            return [list(astuple(one)) for one in client.agents_with_dead_letters("acme", module)]
        case "get", [key]:
            value, etag = keyspace.get(key)
            return [value.decode(), etag]
        case "put", [key, value, etag]:
            return keyspace.put(key, value.encode(), if_match=etag)
    raise ValueError(do)


async def call_async(client: AsyncClient, do: str, arguments: list[Any]) -> Any:
    agent, keyspace = client.agent("acme", "counter", "c1"), client.keyspace("orders")
    match do, arguments:
        case "command", [command, *key]:
            return await agent.command(command, key=key[0] if key else None)
        case "number", [number]:
            return await agent.command(float(number))
        case "query", [query]:
            return await agent.query(query)
        case "watch", [query, count]:
            found: list[Any] = []
            async for seen in agent.watch(query):
                found.append(seen.answer)
                if len(found) == count:
                    break
            return found
        case "listen", [after, count]:
            async with await agent.listen(after) as listener:
                return [listener.position, *[row(await anext(listener)) for _ in range(count)]]
        case "dead_letters", []:
            return [list(astuple(letter)) for letter in await agent.dead_letters()]
        case "send_dead_letters", key:
            return asdict(await agent.send_dead_letters(key=key[0] if key else None))
        case "drop_dead_letters", key:
            return await agent.drop_dead_letters(key=key[0] if key else None)
        case "agents_with_dead_letters", [module]:
            return [list(astuple(one)) async for one in client.agents_with_dead_letters("acme", module)]
        case "get", [key]:
            value, etag = await keyspace.get(key)
            return [value.decode(), etag]
        case "put", [key, value, etag]:
            return await keyspace.put(key, value.encode(), if_match=etag)
    raise ValueError(do)


def run(addresses: list[str], timeout: float, do: str, arguments: list[Any]) -> Any:
    with Client(addresses, timeout=timeout) as client:
        return call(client, do, arguments)


def run_async(addresses: list[str], timeout: float, do: str, arguments: list[Any]) -> Any:
    async def main() -> Any:
        async with AsyncClient(addresses, timeout=timeout) as client:
            return await call_async(client, do, arguments)

    return anyio.run(main)


@pytest.mark.parametrize("run", [run, run_async])
@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"])
def test_case(case: dict[str, Any], run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    # Disable the shuffling, so that the client tries the nodes in the given order.
    monkeypatch.setattr(random, "sample", lambda given, _: given)
    do, *arguments = case["call"]
    timeout_ms = case.get("timeout_ms", 5000)
    with Servers(case["answers"], case.get("down", [])) as servers:
        try:
            end = run(servers.addresses, timeout_ms / 1000, do, arguments)
        except DistAgentError as error:
            end = [type(error).__name__, error.code]
        except ValueError:
            end = ["mistake"]
        asked = servers.asked
    assert (end, [one.server for one in asked]) == (case["end"], case["asked"])
    if not asked:
        return
    assert not any("cookie" in one.headers for one in asked)
    assert "body" not in case or {one.body.decode() for one in asked} == {case["body"]}
    assert "targets" not in case or [one.target for one in asked] == case["targets"]
    keys = {one.headers.get("idempotency-key") for one in asked}
    assert len(keys) == 1, "all attempts must have the same idempotency key"
    assert (keys != {None}) == (do in WRITES)
    assert "key" not in case or keys == {case["key"]}
    has_own_key = "key" in case or (do == "command" and len(arguments) > 1)
    kept = None if keys == {None} or has_own_key else str(timeout_ms + 300_000)
    assert {one.headers.get("idempotency-keep-ms") for one in asked} == {kept}
    # A stream has no deadline after its first event, so its later attempts may exceed the call's timeout.
    assert do in ("watch", "listen") or all(0 < int(one.headers["x-timeout-ms"]) <= timeout_ms for one in asked)
    for before, after, pause_ms in zip(asked, asked[1:], case.get("pauses_ms", [])[1:], strict=False):
        assert (after.at - before.at) * 1000 >= pause_ms - 1
