"""Decimals and large integers keep all their digits in indexes, totals, routes and `ctl`."""

import json
import lzma
import os
from collections.abc import Iterator
from decimal import Decimal, FloatOperation, localcontext
from pathlib import Path
from typing import Any

import pytest
from apps import IS_FULL_SIZE, Cluster, node_program, run_app, wait_for

from dist_agent import DistAgentError
from dist_agent.app import Agent, TestAgents, index
from dist_agent.app._keys import KeyType

BIG = 25000000000000000001
RISING = [
    "-5.000000000000000001",
    "-5",
    "0.40",
    "4.999999999999999999",
    "5",
    "5.000000000000000001",
    "5.0000000000000000011",
    str(BIG),
]

PROGRAM = """
from decimal import Decimal
from dist_agent.app import Agent, Map, Refusal, index, query, serve

class Wallet(Agent, name="wallet", show_state=True, tells=int):
    balance: Decimal = Decimal(0)
    big: int = 0
    seen: Map[int, int]

    def put(self, balance: Decimal) -> None:
        self.balance = balance

    def set(self, big: int) -> int:
        self.big = self.seen[big] = big
        self.cx.tell(big)
        self.cx.call(Wallet.refuse, "other", big)
        return big

    def refuse(self, big: int) -> None:
        raise Refusal(big)

    @query
    def get(self) -> int:
        return self.big

    @index
    def by_balance(self) -> tuple[Decimal, str]:
        return self.balance, "EUR"

serve(Wallet)
"""


class Sample(Agent, name="sample", show_state=True):
    amount: Decimal = Decimal(0)
    count: int = 0
    share: float = 0.0
    vast: Decimal = Decimal(1)

    def put(self, amount: Decimal, count: int = 0, share: float = 0.0) -> None:
        self.amount, self.count, self.share = amount, count, share

    @index
    def by_amount(self) -> tuple[Decimal | None, int]:
        return self.amount, self.count

    @index
    def by_count(self) -> int:
        return self.count

    def grow(self) -> None:
        self.vast = Decimal("1e1000")


@pytest.fixture
def agents() -> Iterator[TestAgents]:
    with TestAgents(Sample, program=node_program()) as agents:
        yield agents


def test_an_index_has_the_exact_order_and_matches(agents: TestAgents) -> None:
    amounts = list(map(Decimal, RISING))
    for position, amount in enumerate(amounts):
        agents.get(Sample, "default", str(9 - position)).put(amount, 2**53 - position + 1)

    def found(**search: Any) -> list[Decimal | None]:
        return [row.value[0] for row in agents.sync_cluster.find("default", Sample.by_amount, **search)]

    assert found() == amounts
    for at, amount in enumerate(amounts):
        assert found(prefix=[amount]) == [amount]
        assert (found(before=amount), found(from_=amount)) == (amounts[:at], amounts[at:])
        assert (found(to=amount), found(after=amount)) == (amounts[: at + 1], amounts[at + 1 :])
    assert agents.sync_cluster.count("default", Sample.by_count, prefix=[float(2**53)]) == 1
    assert agents.sync_cluster.count("default", Sample.by_count, after=-(10**50), before=10**50) == len(amounts)


def test_an_index_of_floats_works_if_decimals_refuse_floats() -> None:
    with localcontext() as context:
        context.traps[FloatOperation] = True
        assert KeyType(float, in_index=True).write(0.5) == 0.5


def test_totals_have_all_digits_and_a_value_that_is_too_long_names_its_agent(agents: TestAgents) -> None:
    def totals(field: str, **options: Any) -> Any:
        return agents.sync_cluster.groups("default", Sample, of=[field], **options)[0].of[field]

    for key in range(7):
        agents.get(Sample, "default", str(key)).put(Decimal("5.000000000000000001"), 2**126, 0.1)
    assert totals("amount").mean == Decimal("5.000000000000000001")
    assert (totals("count").sum, totals("share").sum, totals("share").mean) == (7 * 2**126, 0.7, 0.1)
    agents.get(Sample, "default", "third").put(Decimal(1) / 300000)
    assert totals("amount").sum == Decimal("35.000003333333333340333333333333333")
    agents.get(Sample, "default", "third").grow()
    with pytest.raises(DistAgentError, match=r"third.* at most 1000 digits"):
        totals("vast")
    assert totals("vast", allow_incomplete=True).sum == 7


def test_the_type_of_a_mean_does_not_depend_on_its_digits(agents: TestAgents) -> None:
    for key, count in enumerate([1, 2, 2]):
        agents.get(Sample, "default", str(key)).put(Decimal(count), count)
    typed = agents.sync_cluster.groups("default", Sample, of=["count", "amount"])[0].of
    plain = agents.sync_cluster.groups("default", "sample", "-", of=["count", "amount"])[0].of
    assert [repr(one.mean) for one in (typed["count"], plain["count"], plain["amount"])] == [repr(5 / 3)] * 3
    assert round(typed["amount"].mean, 27) == Decimal(5) / 3


