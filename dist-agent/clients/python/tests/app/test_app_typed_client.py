"""Calls and searches agents by their classes. Each test runs on a real node, and on `TestAgents`."""

import asyncio
import pickle
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any

import pytest
import typed_desk as desk
from apps import ENVIRONMENT, TIMEOUT, node_program, run_app
from pydantic import Base64Bytes, BaseModel, ConfigDict, Field
from servers import Servers
from typed_desk import Address, Line, Status, Ticket, Visit

from dist_agent import AsyncClient, Client, Command, Found, NotFound, NotHappened, Refused, ReplyLost, UnknownOutcome
from dist_agent._classes import call_of
from dist_agent._core import Kind, Problem
from dist_agent._errors import MethodRefusal
from dist_agent.app import Agent, Refusal, TestAgents, Was

MONDAY = datetime(2026, 1, 5, tzinfo=UTC)


@dataclass
class Place:
    client: Client
    async_client: AsyncClient
    is_real: bool


@pytest.fixture(params=["node", "test"])
def place(request: pytest.FixtureRequest) -> Iterator[Place]:
    if request.param == "test":
        with TestAgents(Ticket, Visit, program=node_program()) as agents:
            yield Place(agents.sync_cluster, agents.cluster, is_real=False)
    else:
        with run_app(Path(desk.__file__).read_text(), flags=["--memory"]) as cluster:
            yield Place(cluster.client, AsyncClient(cluster.urls, timeout=TIMEOUT), is_real=True)


def fill(client: Client, count: int) -> None:
    for number in range(count):
        due = MONDAY + timedelta(days=number)
        assert desk.add(client, f"{number:02}", f"Ticket {number}", due) == due


def test_calls_have_their_types_refusals_and_keys(place: Place) -> None:
    client = place.client
    fill(client, 1)
    ticket = client.agent("default", Ticket, "00")
    assert [asyncio.run(desk.close(place.async_client, "00")) for _ in range(2)] == [Status.CLOSED] * 2
    with pytest.raises(Refusal) as refused:
        ticket.call(Ticket.close)
    assert isinstance(refused.value, Refused)
    assert refused.value.value == refused.value.refusal == "closed"
    with pytest.raises(Refused, match="idempotency_conflict"):
        ticket.with_options(key="close").call(Ticket.remove)
    with pytest.raises(Refused):
        ticket.call(Ticket.escalate)
    with pytest.raises(NotFound):
        client.agent("default", "ticket", "none").call(Ticket.deadline)
    assert ticket.until("deadline", bool) == "2026-01-05T00:00:00Z"
    with pytest.raises(TimeoutError):
        ticket.until("deadline", lambda _: False, timeout=2 if place.is_real else TIMEOUT)


def test_rows_and_groups_have_their_types(place: Place) -> None:
    client = place.client
    fill(client, 20)
    client.agent("default", Ticket, "00").call(Ticket.close)
    assert asyncio.run(desk.subjects(place.async_client)) == ["Ticket 0", "Ticket 1", "Ticket 2"]
    assert desk.prices(client) == [Decimal("0.10")] * 20

    due = MONDAY + timedelta(days=19)
    (row,) = client.find("default", Ticket.queue, prefix=[Status.OPEN], from_=due, fields=Line, query=Ticket.deadline)
    assert (row.key, row.value, row.answer) == ("19", (Status.OPEN, due), due)
    assert row.fields == Line(subject="Ticket 19", price=Decimal("0.10"), status=Status.OPEN)
    (named,) = client.find("default", Ticket, keys=["19"], fields=["address", "address.town", "due"])
    assert named.fields == {"address": Address(City="Oslo"), "address.town": "Oslo", "due": due}
    assert [one.fields for one in client.find("default", "ticket", keys=["19"], fields=Line)] == [row.fields]

    where: Any = [("status", "==", Status.OPEN), ("due", ">=", MONDAY + timedelta(days=2))]
    assert len(list(client.find("default", Ticket, where=where))) == client.count("default", Ticket, where=where) == 18
    group, *_ = client.groups("default", Ticket, where=where, by=["due:week", "status"], of=["price", "due"])
    assert (group.by, group.count, group.of["price"].sum) == ((date(2026, 1, 5), Status.OPEN), 5, Decimal("0.50"))
    assert group.of["due"].mean - group.of["due"].min == timedelta(days=2)


