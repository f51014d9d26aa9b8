"""Values that `fc660eca` has stored with a warning, because its classes were not strict.

`released/values-6.json` has what that release stored, and what its next command read and wrote. It was written in
`clients/python`, with the release's SDK:

    PYTHONPATH=SDK:tests python -W ignore tests/app/old_values.py > tests/app/released/values-6.json
"""

import dataclasses
import json
import threading
from collections import defaultdict, deque
from datetime import datetime, time
from decimal import Decimal
from enum import Enum
from types import new_class
from typing import Annotated, Any, Generic, NamedTuple, TypeVar, cast
from uuid import UUID
from zoneinfo import ZoneInfo

from pydantic import BaseModel, Field, PlainSerializer, PrivateAttr
from test_app_calls import call

from dist_agent.app import Agent, List, internal

T = TypeVar("T")

BERLIN = ZoneInfo("Europe/Berlin")
LESSON = datetime(2027, 3, 23, 9, tzinfo=BERLIN)
Rounded = Annotated[Decimal, PlainSerializer(lambda price: f"{price:.2f}")]


class Plan(Enum):
    FREE = "free"


class Line(BaseModel):
    count: int = 0


class Locked(Line):
    _lock: Any = PrivateAttr(default_factory=threading.Lock)


class Tagged(Line):
    tags: list[str] = cast(Any, ("new",))
    begins: datetime = LESSON


class Stamped(Line):
    seen: datetime = Field(default_factory=lambda: datetime.now(BERLIN), repr=False)


@dataclasses.dataclass
class Guarded:
    count: int = 0

    def __post_init__(self) -> None:
        self.guard = object()


class Case(NamedTuple):
    hint: Any
    value: object
    later: Any = None
    """The type in a later program, if it differs."""
    is_generic: bool = False


CASES = {
    "dict": Case(dict, {"payment": UUID(int=7), "price": Decimal("1.10"), "pair": (1, 2)}),
    "zone": Case(datetime, LESSON),
    "time": Case(time, LESSON.timetz()),
    "text in a union": Case(Decimal | str, "007"),
    "id in a union": Case(str | UUID, UUID(int=7)),
    "enum in a union": Case(set[Plan | str], {Plan.FREE}),
    "maxlen": Case(deque[int], deque([1], maxlen=3)),
    "factory": Case(dict[str, int], defaultdict(int, a=1)),
    "float as decimal": Case(Decimal, 1.1),
    "text as integer": Case(int, "5"),
    "rounded": Case(Rounded, Decimal("1.239")),
    "private lock": Case(Locked, Locked()),
    "undeclared attribute": Case(Guarded, Guarded()),
    "later rounded": Case(Decimal, Decimal("1.239"), Rounded),
    "later defaults": Case(Line, Line(), Tagged),
    "later factory": Case(Line, Line(), Stamped),
    "unfit text": Case(Decimal, "1.101.10", is_generic=True),
    "unfit object": Case(Line, {"count": "many"}, is_generic=True),
    "unfit none": Case(int, None, is_generic=True),
    "converted": Case(int, "007", is_generic=True),
    "rounded type argument": Case(Any, "1.239", Rounded, is_generic=True),
}


def agent_class(hint: Any, case: Case) -> Any:
    """Returns a class that sets no option."""
    kept: Any = T if case.is_generic else hint

    class Base(Agent, Generic[T]):
        values: list[kept] = Field(default=[])
        last: T = cast(Any, None)
        calls: int = 0
        rows: List[kept]

        def store(self) -> None:
            self.values.append(case.value)
            self.rows.push(case.value)

        def use(self) -> list[str]:
            """Reads the value, and stores it in each kind of place."""
            self.calls += 1
            [value], row = self.values, self.rows[0]
            self.values.append(row)
            self.rows.push(value)
            self.cx.timer("later").after(days=1).remind(value)
            return [repr(value), repr(row)]

        @internal
        def remind(self, value: kept) -> None: ...

    return new_class("Sample", (cast(Any, Base)[hint if case.is_generic else Any],), {"name": "sample"})


def use(case: Case, stored: Any) -> Any:
    """Returns the outcome of a command on a stored state and row."""
    cls, answers = agent_class(case.later or case.hint, case), [[[0, stored["row"]]]]
    ending = call(cls, "use", None, stored["state"], answers, rows={"rows": [1, 1]})
    assert ending["end"] == "done", ending["message"]
    # The time of a factory differs in each run.
    return {"read": ending["value"], "state": None if case.later is Stamped else ending["state"]}


def record(case: Case) -> Any:
    ending = call(agent_class(case.hint, case), "store")
    assert ending["end"] == "done", ending["message"]
    stored = {"state": ending["state"], "row": ending["actions"][0]["push"][1]}
    return stored | {"used": use(case, stored)}


if __name__ == "__main__":
    lines = (f"{json.dumps(name)}: {json.dumps(record(case))}" for name, case in CASES.items())
    print("{", ",\n".join(lines), "}", sep="\n")
