"""Tests the web server and the agents together, in virtual time."""

import asyncio
from collections.abc import Iterator
from datetime import timedelta
from typing import Any
from unittest.mock import ANY, AsyncMock
from uuid import uuid4

import pytest
import web
from app import Comment, Customer, Draft, Org, Row, Status, Ticket, send_digest, send_mail, write_draft
from fastapi.testclient import TestClient

from dist_agent.app import TestAgents

browser = TestClient(web.api, headers={"Org": "acme", "Staff": "sam"})


@pytest.fixture(autouse=True)
def agents(monkeypatch: pytest.MonkeyPatch) -> Iterator[TestAgents]:
    with TestAgents(Org, Customer, Ticket) as agents:
        monkeypatch.setattr(web, "cluster", agents.cluster)
        agents.get(Org, "acme", "org").create("Asia/Tokyo", monthly_credits=50)
        browser.put("/customers/ann", json={"name": "Ann Lee"}).raise_for_status()
        yield agents


def get(path: str, **parameters: str) -> Any:
    return browser.get(path, params=parameters).raise_for_status().json()


def post(path: str, body: object = None, *, key: str = "", status: int = 200) -> Any:
    response = browser.post(path, json=body, headers={"Idempotency-Key": key or uuid4().hex})
    assert response.status_code == status, response.text
    return response.json()


def open_ticket(subject: str = "Printer jam", *, key: str = "", status: int = 200, **form: object) -> Any:
    body = {"form": {"subject": subject, "customer": "ann", **form}, "text": "Help!"}
    return post("/tickets", body, key=key, status=status)


def numbers(path: str, **parameters: str) -> list[int]:
    """Returns the tickets on all pages of a list."""
    page = get(path, **parameters)
    later = numbers(path, **parameters | {"cursor": page["next"]}) if page["next"] else []
    return [line["number"] for line in page["lines"]] + later


def test_a_repeated_request_changes_nothing_more() -> None:
    assert [open_ticket(key=key) for key in "aab"] == [1, 1, 2]
    assert [post("/tickets/1/comments", {"text": "Try again."}, key="c") for _ in range(2)] == [1, 1]
    assert [comment["author"] for _, comment in get("/tickets/1/comments")] == ["sam", "ann"]


def test_a_wrong_request_is_refused() -> None:
    open_ticket(priority=5, status=422)
    post("/tickets/1/close", status=404)
    post(f"/tickets/{open_ticket()}/close")
    assert "already closed" in post("/tickets/1/close", status=409)["detail"]
    assert browser.get("/tickets/1", headers={"Org": "other"}).status_code == 404
    assert browser.get("/report?since=2026-01-01T00:00:00Z&zone=Nowhere").status_code == 400


def test_lists_have_an_order_a_count_and_names(agents: TestAgents) -> None:
    for index in range(30):
        open_ticket(priority=3 - index % 2, tags=["vip"] if index < 3 else [])
        agents.advance(seconds=1)
    post("/tickets/30/assign?to=sam")
    post("/tickets/29/close")
    page = get("/queue")
    assert (page["count"], page["lines"][0]["customer_name"]) == (28, "Ann Lee")
    assert numbers("/queue") == [*range(2, 29, 2), *range(1, 28, 2)]
    assert (numbers("/queue", tag="vip"), get("/queue", tag="vip")["count"]) == ([2, 1, 3], 3)
    assert numbers("/queue", assignee="sam") == [30]
    assert numbers("/customers/ann/tickets") == [*range(1, 31)]
    assert get("/queue", assignee="nobody") == {"count": 0, "lines": [], "next": None}


def test_a_late_ticket_causes_a_mail_and_moves_to_the_front(agents: TestAgents) -> None:
    open_ticket(priority=2)
    post(f"/tickets/{open_ticket(priority=1)}/close")
    agents.advance(hours=3, minutes=59)
    open_ticket(priority=1)
    assert numbers("/queue") == [3, 1]
    agents.advance(minutes=2)
    assert numbers("/queue") == [1, 3]
    assert [mail.arguments["text"] for mail in agents.take_tasks(send_mail)] == ["Ticket 1 is late: Printer jam"]


def test_the_search_needs_all_words(agents: TestAgents) -> None:
    for subject in ("Printer jam", "Printer on fire", "Jam in the old printer"):
        open_ticket(subject)
        agents.advance(seconds=1)
    assert [line["number"] for line in get("/search", words="printer JAM")] == [3, 1]
    assert get("/search", words="fire jam") == []


def test_the_report_includes_imported_tickets(agents: TestAgents) -> None:
    post(f"/tickets/{open_ticket()}/assign?to=sam")
    agents.advance(hours=2)
    post("/tickets/1/close")
    row = Row(**get("/tickets/1"))
    row.created -= timedelta(hours=4)
    old = agents.get(Ticket, "acme", "0")
    old.import_old(row, [Comment(author="ann", text="Help!", at=row.created)])
    assert (old.row(), old.status, len(old.thread())) == (row, Status.CLOSED, 1)
    open_ticket()
    week = {"monday": "2025-12-29", "assignee": "sam", "closed": 2, "mean_hours": 4}
    assert get("/report", since="2025-12-01T00:00:00Z", zone="Asia/Tokyo") == [week]


def test_a_tag_is_renamed_in_all_tickets() -> None:
    tickets = [open_ticket(tags=tags) for tags in (["VIP"], ["VIP", "vip"], ["paper"])]
    assert post("/tags/VIP/rename?to=vip") == 2
    assert [get(f"/tickets/{number}")["tags"] for number in tickets] == [["vip"], ["vip"], ["paper"]]


def test_a_draft_costs_only_the_credits_that_it_has_used(agents: TestAgents) -> None:
    def credits_left() -> int:
        return agents.sync_cluster.budget("acme", "drafts").usage()["credits"]["left"]

    first, second = (agents.get(Ticket, "acme", str(open_ticket())) for _ in range(2))
    post("/tickets/1/draft", status=202)
    post("/tickets/1/draft", status=409)
    assert "budget/drafts has refused" in post("/tickets/2/draft", status=409)["detail"]
    assert (credits_left(), second.is_drafting) == (10, False)
    agents.take_task(write_draft).fail("the model is down")
    assert (credits_left(), agents.take_told(first)[-1]["text"]) == (50, "the model is down")
    for left in (43, 36):
        post("/tickets/1/draft", status=202)
        agents.take_task(write_draft).reply(Draft(text="Hello", credits=7))
        assert (credits_left(), agents.take_told(first)) == (left, [{"kind": "drafted", "text": "Hello"}])


def test_the_digest_is_sent_at_six_in_tokyo(agents: TestAgents, monkeypatch: pytest.MonkeyPatch) -> None:
    for priority in (1, 4, 4, 4):
        open_ticket(priority=priority)
    post("/tickets/4/close")
    agents.advance(hours=20, minutes=59)
    assert not agents.take_tasks(send_digest)
    agents.advance(minutes=2)
    monkeypatch.setattr("app.send_mail", mail := AsyncMock())
    asyncio.run(agents.take_task(send_digest).run())
    mail.assert_awaited_once_with(ANY, "Open tickets: 3, of which late: 1")
