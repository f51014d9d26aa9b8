"""Real nodes go through upgrades, holds, rollbacks and conversions."""

import threading
from concurrent.futures import ThreadPoolExecutor

from apps import run_app, wait_for

SHOP = """
from dataclasses import dataclass, replace
from pydantic import BaseModel
from dist_agent.app import Agent, Map, query, serve

@dataclass(frozen=True)
class Address:
    visits: int = 0
    #new floor: int = 0

class Customer(BaseModel):
    address: Address = Address()

class Shop(Agent, name="shop"):
    owner: Customer = Customer()
    customers: Map[str, Customer]

    def visit(self) -> int:
        self._change(visits=self.owner.address.visits + 1)
        return self.owner.address.visits

    #new def move(self, floor: int) -> None: self._change(floor=floor)

    def _change(self, **fields):
        customer = self.customers.get("ann") or Customer()
        for one in (self.owner, customer):
            one.address = replace(one.address, **fields)
        self.customers["ann"] = customer

    @query
    def addresses(self) -> list[Address]: return [self.owner.address, self.customers["ann"].address]

serve(Shop)
"""

LEDGER = """
from typing import Annotated
from dist_agent.app import Agent, Changed, List, Removed, internal, query, serve

TO_TEXT = Changed(2, old=int, convert=str, back=int)

class Ledger(Agent, name="ledger", oldest={oldest}):
    codes: {codes}
    {fax}

    def add(self, code: {code}) -> None:
        self.codes.push(code)
        self.cx.timer(str(code)).after(days=1).repeat(code)
        {use}

    @internal
    def repeat(self, code: {code}) -> None: self.add(code)

    @query
    def show(self) -> list: return [getattr(self, "fax", None), *self.codes]

serve(Ledger)
"""
FIRST = LEDGER.format(
    oldest=1, codes="List[int]", code="int", fax="fax: str = ''; log: List[int]", use="self.fax = 'f'; self.log.push(1)"
)
MARKED = LEDGER.format(
    oldest=1,
    codes="Annotated[List[str], TO_TEXT]",
    code="Annotated[str, TO_TEXT]",
    fax="fax: Annotated[str, Removed(2)] = ''; log: Annotated[List[int], Removed(2)]",
    use="",
)
RETIRED = LEDGER.format(oldest=2, codes="List[str]", code="str", fax="", use="")


def test_a_nested_field_survives_a_rollback_under_load_and_a_rename_is_refused() -> None:
    newer, visits, stop = SHOP.replace("#new ", ""), [0, 0], threading.Event()
    with run_app(SHOP, nodes=3) as cluster, ThreadPoolExecutor() as threads:
        shops = [cluster.agent("shop", str(number)) for number in range(len(visits))]

        def visit(number: int) -> None:
            # Without the pause, the load takes the CPU from the starting node, and lengthens the log to replay.
            while not stop.wait(0.1):
                assert shops[number].command("visit") == visits[number] + 1
                visits[number] += 1

        def await_visits() -> None:
            goals = [count + 3 for count in visits]
            wait_for(lambda: all(one.done() or visits[at] >= goals[at] for at, one in enumerate(load)), "more visits")

        load = [threads.submit(visit, number) for number in range(len(visits))]
        try:
            await_visits()
            cluster.roll(newer)
            for shop in shops:
                shop.command({"move": {"floor": 7}})
            cluster.roll(SHOP)
            await_visits()
            assert "floor" not in shops[0].query("addresses")[0]
            cluster.roll(newer)
        finally:
            stop.set()
        for number, visitor in enumerate(load):
            visitor.result()
            assert shops[number].query("addresses") == [{"visits": visits[number], "floor": 7}] * 2

        cluster.nodes[0].stop()
        assert "`Address.floor` is missing" in cluster.nodes[0].fail_to_start(newer.replace("floor", "level"))


def test_marked_changes_are_held_rolled_back_converted_and_retired() -> None:
    with run_app(FIRST) as cluster:
        node, ledger = cluster.nodes[0], cluster.agent("ledger", "a")
        ledger.command({"add": {"code": 1}})
        cluster.ctl("upgrade", "hold")
        node.restart(MARKED)
        ledger.command({"add": {"code": 2}})
        ledger.command({"add": {"code": "3"}})
        refused = node.command("ledger", "a", {"add": {"code": "x"}})
        assert (refused.status, "upgrade_pending" in refused.text) == (409, True), refused.text
        assert "in `codes` needs version 2" in refused.text
        assert "[cause" not in refused.text, "the code of a cause is only for nodes"
        assert "is not served here" not in refused.text, "the node has retried until its timeout"
        assert ledger.query("show") == ["f", "1", "2", "3"]

        node.restart(FIRST)
        assert ledger.query("show") == ["f", 1, 2, 3]
        node.stop()
        assert "ctl convert ledger" in node.fail_to_start(RETIRED)

        node.start(MARKED)
        cluster.ctl("upgrade", "hold", "--end")
        wait_for(lambda: node.command("ledger", "b", {"add": {"code": "x"}}).status == 200, "the end of the hold")
        report = cluster.ctl("convert", "ledger", "--force").stdout
        for line in ("converted 1 agent", "converted 3 rows", "converted 3 timers", "deleted 1 row"):
            assert line in report

        node.restart(RETIRED)
        ledger.command({"add": {"code": "y"}})
        assert ledger.query("show") == [None, "1", "2", "3", "y"]
