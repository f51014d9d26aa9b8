"""A client's value under a former name is converted or refused. It never gets the meaning of the new name."""

from typing import Annotated, Any, Literal

import pytest
from apps import node_program
from pydantic import BaseModel

from dist_agent.app import Agent, Changed, TestAgents, Was, _losses
from dist_agent.app._stored import Arguments, Rows

pytestmark = pytest.mark.filterwarnings("ignore:.*the same name")

TO_CENTS: Any = {"convert": lambda euros: euros * 100, "back": lambda cents: cents // 100}
NAMED_TWICE = Annotated[int, Was("euros"), Changed(2, old=int, was="euros", **TO_CENTS)]
FROM_CONSTANTS = Annotated[int, Was("euros"), Changed(2, old=Literal[5, 10], **TO_CENTS)]


@pytest.mark.parametrize("hint", [NAMED_TWICE, FROM_CONSTANTS])
def test_an_ambiguous_former_name_is_refused(hint: Any) -> None:
    class Bill(BaseModel):
        cents: hint

    class Till(Agent, name="till"):
        def pay(self, cents: hint) -> Any:
            return cents

        def settle(self, bill: Bill) -> Any:
            return bill.cents

    with TestAgents(Till, program=node_program()) as agents:
        for command in ({"pay": {"euros": 5}}, {"settle": {"bill": {"euros": 5}}}):
            with pytest.raises(Exception, match=r"`euros` is a former name .* send `cents`"):
                agents.command("acme", "till", "a", command)
        for command in ({"pay": {"cents": 5}}, {"settle": {"bill": {"cents": 5}}}):
            assert agents.command("acme", "till", "a", command) == 5
        till = agents.get(Till, "acme", "a")
        assert (till.pay(5), till.settle(Bill(cents=5))) == (5, 5)
    assert [Rows("bills", Bill).load([version, {"euros": 5}]).cents for version in (1, 2)] == [500, 5]


def test_a_former_name_is_accepted_if_both_meanings_agree() -> None:
    hint = Annotated[Literal["a", "b"], Was("tier"), Changed(2, old=Literal["a", "B"], convert=str.lower, back=str)]
    choose = Arguments("choose", {"plan": (hint, ...)})
    assert [choose.load(b'{"tier":"%b"}' % tier, internal=False)["plan"] for tier in (b"a", b"B")] == ["a", "b"]


def test_marks_that_give_both_meanings_one_name_are_reported_at_startup() -> None:
    with pytest.raises(TypeError, match="instead of any `Was`"):
        Arguments("pay", {"cents": (Annotated[int, Was("euros"), Changed(2, old=int, **TO_CENTS)], ...)})
    _losses._shown.clear()
    with pytest.warns(RuntimeWarning, match="timers and agents are not converted"):
        Arguments("pay", {"cents": (NAMED_TWICE, ...)})