def test_a_fix_runs_once_for_each_agent_and_continues_after_an_error(place: Place) -> None:
    client = place.client
    fill(client, 10)
    client.agent("default", Ticket, "03").call(Ticket.close)
    desk.add(client, "05b", "broken", MONDAY)
    with pytest.raises(Refused if place.is_real else RuntimeError, match="cannot be fixed"):
        client.call_all("default", Ticket.fix, key="fix", arguments={"by": 2})
    client.agent("default", Ticket, "05b").call(Ticket.remove)
    desk.add(client, "05b", "corrected", MONDAY)

    results = asyncio.run(
        place.async_client.call_all("default", Ticket.fix, key="fix", arguments={"by": 2}, index=Ticket.queue)
    )
    assert isinstance(results.pop("03"), Refusal)
    assert results == {f"{number:02}": 2 for number in range(10) if number != 3} | {"05b": 2}
    assert client.count("default", Ticket, where=[("fixes", "==", 2)]) == 10


def test_an_own_key_remembers_a_refusal_unless_it_forgets_refusals(place: Place) -> None:
    client = place.client
    fill(client, 1)
    ticket = client.agent("default", Ticket, "00")
    fix = Command("ticket", "00", {"fix": {"by": 1}}, "forgetting", forget_refusals=True)
    ticket.call(Ticket.close)
    with pytest.raises(MethodRefusal) as first:
        ticket.with_options(key="keeping").call(Ticket.fix, 1)
    assert isinstance(client.commands("default", [fix])[0], Refused)

    ticket.call(Ticket.remove)
    fill(client, 1)
    with pytest.raises(MethodRefusal) as retried:
        ticket.with_options(key="keeping").call(Ticket.fix, 1)
    assert (first.value.is_remembered, retried.value.is_remembered, retried.value.value) == (False, True, "closed")
    assert client.commands("default", [fix, fix]) == [1, 1]


def test_a_fix_does_not_revive_an_agent_that_ends_after_the_search(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = place.client
    client.agent("default", Visit, "here").call(Visit.add)
    monkeypatch.setattr(client, "_rows", lambda *_: [Found("here", None, None), Found("gone", None, None)])
    assert client.call_all("default", Visit.add, key="again") == {"here": 2}
    monkeypatch.delattr(client, "_rows")
    assert client.count("default", Visit) == 1


def test_a_fix_continues_while_rounds_make_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    def run_batch(_quota: str, commands: list[Any], _timeout: object) -> list[object]:
        rounds.append("".join(command.path.split("/")[-2] for command in commands))
        late = NotHappened(Problem(Kind.NOT_HAPPENED, "not_run", "no turn"))
        return [late if key == "c" or position > 0 else 1 for position, key in enumerate(rounds[-1])]

    rounds: list[str] = []
    client = Client("http://127.0.0.1:1")
    monkeypatch.setattr(client, "_rows", lambda *_: [Found(key, None, None) for key in "cabad"])
    monkeypatch.setattr(client, "_run_batch", run_batch)
    with pytest.raises(NotHappened, match="2 agents have a result, and 2 have none"):
        client.call_all("default", Visit.add, key="k")
    assert rounds == ["abcd", "bcd", "cd"]


def test_a_fix_remembers_an_unknown_outcome_and_accepts_a_lost_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    problem = Problem(Kind.UNKNOWN, "timeout", "late")
    rounds = iter([[ReplyLost(problem), UnknownOutcome(problem, print)], [NotHappened(problem)]])
    client = Client("http://127.0.0.1:1")
    monkeypatch.setattr(client, "_rows", lambda *_: [Found(key, None, None) for key in "ab"])
    monkeypatch.setattr(client, "_run_batch", lambda *_: next(rounds))
    with pytest.raises(UnknownOutcome, match="1 agents have a result"):
        client.call_all("default", Visit.add, key="k")


class Person(BaseModel):
    name: str = Field(alias="title")
    title: Annotated[str, Was("job")] = Field(default="none", alias="jobTitle")
    skills: set[int] = Field(default_factory=set)


class File(BaseModel):
    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")
    data: bytes


class Odd(Agent, name="odd", show_state=True):
    blob: Base64Bytes = b""
    people: list[Person] = Field(default_factory=list)
    span: timedelta = timedelta()
    file: File | None = None

    def fill(self) -> None:
        self.blob, self.span, self.file = b"abcd", timedelta(hours=1), File(data=b"hello")
        self.people = [Person(title="Ann", jobTitle="Boss")]

    def add(self, people: list[Person]) -> None:
        self.people += people

    def echo(self, size: int) -> str:
        return "x" * size


class OddLine(BaseModel):
    blob: Base64Bytes
    people: list[Person]


def test_values_with_their_own_json_do_not_change() -> None:
    people = [Person(title="Ann", jobTitle="Boss")]
    with TestAgents(Odd, program=node_program()) as agents:
        client = agents.sync_cluster
        odd = client.agent("default", Odd, "1")
        odd.call(Odd.fill)
        (row,) = client.find("default", Odd, fields=OddLine)
        assert (row.fields.blob, row.fields.people) == (b"abcd", people)
        (named,) = client.find("default", Odd, fields=["blob", "people", "file", "file.data"])
        assert named.fields == {"blob": b"abcd", "people": people, "file": File(data=b"hello"), "file.data": "aGVsbG8="}
        assert client.count("default", Odd, where=[("span", "in", [timedelta(hours=1)])]) == 1
        assert len(odd.with_options(key="k").call(Odd.echo, 5000)) == 5000
        with pytest.raises(ReplyLost):
            odd.with_options(key="k").call(Odd.echo, 5000)
        odd.call(Odd.add, people)
        assert agents.get(Odd, "default", "1").people == people * 2


def test_equal_sets_are_sent_alike() -> None:
    # These numbers collide in a set, so its order depends on theirs.
    people = [[Person(title="Ann", skills=set(skills))] for skills in ([0, 8, 16], [16, 8, 0])]
    assert len({call_of(Odd.add, [one], {}).body for one in people}) == 1


def test_a_refusal_can_be_sent_to_another_process() -> None:
    error = MethodRefusal(Refused(Problem(Kind.REFUSED, "refused", "no", 409, refusal={"left": 0})))
    error.add_note("a note")
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), vars(copy)) == (MethodRefusal, str(error), vars(error))


