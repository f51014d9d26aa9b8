"""Checks that a node at its `--max-data` refuses only those calls of Python agents that add data."""

import itertools

from apps import IS_FULL_SIZE, Response, run_app, wait_for

PROGRAM = """
from dist_agent.app import Agent, List, Refusal, Task, internal, query, serve

async def echo(task: Task, text: str) -> str:
    return text

class Box(Agent, name="box", tells=str):
    label: str = ""
    count: int = 9
    items: List[str]

    def increment(self) -> int:
        self.count += 1
        return self.count

    def add(self, size: int) -> int:
        return self.items.push("x" * size)

    def rename(self, label: str) -> None:
        self.label = label

    def announce(self) -> None:
        self.cx.tell(self.label)

    def start(self) -> None:
        self.cx.run(echo, "from a task").then(self.echoed)

    @internal
    def echoed(self, text: str) -> None:
        self.label = text

    def poll(self) -> None:
        if self.label == "go":
            self.start()
        else:
            self.cx.timer("poll").after(milliseconds=100).poll_again()

    @internal
    def poll_again(self) -> None:
        self.poll()

    def refuse(self) -> None:
        raise Refusal("never")

    def empty(self) -> None:
        self.items.clear()

    def close(self) -> None:
        self.cx.end()

    @query
    def show(self) -> tuple[str, int]:
        return self.label, len(self.items)

serve(Box, echo)
"""
LIMIT_MIB = 64 if IS_FULL_SIZE else 2
ROW_BYTES = 200_000
TIMEOUT = 60


def test_a_full_node_refuses_new_data_until_an_agent_makes_room() -> None:
    # A node with a disk would move the rows there, and never be full.
    flags = ["--memory", "--max-data", f"{LIMIT_MIB}MiB", "--tick-interval", "100ms"]
    with run_app(PROGRAM, flags=flags) as cluster:
        [node] = cluster.nodes

        def command(key: str, method: str, once: str = "", **arguments: object) -> Response:
            headers = {"X-Timeout-Ms": str(TIMEOUT * 1000)} | ({"Idempotency-Key": once} if once else {})
            return node.request("POST", f"/v1/agents/default/box/{key}/command", {method: arguments}, headers, TIMEOUT)

        def show(key: str) -> object:
            return cluster.agent("box", key).query("show", timeout=TIMEOUT)

        def is_reported() -> bool:
            return any(each["code"] == "data_full" for each in node.request("GET", "/v1/health").json()["problems"])

        assert command("small", "add", once="first", size=1).json() == {"reply": 0}
        for key in ("small", "waiting"):
            assert command(key, "rename", label="old").status == 200
        assert command("waiting", "poll").status == 200

        rows = 0
        while rows * ROW_BYTES <= LIMIT_MIB << 20 and command("large", "add", size=ROW_BYTES).status == 200:
            rows += 1
        assert rows * ROW_BYTES > (LIMIT_MIB << 20) / 2
        wait_for(is_reported, "the problem `data_full`", TIMEOUT)
        probes = (command(f"probe-{number}", "add", size=1) for number in itertools.count())
        wait_for(lambda: next(probes).status == 429, "the first refusal", TIMEOUT)

        growing = [
            command("new", "rename", label="new"),
            command("small", "add", size=1_000),
            command("small", "rename", label="x" * 1_000),
            command("small", "announce"),
            command("small", "start"),
        ]
        assert [(each.status, each.json().get("detail")) for each in growing] == [(429, "data_full")] * len(growing)
        assert (show("small"), show("large")) == (["old", 1], ["", rows])

        assert command("small", "add", once="first", size=1).json() == {"reply": 0}
        assert command("small", "refuse").json()["refusal"] == "never"
        assert command("small", "rename", label="new").status == 200
        assert show("small") == ["new", 1]
        assert command("small", "increment").json() == {"reply": 10}
        assert command("small", "close").status == 200

        assert command("waiting", "rename", label="go").status == 200
        wait_for(lambda: show("waiting") == ["from a task", 0], "the timer and the result of its task", TIMEOUT)
        assert next(probes).status == 429

        assert command("large", "empty").status == 200
        wait_for(lambda: next(probes).status == 200 and not is_reported(), "room for new data", TIMEOUT)
        assert command("large", "add", size=ROW_BYTES).json() == {"reply": rows}
