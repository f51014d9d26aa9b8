"""Tests how `TestAgents` holds and shuffles the calls between agents."""

from collections.abc import Iterator

import pytest
from apps import node_program

from dist_agent import Refused
from dist_agent.app import Agent, HeldCall, Refusal, TestAgents, internal


class Shelf(Agent, name="shelf"):
    left: int = 100

    def take(self, count: int) -> None:
        if count > self.left:
            raise Refusal("sold_out")
        self.left -= count

    def share(self, people: int) -> None:
        self.left //= people


class Cart(Agent, name="cart"):
    """Has a bug: it assumes that the last reply belongs to the last choice."""

    item: str = ""

    def choose(self, item: str, count: int = 1) -> None:
        self.cx.call(Shelf.take, item, count).then(self.show, item).or_else(self.show, "nothing")

    def choose_both(self, first: str, second: str) -> None:
        self.choose(first)
        self.choose(second)

    def share(self, item: str, people: int) -> None:
        self.cx.call(Shelf.share, item, people)

    @internal
    def show(self, item: str) -> None:
        self.item = item


@pytest.fixture
def agents() -> Iterator[TestAgents]:
    with TestAgents(Shelf, Cart, program=node_program()) as agents:
        yield agents


def route(call: HeldCall | None) -> tuple[str, str, str, bool]:
    assert call is not None
    return call.sender.key, call.target.key, call.kind, call.is_ready


def test_a_seed_finds_a_stale_reply_that_the_default_order_hides(agents: TestAgents) -> None:
    def last_item(key: str, seed: int | None) -> str:
        if seed is not None:
            agents.hold_calls()
            agents.shuffle(seed)
        cart = agents.get(Cart, "acme", key)
        cart.choose("tea")
        cart.choose("rum")
        agents.deliver_all()
        return cart.item

    assert last_item("ann", None) == "rum"
    items = [last_item(f"bob{seed}", seed) for seed in range(10)]
    assert set(items) == {"tea", "rum"}
    assert [last_item(f"cy{seed}", seed) for seed in range(10)] == items


def test_a_seed_alone_reorders_the_calls_of_one_command(agents: TestAgents) -> None:
    cart, items = agents.get(Cart, "acme", "ann"), set()
    for seed in range(10):
        agents.shuffle(seed)
        cart.choose_both("tea", "rum")
        assert agents.held_calls() == []
        items.add(cart.item)
    assert items == {"tea", "rum"}


def test_calls_arrive_one_by_one_and_in_the_order_of_their_lane(agents: TestAgents) -> None:
    agents.hold_calls()
    ann = agents.get(Cart, "acme", "ann")
    ann.choose("tea", 101)
    ann.choose("tea")
    first, second = agents.held_calls()
    assert [route(first), route(second)] == [("ann", "tea", "call", True), ("ann", "tea", "call", False)]
    with pytest.raises(Refused, match="deliver that call first"):
        agents.deliver(second)
    agents.deliver(first)
    with pytest.raises(Refused, match="no longer held"):
        agents.deliver(first)
    assert route(agents.deliver_one()) == ("tea", "ann", "rejection", True)
    agents.deliver(second)
    or_else, then = agents.held_calls()
    assert [route(or_else), route(then)] == [("ann", "ann", "callback", True), ("tea", "ann", "callback", True)]
    agents.deliver(then)
    assert ann.item == "tea"
    agents.deliver(or_else)
    assert (ann.item, agents.deliver_one()) == ("nothing", None)


def test_the_exception_of_a_held_call_reaches_the_test(agents: TestAgents) -> None:
    agents.hold_calls()
    agents.get(Cart, "acme", "ann").share("tea", 0)
    agents.get(Cart, "acme", "ann").choose("tea")
    with pytest.raises(ZeroDivisionError):
        agents.deliver_all()
    agents.deliver_all()
    assert agents.get(Cart, "acme", "ann").item == "tea"


def test_a_negative_seed_is_refused(agents: TestAgents) -> None:
    with pytest.raises(ValueError, match="the seed -1 is out of range"):
        agents.shuffle(-1)
