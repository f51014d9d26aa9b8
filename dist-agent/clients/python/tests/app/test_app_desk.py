"""Runs the example `desk` on three nodes, against its mock services. The example's own tests need no nodes."""

import importlib
import secrets
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from apps import EXAMPLES, TIMEOUT, Cluster, run_app, wait_for
from fastapi.testclient import TestClient

from dist_agent import START, Agent, AsyncClient, Client, Message, Refused

FOLDER = EXAMPLES / "desk"
SECRET, OPERATOR, WEB = (secrets.token_hex(32) for _ in range(3))
TOKENS = f"""
client = [
  {{ name = "operator", role = "admin", token = "{OPERATOR}" }},
  {{ name = "web", role = "write", token = "{WEB}" }},
]
signer = [{{ name = "desk", algorithm = "HS256", secret = "{SECRET}", modules = ["ticket"] }}]
"""


@dataclass
class Desk:
    cluster: Cluster
    operator: Client
    browser: TestClient
    services: Any

    def post(self, path: str, body: object = None) -> Any:
        headers = {"Idempotency-Key": secrets.token_hex()}
        return self.browser.post(path, json=body, headers=headers).raise_for_status().json()

    def get(self, path: str) -> Any:
        return self.browser.get(path).raise_for_status().json()

    def open(self, text: str, **form: object) -> Any:
        return self.post("/tickets", {"form": {"subject": "Printer jam", "customer": "ann", **form}, "text": text})

    def used_credits(self) -> int:
        budget = self.operator.agent("default", "budget", "drafts")
        usage = budget.until("usage", lambda answer: answer["usage"]["credits"]["held"] == 0)
        return int(usage["usage"]["credits"]["used"])


@pytest.fixture(scope="module")
def services() -> Iterator[Any]:
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(FOLDER)
        with importlib.import_module("mock_services").MockServices(0, seconds_per_word=0) as services:
            threading.Thread(target=services.serve_forever, args=(0.05,)).start()
            yield services
            services.shutdown()


@pytest.fixture(scope="module")
def desk(services: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Desk]:
    tokens = tmp_path_factory.mktemp("desk") / "tokens.toml"
    tokens.touch(0o600)
    tokens.write_text(TOKENS)
    variables = {"DESK_SERVICES": f"http://127.0.0.1:{services.server_port}", "no_proxy": "127.0.0.1"}
    web = importlib.import_module("web")
    with (
        run_app((FOLDER / "app.py").read_text(), nodes=3, flags=["--tokens", str(tokens)], env=variables) as cluster,
        Client(cluster.urls, token=OPERATOR, timeout=TIMEOUT) as operator,
        TestClient(web.api, headers={"Org": "default", "Staff": "sam"}) as browser,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setattr(web, "cluster", AsyncClient(cluster.urls, token=WEB, timeout=TIMEOUT))
        patch.setenv("DESK_SECRET", SECRET)
        operator.put_quota("default", limit=None)
        settings = {"zone": "UTC", "monthly_credits": 1_000, "last_number": 100}
        operator.agent("default", "org", "org").command({"create": settings})
        wait_for(lambda: operator.count("default", "budget"), "the budget")
        browser.put("/customers/ann", json={"name": "Ann Lee"}).raise_for_status()
        yield Desk(cluster, operator, browser, services)


def draft_of(ticket: Agent) -> tuple[list[str], str]:
    """Returns the streamed text of each attempt, and the finished draft."""
    attempts: dict[str, str] = {}
    with ticket.listen(START) as messages:
        for message in messages:
            assert isinstance(message, Message)
            if attempt := message.value.get("attempt"):
                attempts[attempt] = attempts.get(attempt, "") + message.value["text"]
            elif message.value["kind"] != "changed":
                return list(attempts.values()), message.value["text"]
    raise AssertionError("the messages have ended before the draft")


def test_an_imported_ticket_becomes_late_and_is_in_the_digest(desk: Desk) -> None:
    created = datetime.now(UTC) - timedelta(days=2)
    row = {"subject": "Old", "customer": "ann", "status": "open", "assignee": None, "closed": None, "is_late": False}
    old = {"row": row | {"created": created}, "comments": []}
    desk.operator.agent("default", "ticket", "1").command({"import_old": old})
    wait_for(lambda: "Ticket 1 is late: Old" in desk.services.mails.values(), "the mail")
    desk.open("Help!")
    count = desk.get("/queue")["count"]
    desk.operator.agent("default", "org", "org").command("digest_now")
    wait_for(lambda: f"Open tickets: {count}, of which late: 1" in desk.services.mails.values(), "the digest")


def test_a_list_needs_three_requests(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(30):
        desk.browser.put(f"/customers/c{number}", json={"name": f"Name {number}"}).raise_for_status()
        desk.open("Help!", customer=f"c{number}", tags=["VIP"])
    assert desk.post("/tags/VIP/rename?to=vip") == 30
    requests: list[object] = []
    run = AsyncClient._run

    async def counted(client: AsyncClient, request: Any, timeout: float | None) -> Any:
        requests.append(request)
        return await run(client, request, timeout)

    def whole_page() -> Any:
        """A busy node may end a page or a count early."""
        requests.clear()
        page = desk.get("/queue?tag=vip")
        return page if (len(page["lines"]), len(requests)) == (25, 3) else None

    monkeypatch.setattr(AsyncClient, "_run", counted)
    page = wait_for(whole_page, "25 lines in three requests")
    assert [line["customer_name"] for line in page["lines"]] == [f"Name {number}" for number in range(25)]
    assert page["count"] == 30


def test_a_browser_may_only_listen_to_the_draft_of_its_ticket(desk: Desk) -> None:
    number, used = desk.open("Good day"), desk.used_credits()
    desk.post(f"/tickets/{number}/draft")
    with Client(desk.cluster.urls, token=desk.get(f"/tickets/{number}/token"), timeout=TIMEOUT) as user:
        ticket = user.agent("default", "ticket", str(number))
        assert draft_of(ticket) == (["You wrote: Good day "], "You wrote: Good day ")
        other = user.agent("default", "ticket", f"{number}0")
        for forbidden in (lambda: ticket.query("row"), lambda: ticket.command("close"), other.listen):
            with pytest.raises(Refused, match="forbidden"):
                forbidden()
    assert desk.used_credits() == used + 4


def test_a_draft_survives_killed_nodes_and_is_paid_once(desk: Desk) -> None:
    number, used = desk.open("Still there?"), desk.used_credits()
    desk.services.may_finish.clear()
    try:
        desk.post(f"/tickets/{number}/draft")
        wait_for(lambda: "Still there?" in desk.services.questions, "the call of the model")
        for node in desk.cluster.nodes:
            node.kill()
    finally:
        desk.services.may_finish.set()
    desk.cluster.start()
    attempts, draft = draft_of(desk.operator.agent("default", "ticket", str(number)))
    assert attempts[-1] == draft == "You wrote: Still there? "
    assert desk.services.questions.count("Still there?") >= 2
    assert desk.used_credits() == used + 4
