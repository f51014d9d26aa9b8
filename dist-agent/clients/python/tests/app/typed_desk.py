"""A help desk, and the code of its web server. The tests also run mypy on this file."""

from datetime import datetime
from decimal import Decimal
from enum import Enum
from typing import Annotated

from pydantic import BaseModel, Field

from dist_agent import AsyncClient, Client
from dist_agent.app import Agent, Refusal, Was, constructor, index, internal, query, serve


class Status(Enum):
    OPEN = "open"
    CLOSED = "closed"


class Address(BaseModel):
    city: Annotated[str, Was("town")] = Field(alias="City")
    floor: int = 0


class Ticket(Agent, name="ticket", show_state=True):
    subject: str
    price: Decimal
    due: datetime
    status: Status = Status.OPEN
    address: Address | None = None
    fixes: int = 0

    @constructor
    def open(self, subject: str, price: Decimal, due: datetime, address: Address | None = None) -> None:
        self.subject, self.price, self.due, self.address = subject, price, due, address

    def close(self) -> Status:
        if self.status is Status.CLOSED:
            raise Refusal("closed")
        self.status = Status.CLOSED
        return self.status

    def fix(self, by: int) -> int:
        if self.subject == "broken":
            raise RuntimeError("cannot be fixed")
        if self.status is Status.CLOSED:
            raise Refusal("closed")
        self.fixes += by
        return self.fixes

    def remove(self) -> None:
        self.cx.end()

    @internal
    def escalate(self) -> None:
        self.fixes = -1

    @query
    def deadline(self) -> datetime:
        return self.due

    @index
    def queue(self) -> tuple[Status, datetime]:
        return self.status, self.due


class Visit(Agent, name="visit", show_state=True):
    count: int = 0

    def add(self) -> int:
        self.count += 1
        return self.count


class Line(BaseModel):
    subject: str
    price: Decimal
    status: Status


async def close(cluster: AsyncClient, key: str) -> Status:
    return await cluster.agent("default", Ticket, key).with_options(key="close").call(Ticket.close)


async def subjects(cluster: AsyncClient) -> list[str]:
    return [row.fields.subject async for row in cluster.find("default", Ticket.queue, fields=Line, limit=3)]


def add(cluster: Client, key: str, subject: str, due: datetime) -> datetime:
    ticket = cluster.agent("default", Ticket, key)
    ticket.call(Ticket.open, subject, Decimal("0.10"), due, address=Address(City="Oslo"))
    return ticket.call(Ticket.deadline)


def prices(cluster: Client) -> list[Decimal]:
    return [row.fields.price for row in cluster.find_page("default", Ticket, fields=Line).agents]


serve(Ticket, Visit)