def balances(cluster: Cluster, **search: object) -> list[Decimal]:
    response = cluster.nodes[-1].request("POST", "/v1/find/default/wallet/by_balance", search)
    assert response.status == 200, response.text
    return [Decimal(RISING[int(row["key"])]) for row in response.json()["agents"]]


def test_every_route_and_ctl_show_all_digits() -> None:
    with run_app(PROGRAM) as cluster:
        [node], path = cluster.nodes, "/v1/agents/default/wallet/a"
        cluster.ctl("history", "keep", "wallet", "1d")
        assert cluster.agent("wallet", "a").command({"set": {"big": BIG}}) == BIG
        batch = {"commands": [{"module": "wallet", "key": "a", "command": {"set": {"big": BIG + 1}}}]}
        assert node.request("POST", "/v1/agents/default", batch).json()["results"][0]["reply"] == BIG + 1
        assert node.command("wallet", "a", {"refuse": {"big": BIG}}).json()["refusal"] == BIG

        def get(route: str) -> Any:
            return node.request("GET", path + route).json()

        assert get("")["state"]["big"] == BIG + 1
        assert get("/collections/seen")["rows"][0] == {"key": BIG, "value": BIG}
        last, first = get("/history")["changes"]
        assert (last["before"]["big"], last["after"]["big"], last["reply"]) == (BIG, BIG + 1, BIG + 1)
        assert (last["rows"][0]["key"], last["rows"][0]["after"]) == (BIG + 1, BIG + 1)
        assert get(f"/rewind?to={first['time']}")["before"]["big"] == BIG + 1
        assert str(BIG) in wait_for(lambda: get("/dead_letters")["dead_letters"])[0]["payload"]
        assert next(iter(cluster.agent("wallet", "a").watch("get"))).answer == BIG + 1

        name = ["default", "wallet", "a"]
        assert f"state.big: {BIG} -> {BIG + 1}" in cluster.ctl("history", "show", *name).stdout
        assert json.loads(cluster.ctl("--output", "json", "show", *name).stdout)["state"]["big"] == BIG + 1
        for command in (["show", *name], ["rows", *name, "seen"], ["query-all", *name[:2], '"get"', "--top", "1"]):
            assert str(BIG + 1) in cluster.ctl(*command).stdout, command


def test_a_node_with_an_earlier_sdk_misses_no_exact_entry_in_silence() -> None:
    unmarked = "from dist_agent.app._keys import _IN_INDEXES\n_IN_INDEXES[Decimal].details.clear()\nclass Wallet("
    with run_app(PROGRAM, nodes=2) as cluster:
        for key, amount in enumerate(RISING):
            cluster.agent("wallet", str(key)).command({"put": {"balance": amount}})
        earlier = next(node for node in cluster.nodes if node is not cluster.leader("wallet", "5"))
        earlier.restart(PROGRAM.replace("class Wallet(", unmarked))

        def search(amount: str) -> Any:
            path = "/v1/find/default/wallet/by_balance"
            return earlier.request("POST", path, {"prefix": [amount]}, {"X-Timeout-Ms": "3000"}).json()

        assert [row["key"] for row in search("0.40")["agents"]] == ["2"]
        found = search(RISING[5])
        # If the node has become the leader, it has rounded the entries again.
        assert "have the same SDK" in found.get("message", "") or "5" in [row["key"] for row in found["agents"]]


def test_the_entries_of_the_last_release_become_exact_when_the_upgrade_is_finalized(tmp_path: Path) -> None:
    folder = os.environ.get("DIST_AGENT_RELEASES") or pytest.skip("DIST_AGENT_RELEASES is not set")
    old = tmp_path / "dist-agent"
    old.write_bytes(lzma.decompress(next(Path(folder).glob("*fc660ec*.node.xz")).read_bytes()))
    old.chmod(0o700)
    amounts = list(map(Decimal, RISING))

    def roll(program: str) -> None:
        for node in cluster.nodes:
            node.executable = program
            node.restart()
            for key, amount in enumerate(RISING):
                node.command("wallet", str(key), {"put": {"balance": amount}})
            assert balances(cluster, prefix=[RISING[5]]) == amounts[3:7], "searches continue, with rounded values"

    with run_app(PROGRAM, nodes=3 if IS_FULL_SIZE else 1, start=False) as cluster:
        for node in cluster.nodes:
            node.executable = str(old)
        cluster.start()
        for program in (node_program(), str(old), node_program()):
            roll(program)
        wait_for(lambda: cluster.ctl("upgrade", "release", check=False).returncode == 0, "the end of the upgrade")

        def is_exact() -> bool:
            found = balances(cluster, prefix=[RISING[5]])
            assert amounts[5] in found
            return found == [amounts[5]]

        wait_for(is_exact, "exact entries")
        assert balances(cluster, after="5") == amounts[5:]
