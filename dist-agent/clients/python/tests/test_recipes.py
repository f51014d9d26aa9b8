"""Runs the recipes of the manual's page on budgets on a real node. RECIPE_USERS sets the number of users who come and
go, and RECIPE_USERS_AT_A_TIME how many of them are there together."""

from __future__ import annotations

import itertools
import json
import os
import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from nodes import Node, free_port, open_sinks
from servers import Servers
from test_loops import until
from test_nodes import MANUAL, PROGRAM, TIMEOUT

from dist_agent import Client, LimitReached

USERS = int(os.environ.get("RECIPE_USERS", "40"))
AT_A_TIME = int(os.environ.get("RECIPE_USERS_AT_A_TIME", "20"))
DAY_MS = 86_400_000

pytestmark = pytest.mark.skipif(not PROGRAM, reason="DIST_AGENT_PROGRAM is not set")


@pytest.fixture(scope="module")
def recipes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SimpleNamespace]:
    """Yields the functions of the recipes, their `cluster`, and the requests to the sink as `mails`. The prompt for the
    model is its cost in tokens."""
    folder = tmp_path_factory.mktemp("recipes")
    with Servers([{"no_content": {}}] * 10, [1, 2]) as sink:
        flags = ["--name", "n1", "--memory", "--listen", f"127.0.0.1:{free_port()}", "--dev-tls", str(folder / "tls")]
        flags.append(open_sinks(folder, "mail"))
        node = Node(PROGRAM, [*flags, "--sink", f"mail={sink.addresses[0]}/"], free_port(), folder / "n1.log", None)
        node.start()
        try:
            node.ask_until({200}, "GET", "/readyz")
            with Client(node.address, timeout=TIMEOUT) as cluster:
                names = SimpleNamespace(cluster=cluster, mails=sink.asked, call_the_model=lambda cost: ("hi", cost))
                names.stream_the_model = lambda cost: (("hi", count + 1) for count in range(cost))
                page = (MANUAL / "build/budgets.md").read_text()
                exec("\n".join(re.findall(r"```python\n(.*?)```", page, re.DOTALL)), vars(names))
                yield names
        finally:
            node.kill()


def test_the_gateway_limits_each_team(recipes: SimpleNamespace) -> None:
    assert recipes.complete("gateway", "red", "ann", 999_000) == (200, "hi")
    status, text = recipes.complete("gateway", "red", "bob", 1)
    # A midnight in UTC between the two calls resets the team's limit.
    assert (status, text.split()[0]) == (429, "team/red/tokens") or time.time() % 86_400 < TIMEOUT
    assert recipes.complete("gateway", "blue", "bob", 1) == (200, "hi")


def test_a_stopped_stream_is_charged(recipes: SimpleNamespace) -> None:
    budget = recipes.cluster.budget("default", "streams")
    budget.set({"tokens": {"units": 10_000}})
    for read, left in ((9, 9_991), (11, 9_981)):
        words = recipes.stream("streams", "red", "ann", 10)
        list(itertools.islice(words, read))
        words.close()
        assert budget.usage()["tokens"]["left"] == left


def test_purchases_outlast_plans_and_the_cut_off_is_noticed(recipes: SimpleNamespace) -> None:
    recipes.sign_up("shop")
    with pytest.raises(LimitReached):
        recipes.export_report("shop", 0)
    for _ in range(2):
        recipes.paid("shop", "p1", 12)
        assert recipes.export_report("shop", 1) == 7

    anchor = int(time.time() * 1000) + 3 * DAY_MS
    recipes.choose_plan("shop", 100, anchor)
    assert recipes.export_report("shop", 2) == 102
    recipes.choose_plan("shop", 1, anchor)
    usage = recipes.cluster.budget("default", "shop").usage()["credits"]
    assert (usage["left"], usage["waived"], usage["resets_at_ms"]) == (7, 4, anchor)
    assert recipes.export_report("shop", 3) == 2
    with pytest.raises(LimitReached):
        recipes.export_report("shop", 4)
    notice = {"budget": "shop", "limit": "credits", "percent": 100, "used": 10, "units": 12, "resets_at_ms": anchor}
    until(lambda: notice | {"refused": True} in [json.loads(mail.body) for mail in recipes.mails])

    recipes.cancel_plan("shop", anchor)
    recipes.paid("shop", "p2", 10)
    assert recipes.export_report("shop", 5) == 7


def test_seats_are_limited(recipes: SimpleNamespace) -> None:
    for user in "abcdea":
        recipes.log_in_or_heartbeat("office", user)
    with pytest.raises(LimitReached):
        recipes.log_in_or_heartbeat("office", "f")
    recipes.log_out("office", "a")
    recipes.log_in_or_heartbeat("office", "f")


def test_users_come_and_go(recipes: SimpleNamespace) -> None:
    def come(user: int) -> None:
        recipes.log_in_or_heartbeat(f"company/{user // 5}", str(user))
        recipes.choose_plan(f"customer/{user}", 1000, int(time.time() * 1000) - DAY_MS)
        assert recipes.complete("crowd", user % 20, user, 100) == (200, "hi")

    def go(user: int) -> None:
        assert recipes.export_report(f"customer/{user}", 1) == 995
        recipes.delete_account(f"customer/{user}")

    # This limit never resets, so the sum is also right if a month ends during the test.
    budget = recipes.cluster.budget("default", "crowd")
    budget.set({"tokens": {"units": 10**12}})
    with ThreadPoolExecutor(8) as callers:
        for first in range(0, USERS, AT_A_TIME):
            for step in (come, go):
                list(callers.map(step, range(first, min(first + AT_A_TIME, USERS))))
    usage = budget.usage()
    assert (len(usage), usage["tokens"]["used"], usage["tokens"]["held"]) == (21, USERS * 100, 0)
