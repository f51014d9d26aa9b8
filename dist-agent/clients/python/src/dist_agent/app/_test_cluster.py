"""Connects the real clients to the agents of a test, in place of the network."""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from copy import copy
from typing import Any, NamedTuple, cast
from urllib.parse import parse_qsl, unquote, urlsplit

from .._async import AsyncClient
from .._cluster import Sending
from .._connections import AsyncConnections, Connections
from .._core import Answer, Kind, Problem, Send
from .._errors import DistAgentError, NotFound, NotHappened
from .._requests import DAY, Request, Seen, query
from .._sync import Client
from ._task_cluster import KeyedClient
from ._task_keys import TaskKeys
from ._test_shard import Shard

_UNUSED_NODE = "http://test.invalid"
_MAX_KEPT_REPLY_BYTES = 4 << 10
_REMEMBERED_ERRORS = ("refused", "agent_failed", "agent_not_found", "already_exists")


class _Receipt(NamedTuple):
    command: str
    status: int
    reply: str
    expires_ms: int


class Node:
    """Answers requests as a node would. The test's shard has no receipts, so this class remembers users' own keys."""

    def __init__(self, shard: Shard) -> None:
        self._shard = shard
        self._receipts: dict[tuple[str, str], _Receipt] = {}
        self._caller: object = {"client": [None, "admin"]}
        self._quota: str | None = None

    def for_task(self, task: str, quota: str) -> Node:
        """Returns the node as `task.cluster` sees it."""
        node = copy(self)
        node._caller, node._quota = {"client": [f"task:{task}", "write"]}, quota
        return node

    def answer(self, request: Request[Any]) -> Answer:
        url, body = urlsplit(request.path), (request.body or b"").decode()
        match request.method, [unquote(part) for part in url.path.split("/")[2:]]:
            case method, [_, quota, *_] if self._quota is not None and (quota != self._quota or method == "PUT"):
                status, text = _error(403, "forbidden", f"this task may use only the agents of {self._quota!r}")
            case "POST", ["agents", quota, module, key, "command"]:
                status, text = self._command(
                    f"{quota}/{module}/{key}", body, request.key, request.keep_ms, not request.forgets_refusals
                )
            case "POST", ["agents", quota, module, key, "query"]:
                status, text = self._ask({"query": [f"{quota}/{module}/{key}", self._caller, body]}, '{"answer":%s}')
            case "POST", ["agents", quota] if json.loads(body).get("atomic"):
                items = json.loads(body)["commands"]
                asked = {"atomically": [quota, self._caller, json.dumps(items)]}
                root = f"{quota}/{items[0]['module']}/{items[0]['key']}" if items else ""
                status, text = self._once((asked, "%s"), (root, body), request.key, request.keep_ms, True)
            case "POST", ["agents", quota]:
                results = ",".join(self._item(quota, item) for item in json.loads(body)["commands"])
                status, text = 200, f'{{"results":[{results}]}}'
            case "POST", ["find", quota, module, index, *count]:
                page = {name: int(one) if name == "limit" else one for name, one in parse_qsl(url.query)}
                search = {"names": [quota, module, index], "is_count": bool(count), "body": body}
                status, text = self._ask({"search": {**search, **page, "caller": self._caller}})
            case "PUT", ["quotas", _]:
                status, text = 204, ""
            case _:
                raise _unsupported(request)
        return Answer(status, text.encode())

    def _item(self, quota: str, item: dict[str, Any]) -> str:
        agent = f"{quota}/{item['module']}/{item['key']}"
        if item.get("if_exists") and self._shard.respond({"state": agent}) == (200, None):
            status, text = _error(404, "agent_not_found", f"the agent {agent} does not exist")
        else:
            key, keep_ms = item["idempotency_key"], item["idempotency_keep_ms"]
            body = json.dumps(item["command"], separators=(",", ":"))
            status, text = self._command(agent, body, key, keep_ms, item.get("idempotency_refusals") != "forget")
        return f'{{"status":{status},{text[1:]}'

    def _command(
        self, agent: str, body: str, key: str | None, keep_ms: int | None, keeps_refusals: bool
    ) -> tuple[int, str]:
        request = {"command": [agent, self._caller, body]}
        return self._once((request, '{"reply":%s}'), (agent, body), key, keep_ms, keeps_refusals)

    def _once(
        self,
        asked: tuple[object, str],
        sent: tuple[str, str],
        key: str | None,
        keep_ms: int | None,
        keeps_refusals: bool,
    ) -> tuple[int, str]:
        """Passes `asked` to `_ask`, unless the agent remembers `key`. `sent` has the agent and the request's body."""
        agent, body = sent
        if key is None:
            return self._ask(*asked)
        now, command = self._shard.request("now"), json.dumps([self._caller, json.loads(body)])
        if (receipt := self._receipts.get((agent, key))) is not None and now < receipt.expires_ms:
            if receipt.command != command:
                message = f"{key!r} was the key of another command or caller: use a new one"
                return _error(409, "idempotency_conflict", message)
            is_lost = len(receipt.reply.encode()) > _MAX_KEPT_REPLY_BYTES
            if receipt.status != 200:
                error = json.loads(receipt.reply) | {"remembered": True}
                return receipt.status, json.dumps({k: v for k, v in error.items() if k != "refusal" or not is_lost})
            if is_lost:
                return _error(409, "already_done", "the command has run, but its reply was too large to be kept")
            return 200, receipt.reply
        status, text = self._ask(*asked)
        if status == 200 or (keeps_refusals and json.loads(text)["error"] in _REMEMBERED_ERRORS):
            self._receipts[agent, key] = _Receipt(command, status, text, now + (keep_ms or DAY * 1000))
        return status, text

    def _ask(self, request: object, form: str = "%s") -> tuple[int, str]:
        status, body = self._shard.respond(request)
        return status, form % body if status == 200 else json.dumps(body)


