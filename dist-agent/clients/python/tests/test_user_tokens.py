"""Tests end users' tokens against PyJWT and a real node, and the creation of quotas and keyspaces."""

from __future__ import annotations

import asyncio
import json
import re
import time
from collections.abc import Iterator
from typing import Any

import httpx2
import jwt
import pytest
from both import done, entered
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from test_nodes import MANUAL, PROGRAM, TIMEOUT

from dist_agent import AsyncClient, Client, Grant, Refused, sign_token
from dist_agent.testing import run_node

ADMIN = "a-token-for-tests-only"
SECRET = "a sécret that is only used in tests"
GRANT: Grant = {"quota": "default", "module": "topic", "prefix": "zoë/", "commands": ["publish"]}
ARGUMENTS: dict[str, Any] = {"signer": "web-1", "secret": SECRET, "subject": "zoë", "agents": [GRANT]}
KEYS: dict[str, Any] = {"EdDSA": ed25519.Ed25519PrivateKey.generate(), "ES256": ec.generate_private_key(ec.SECP256R1())}


def example(language: str) -> str:
    [found] = re.findall(rf"```{language}\n(.*?)```", (MANUAL / "build/browsers.md").read_text(), re.DOTALL)
    return str(found)


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    if not PROGRAM:
        pytest.skip("DIST_AGENT_PROGRAM is not set")
    text = example("toml").replace("FIRST_SECRET", ADMIN).replace("SECOND_SECRET", SECRET)
    for name, key in KEYS.items():
        pem = json.dumps(key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode())
        text += f'[[signer]]\nname = "{name}"\nalgorithm = "{name}"\nmodules = ["topic"]\npublic_key = {pem}\n'
    tokens = tmp_path_factory.mktemp("tokens") / "tokens.toml"
    tokens.touch(0o600)
    tokens.write_text(text, encoding="utf-8")
    with run_node(tokens=tokens) as node:
        yield node.url


def test_pyjwt_verifies_our_token() -> None:
    before = int(time.time())
    found = jwt.decode_complete(sign_token(**ARGUMENTS), SECRET, algorithms=["HS256"])
    assert found["header"] == {"alg": "HS256", "typ": "JWT", "kid": "web-1"}
    assert before <= found["payload"].pop("exp") - 600 <= time.time()
    assert found["payload"] == {"sub": "zoë", "agents": [GRANT]}


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"secret": "short"}, "`secret` has 5 bytes"),
        ({"subject": 17}, "`subject` has type int"),
        ({"subject": "é" * 129}, "`subject` has 258 bytes"),
        ({"expires": 600_000}, "1 second to 24 hours"),
        ({"agents": [GRANT] * 100}, "at most 8192"),
        ({"agents": GRANT}, "must be a dict"),
        ({"agents": [{**GRANT, "key": "k"}]}, "either `key` or `prefix`"),
        ({"agents": [{**GRANT, "prefix": None}]}, "either `key` or `prefix`"),
        ({"agents": [{**GRANT, "commands": "publish"}]}, "lists of names"),
        ({"agents": [{**GRANT, "listens": True}]}, "`listen`"),
    ],
)
def test_a_token_that_a_node_would_refuse_is_not_signed(wrong: dict[str, Any], message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        sign_token(**ARGUMENTS | wrong)


def test_a_node_accepts_the_manuals_token_and_those_of_pyjwt(url: str) -> None:
    variables = {"SECOND_SECRET": SECRET, "user_id": "zoë/1"}
    exec(example("python"), variables)
    claims = {"sub": "zoë", "exp": int(time.time()) + 3600, "agents": [GRANT]}
    tokens = [variables["token"], jwt.encode(claims, SECRET, "HS256", {"kid": "web-1"})]
    tokens += [jwt.encode(claims, key, name, {"kid": name}) for name, key in KEYS.items()]
    for number, token in enumerate(tokens, 1):
        with Client(url, token=token, timeout=TIMEOUT) as client:
            assert client.agent("default", "topic", "zoë/1").command({"publish": 1}) == number
            with pytest.raises(Refused, match="forbidden"):
                client.agent("default", "topic", "bob/1").command({"publish": 1})


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_quotas_and_keyspaces_are_created_and_changed(url: str, kind: Any) -> None:
    name = kind.__name__.lower()

    def read(what: str) -> Any:
        headers = {"Authorization": f"Bearer {ADMIN}"}
        return httpx2.get(f"{url}/v1/{what}/{name}", headers=headers, timeout=TIMEOUT, trust_env=False).json()

    async def run() -> None:
        async with entered(kind(url, token=ADMIN, timeout=TIMEOUT)) as client:
            await done(client.put_quota(name, limit=None, max_bytes=9000))
            await done(client.put_quota(name, limit=7, rate_limit="1,500"))
            assert read("quotas").items() >= {"limit": 7, "rate_limit": "1,500", "max_bytes": 9000}.items()
            await done(client.put_quota(name, limit=7, max_bytes=None))
            assert (read("quotas").get("max_bytes"), read("quotas")["rate_limit"]) == (None, "1,500")
            await done(client.put_quota(name, limit=7, rate_limit=None))
            assert read("quotas")["rate_limit"] is None
            await done(client.put_keyspace(name))
            await done(client.put_keyspace(name, {"min_shards": 1, "max_shards": 9}))
            assert read("keyspaces")["policy"]["max_shards"] == 9

    asyncio.run(run())
