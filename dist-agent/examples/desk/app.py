"""The agents and tasks of a help desk. Each organisation is a tenant, with its own quota."""

import json
import os
from datetime import datetime, timedelta
from enum import StrEnum
from typing import Annotated, Literal

import httpx2
from pydantic import AwareDatetime, BaseModel, Field

from dist_agent.app import Agent, Failure, List, Refusal, Task, constructor, index, internal, query, serve

SLA_HOURS = {1: 1, 2: 4, 3: 24, 4: 72}
"""The time in which a ticket of each priority must be closed."""
MAX_DRAFT_CREDITS = 40
HOLD_MS = 11 * 60_000
"""How long the credits for a draft stay reserved. A task times out after 10 minutes."""
PAGE_COMMENTS = 50
MAX_TAGS = 20

# An indexed value may have 512 bytes, and a state 6 MiB. So each text has a limit.
Name = Annotated[str, Field(min_length=1, max_length=100)]
Text = Annotated[str, Field(min_length=1, max_length=20_000)]

# Each running task needs its own connection.
SERVICES_URL = os.environ.get("DESK_SERVICES", "http://127.0.0.1:8200")
services = httpx2.AsyncClient(base_url=SERVICES_URL, timeout=60, limits=httpx2.Limits(max_connections=None))


class Status(StrEnum):
    OPEN = "open"
    CLOSED = "closed"


class Comment(BaseModel):
    author: Name
    text: Text
    at: AwareDatetime


class Form(BaseModel):
    """The fields with which a ticket begins."""

    subject: Name
    customer: Name
    priority: Annotated[int, Field(ge=1, le=4)] = 3
    tags: Annotated[list[Name], Field(max_length=MAX_TAGS)] = []


class Row(Form):
    """The fields that a list shows. A search reads them from the stored states, and runs no method."""

    status: Status
    assignee: Name | None
    created: AwareDatetime
    closed: AwareDatetime | None
    is_late: bool


class Draft(BaseModel):
    text: str
    credits: int


class Event(BaseModel):
    """A message to the staff's browsers."""

    kind: Literal["changed", "drafted", "not_drafted"]
    text: str = ""


class Org(Agent, name="org", show_state=True):
    """The organisation. Each tenant has one, with the key `org`."""

    last_number: int = 0

    @constructor
    def create(self, zone: str, monthly_credits: int, last_number: int = 0) -> None:
        """Starts the daily digest, and the plan for drafts. `last_number` leaves room for imported tickets."""
        self.last_number = last_number
        self.cx.timer("digest").cron("0 6 * * *", zone).digest()
        plan = {"units": monthly_credits, "resets": "monthly"}
        self.cx.send("budget", "drafts", {"set": {"credits": plan}})

    @internal
    def digest(self) -> None:
        self.cx.run(send_digest)

    def digest_now(self) -> None:
        self.digest()

    def open_ticket(self, form: Form, text: Text) -> int:
        """Returns the ticket's number. If the ticket cannot be opened, the number stays free."""
        self.last_number += 1
        self.cx.call(Ticket.open, str(self.last_number), form, text).atomic()
        return self.last_number


class Customer(Agent, name="customer", show_state=True):
    name: str = ""

    def set_name(self, name: Name) -> None:
        self.name = name


