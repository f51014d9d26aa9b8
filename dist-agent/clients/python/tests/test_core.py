"""Tests `_core` and `_requests` without I/O, in virtual time."""

from __future__ import annotations

import random

import pytest

from dist_agent._core import MAX_TIMEOUT, WINDOW, Answer, Call, Kind, Lost, Names, Problem, Send, Serial, Step
from dist_agent._requests import Changes, Seen, agent_path, command

NOT_READY = Answer(503, b'{"error":"not_ready","message":"it starts"}')


def test_a_call_lasts_until_its_deadline_and_no_node_timeout_exceeds_the_remaining_time() -> None:
    call, now = Call(nodes=3, first=2, deadline=110.0, changes=True), 100.0
    sent: list[Send] = []
    step: Step = call.begin(now)
    while isinstance(step, Send):
        now += step.pause
        sent.append(step)
        assert step.node_timeout_ms <= (110.0 - now) * 1000
        step = call.after(now, NOT_READY)
    assert isinstance(step, Problem)
    assert step.kind is Kind.NOT_HAPPENED
    assert 109.0 < now <= 110.0
    assert [send.node for send in sent[:4]] == [2, 0, 1, 2]
    assert [send.pause for send in sent[::3]] == [0, 0.025, 0.05, 0.1, 0.2, 0.4, 0.8, *[1.0] * 8]
    assert all(send.pause == 0 for index, send in enumerate(sent) if index % 3)


@pytest.mark.parametrize(
    ("changes", "first_ends", "end"),
    [
        (False, 0.9, (Kind.NOT_HAPPENED, "not_ready")),
        (False, 0.1, (Kind.NOT_HAPPENED, "connection_lost")),
        (True, 0.9, (Kind.UNKNOWN, "unknown_outcome")),
    ],
)
def test_a_short_last_attempt_hides_no_earlier_error(changes: bool, first_ends: float, end: tuple[Kind, str]) -> None:
    call = Call(nodes=2, first=0, deadline=1.0, changes=changes)
    call.begin(0.0)
    assert isinstance(call.after(first_ends, NOT_READY), Send)
    step = call.after(1.0, Lost("the attempt timed out", was_sent=True))
    assert isinstance(step, Problem)
    assert (step.kind, step.code) == end


def test_after_many_failures_a_stream_still_leaves_a_silent_node_soon() -> None:
    call = Call(nodes=3, first=0, deadline=10.0, changes=False)
    call.stream_started()
    steps = [call.after(now, Answer(502, b"")) for now in range(20)]
    assert all(isinstance(step, Send) and step.timeout <= 32 for step in steps)


def test_a_node_that_hangs_does_not_use_up_the_deadline() -> None:
    call, now = Call(nodes=2, first=0, deadline=20.0, changes=True), 0.0
    tries = []
    step: Step = call.begin(now)
    while isinstance(step, Send):
        now += step.pause + step.timeout
        tries.append((step.node, round(step.timeout, 3)))
        step = call.after(now, Lost("silence", was_sent=True))
    assert tries == [(0, 4.0), (1, 8.0), (0, 7.975)]
    assert isinstance(step, Problem)
    assert step.kind is Kind.UNKNOWN


def test_an_unreachable_node_does_not_hide_the_retry_delay_of_another_node() -> None:
    full = Answer(429, b'{"error":"overloaded","message":"too many keys","retry_after_ms":7200000}')
    call, now = Call(nodes=2, first=0, deadline=10.0, changes=True), 0.0
    step: Step = call.begin(now)
    while isinstance(step, Send):
        now += step.pause
        step = call.after(now, Lost("refused", was_sent=False) if step.node else full)
    assert now <= 10.0
    assert isinstance(step, Problem)
    assert (step.kind, step.code) == (Kind.NOT_HAPPENED, "overloaded")
    assert step.retry_after == pytest.approx(7200)


@pytest.mark.parametrize(("deadline", "is_retried"), [(2.0, False), (3.5, True)])
def test_a_refusal_is_retried_only_if_there_is_time_for_the_answer(deadline: float, is_retried: bool) -> None:
    call = Call(nodes=1, first=0, deadline=100 + deadline, changes=True)
    call.begin(100.0)
    step = call.after(100.7, Answer(429, b'{"error":"quota_limit_reached","message":"full","retry_after_ms":1000}'))
    assert isinstance(step, Send) == is_retried
    assert is_retried or (isinstance(step, Problem) and step.code == "quota_limit_reached")


