"""An assistant: each agent is one session with a language model. It remembers the talk, streams the model's answers,
and waits up to a week for a person's approval before it uses a tool."""

import json
import os
from typing import Annotated, Literal

import httpx2
from pydantic import BaseModel, Field

from dist_agent.app import Agent, Failure, List, Refusal, Task, internal, query, serve

MODEL_URL = os.environ.get("MODEL_URL", "http://127.0.0.1:8200")
MAX_TEXT_CHARS = 8_000
PAGE_ENTRIES = 50

# Each running task needs its own connection.
http = httpx2.AsyncClient(base_url=MODEL_URL, timeout=60, limits=httpx2.Limits(max_connections=None))


class Entry(BaseModel):
    """One step of the talk. The last entry shows what the session waits for."""

    kind: Literal["person", "model", "proposed", "approved", "denied", "withdrawn", "tool", "failed"]
    text: str = ""


class Assistant(Agent, name="assistant", strict=True, tells=Entry):
    """One session with the model."""

    entries: List[Entry]

    def say(self, text: Annotated[str, Field(min_length=1, max_length=MAX_TEXT_CHARS)]) -> None:
        """Adds the person's message, and asks the model."""
        last = self.entries.last()
        if last and last.kind == "proposed":
            raise Refusal("approve or deny the proposal first")
        if last and last.kind in ("person", "approved", "tool"):
            raise Refusal("the assistant is still working: wait for its answer")
        self.ask(Entry(kind="person", text=text))

    def approve(self, number: int) -> None:
        """Lets the tool carry out the proposal in the entry with this number."""
        action = self._proposal(number)
        self.add(Entry(kind="approved", text=action))
        self.cx.run(use_tool, action).then(self.ask).or_else(self.failed)

    def deny(self, number: int) -> None:
        """Rejects the proposal in the entry with this number."""
        self.add(Entry(kind="denied", text=self._proposal(number)))

    @query
    def talk(self, before: int | None = None) -> list[tuple[int, Entry]]:
        """Returns up to 50 entries with their numbers, the newest first."""
        return self.entries.newest(PAGE_ENTRIES, before)

    @internal
    def ask(self, entry: Entry) -> None:
        """Adds an entry that the model must answer."""
        self.add(entry)
        self.cx.run(ask_model).then(self.add).or_else(self.failed)

    @internal
    def add(self, entry: Entry) -> None:
        """Stores an entry, and sends it to the listeners."""
        entry.text = entry.text[:MAX_TEXT_CHARS]
        self.entries.push(entry)
        self.cx.tell(entry)
        if entry.kind == "proposed":
            self.cx.timer("approval").after(days=7).add(Entry(kind="withdrawn"))
        else:
            self.cx.timer("approval").cancel()

    @internal
    def failed(self, why: Failure) -> None:
        """Lets the person continue after the model or the tool has failed."""
        self.add(Entry(kind="failed", text=why.text))

    def _proposal(self, number: int) -> str:
        last = self.entries.last()
        if last is None or last.kind != "proposed" or number != self.entries.next_number - 1:
            raise Refusal(f"entry {number} is not waiting for approval: query the talk, and read its newest entry")
        return last.text


async def ask_model(task: Task) -> Entry:
    """Sends the latest entries to the model, and streams its answer to the listeners."""
    talk = [entry.model_dump() for _, entry in reversed(await task.agent.call(Assistant.talk))]
    text = ""
    async with http.stream("POST", "/answer", json=talk) as response:
        response.raise_for_status()
        async for line in response.aiter_lines():
            match json.loads(line):
                case {"text": str(piece)}:
                    task.stream(piece)
                    text += piece
                case {"end": end}:
                    return Entry(kind="proposed" if end == "tool" else "model", text=text)
    raise ConnectionError("the model's answer is incomplete")


async def use_tool(task: Task, action: str) -> Entry:
    """Makes a booking. A task may run again, so the service gets `task.id` to detect duplicates."""
    response = await http.post("/bookings", json={"id": task.id, "action": action})
    response.raise_for_status()
    return Entry(kind="tool", text=response.json())


serve(Assistant, ask_model, use_tool)
