"""Tests `TestAgents`, as users' tests use it."""

import threading
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Annotated

import pytest
from apps import node_program
from pydantic import BaseModel

from dist_agent import NotFound, Refused
from dist_agent.app import (
    Agent,
    AgentId,
    Caller,
    Failure,
    List,
    Refusal,
    Task,
    TestAgents,
    Was,
    index,
    internal,
    query,
)


class Line(BaseModel):
    text: str
    author: str | None = None


async def ask(_: Task, question: Line) -> str:
    raise AssertionError(f"a test must not run the task for {question}")


def clean(text: str) -> str:
    return text.strip()


class Stock(Agent, name="stock"):
    left: int = 3

    def take(self, count: int) -> int:
        if count > self.left:
            raise Refusal("sold_out")
        self.left -= count
        return self.left

    @internal
    def share(self, people: int) -> int:
        return self.left // people

    def share_later(self, people: int) -> None:
        self.cx.timer("share").after(hours=1).share(people)

    @index
    def by_left(self) -> int:
        return self.left


class Chat(Agent, name="chat", tells=str):
    credits: int = 2
    last: str = ""
    lines: List[Line]

    def say(self, text: str) -> int:
        self.credits -= 1
        if self.credits < 0:
            raise Refusal({"missing": 1})
        line = Line(text=clean(text), author=self.cx.caller.subject)
        self.cx.run(ask, line).then(self.answered).or_else(self.failed)
        self.cx.timer("idle").after(days=1).expire()
        self.cx.tell(text)
        return self.lines.push(line)

    def buy(self, count: int) -> None:
        self.cx.call(Stock.take, "tea", count).then(self.bought).or_else(self.failed)

    def pay(self) -> None:
        self.cx.send("budget", "ann", {"take": {"tokens": 4}})

    @internal
    def answered(self, reply: str) -> None:
        self.lines.push(Line(text=reply))

    @internal
    def bought(self, left: int) -> None:
        self.last = f"{left} left"

    @internal
    def failed(self, why: Failure) -> None:
        self.last = why.refusal or why.text

    @internal
    def expire(self) -> None:
        self.cx.deliver("mail", f"ended on {self.cx.now.date()}")
        self.cx.end()

    @query
    def latest(self) -> list[tuple[int, Line]]:
        return self.lines.newest(50)


@pytest.fixture
def agents() -> Iterator[TestAgents]:
    with TestAgents(Chat, Stock, program=node_program()) as agents:
        yield agents


@pytest.fixture
def ann(agents: TestAgents) -> Chat:
    return agents.get(Chat, "acme", "ann")


def test_a_task_streams_and_replies_once(agents: TestAgents, ann: Chat) -> None:
    assert ann.say("hi") == 0
    task = agents.take_task(ask)
    assert (task.agent, task.arguments) == (AgentId("acme", "chat", "ann"), {"question": Line(text="hi")})
    task.stream("hel")
    task.reply("hello")
    with pytest.raises(RuntimeError, match="has ended"):
        task.reply("again")
    assert ann.latest() == [(1, Line(text="hello")), (0, Line(text="hi"))]
    said, streamed = agents.take_told(ann)
    assert (said, streamed["text"], agents.take_told(ann)) == ("hi", "hel", [])
    with pytest.raises(AssertionError, match="no call of the task `ask`"):
        agents.take_task(ask)


def test_a_refusal_changes_nothing_and_failed_tasks_run_or_else(agents: TestAgents, ann: Chat) -> None:
    ann.say("one")
    ann.say("two")
    with pytest.raises(Refusal) as refusal:
        ann.say("three")
    assert (refusal.value.value, ann.credits) == ({"missing": 1}, 0)
    first, second = agents.take_tasks(ask)
    first.fail("down")
    after_failure = ann.last
    second.refuse("rude")
    assert (after_failure, ann.last) == ("down", "rude")


class Diary(Agent, name="diary", listeners=True):
    text: str = ""

    def write(self) -> None:
        self.cx.run(ask, Line(text="today")).then(self.written)

    @internal
    def written(self, text: str) -> None:
        self.text = text

    def erase(self) -> None:
        self.cx.erase()