def test_a_started_watch_reconnects_indefinitely() -> None:
    call, now = Call(nodes=2, first=0, deadline=10.0, changes=False), 0.0
    call.begin(now)
    call.stream_started()
    for _ in range(10_000):
        step = call.after(now, Lost("gone", was_sent=False))
        assert isinstance(step, Send)
        assert 0 < step.timeout <= MAX_TIMEOUT
        now += step.pause
    assert now > 1_000


@pytest.mark.parametrize("seed", range(5))
def test_every_open_serial_stays_within_the_window_of_its_client_name(seed: int) -> None:
    chance = random.Random(seed)
    names = Names(iter(f"n{number}" for number in range(10_000)).__next__)
    open_serials: list[Serial] = []
    highest: dict[str, int] = {}
    abandoned: list[Serial] = []
    for _ in range(3_000):
        if len(open_serials) < 200 and chance.random() < 0.6:
            serial = names.take()
            name, number = serial.key.split(":")
            assert int(number) // 100 == highest.get(name, 0) + 1
            highest[name] = int(number) // 100
            open_serials.append(serial)
            keys = [other.key.split(":") for other in open_serials + abandoned]
            assert highest[name] - int(number) % 100 == min(int(own) // 100 for other, own in keys if other == name)
        elif open_serials:
            serial = open_serials.pop(chance.randrange(len(open_serials)))
            if chance.random() < 0.02:
                serial.abandon()
                abandoned.append(serial)
            else:
                serial.close()
        for serial in open_serials + abandoned:
            name, number = serial.key.split(":")
            assert highest[name] - int(number) // 100 < WINDOW, "a node would have forgotten this serial"


def test_callers_use_as_few_client_names_as_possible() -> None:
    names = Names(iter("abcdefgh").__next__)
    for _ in range(1_000):
        serial = names.take()
        serial.close()
    assert serial.key == "_auto7_a:100000"
    assert {names.take().key[7] for _ in range(200)} == {"a", "b", "c", "d"}


def test_an_abandoned_serial_forces_a_new_name_only_when_the_window_is_full() -> None:
    names = Names(iter("abc").__next__)
    names.take().abandon()
    keys = []
    for _ in range(WINDOW):
        serial = names.take()
        serial.close()
        keys.append(serial.key)
    assert keys[-2:] == ["_auto7_a:6463", "_auto7_b:100"]


def test_a_cancelled_write_stays_open_only_if_a_cleanup_resumes_it() -> None:
    names = Names(iter("a").__next__)
    plain, resumed = names.take(), names.take()
    resumed.is_resumed = True
    plain.interrupt()
    resumed.interrupt()
    assert names.take().key == "_auto7_a:301"


def test_events_are_parsed_with_any_chunk_size() -> None:
    first = b':\n\nevent: agent\nid: 3\ndata: {"active":true,"version":3,"answer":"\xc3\xa9"}\r\n\r\n'
    events = first + b'data:{"active":false}\n\n'
    for size in range(1, len(events)):
        changes = Changes()
        found = [seen for at in range(0, len(events), size) for seen in changes.read(events[at : at + size])]
        assert found == [Seen(True, 3, "é"), Seen(False, None, None)]


def test_names_and_keys_are_encoded_or_refused() -> None:
    assert agent_path("acme", "room", "a/b é%?#") == "/v1/agents/acme/room/a%2Fb%20%C3%A9%25%3F%23"
    assert agent_path("acme", "room", "..") == "/v1/agents/acme/room/%2E%2E"
    with pytest.raises(ValueError, match="at least 1 byte"):
        agent_path("acme", "room", "")
    for wrong in ("", " a", "a\n", '"a"', "é", "x" * 256):
        with pytest.raises(ValueError, match="must be 1 to 255"):
            command("/", None, wrong)
    with pytest.raises(ValueError, match="JSON"):
        command("/", float("nan"), None)
