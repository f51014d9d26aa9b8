"""Sends the same HTTP requests to a Rust agent and to a Python agent, and requires the same results.

The Rust agent is in `dist-agent/tests/test_node/mixed.rs`.
"""

import contextlib
import json
import random
import time
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any

import pytest
from apps import IS_FULL_SIZE, Cluster, run_app, wait_for

from dist_agent import sign_token

PROGRAM = """
from typing import Any

from pydantic import BaseModel

from dist_agent.app import Agent, List, Map, Refusal, index, internal, query, serve

class Added(BaseModel):
    user: str | None

class Tab(Agent, name="python_tab", tells=Added, show_state=True):
    total: int = 0
    lines: List[str]
    prices: Map[str, int]

    def order(self, item: str, cents: int) -> int:
        self.total += cents
        self.prices[item] = cents
        number = self.lines.push(item)
        self.lines.keep_last(3)
        self.cx.tell(Added(user=self.cx.caller.subject))
        if self.total < 0:
            raise Refusal("negative")
        return number

    def remind(self, name: str, after_ms: int) -> bool:
        was_set = self.cx.timer(name).cancel()
        self.cx.timer(name).after(milliseconds=after_ms).note(name)
        return was_set

    def book(self, budget: str) -> None:
        self.cx.send("budget", budget, {"take": {"seats": 2}}).then(self.booked).or_else(self.note, "sold out")

    @internal
    def booked(self, reply: Any) -> None:
        self.note("booked")

    @internal
    def note(self, text: str) -> None:
        self.lines.push(text)

    @query
    def show(self) -> tuple[int, list[str], list[tuple[str, int]]]:
        return self.total, list(self.lines), list(self.prices.items())

    @index
    def by_total(self) -> tuple[int, int]:
        return self.total, len(self.prices)

serve(Tab)
"""
MODULES = ["rust_tab", "python_tab"]
ADMIN, SECRET = "an-admins-token-for-tests", "a-signers-secret-for-tests-and-nothing-else"
CLIENTS = f"""
client = [{{name = "tests", role = "admin", token = "{ADMIN}"}}]
signer = [{{name = "web", algorithm = "HS256", secret = "{SECRET}", modules = {json.dumps(MODULES)}}}]
"""
RANDOM_COMMANDS = 3_000 if IS_FULL_SIZE else 60
TIMEOUT = 60
DAY_MS = 86_400_000
MISSING, FORBIDDEN = (404, "agent_not_found"), (403, "forbidden")


@dataclass(frozen=True)
class Tab:
    """One agent. A failed request returns its status, its code and any refusal."""

    cluster: Cluster
    module: str
    key: str
    token: str = ADMIN

    @property
    def path(self) -> str:
        return f"/v1/agents/default/{self.module}/{self.key}"

    @property
    def headers(self) -> dict[str, str]:
        return {"Authorization": f"Bearer {self.token}", "X-Timeout-Ms": str(TIMEOUT * 1000)}

    def request(self, method: str, path: str, body: object = None, field: str = "", once: str = "") -> Any:
        headers = self.headers | ({"Idempotency-Key": once} if once else {})
        response = self.cluster.nodes[0].request(method, path, body, headers, TIMEOUT)
        found = json.loads(response.text or "null")
        if response.status >= 400:
            print(method, path, response.text)
            return response.status, *(found[name] for name in ("error", "refusal") if name in found)
        return found[field] if field else found

    def command(self, method: str, once: str = "", **arguments: object) -> Any:
        return self.request("POST", f"{self.path}/command", {method: arguments}, "reply", once)

    def order(self, item: str, cents: object, once: str = "") -> Any:
        return self.command("order", once, item=item, cents=cents)

    def show(self) -> Any:
        return self.request("POST", f"{self.path}/query", "show", "answer")

    def wait_for_lines(self, *lines: str) -> None:
        wait_for(lambda: self.show()[1] == list(lines), f"the lines {lines}", TIMEOUT)

    def history(self) -> Any:
        return self.request("GET", f"{self.path}/history", field="changes")

    def find(self, search: object) -> Any:
        return self.request("POST", f"/v1/find/default/{self.module}/by_total", search, "agents")

    def is_indexed(self, total: int) -> bool:
        return any(row["key"] == self.key for row in self.find({"prefix": [total]}))

    @contextlib.contextmanager
    def stream(self, route: str) -> Iterator[Callable[[], Any]]:
        """Yields a function that returns the data of the next event."""
        request = urllib.request.Request(f"{self.cluster.urls[0]}{self.path}/{route}", headers=self.headers)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT) as response:

            def receive() -> Any:
                # An idle stream gets comments, so its socket never times out.
                deadline = time.monotonic() + TIMEOUT
                while not (line := response.readline()).startswith(b"data:"):
                    assert line, "the stream has ended"
                    assert time.monotonic() < deadline, "no event has arrived"
                return json.loads(line.removeprefix(b"data:"))

            yield receive