class Ticket(Agent, name="ticket", show_state=True, tells=Event):
    """A ticket, whose key is its number. The comments are rows, so a long thread slows down no command or search."""

    subject: str
    customer: str
    priority: int
    tags: list[str]
    created: datetime
    status: Status = Status.OPEN
    assignee: str | None = None
    closed: datetime | None = None
    is_late: bool = False
    is_drafting: bool = False
    comments: List[Comment]

    @constructor
    def open(self, form: Form, text: Text) -> None:
        self._begin(form, self.cx.now)
        self.comment(form.customer, text)

    @constructor
    def import_old(self, row: Row, comments: list[Comment]) -> None:
        """Takes a ticket from another system, with its times. A ticket that is already late causes no mail."""
        self.status, self.assignee, self.closed, self.is_late = row.status, row.assignee, row.closed, row.is_late
        self._begin(row, row.created)
        self.comments.extend(comments)

    def _begin(self, form: Form, created: datetime) -> None:
        self.subject, self.customer, self.priority = form.subject, form.customer, form.priority
        self.tags, self.created = sorted(set(form.tags)), created
        if self.status is Status.OPEN and not self.is_late:
            self.cx.timer("sla").at(created + timedelta(hours=SLA_HOURS[self.priority])).escalate()

    def comment(self, author: Name, text: Text) -> int:
        self.cx.tell(Event(kind="changed"))
        return self.comments.push(Comment(author=author, text=text, at=self.cx.now))

    def assign(self, staff: Name | None) -> None:
        self.assignee = staff
        self.cx.tell(Event(kind="changed"))

    def close(self) -> None:
        if self.status is Status.CLOSED:
            raise Refusal("the ticket is already closed")
        self.status, self.closed = Status.CLOSED, self.cx.now
        self.cx.timer("sla").cancel()
        self.cx.tell(Event(kind="changed"))

    def rename_tag(self, old: Name, new: Name) -> None:
        """A data fix. The ticket may have changed since the search, so the method must work without the tag, too."""
        self.tags = sorted({new if tag == old else tag for tag in self.tags})

    @internal
    def escalate(self) -> None:
        self.is_late = True
        self.cx.tell(Event(kind="changed"))
        self.cx.run(send_mail, f"Ticket {self.cx.id.key} is late: {self.subject}")

    @query
    def row(self) -> Row:
        return Row.model_validate(self, from_attributes=True)

    @query
    def thread(self, before: int | None = None) -> list[tuple[int, Comment]]:
        """Returns a page of comments with their numbers, the newest first."""
        return self.comments.newest(PAGE_COMMENTS, before)

    @index
    def queue(self) -> tuple[str, int, datetime] | None:
        """The open tickets of each assignee, the most urgent first. Late ones precede all priorities."""
        if self.status is Status.CLOSED:
            return None
        return self.assignee or "", 0 if self.is_late else self.priority, self.created

    @index
    def by_customer(self) -> tuple[str, datetime]:
        return self.customer, self.created

    def draft(self) -> None:
        """Reserves credits, lets the model draft a reply, and then charges the credits that it has used.

        If too few credits are left, the caller gets the budget's refusal, and no draft begins.
        """
        if self.is_drafting:
            raise Refusal("a draft is being written: wait for it")
        self.is_drafting = True
        hold = {"hold": self.cx.id.key, "units": {"credits": MAX_DRAFT_CREDITS}, "for_ms": HOLD_MS}
        self.cx.send("budget", "drafts", {"reserve": hold}).atomic()
        self.cx.run(write_draft).then(self.drafted).or_else(self.not_drafted)

    @internal
    def drafted(self, draft: Draft) -> None:
        self.cx.send("budget", "drafts", {"settle": {"hold": self.cx.id.key, "units": {"credits": draft.credits}}})
        self._end_draft(Event(kind="drafted", text=draft.text))

    @internal
    def not_drafted(self, why: Failure) -> None:
        self.cx.send("budget", "drafts", {"release": {"hold": self.cx.id.key}})
        self._end_draft(Event(kind="not_drafted", text=why.text))

    def _end_draft(self, event: Event) -> None:
        self.is_drafting = False
        self.cx.tell(event)


async def write_draft(task: Task) -> Draft:
    """Sends the latest comments to the model, and streams its answer to the ticket's listeners."""
    thread = [comment.text for _, comment in reversed(await task.agent.call(Ticket.thread))]
    text = ""
    async with services.stream("POST", "/draft", json={"thread": thread, "max_credits": MAX_DRAFT_CREDITS}) as response:
        response.raise_for_status()
        async for line in response.aiter_lines():
            match json.loads(line):
                case {"text": str(piece)}:
                    task.stream(piece)
                    text += piece
                case {"credits": int(used)}:
                    return Draft(text=text, credits=used)
    raise ConnectionError("the model's answer is incomplete")


async def send_mail(task: Task, text: str) -> None:
    """Mails the organisation's staff. A task may run again, so the service gets `task.id` to detect duplicates."""
    response = await services.post("/mail", json={"id": task.id, "org": task.agent.id.quota, "text": text})
    response.raise_for_status()


async def send_digest(task: Task) -> None:
    """Counts the open tickets. The index spares the search all closed ones."""
    groups = await task.cluster.groups(task.agent.id.quota, Ticket.queue, by=["is_late"])
    late = sum(group.count for group in groups if group.by == (True,))
    await send_mail(task, f"Open tickets: {sum(group.count for group in groups)}, of which late: {late}")


serve(Org, Customer, Ticket, write_draft, send_mail, send_digest)
