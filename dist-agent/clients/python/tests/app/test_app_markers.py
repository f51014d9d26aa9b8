"""Puts markers into private places, and looks for them in the answers of all routes, in exports and in the log."""

import contextlib
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from apps import Cluster, Response, run_app, wait_for
from nodes import free_port

from dist_agent import Grant, sign_token

STATE, SECRET, EXCEPTION, PASSWORD = MARKERS = "marked-state", "marked-secret", "marked-exception", "marked-password"
MASK = "*" * 10

PROGRAM = f"""
from pathlib import Path
from typing import Annotated
from pydantic import BaseModel, SecretStr
from dist_agent.app import Agent, List, Map, Task, Was, index, internal, query, serve

TEXT = {EXCEPTION!r}

class Failing(Agent):
    def fail(self, note: str = "") -> None: raise ValueError(TEXT)
    @query
    def ask(self) -> None: raise ValueError(TEXT)

class Patient(Failing, name="patient"):
    note: str = ""
    notes: List[str]
    doses: Map[tuple[str, int], int]
    def misuse(self, place: str) -> None:
        if place == "key": self.doses[self.note, 2**200] = 1
        if place == "timer": self.cx.timer(self.note).after(hours=1).remind("x" * (1 << 20))
        if place == "cron": self.cx.timer("t").cron(self.note, "UTC").remind()
        if place == "zone": self.cx.timer("t").cron("0 3 * * *", self.note).remind()
        if place == "address": self.cx.send("patient", "bob", "fail", quota=self.note + "!")
    def save(self, note: str) -> None:
        self.note = note
        self.notes.push(note)
        self.cx.timer("remind").after(seconds=0).remind()
        self.cx.call(Patient.fail, "bob", note)
        self.cx.deliver("mail", note)
    @internal
    def remind(self, text: str = "") -> None: raise ValueError(TEXT)

class Login(BaseModel):
    user: str
    key: Annotated[SecretStr, Was("token")]

async def log_in(task: Task, password: SecretStr) -> None: raise ValueError(password)

class Shop(Failing, name="shop", show_state=True):
    password: SecretStr | None = None
    pair: tuple[str, SecretStr] | None = None
    logins: dict[str, Login] = {{}}
    notes: List[Login]
    def connect(self, login: Login) -> None:
        self.password, self.pair, self.logins = login.key, (login.user, login.key), {{"main": login}}
        self.notes.push(login)
        self.cx.run(log_in, login.key)
        self.cx.call(Shop.copy, "branch", login.key)
    def copy(self, password: SecretStr) -> None: self.password = password
    @query
    def reveal(self) -> str | None: return self.password and self.password.get_secret_value()
    @index
    def by_number(self) -> int: return int(TEXT) if Path("broken").exists() else 1

serve(Patient, Shop, log_in)
"""

ROLES = ("read", "write", "admin")
SIGNING_KEY = PASSWORD * 3
CLIENTS = "".join(f'[[client]]\nname = "{role}"\nrole = "{role}"\ntoken = "{role}-{PASSWORD}"\n' for role in ROLES)
CLIENTS += f'[[signer]]\nname = "web"\nalgorithm = "HS256"\nsecret = "{SIGNING_KEY}"\nmodules = ["patient", "shop"]\n'

PARTS = {"quota": "default", "key": "ann", "name": "notes", "index": "-", "id": "0", "file": "app.js"}
# The queries and bodies with which routes show the most. Other routes get none, or an empty object.
QUERIES = {
    "watch": ["?query=" + quote('"ask"')],
    "agents": ["?dead_letters=true", "?effects_waiting=true"],
    "cluster_events": ["?last=1000"],
    "changed": ["?since=1h%20ago"],
    "rewind_plan": ["?to=START"],
    "end_agent": ["?force=true"],
    "erase": ["?force=true"],
}
BODIES: dict[str, list[object]] = {
    "command": ["fail"],
    "commands": [{"commands": [{"module": "patient", "key": "ann", "command": "fail"}]}],
    "query": ["ask"],
    "query_all": ["ask"],
    "find": [{"query": "ask"}, {"fields": ["*"]}, {"fields": ["logins"]}, {"fields": ["password"]}],
    "count": [{"by": ["password"]}, {"by": ["note"]}],
}