@contextlib.contextmanager
def run_tabs() -> Iterator[Cluster]:
    flags = ["--tokens", "clients.toml", "--tick-interval", "100ms"]
    with run_app(PROGRAM, executable="mixed", flags=flags, start=False) as cluster:
        (cluster.folder / "clients.toml").touch(0o600)
        (cluster.folder / "clients.toml").write_text(CLIENTS)
        cluster.start()
        admin = Tab(cluster, "", "")
        wait_for(lambda: admin.request("GET", "/v1/quotas/default", field="quota") == "default", "the default quota")
        yield cluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with run_tabs() as cluster:
        for module in MODULES:
            cluster.ctl("history", "keep", module, "1d", token=ADMIN)
        yield cluster


@pytest.fixture(params=MODULES)
def tab(cluster: Cluster, request: pytest.FixtureRequest) -> Tab:
    return Tab(cluster, request.param, request.function.__name__)


def test_rows_refusals_and_retries(tab: Tab) -> None:
    assert tab.order("refund", -1) == (409, "refused", "negative")
    assert tab.show() == MISSING
    assert [tab.order(item, 2, once=item) for item in "dbbca"] == [0, 1, 1, 2, 3]
    assert tab.order("other", 2, once="a") == (409, "idempotency_conflict")
    assert tab.order("a", -9) == (409, "refused", "negative")
    assert tab.order("a", "many") == tab.command("order") == tab.command("steal") == (400, "invalid_request")
    assert tab.command("note", text="forged") == FORBIDDEN
    assert tab.show() == [8, ["b", "c", "a"], [[item, 2] for item in "abcd"]]
    assert tab.request("GET", tab.path, field="state") == {"total": 8}
    newest = tab.request("GET", f"{tab.path}/collections/lines?reverse=true&limit=2", field="rows")
    assert newest == [{"key": 3, "value": "a"}, {"key": 2, "value": "c"}]


def test_timers(tab: Tab) -> None:
    assert [tab.command("remind", name=name, after_ms=DAY_MS) for name in ("late", "soon")] == [False, False]
    assert tab.command("remind", name="soon", after_ms=1) is True
    tab.wait_for_lines("soon")
    fired = tab.history()[0]
    assert (fired["cause"], fired["command"]) == ("timer", {"note": {"text": "soon"}})
    assert [tab.command("remind", name=name, after_ms=DAY_MS) for name in ("late", "soon")] == [True, False]


def test_budgets(tab: Tab) -> None:
    seats = replace(tab, module="budget", key=tab.module)
    seats.command("set", seats={"units": 3})
    for lines in (["booked"], ["booked", "sold out"]):
        assert tab.command("book", budget=seats.key) is None
        tab.wait_for_lines(*lines)
    assert seats.request("GET", seats.path, field="state")["usage_when_last_changed"]["seats"]["left"] == 1


def test_user_tokens_and_listeners(tab: Tab) -> None:
    grant: Any = {"quota": "default", "module": tab.module, "key": tab.key, "commands": ["order", "note"]}
    token = sign_token(signer="web", secret=SECRET, subject="ann", agents=[grant | {"listen": True}])
    ann = replace(tab, token=token)
    assert ann.show() == ann.command("book", budget="any") == ann.command("note", text="forged") == FORBIDDEN
    assert replace(ann, key="other").order("tea", 1) == FORBIDDEN
    with ann.stream("listen") as receive:
        assert receive() == {}
        assert ann.order("tea", 1) == 0
        assert ann.order("refund", -9) == (409, "refused", "negative")
        assert tab.order("rice", 1) == 1
        assert [receive(), receive()] == [{"user": "ann"}, {"user": None}]


