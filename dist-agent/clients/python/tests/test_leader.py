"""Tests the search for the leader's node."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import pytest
from both import done, entered
from servers import Servers

from dist_agent import AsyncClient, Client
from dist_agent._batch import answers_of
from dist_agent._core import Answer, FirstNodes
from dist_agent._leader import HINTS_BEFORE_TRIAL, LeaderSearch

SEARCHES = json.loads((Path(__file__).parents[2] / "cases.json").read_text())["leader_searches"]


@pytest.mark.parametrize("name", SEARCHES)
def test_every_search_holds(name: str) -> None:
    search = LeaderSearch(3)
    for step in SEARCHES[name]:
        now, count, node, result, trial = step
        for _ in range(count):
            if result is False:
                search.failed(node, now)
            else:
                search.succeeded(node, result, now)
        assert search.trial(now) == trial, step


def test_batches_start_a_trial_that_spares_calls_without_time_to_retry() -> None:
    first, batch = FirstNodes(3), Answer(200, b'{"results":[{"reply":1},{"reply":2}]}', leader="n2")
    for _ in range(HINTS_BEFORE_TRIAL):
        first.after(0, False, answers_of(batch, 2)[0], 0)
        first.after(0, True, Answer(200), 0)
    assert [first.trial(8, 0), first.trial(7, 0)] == [1, None]


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_a_client_stays_at_the_leader_until_it_fails(kind: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(random, "sample", lambda given, _: given)
    direct, forwarded = {"etag": '"1"'}, {"no_content": {"ETag": '"1"', "X-Leader": "n2"}}
    many = HINTS_BEFORE_TRIAL + 1
    answers = [*[forwarded] * HINTS_BEFORE_TRIAL, *[direct] * many, "break", *[forwarded] * many]
    with Servers(answers, []) as servers:
        async with entered(kind(servers.addresses)) as client:
            for _ in answers[1:]:
                await done(client.keyspace("orders").put("o-17", b"new"))
    assert [one.server for one in servers.asked] == [0] * HINTS_BEFORE_TRIAL + [1] * (many + 1) + [2] * many


@pytest.mark.parametrize("failure", ["break", [404, None]])
def test_a_failed_trial_falls_back_to_the_usual_node(failure: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(random, "sample", lambda given, _: given)
    forwarded = {"no_content": {"ETag": '"1"', "X-Leader": "n2"}}
    answers = [*[forwarded] * HINTS_BEFORE_TRIAL, failure, forwarded, forwarded]
    with Servers(answers, []) as servers, Client(servers.addresses) as client:
        for _ in answers[1:]:
            client.keyspace("orders").put("o-17", b"new")
    assert [one.server for one in servers.asked[HINTS_BEFORE_TRIAL:]] == [1, 0, 0]
