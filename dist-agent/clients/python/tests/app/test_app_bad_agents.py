"""Tests that the failing timers and indexes of one agent leave the other agents alone."""

from apps import Cluster, run_app, wait_for

from dist_agent import DistAgentError

TIMERS = """
import os, threading
from pathlib import Path
from dist_agent.app import Agent, internal, serve

class Report(Agent, name="report"):
    def plan(self) -> None:
        self.cx.timer("t").after(seconds=0).make()

    @internal
    def make(self) -> None:
        Path(f"hanging-{os.getpid()}").touch()
        threading.Event().wait()

    def ping(self) -> int:
        return 1

serve(Report)
"""

ORDERS = """
import os, sys, threading
from dist_agent.app import Agent, index, serve

class Order(Agent, name="order"):
    customer: str = ""

    def place(self, customer: str) -> None:
        self.customer = customer
    # NEW
    @index
    def by_customer(self) -> str:
        return self.customer

serve(Order)
"""

NEW_INDEX = """
    @index(each=True)
    def by_accident(self) -> list[int]:
        if self.customer == "hangs":
            threading.Event().wait()
        if self.customer == "exits":
            sys.exit(1)
        if self.customer == "crashes":
            os._exit(1)
        return list(range(1000 if self.customer == "has many" else 1))
"""


def test_hanging_timers_leave_a_runner_for_commands() -> None:
    with run_app(TIMERS, flags=["--app-timeout", "never"]) as cluster:
        [node] = cluster.nodes
        for key in range(5):
            cluster.agent("report", str(key)).command("plan")
        assert "report" in wait_for(lambda: node.problems().get("timeouts_fail"))["message"]
        assert len(list(cluster.folder.glob("hanging-*"))) == 1
        assert node.command("report", "other", "ping").json() == {"reply": 1}


def first_result(cluster: Cluster, index: str) -> list[str]:
    """Returns the keys of the first search that succeeds. While the node has no runner, any index can fail."""

    def search() -> tuple[list[str]] | None:
        try:
            return ([row.key for row in cluster.client.find("default", "order", index)],)
        except DistAgentError:
            return None

    return wait_for(search, f"a search of {index}")[0]


def test_a_failing_new_index_leaves_the_old_one_complete() -> None:
    customers = ["ann", "crashes", "exits", "hangs", "has many"]
    with run_app(ORDERS) as cluster:
        [node] = cluster.nodes
        for customer in customers:
            cluster.agent("order", customer).command({"place": {"customer": customer}})
        # Each bad agent costs up to two runners, and their replacements may start slowly.
        node.restart(ORDERS.replace("# NEW", NEW_INDEX), flags=["--app-timeout", "2s", "--app-runners", "4"])
        wait_for(lambda: node.metric("dist_agent_backfilled_agents_total") >= len(customers), "the backfill")
        wait_for(lambda: "by_accident" in node.problems().get("index_fails", {}).get("message", ""), "the report")
        assert first_result(cluster, "by_customer") == customers
        for customer in customers:
            cluster.agent("order", customer).command({"place": {"customer": "repaired"}})
        assert first_result(cluster, "by_accident") == customers
