"""Tests that a callback whose parameter cannot get the outcome fails the calling command, before any commit."""

from datetime import date, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from pydantic import AwareDatetime, PastDate, PastDatetime
from test_app_calls import call
from typed_shop import Line

from dist_agent.app import Agent, internal


def ending(result: Any, parameter: Any, callback: str = "then") -> Any:
    class Sample(Agent, name="sample"):
        def target(self) -> result:
            raise NotImplementedError

        def go(self) -> None:
            getattr(self.cx.call(Sample.target, "other"), callback)(self.got)

        @internal
        def got(self, outcome: parameter) -> None: ...

    return call(Sample, "go")


@pytest.mark.parametrize(("result", "parameter"), [(int, str), (Line, int), (int, Line), (list[int], dict[str, int])])
def test_a_then_of_another_type_fails_its_command(result: Any, parameter: Any) -> None:
    found = ending(result, parameter)
    assert found["end"] == "failed"
    assert "give that parameter the type of the result" in str(found)


@pytest.mark.parametrize(
    ("result", "parameter"), [(int, float), (str, int), (int, Decimal), (Line, dict), (int, int | None), (int, Any)]
)
def test_a_then_that_can_read_the_reply_is_accepted(result: Any, parameter: Any) -> None:
    assert ending(result, parameter)["end"] == "done"


@pytest.mark.parametrize(
    ("result", "parameter", "end"),
    [
        (dict[str, datetime], dict[str, AwareDatetime], "done"),
        (tuple[str, datetime], tuple[str, PastDatetime], "done"),
        (tuple[str, AwareDatetime], tuple[str, datetime], "done"),
        (tuple[str, date], tuple[str, PastDate], "done"),
        (dict[UUID, str], dict[str, str], "done"),
        (dict[UUID, Any], dict[UUID, Any], "done"),
        (dict[UUID, int], dict, "failed"),
        (dict[str, PastDatetime], dict[str, str], "failed"),
    ],
)
def test_only_a_then_that_leaves_a_value_as_text_is_refused(result: Any, parameter: Any, end: str) -> None:
    assert ending(result, parameter)["end"] == end


def test_an_or_else_whose_reason_is_no_failure_fails_its_command() -> None:
    found = ending(int, str, "or_else")
    assert found["end"] == "failed"
    assert "outcome" in str(found)