def test_a_reply_of_another_type_says_that_the_command_has_run() -> None:
    with Servers([{"reply": "many"}], []) as servers, Client(servers.addresses[0]) as client:
        with pytest.raises(ReplyLost, match="the command has run"):
            client.agent("default", Visit, "a").call(Visit.add)
        assert len(servers.asked) == 1


def test_mistakes_fail_before_anything_is_sent() -> None:
    client: Any = Client("http://127.0.0.1:1")
    ticket = client.agent("default", Ticket, "1")
    mistakes: dict[str, Callable[[], object]] = {
        "a method of 'visit'": lambda: ticket.call(Visit.add),
        "is an index": lambda: ticket.call(Ticket.queue),
        "no public method": lambda: ticket.call("close"),
        "only to commands": lambda: ticket.with_options(key="k").call(Ticket.deadline),
        "no class of agents": lambda: client.agent("default", Line, "1"),
        "has no `@index`": lambda: client.count("default", Ticket.close),
        "pass names": lambda: client.find_page("default", Ticket, fields=int),
        "names this fix": lambda: client.call_all("default", Visit.add, key=None),
        "got a query": lambda: client.call_all("default", Ticket.deadline, key="k"),
    }
    for advice, mistake in mistakes.items():
        with pytest.raises(TypeError, match=advice):
            mistake()


def test_the_plain_client_does_not_import_pydantic() -> None:
    code = "import sys, dist_agent as d; d.Found[int, str]; d.Client('http://a').agent('q', 'm', 'k'); "
    code += "assert 'pydantic' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], env=ENVIRONMENT, check=True)


def test_a_model_for_fields_needs_no_sdk() -> None:
    code = """
import dataclasses, datetime, sys
from dist_agent._classes import search_of
from dist_agent._core import Answer

Row = dataclasses.make_dataclass("Row", [("day", datetime.date)])
request = search_of("q", "m", "-", {}, Row).page(None, None)
page = request.read(Answer(200, b'{"agents":[{"key":"k","value":null,"fields":{"day":"2030-01-02"}}]}'))
assert (request.body, page.agents[0].fields) == (b'{"fields":["day"]}', Row(datetime.date(2030, 1, 2)))
assert "dist_agent.app" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", code], env=ENVIRONMENT, check=True)