def _error(status: int, code: str, message: str) -> tuple[int, str]:
    return status, json.dumps({"error": code, "message": message})


def _unsupported(request: Request[Any]) -> NotImplementedError:
    return NotImplementedError(
        f"`TestAgents` has no {request.method} {request.path.partition('?')[0]}, only commands, queries, searches and "
        "`until`: test this with `dist_agent.testing.run_node`"
    )


def _watched(request: Request[None]) -> Request[Any]:
    """Returns the query of a watch."""
    url = urlsplit(request.path)
    if not url.path.endswith("/watch") or "/agents/" not in url.path:
        raise _unsupported(request)
    return query(url.path.removesuffix("/watch"), json.loads(dict(parse_qsl(url.query))["query"]))


def _watch(client: Client, request: Request[None]) -> Generator[Any]:
    """Yields the present answer. All calls between agents have finished, so no other answer can follow."""
    try:
        yield Seen(active=True, version=0, answer=client._run(_watched(request), None))
    except NotFound as error:
        if error.code != "agent_not_found":
            raise
        yield Seen(active=False, version=None, answer=None)
    message = "in a test, nothing changes while a watch waits: let time pass or finish the tasks, and watch again"
    raise NotHappened(Problem(Kind.NOT_HAPPENED, "timeout", message))


class _Link:
    """Stands for the connections of a client."""

    is_closed = False

    def __init__(self, node: Node) -> None:
        self._node = node

    def attempt(self, sending: Sending[Any], _send: Send, _deadline: float) -> Any:
        return self._node.answer(sending.request)

    def close(self) -> Any:
        """A web server may close its client, while the test still needs it."""


class _AsyncLink(_Link):
    async def attempt(self, sending: Sending[Any], send: Send, deadline: float) -> Any:
        return super().attempt(sending, send, deadline)

    async def clean_up(self, cleanup: Callable[[float], Awaitable[None]]) -> None:
        await cleanup(1)

    async def close(self) -> None:
        pass


class LocalClient(Client):
    """A blocking client for the agents of a test."""

    def __init__(self, node: Node) -> None:
        self._link = _Link(node)
        super().__init__(_UNUSED_NODE)

    def _connect(self) -> Connections:
        return cast(Connections, self._link)

    def _stream(self, request: Request[None], *_args: object, **_kwargs: object) -> Generator[Any]:
        return _watch(self, request)


class LocalAsyncClient(AsyncClient):
    """An async client for the agents of a test."""

    def __init__(self, node: Node) -> None:
        self._link, self._blocking = _AsyncLink(node), LocalClient(node)
        super().__init__(_UNUSED_NODE)

    async def _connections(self) -> AsyncConnections:
        return cast(AsyncConnections, self._link)

    async def _stream(self, request: Request[None], *_args: object, **_kwargs: object) -> AsyncGenerator[Any]:
        for seen in _watch(self._blocking, request):
            yield seen


class LocalTaskClient(KeyedClient):
    """Stands for `task.cluster` in a test."""

    def __init__(self, node: Node, keys: TaskKeys) -> None:
        self._link = _AsyncLink(node)
        super().__init__(keys)

    async def _connections(self) -> AsyncConnections:
        return cast(AsyncConnections, self._link)

    async def _run_again(self, sending: Sending[Any], timeout: float | None) -> Any:
        try:
            return await super()._run_again(sending, timeout)
        except Exception as error:
            # The exception of a method reaches the test unchanged, and its key is not remembered.
            if not isinstance(error, DistAgentError):
                self._keys.give_back(sending.request.key or "")
            raise
