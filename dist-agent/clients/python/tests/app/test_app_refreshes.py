"""Tests that the entries of an index follow its code."""

from collections import Counter
from pathlib import Path

from apps import Cluster, run_app, wait_for

from dist_agent.app._fingerprints import of_function

USERS = """
from dist_agent.app import Agent, index, serve

def domain(email: str) -> str:
    return email.partition("@")[2]

class User(Agent, name="user"):
    email: str = ""

    def set(self, email: str) -> None:
        self.email = email

    @index
    def by_domain(self) -> str:
        return domain(self.email)

serve(User)
"""
OTHER_BODY = USERS.replace("domain(self.email)", "domain(self.email).lower()")
OTHER_HELPER = USERS.replace('partition("@")[2]', 'split("@")[1].upper()')


def create_users(cluster: Cluster) -> None:
    for number in range(20):
        cluster.agent("user", str(number)).command({"set": {"email": f"{number}@Shop" if number else "admin"}})


def wait_for_domain(cluster: Cluster, domain: str) -> None:
    """Each search must succeed meanwhile."""

    def is_refreshed() -> bool | None:
        values = Counter(row.value for row in cluster.client.find("default", "user", "by_domain"))
        return values == {domain: 19, "": 1} or None

    wait_for(is_refreshed, f"entries with {domain}")


def test_a_changed_body_and_a_changed_helper_refresh_the_index_although_one_agent_fails() -> None:
    with run_app(USERS) as cluster:
        [node] = cluster.nodes
        create_users(cluster)
        for program, domain in [(OTHER_BODY, "shop"), (USERS, "Shop"), (OTHER_HELPER, "SHOP")]:
            node.restart(program)
            wait_for_domain(cluster, domain)
        message = wait_for(lambda: node.problems().get("index_fails"), "the report")["message"]
        assert "For default/user/0, the index `by_domain` fails" in message
        cluster.agent("user", "0").command({"set": {"email": "root"}})
        assert cluster.client.count("default", "user", "by_domain") == 19, "the old value is no longer true"
        cluster.agent("user", "0").command({"set": {"email": "root@Shop"}})
        assert cluster.client.count("default", "user", "by_domain", prefix=["SHOP"]) == 20


def test_a_changed_helper_is_noticed_at_the_end_of_its_rollout_and_of_its_rollback() -> None:
    with run_app(USERS, nodes=3) as cluster:
        create_users(cluster)
        for program, domain in [(OTHER_HELPER, "SHOP"), (USERS, "Shop")]:
            cluster.roll(program)
            wait_for_domain(cluster, domain)
        assert "wrong 0" in wait_for(lambda: cluster.ctl("indexes", "check").stdout)


def test_only_the_statements_of_a_method_count_as_its_code(tmp_path: Path) -> None:
    def hashed(source: str) -> str:
        file, names = tmp_path / f"{len(list(tmp_path.iterdir()))}.py", dict[str, object]()
        file.write_text(source)
        exec(compile(source, file, "exec"), names)
        return of_function(vars(names["A"])["f"])

    plain = hashed("class A:\n def f(self):\n  return self.a + 'x'\n")
    assert plain == hashed(
        '\nclass A:\n    def f(self) -> str:\n        "Docs."\n# Why.\n        return (self.a + "x")\n'
    )
    assert plain not in ("", hashed("class A:\n def f(self):\n  return self.a + 'y'\n"))
    assert of_function(len) == ""
