"""Tests `forget`, and the list of recent failures that it clears, on real nodes."""

import json
from collections.abc import Iterator
from typing import Any

import pytest
from apps import Cluster, run_app, wait_for

from dist_agent import START, DistAgentError

PROGRAM = """
from dist_agent.app import Agent, List, Refusal, Task, internal, query, serve

async def lookup(task: Task, name: str) -> None: raise ValueError(name)

class Ticket(Agent, name="ticket", tells=str, show_state=True):
    comments: List[str]

    def comment(self, text: str) -> str:
        self.comments.push(text)
        self.cx.tell(text)
        return text
    def redact(self, text: str) -> str:
        self.comments.clear()
        self.cx.tell("redacted")
        self.cx.forget()
        if not text: raise Refusal("empty")
        return text
    @internal
    def fire(self, method: str, text: str) -> str | None: return getattr(self, method)(text)
    def redact_later(self, text: str) -> None: self.cx.timer("redact").after(seconds=0).fire("redact", text)
    def crash(self, name: str) -> None: {}[name]
    def crash_later(self, name: str) -> None: self.cx.timer("crash").after(seconds=0).fire("crash", name)
    def tell_later(self, text: str) -> None:
        self.cx.timer("a").after(seconds=0).fire("comment", text)
        self.cx.timer("b").after(seconds=0).fire("redact", "gone")
    def look(self, name: str) -> None: self.cx.run(lookup, name)
    def refuse(self) -> None: raise Refusal("no")
    @query
    def ratio(self) -> float: return 1 / 0

serve(Ticket, lookup)
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with run_app(PROGRAM, nodes=3) as cluster:
        cluster.ctl("history", "keep", "ticket", "1d")
        yield cluster


def failures(cluster: Cluster, key: str = "") -> list[Any]:
    answer = json.loads(
        cluster.ctl("--output", "json", "failures", *(["default", "ticket", key] if key else [])).stdout
    )
    assert answer["missing"] == []
    return list(answer["failures"])


def crash(cluster: Cluster, key: str, name: str) -> None:
    with pytest.raises(DistAgentError, match="KeyError"):
        cluster.agent("ticket", key).command({"crash": {"name": name}})


def test_each_kind_of_failure_is_listed_by_cause_with_its_traceback(cluster: Cluster) -> None:
    for number in range(12):
        crash(cluster, f"many{number}", f"name \x1b[2J{number}")
    agent = cluster.agent("ticket", "all")
    agent.command({"crash_later": {"name": "timer"}})
    agent.command({"look": {"name": "task"}})
    assert cluster.nodes[1].query("ticket", "all", "ratio").status == 500
    assert cluster.nodes[1].command("ticket", "all", "refuse").status == 409
    own = wait_for(lambda: found if len(found := failures(cluster, "all")) == 3 else None)
    assert {(group["kind"], group["method"]) for group in own} == {
        ("timer", "ticket.fire"),
        ("query", "ticket.ratio"),
        ("task", "lookup"),
    }
    assert all('app.py", line' in group["traceback"] and group["agents"] == ["default/ticket/all"] for group in own)
    [many] = [group for group in failures(cluster) if group["kind"] == "command"]
    assert (many["count"], len(many["agents"]), many["agents"][0]) == (12, 10, "default/ticket/many11")
    assert [group["count"] for group in failures(cluster, "many0")] == [1]
    text = cluster.ctl("failures").stdout
    assert "command ticket.crash: 12 times" in text
    assert "return 1 / 0" in text
    assert "\x1b" not in text


@pytest.mark.parametrize("way", ["erase", "forget", "redact"])
def test_erasing_or_forgetting_removes_an_agents_failures(cluster: Cluster, way: str) -> None:
    cluster.agent("ticket", way).command({"comment": {"text": "hello"}})
    crash(cluster, way, "X123")
    assert "X123" in str(failures(cluster))
    if way == "redact":
        cluster.agent("ticket", way).command({"redact": {"text": "gone"}})
    else:
        cluster.ctl(way, "default", "ticket", way)
    wait_for(lambda: "X123" not in str(failures(cluster)) or None)


@pytest.mark.parametrize("method", ["redact", "redact_later"])
def test_a_redacted_text_leaves_the_history_the_messages_the_replies_and_the_files(
    cluster: Cluster, method: str
) -> None:
    key, secret = f"by-{method}", f"passport-{method}-X123"
    agent = cluster.agent("ticket", key)
    comment = {"comment": {"text": secret * 100}}
    agent.command(comment, key="first")
    before = json.loads(history(cluster, key))["time"]
    for serial in range(1, 20):
        agent.command({"comment": {"text": secret}}, key=f"_web:{serial}")
    with pytest.raises(DistAgentError, match="empty"):
        agent.command({"redact": {"text": ""}})
    assert secret in history(cluster, key)
    agent.command({method: {"text": secret}})
    wait_for(lambda: secret not in history(cluster, key) or None)
    assert json.loads(history(cluster, key))["cause"] == "forget"
    with pytest.raises(DistAgentError, match="already_done"):
        agent.command(comment, key="first")
    agent.command({"comment": {"text": "later"}})
    with agent.listen(after=START) as listener:
        heard = [str(message) for _, message in zip(range(3), listener, strict=False)]
    assert ["redacted" in heard[1], "later" in heard[2], secret in str(heard)] == [True, True, False]
    refused = cluster.ctl("rewind", "default", "ticket", key, "--to", before, "--yes", check=False)
    assert "outside the history" in refused.stdout + refused.stderr
    cluster.ctl("purge")
    files = [path for path in cluster.folder.rglob("*") if path.is_file() and path.suffix != ".log"]
    assert [path for path in files if secret.encode() in path.read_bytes()] == []


def test_a_command_that_was_overtaken_still_runs_and_a_long_history_is_never_read_as_empty(cluster: Cluster) -> None:
    agent, comment = cluster.agent("ticket", "busy"), {"comment": {"text": "numbered-X123"}}
    cluster.client.commands("default", [("ticket", "busy", comment)] * 600)
    for serial in (*range(1, 30), *range(31, 60)):
        agent.command(comment, key=f"_web:{serial}")
    cluster.ctl("forget", "default", "ticket", "busy")
    [change] = cluster.nodes[0].request("GET", "/v1/agents/default/ticket/busy/history").json()["changes"]
    assert (change["cause"], change["caller"] is None) == ("forget", False)
    for serial in (1, 29, 31, 59):
        with pytest.raises(DistAgentError, match="already_done"):
            agent.command(comment, key=f"_web:{serial}")
    assert agent.command({"comment": {"text": "late"}}, key="_web:30") == "late"


def test_a_timer_forgets_the_messages_of_earlier_timers_in_its_tick(cluster: Cluster) -> None:
    agent = cluster.agent("ticket", "tick")
    agent.command({"tell_later": {"text": "X123"}})
    wait_for(lambda: '"forget"' in history(cluster, "tick") or None)
    agent.command({"comment": {"text": "later"}})
    with agent.listen(after=START) as listener:
        assert "X123" not in str([message for _, message in zip(range(2), listener, strict=False)])


def history(cluster: Cluster, key: str) -> str:
    return cluster.ctl("--output", "json", "history", "show", "default", "ticket", key).stdout
