"""Checks that a class has all the features of a Rust agent, on a node that runs both."""

import re
from collections.abc import Iterator
from typing import Any

import pytest
from apps import AppNode, Cluster, run_app, wait_for

from dist_agent import Message

PROGRAM = """
from typing import Any

from dist_agent.app import Agent, Failure, List, Map, Refusal, constructor, index, internal, query, serve

class Stock(Agent, name="stock", tells=int, show_state=True):
    left: int
    sales: List[int]

    @constructor
    def open(self, count: int) -> None:
        self.left = count

    def take(self, count: int, note: Any = None) -> dict[str, int]:
        self.left -= count
        self.sales.push(count)
        self.cx.tell(count)
        # This read sends the writes to the node, which must discard them after a refusal.
        self.sales.newest(5)
        if self.left < 0:
            raise Refusal("sold_out")
        return {"left": self.left}

    def expire_soon(self) -> list[str]:
        self.cx.timer("cancelled").after(milliseconds=1).vanish()
        self.cx.timer("cancelled").cancel()
        self.cx.timer("expiry").after(milliseconds=2).expire()
        return list(self.cx.timers())

    def erase(self) -> None:
        self.cx.erase()

    @internal
    def vanish(self) -> None:
        self.cx.erase()

    @internal
    def expire(self) -> None:
        self.left = 0

    @query
    def show(self) -> tuple[int, list[int]]:
        return self.left, list(self.sales)

    @index
    def by_left(self) -> tuple[float, int]:
        return self.left, len(self.sales)

class Buyer(Agent, name="buyer"):
    results: List[Any]
    marks: Map[tuple[int, str], int]

    def send(self, module: str, key: str, command: Any) -> None:
        self.cx.send(module, key, command).then(self.replied).or_else(self.failed)

    @internal
    def replied(self, reply: Any) -> None:
        self.results.push(reply)

    @internal
    def failed(self, why: Failure) -> None:
        self.results.push([why.kind, why.refusal])

    def mark(self, keys: list[tuple[int, str]]) -> list[tuple[int, str]]:
        self.marks.update({key: 1 for key in keys})
        return list(self.marks)

    def fill(self, count: int) -> None:
        self.results.extend(range(count))

    @query
    def events(self) -> list[Any]:
        return list(self.results)

serve(Stock, Buyer)
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with run_app(PROGRAM, executable="mixed") as cluster:
        cluster.ctl("history", "keep", "stock", "1d")
        yield cluster


@pytest.fixture
def node(cluster: Cluster) -> AppNode:
    return cluster.nodes[0]


def opened(cluster: Cluster, key: str, count: int) -> Any:
    stock = cluster.agent("stock", key)
    stock.command({"open": {"count": count}})
    return stock


def next_event(cluster: Cluster, module: str, key: str, command: Any) -> Any:
    agent = cluster.agent(module, key)
    agent.command(command)
    [event] = wait_for(lambda: agent.query("events"), "the result of the call")
    return event


def test_the_node_checks_names_constructors_and_callers(cluster: Cluster, node: AppNode) -> None:
    assert node.command("stock", "checked", {"take": {"count": 1}}).status == 404
    stock = opened(cluster, "checked", 5)
    assert node.command("stock", "checked", {"open": {"count": 1}}).json()["error"] == "already_exists"
    forbidden = node.command("stock", "checked", "expire")
    assert forbidden.status == 403
    assert "call it from an agent" in forbidden.text
    arguments = [{"count": "many"}, {"count": 1, "size": 2}, {"count": 1, "$reason": "note"}]
    for invalid in ["steal", "show", {"$stream": {}}, *({"take": each} for each in arguments)]:
        assert node.command("stock", "checked", invalid).status == 400, invalid
    assert node.query("stock", "checked", {"take": {"count": 1}}).status == 400
    assert stock.query("show") == [5, []]


def test_a_refusal_leaves_no_state_rows_or_messages(cluster: Cluster, node: AppNode) -> None:
    stock = opened(cluster, "refusing", 5)
    with stock.listen() as listener:
        refused = node.command("stock", "refusing", {"take": {"count": 9}})
        assert (refused.status, refused.json()["refusal"]) == (409, "sold_out")
        stock.command({"take": {"count": 2}})
        message = next(iter(listener))
    assert isinstance(message, Message)
    assert (message.value, stock.query("show")) == (2, [3, [2]])


def test_a_retry_may_order_its_members_differently(cluster: Cluster, node: AppNode) -> None:
    opened(cluster, "retried", 5)

    def take(arguments: object) -> Any:
        path = "/v1/agents/default/stock/retried/command"
        return node.request("POST", path, {"take": arguments}, {"Idempotency-Key": "one"}).json()

    assert take({"count": 1, "note": {"a": 1, "b": 2}})["reply"] == {"left": 4}
    assert take({"note": {"b": 2, "a": 1}, "count": 1})["reply"] == {"left": 4}
    assert take({"count": 2})["error"] == "idempotency_conflict"


def test_keys_sort_as_in_python(cluster: Cluster) -> None:
    keys: list[Any] = [[2**70 + 1, ""], [10, "a"], [2**70, "z"], [-3, "ü"], [9, "a\t"], [9, "a"]]
    assert cluster.agent("buyer", "sorting").command({"mark": {"keys": keys}}) == sorted(keys)


def test_one_call_reads_at_most_ten_thousand_rows(cluster: Cluster, node: AppNode) -> None:
    buyer = cluster.agent("buyer", "reading")
    buyer.command({"fill": {"count": 10_000}})
    assert buyer.query("events") == list(range(10_000))
    buyer.command({"fill": {"count": 1}})
    assert "may read only 10000 rows" in node.query("buyer", "reading", "events").text


def test_a_timer_runs_an_internal_method(cluster: Cluster) -> None:
    stock = opened(cluster, "expiring", 5)
    assert stock.command("expire_soon") == ["expiry"]
    wait_for(lambda: stock.query("show") == [0, []], "the timer")


def test_an_index_sees_the_new_state_and_rows(cluster: Cluster, node: AppNode) -> None:
    opened(cluster, "indexed", 778).command({"take": {"count": 1}})
    path = "/v1/find/default/stock/by_left"
    found = wait_for(lambda: node.request("POST", path, {"prefix": [777]}).json().get("agents"), "the index")
    assert [(row["key"], row["value"]) for row in found] == [("indexed", [777, 1])]


def test_python_calls_both_languages_and_budgets(cluster: Cluster, node: AppNode) -> None:
    opened(cluster, "tea", 5)
    seat = {"take": {"units": {"seats": 1}, "limits": {"seats": {"units": 5}}}}
    calls: list[tuple[str, str, object, object]] = [
        ("stock", "tea", {"take": {"count": 2}}, {"left": 3}),
        ("stock", "tea", {"take": {"count": 9}}, ["refused", "sold_out"]),
        ("stock", "tea", {"open": {"count": 9}}, ["already_exists", None]),
        ("stock", "missing", {"take": {"count": 1}}, ["not_found", None]),
        ("till", "one", {"charge": {"cents": 30}}, {"left": 70}),
        ("till", "one", {"charge": {"cents": 300}}, ["refused", "too_much"]),
        ("budget", "one", seat, cluster.agent("budget", "twin").command(seat)),
    ]
    for number, (module, key, command, expected) in enumerate(calls):
        send = {"send": {"module": module, "key": key, "command": command}}
        assert next_event(cluster, "buyer", f"caller-{number}", send) == expected
    for module in ["stock", "till", "unknown"]:
        failed = node.command("buyer", "misspelling", {"send": {"module": module, "key": "one", "command": "steal"}})
        assert f"its call to default/{module}/one is invalid" in failed.text


def test_rust_gets_typed_replies_and_reasons_from_python(cluster: Cluster) -> None:
    opened(cluster, "rice", 5)
    for item, count, expected in [("rice", 2, "3 left"), ("rice", 9, "Refused(SoldOut)"), ("missing", 1, "NotFound")]:
        assert next_event(cluster, "till", f"{item}-{count}", {"order": {"item": item, "count": count}}) == expected


def test_a_misspelled_call_from_rust_fails_its_sender(node: AppNode) -> None:
    assert "its call to default/stock/tea is invalid" in node.command("till", "misspelling", "misspell").text
    assert node.query("till", "misspelling", "events").status == 404


def test_an_agent_is_rewound_erased_and_restored(cluster: Cluster, node: AppNode) -> None:
    def history() -> str:
        return cluster.ctl("history", "show", "default", "stock", "kept", check=False).stdout

    stock = opened(cluster, "kept", 9)
    stock.command({"take": {"count": 1}})
    shown = history()
    assert '{"take":{"count":1}}' in shown
    assert "state.left: 9 -> 8" in shown
    cluster.ctl("backup", "all.bak")

    stock.command({"take": {"count": 2}})
    cluster.ctl("rewind", "default", "stock", "kept", "--to", re.findall(r"(\S+Z)  command", shown)[0], "--yes")
    assert stock.query("show") == [8, [1]]

    stock.command("erase")
    assert node.query("stock", "kept", "show").status == 404
    assert "take" not in history()

    cluster.ctl("restore", "all.bak", "--only", "default/stock/kept")
    assert stock.query("show") == [8, [1]]
