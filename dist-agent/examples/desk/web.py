"""The HTTP interface for a help desk's staff: `uvicorn web:api`.

The server has no login. Run it behind a proxy that admits only staff, and sets the headers `Org` and `Staff`.
"""

import os
from collections.abc import Callable
from datetime import date
from hashlib import sha256
from typing import Annotated, Any, Unpack

from app import Comment, Customer, Form, Name, Org, Row, Text, Ticket
from fastapi import Body, Depends, FastAPI, Header, Request
from fastapi.responses import JSONResponse
from pydantic import AwareDatetime, BaseModel

from dist_agent import AsyncAgent, AsyncClient, CountOptions, DistAgentError, FoundPage, Grant, sign_token

NODES = os.environ.get("DESK_NODES", "http://127.0.0.1:8101,http://127.0.0.1:8102,http://127.0.0.1:8103").split(",")
PAGE_ROWS = 25

api = FastAPI()
cluster = AsyncClient(NODES, token=os.environ.get("DESK_TOKEN"))

Tenant = Annotated[Name, Header()]
Staff = Annotated[Name, Header()]


def request_key(staff: Staff, idempotency_key: Annotated[str, Header()]) -> str:
    """A repeated request gets the same key, and so changes nothing more. Two users' keys never collide."""
    return sha256(f"{staff}\n{idempotency_key}".encode()).hexdigest()


def ticket_of(org: Tenant, number: int) -> AsyncAgent:
    return cluster.agent(org, Ticket, str(number))


Key = Annotated[str, Depends(request_key)]
OneTicket = Annotated[AsyncAgent, Depends(ticket_of)]


class Line(Row):
    number: int
    customer_name: str | None


class Page(BaseModel):
    """A part of a list. It may be short, so continue until `next` is null."""

    count: int
    lines: list[Line]
    next: str | None


class Week(BaseModel):
    monday: date
    assignee: str | None
    closed: int
    mean_hours: float


@api.exception_handler(DistAgentError)
async def cluster_error(_: Request, error: DistAgentError) -> JSONResponse:
    """Passes on the errors that the request has caused. The others concern only the operator."""
    if error.status in (400, 404, 409, 429):
        return JSONResponse({"detail": error.message}, error.status)
    raise error


async def page_of(org: str, index: Callable[..., object], cursor: str | None, **search: Unpack[CountOptions]) -> Page:
    """Makes three requests: for the tickets, for their number, and for the names."""
    page = await cluster.find_page(org, index, fields=Row, limit=PAGE_ROWS, cursor=cursor, **search)
    count = await cluster.count(org, index, **search)
    return Page(count=count, lines=await with_names(org, page), next=page.next)


async def with_names(org: str, page: FoundPage[Any, Any, Row]) -> list[Line]:
    """Reads the names of all customers of a page in one request."""
    customers = cluster.find(org, Customer, keys={one.fields.customer for one in page.agents}, fields=["name"])
    names = {one.key: one.fields["name"] async for one in customers}
    return [
        Line(number=int(one.key), customer_name=names.get(one.fields.customer), **dict(one.fields))
        for one in page.agents
    ]


@api.put("/customers/{customer}")
async def put_customer(org: Tenant, customer: Name, name: Annotated[Name, Body(embed=True)]) -> None:
    await cluster.agent(org, Customer, customer).call(Customer.set_name, name)


@api.post("/tickets")
async def open_ticket(org: Tenant, key: Key, form: Form, text: Annotated[Text, Body()]) -> int:
    return await cluster.agent(org, Org, "org").with_options(key=key).call(Org.open_ticket, form, text)


@api.get("/tickets/{number}")
async def read_ticket(ticket: OneTicket) -> Row:
    return await ticket.call(Ticket.row)


@api.get("/tickets/{number}/comments")
async def read_comments(ticket: OneTicket, before: int | None = None) -> list[tuple[int, Comment]]:
    return await ticket.call(Ticket.thread, before)


@api.post("/tickets/{number}/comments")
async def comment(ticket: OneTicket, staff: Staff, key: Key, text: Annotated[Text, Body(embed=True)]) -> int:
    return await ticket.with_options(key=key).call(Ticket.comment, staff, text)


@api.post("/tickets/{number}/assign")
async def assign(ticket: OneTicket, to: Name | None = None) -> None:
    await ticket.call(Ticket.assign, to)


@api.post("/tickets/{number}/close")
async def close(ticket: OneTicket) -> None:
    await ticket.call(Ticket.close)


@api.post("/tickets/{number}/draft", status_code=202)
async def draft(ticket: OneTicket, key: Key) -> None:
    """Starts a draft. Its text goes to the ticket's listeners."""
    await ticket.with_options(key=key).call(Ticket.draft)


@api.get("/tickets/{number}/token")
async def token(org: Tenant, staff: Staff, number: int) -> str:
    """Lets a browser listen to one ticket for ten minutes. The token allows no command and no query."""
    grant: Grant = {"quota": org, "module": "ticket", "key": str(number), "listen": True}
    return sign_token(signer="desk", secret=os.environ["DESK_SECRET"], subject=staff, agents=[grant])


@api.get("/queue")
async def queue(org: Tenant, assignee: str = "", tag: Name | None = None, cursor: str | None = None) -> Page:
    """Lists an assignee's open tickets, or the unassigned ones."""
    return await page_of(org, Ticket.queue, cursor, prefix=[assignee], where=[("tags", "contains", tag)] if tag else [])


@api.get("/customers/{customer}/tickets")
async def tickets_of(org: Tenant, customer: Name, cursor: str | None = None) -> Page:
    return await page_of(org, Ticket.by_customer, cursor, prefix=[customer])


@api.get("/search")
async def search(org: Tenant, words: Name) -> list[Line]:
    """Returns the newest tickets whose subjects have all words. The search examines each of the tenant's tickets."""
    page = await cluster.find_page(
        org, Ticket, where=[("subject", "words", words)], order="-created", fields=Row, limit=PAGE_ROWS
    )
    return await with_names(org, page)


@api.get("/report")
async def report(org: Tenant, since: AwareDatetime, zone: str = "UTC") -> list[Week]:
    """Counts the closed tickets by week and assignee, with the mean time that they were open."""
    weeks, by, of = [], ["closed:week", "assignee"], ["closed", "created"]
    for group in await cluster.groups(org, Ticket, where=[("closed", ">=", since)], by=by, of=of, zone=zone):
        hours = (group.of["closed"].mean - group.of["created"].mean).total_seconds() / 3600
        weeks.append(Week(monday=group.by[0], assignee=group.by[1], closed=group.count, mean_hours=hours))
    return weeks


@api.post("/tags/{tag}/rename")
async def rename_tag(org: Tenant, key: Key, tag: Name, to: Name) -> int:
    """Fixes all tickets with a tag, and returns their number. If the request is interrupted, repeat it."""
    fixed = await cluster.call_all(
        org, Ticket.rename_tag, key=key, arguments={"old": tag, "new": to}, where=[("tags", "contains", tag)]
    )
    return len(fixed)