def test_watches(tab: Tab) -> None:
    with tab.stream("watch?query=%22show%22") as receive:
        assert receive() == {"active": False}
        for count in (1, 2):
            tab.order("tea", 1)
            assert receive()["answer"] == [count, ["tea"] * count, [["tea", 1]]]
        tab.request("DELETE", tab.path)
        assert receive() == {"active": False}


def test_indexes(tab: Tab) -> None:
    # These totals are above those of all other tests.
    low, high = 9 * 10**9, 10 * 10**9
    for key, item, cents in [("a", "tea", low), ("b", "tea", low), ("a", "rice", high - low)]:
        replace(tab, key=key).order(item, cents)
    a, b = {"key": "a", "value": [high, 2]}, {"key": "b", "value": [low, 1]}
    assert tab.find({"from": low}) == [b, a]
    assert tab.find({"from": low, "reverse": True}) == [a, b]
    assert tab.find({"prefix": [low], "query": "show"}) == [b | {"answer": [low, ["tea"], [["tea", low]]]}]
    assert tab.find({"prefix": ["text"]}) == (400, "invalid_request")


def test_rewind(tab: Tab) -> None:
    tab.order("tea", 1)
    good = tab.history()[0]["time"]
    # A change in the same millisecond would survive the rewind.
    wait_for(lambda: tab.command("remind", name="clock", after_ms=DAY_MS) and tab.history()[0]["time"] > good)
    assert [tab.order(item, 5) for item in ("tea", "rice", "salt")] == [1, 2, 3]
    tab.command("remind", name="undone", after_ms=DAY_MS)
    plan = tab.request("GET", f"{tab.path}/rewind?to={good}")
    assert (plan["before"], plan["after"]) == ({"total": 16}, {"total": 1})
    body = {"to": plan["to"], "newest": plan["newest"]}
    wait_for(lambda: tab.request("POST", f"{tab.path}/rewind", body, "outcome") == "done", "the rewind", TIMEOUT)
    assert tab.show() == [1, ["tea"], [["tea", 1]]]
    assert (tab.is_indexed(1), tab.is_indexed(16)) == (True, False)
    assert tab.command("remind", name="undone", after_ms=DAY_MS) is False
    assert tab.order("rice", 1) == 4


def test_erasure(tab: Tab) -> None:
    tab.order("secret", 7, once="first")
    assert (len(tab.history()), tab.is_indexed(7)) == (1, True)
    assert tab.request("POST", f"{tab.path}/erase") is None
    assert (tab.show(), tab.history(), tab.is_indexed(7)) == (MISSING, [], False)
    assert tab.order("secret", 7, once="first") == (409, "already_done")
    assert tab.order("tea", 1) == 0
    assert tab.show() == [1, ["tea"], [["tea", 1]]]


def test_a_backup_is_restored_in_a_new_cluster(cluster: Cluster) -> None:
    for module in MODULES:
        tab = Tab(cluster, module, "saved")
        tab.order("tea", 3, once="first")
        tab.command("remind", name="late", after_ms=DAY_MS)
    cluster.ctl("backup", "all.bak", token=ADMIN)
    with run_tabs() as new:
        new.ctl("restore", cluster.folder / "all.bak", "--go-live", token=ADMIN)
        for module in MODULES:
            tab = Tab(new, module, "saved")
            assert tab.is_indexed(3)
            assert tab.order("tea", 3, once="first") == 0
            assert tab.show() == [3, ["tea"], [["tea", 3]]]
            assert tab.command("remind", name="late", after_ms=1) is True
            tab.wait_for_lines("tea", "late")


def test_random_commands_have_equal_replies_and_histories(cluster: Cluster) -> None:
    def comparable(change: dict[str, Any]) -> dict[str, Any]:
        # The history orders rows by the random IDs of their collections.
        rows = sorted(change["rows"], key=lambda row: row["collection"])
        return change | {"id": None, "time": None, "rows": rows}

    rust, python = (Tab(cluster, module, "random") for module in MODULES)
    dice = random.Random(1)
    for _ in range(RANDOM_COMMANDS):
        item, cents = "".join(dice.choices('aB"\\\t\n\0ü\uffff🍵', k=dice.randrange(3))), dice.randint(-50, 50)
        assert python.order(item, cents) == rust.order(item, cents)
        assert python.show() == rust.show()
    expected = [comparable(change) for change in rust.history()]
    assert len(expected) > 20
    assert [comparable(change) for change in python.history()] == expected