BACKUPS = {"backup", "saved_rows", "saved_values"}
WITH_PAYLOADS = {"effects", "letters"}
WITH_FAILURES = {"command", "commands", "query", "query_all", "watch", "find", "check_indexes", "agents", "health"}
WITH_FAILURES |= {"failures", "agent_failures", *WITH_PAYLOADS}
FOR_ADMINS = {"end_agents", "give_up", "send_letters", "drop_letters", "send_letter", "drop_letter"}


class Site:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster, [self.node] = cluster, cluster.nodes
        grants = [
            Grant(quota="default", module=module, key="ann", commands=["*"], queries=["*"], listen=True)
            for module in ("patient", "shop")
        ]
        self.tokens = {"user": sign_token(signer="web", secret=SIGNING_KEY, subject="ann", agents=grants)}
        self.tokens |= {role: f"{role}-{PASSWORD}" for role in ROLES}

    def send(
        self, caller: str, method: str, path: str, body: object = None, headers: dict[str, str] | None = None
    ) -> Response:
        return self.node.request(
            method, path, body, {"Authorization": f"Bearer {self.tokens[caller]}"} | (headers or {})
        )

    def get(self, path: str) -> Response:
        return self.send("admin", "GET", path)

    def command(self, agent: str, body: object) -> None:
        response = self.send("write", "POST", f"/v1/agents/default/{agent}/command", body)
        assert response.status == 200, response.text

    def wait_for_text(self, path: str, text: str) -> None:
        wait_for(lambda: text in self.get(path).text, f"{text} in {path}")


@contextlib.contextmanager
def marked_site(folder: Path) -> Iterator[Site]:
    clients = folder / "clients.toml"
    clients.touch(0o600)
    clients.write_text(CLIENTS)
    flags = ["--tokens", str(clients), "--sink", f"mail=http://shop:{PASSWORD}@127.0.0.1:{free_port()}/"]
    with run_app(PROGRAM, flags=flags, env={"RUST_LOG": "info,dist_agent=trace"}) as cluster:
        site = Site(cluster)
        assert site.send("admin", "PUT", "/v1/quotas/default", {"limit": None}).status == 204
        assert site.send("admin", "PUT", "/v1/history/*", {"keep": "1d"}).status == 204
        site.command("shop/ann", {"copy": {"password": SECRET}})
        site.command("shop/ann", {"connect": {"login": {"user": "ann", "key": SECRET}}})
        site.command("patient/ann", {"save": {"note": STATE}})
        for agent in ("shop/ann", "patient/ann"):
            site.wait_for_text(f"/v1/agents/default/{agent}/dead_letters", "reason")
        yield site


def requests_of(site: Site) -> Iterator[tuple[str, tuple[Any, ...]]]:
    """Yields the requests for each route of the table. Those that may change something come last."""
    paths = site.get("/v1/openapi.json").json()["paths"]
    routes = [
        (method != "get" and one["operationId"] not in BODIES, one["operationId"], method.upper(), path)
        for path, methods in paths.items()
        for method, one in methods.items()
        if method != "parameters"
    ]
    start = site.get("/v1/agents/default/shop/ann/history").json()["changes"][-1]["time"]
    for may_change, name, method, path in sorted(routes):
        for module in ("patient", "shop") if "{module}" in path else ("",):
            target = path.format_map(defaultdict(lambda: "unknown", PARTS, module=module))
            for query in QUERIES.get(name, [""]):
                for body in BODIES.get(name, [{} if method in ("POST", "PUT") else None]):
                    headers = {"X-Timeout-Ms": "1000"} if may_change else {}
                    yield name, (method, target + query.replace("START", start), body, headers)