def test_a_task_brings_no_erased_text_back() -> None:
    with TestAgents(Diary, program=node_program()) as agents:
        diary = agents.get(Diary, "acme", "ann")
        diary.write()
        diary.write()
        diary.erase()
        agents.take_task(ask).reply("secret")
        assert not agents.exists(diary)
        diary.write()
        old, new = agents.take_tasks(ask)
        new.reply("new")
        old.stream("secret")
        old.reply("secret")
        assert (diary.text, agents.take_told(diary)) == ("new", [])


def test_timers_run_in_virtual_time(agents: TestAgents, ann: Chat) -> None:
    ann.say("hi")
    agents.advance(timedelta(hours=23))
    assert agents.exists(ann)
    agents.advance(days=2)
    assert (agents.now, agents.exists(ann)) == (datetime(2026, 1, 3, 23, tzinfo=UTC), False)
    assert agents.take_deliveries("mail") == [b"ended on 2026-01-02"]
    with pytest.raises(NotFound):
        ann.latest()


def test_agents_call_each_other_and_budgets(agents: TestAgents, ann: Chat) -> None:
    for expected in ("1 left", "sold_out"):
        ann.buy(2)
        assert ann.last == expected
    agents.command("acme", "budget", "ann", {"set": {"tokens": {"units": 10}}})
    ann.pay()
    assert agents.query("acme", "budget", "ann", "usage")["usage"]["tokens"]["left"] == 6


def test_a_call_to_a_class_outside_the_test_is_refused() -> None:
    with TestAgents(Chat, program=node_program()) as agents:
        ann = agents.get(Chat, "acme", "ann")
        with pytest.raises(Refused, match="no such module"):
            ann.buy(2)
    with pytest.raises(RuntimeError, match="is closed"):
        ann.buy(2)


def test_the_node_passes_the_caller_and_guards_internal_methods(agents: TestAgents) -> None:
    ann = agents.get(Chat, "acme", "ann", caller=Caller("user", subject="ann"))
    ann.say("hi")
    with pytest.raises(Refused, match="forbidden: "):
        ann.answered("forged")
    assert ann.latest() == [(0, Line(text="hi", author="ann"))]


def test_methods_run_in_the_tests_thread_with_its_mocks(ann: Chat, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(globals(), "clean", lambda _: threading.current_thread().name)
    ann.say("hi")
    assert ann.latest() == [(0, Line(text=threading.current_thread().name))]


def test_exceptions_of_methods_and_timers_reach_the_test(agents: TestAgents) -> None:
    tea = agents.get(Stock, "acme", "tea")
    with pytest.raises(ZeroDivisionError) as raised:
        tea.share(0)
    assert raised.traceback[-1].name == "share"
    tea.share_later(0)
    with pytest.raises(ZeroDivisionError):
        agents.advance(hours=2)


def test_an_index_finds_agents(agents: TestAgents) -> None:
    for count, key in enumerate("abc"):
        agents.get(Stock, "acme", key).take(count)
    assert agents.find(Stock, "acme", "by_left", 3) == ["a"]
    assert agents.find(Stock, "acme", "by_left", from_=1, before=3) == ["c", "b"]
    with pytest.raises(NotFound, match="by_left"):
        agents.find(Stock, "acme", "by_right")


def test_an_upgrade_keeps_data_and_refuses_an_unmarked_rename() -> None:
    class First(Agent, name="note"):
        title: str = ""

        def write(self, text: str) -> None:
            self.title = text

    class Unmarked(Agent, name="note"):
        subject: str = ""

        def write(self, text: str) -> None:
            self.subject += text

    class Marked(Unmarked, name="note"):
        subject: Annotated[str, Was("title")] = ""

    with TestAgents(First, program=node_program()) as agents:
        with pytest.raises(Refused, match="title"):
            agents.upgrade(Unmarked)
        (old := agents.get(First, "acme", "a")).write("tea")
        agents.upgrade(Marked)
        old.write("pot")
        assert agents.get(Marked, "acme", "a").subject == "teapot"


def test_a_node_without_the_subcommand_is_explained() -> None:
    with pytest.raises(RuntimeError, match="install the node that fits"):
        TestAgents(Chat, program="false")
