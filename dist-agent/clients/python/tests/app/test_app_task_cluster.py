"""Tests `task.cluster` on real nodes and in `TestAgents`, with the same program."""

import asyncio
import importlib.util
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from apps import TIMEOUT, node_program, run_app, wait_for

import dist_agent
from dist_agent.app import TestAgents

PROGRAM = """
import asyncio, json, os
from dist_agent import DistAgentError
from dist_agent.app import Agent, Failure, Refusal, Task, internal, query, serve

class Item(Agent, name="item", show_state=True):
    count: int = 0
    caller: str = ""

    def add(self, count: int) -> int:
        if count < 0: raise Refusal("negative")
        self.count, self.caller = self.count + count, self.cx.caller.name or ""
        return self.count
    @internal
    def reset(self) -> None: self.count = 0
    @query
    def read(self) -> int: return self.count

class Office(Agent, name="office"):
    results: dict[str, str] = {}

    def start(self, how: str) -> None: self.cx.run(work, how).then(self.done, how=how).or_else(self.failed, how=how)
    @internal
    def done(self, result: str, how: str) -> None: self.results[how] = result
    @internal
    def failed(self, why: Failure, how: str) -> None: self.results[how] = json.dumps(f"{why.refusal or why.text}")
    @query
    def read(self) -> dict[str, str]: return self.results

async def error_of(call) -> str:
    try:
        await call()
    except (DistAgentError, NotImplementedError) as error:
        return getattr(error, "code", "unsupported")
    return "none"

async def work(task: Task, how: str) -> str:
    cluster, quota = task.cluster, task.agent.id.quota
    item = cluster.agent(quota, Item, how)
    if how == "burst":
        many = [cluster.agent(quota, Item, f"i{number}") for number in range(300)]
        await asyncio.gather(*(one.call(Item.add, 1000 + number) for number, one in enumerate(many)))
        read = await asyncio.gather(*(one.call(Item.read) for one in many))
        rows = [row async for row in cluster.find(quota, Item, where=[("count", ">=", 1298)], fields=["caller"])]
        (group,) = await cluster.groups(quota, Item, where=[("count", ">=", 1000)], of=["count"])
        found = [sum(read), group.of["count"].sum, sorted((row.key, row.fields["caller"]) for row in rows)]
    elif how == "limits":
        async def keyspace(): cluster.keyspace("k")
        found = [await error_of(call) for call in (
            lambda: cluster.agent("other", Item, "a").call(Item.add, 1),
            lambda: cluster.count("other", Item),
            lambda: cluster.put_quota(quota, limit=1),
            lambda: item.call(Item.reset),
            lambda: item.until("read", bool),
            keyspace,
        )]
    elif how == "refusal":
        await item.call(Item.add, -1)
    elif how == "retry":
        found = await item.with_options(key=f"{task.id}:add").call(Item.add, 1)
        if not os.path.exists("tried"):
            open("tried", "w").close()
            raise ValueError("once")
    elif how == "give up":
        await item.call(Item.add, 7)
        for _ in range(40):
            waiting = asyncio.create_task(cluster.agent(quota, Office, "o").call(Office.read))
            await asyncio.sleep(0)
            waiting.cancel()
        found = [await item.call(Item.read), how in await task.agent.call(Office.read)]
    return json.dumps(found)

serve(Item, Office, work)
"""

EXPECTED = {
    "burst": [344_850, 344_850, [["i298", "task:work"], ["i299", "task:work"]]],
    "limits": ["forbidden", "forbidden", "forbidden", "forbidden", "unsupported", "unsupported"],
    "refusal": "negative",
    "retry": 1,
    "give up": [7, False],
}

TOKEN = "0123456789abcdef"


@pytest.fixture(scope="module", params=["open", "with tokens"])
def client(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dist_agent.Client]:
    tokens = tmp_path_factory.mktemp("tokens") / "tokens.toml"
    tokens.write_text(f'[[client]]\nname = "test"\ntoken = "{TOKEN}"\nrole = "admin"\n')
    tokens.chmod(0o600)
    with (
        run_app(PROGRAM, flags=[] if request.param == "open" else ["--tokens", str(tokens)]) as cluster,
        dist_agent.Client(cluster.urls, token=TOKEN, timeout=TIMEOUT) as client,
    ):
        for quota in ("acme", "other"):
            client.put_quota(quota, limit=None)
        yield client


@pytest.mark.parametrize("how", EXPECTED)
def test_a_task_reaches_the_agents_of_its_own_tenant(client: dist_agent.Client, how: str) -> None:
    office = client.agent("acme", "office", "o")
    office.command({"start": {"how": how}})
    assert json.loads(wait_for(lambda: office.query("read").get(how))) == EXPECTED[how]


@pytest.mark.parametrize("how", EXPECTED)
def test_a_test_runs_the_same_task(how: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "offices.py").write_text(PROGRAM)
    spec = importlib.util.spec_from_file_location("offices", tmp_path / "offices.py")
    assert spec is not None
    assert spec.loader is not None
    app: Any = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "offices", app)
    spec.loader.exec_module(app)
    with TestAgents(app.Item, app.Office, program=node_program()) as agents:
        office = agents.get(app.Office, "acme", "o")
        office.start(how)
        task = agents.take_task(app.work)
        if how == "retry":
            with pytest.raises(ValueError, match="once"):
                asyncio.run(task.run())
        asyncio.run(task.run())
        assert json.loads(office.read()[how]) == EXPECTED[how]