def test_markers_appear_only_where_they_are_granted(tmp_path: Path) -> None:
    with marked_site(tmp_path) as site:
        for code in ("timeouts_fail", "dead_letters"):
            site.wait_for_text("/v1/health", f'"{code}"')
        (site.cluster.folder / "broken").touch()
        found, statuses = defaultdict(set), defaultdict(set)
        for name, request in requests_of(site):
            for caller in site.tokens:
                response = site.send(caller, *request)
                statuses[caller, name].add(response.status)
                for marker in MARKERS:
                    if marker in f"{response.headers}{response.text}" and (caller != "admin" or name not in BACKUPS):
                        found[marker, caller].add(name)
                assert PASSWORD not in response.text, name
        assert found == {(STATE, "admin"): WITH_PAYLOADS, (EXCEPTION, "admin"): WITH_FAILURES}
        assert all(statuses[caller, "command"] == {500} for caller in ("user", "write", "admin"))
        assert all(200 in statuses["admin", name] for name in ("agent", "rows", "history", "rewind_plan"))
        for name in (*FOR_ADMINS, "end_agent", "erase"):
            assert statuses["write", name] == {403}, name
            assert 403 not in statuses["admin", name], name
        log = site.node.log()
        assert [marker for marker in MARKERS if marker in log] == [EXCEPTION]
        assert site.tokens["user"] not in log


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with marked_site(tmp_path_factory.mktemp("markers")) as site:
        yield site


def test_secrets_are_masked_and_their_neighbours_are_shown(site: Site) -> None:
    login = {"user": "ann", "key": MASK}
    state = {"password": MASK, "pair": MASK, "logins": {"main": login}}
    assert site.get("/v1/agents/default/shop/ann").json()["state"] == state
    search = site.send("read", "POST", "/v1/find/default/shop/-", {"keys": ["ann"], "fields": ["*"]})
    assert search.json()["agents"][0]["fields"] == state
    changes = site.get("/v1/agents/default/shop/ann/history").json()["changes"]
    assert {"connect": {"login": login}} in [change.get("command") for change in changes]
    assert site.send("read", "POST", "/v1/agents/default/shop/ann/query", "reveal").json() == {"answer": SECRET}
    assert set(site.get("/v1/openapi.json").json()["x-states"]["shop"]["fields"]) == {"logins"}


@pytest.mark.parametrize("place", ["key", "timer", "cron", "zone", "address"])
def test_an_invalid_value_from_a_hidden_state_is_not_quoted(site: Site, place: str) -> None:
    response = site.send("user", "POST", "/v1/agents/default/patient/ann/command", {"misuse": {"place": place}})
    assert response.status in (400, 500)
    assert STATE not in response.text


def test_an_export_has_no_marker(site: Site) -> None:
    site.cluster.ctl("export", "out", "--app", site.node.app, token=site.tokens["admin"])
    files = {path.name: path.read_text() for path in (site.cluster.folder / "out").iterdir()}
    assert MASK in files["shop.jsonl"]
    assert f'"user":"ann","key":"{MASK}"' in files["shop.notes.jsonl"]
    assert not [marker for marker in MARKERS if marker in str(files)]


@pytest.mark.parametrize("field", ["password", "pair", "logins.main.key"])
def test_a_search_cannot_name_a_secret(site: Site, field: str) -> None:
    searches: list[tuple[str, object]] = [
        ("", {"where": [[field, "==", SECRET]]}),
        ("", {"fields": [field]}),
        ("", {"order": field}),
    ]
    for route, body in [*searches, ("/count", {"by": [field]}), ("/count", {"of": [field]})]:
        response = site.send("admin", "POST", f"/v1/find/default/shop/-{route}", body)
        assert response.status == 400, body
        assert "read it by a query" in response.text
