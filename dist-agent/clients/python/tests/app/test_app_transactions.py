"""Runs the same transactions in `TestAgents` and on a node with four shards."""

import inspect
from collections.abc import Iterator

import pytest
from apps import node_program, run_app, wait_for

from dist_agent import Client, NotFound, Query, Refused
from dist_agent.app import Agent, List, Refusal, TestAgents, internal, query


class Wallet(Agent, name="wallet"):
    cents: int = 0
    receipts: List[int]

    def credit(self, cents: int) -> int:
        self.cents += cents
        return self.cents

    @internal
    def debit(self, cents: int) -> int:
        if cents > self.cents:
            raise Refusal({"left": self.cents})
        return self.credit(-cents)

    def collect(self, others: list[str], cents: int) -> int:
        for other in others:
            self.cx.call(Wallet.debit, other, cents).if_exists().atomic().then(self.paid)
        return self.credit(cents * len(others))

    def book(self, seats: int) -> None:
        self.credit(-seats)
        self.cx.send("budget", "hall", {"take": {"seats": seats}}).atomic()

    def try_to_collect(self, other: str) -> None:
        if self.cx.call(Wallet.debit, other, 1).atomic():
            self.credit(1)

    @internal
    def paid(self, left: int) -> None:
        self.receipts.push(left)

    @query
    def balance(self) -> int:
        return self.cents

    @query
    def left(self) -> list[int]:
        return sorted(self.receipts)


@pytest.fixture(params=["kit", "node"])
def client(request: pytest.FixtureRequest) -> Iterator[Client]:
    if request.param == "kit":
        with TestAgents(Wallet, program=node_program()) as agents:
            yield agents.sync_cluster
    else:
        imports = "from dist_agent.app import Agent, List, Refusal, internal, query, serve"
        program = f"{imports}\n{inspect.getsource(Wallet)}\nserve(Wallet)"
        with run_app(program) as cluster:
            cluster.client.put_keyspace("agents", {"min_shards": 4})
            wait_for(lambda: len(cluster.nodes[0].request("GET", "/v1/keyspaces/agents/shards").json()["shards"]) >= 4)
            yield cluster.client


def test_atomic_calls_and_batches_commit_together_or_not_at_all(client: Client) -> None:
    def balances() -> list[int]:
        return client.atomically("default", [Query(Wallet, key, "balance") for key in ("ann", "bob", "cy")])

    ann = client.agent("default", Wallet, "ann")
    deposits = [("wallet", key, {"credit": {"cents": 10}}) for key in ("bob", "cy", "bob")]
    assert [client.atomically("default", deposits, key="once") for _ in range(2)] == [[10, 10, 20]] * 2
    assert ann.call(Wallet.collect, ["bob", "cy", "bob"], 4) == 12
    wait_for(lambda: ann.call(Wallet.left) == [6, 12, 16], "the replies")

    with pytest.raises(Refused) as refused:
        ann.call(Wallet.collect, ["bob", "cy"], 7)
    assert (refused.value.agent, refused.value.refusal) == ("default/wallet/cy", {"left": 6})
    with pytest.raises(Refused) as refused:
        ann.call(Wallet.collect, ["bob", "eve"], 1)
    assert (refused.value.agent, refused.value.refusal) == ("default/wallet/eve", "not_found")
    with pytest.raises(NotFound) as missing:
        client.atomically("default", [*deposits, Query("wallet", "eve", "balance")])
    assert missing.value.agent == "default/wallet/eve"
    mistyped = {"module": Wallet, "key": "eve", "command": {"credit": {"cents": 1}}, "if_exists": True}
    with pytest.raises(NotFound):
        client.atomically("default", [*deposits, mistyped])
    with pytest.raises(Refused, match="forbidden"):
        client.atomically("default", [*deposits, ("wallet", "cy", {"debit": {"cents": 1}})])
    assert balances() == [12, 12, 6]

    client.budget("default", "hall").set({"seats": {"units": 3}})
    ann.call(Wallet.book, 2)
    with pytest.raises(Refused) as refused:
        ann.call(Wallet.book, 2)
    assert (refused.value.agent, balances()) == ("default/budget/hall", [10, 12, 6])


def test_the_kit_names_the_refusing_agent_and_rejects_a_call_as_a_condition() -> None:
    with TestAgents(Wallet, program=node_program()) as agents:
        ann = agents.get(Wallet, "acme", "ann")
        with pytest.raises(Refused) as refused:
            ann.collect(["eve"], 1)
        assert (refused.value.agent, refused.value.refusal) == ("acme/wallet/eve", "not_found")
        with pytest.raises(TypeError, match="has no result yet"):
            ann.try_to_collect("bob")
