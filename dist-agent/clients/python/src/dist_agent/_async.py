"""The async client. It takes most of its methods from the blocking client: see `_twins`."""

from __future__ import annotations

from types import TracebackType
from typing import Self

from . import _requests as requests
from ._async_budget import AsyncBudget
from ._classes import name_of
from ._listener import AsyncListener
from ._requests import Messages
from ._sender import AsyncSender
from ._sync import Agent, Client, Keyspace, _Calls
from ._twins import awaited, iterated


class AsyncClient(AsyncSender):
    """An async client for a dist-agent cluster. Any number of tasks and event loops can share one client.

    Each event loop has its own connections, which are closed when the loop shuts down. To close them earlier, call
    `aclose` or use `async with` in that loop. If you cancel a command, the command may still run.
    """

    put_quota = awaited(Client.put_quota)
    put_keyspace = awaited(Client.put_keyspace)
    commands = awaited(Client.commands)
    atomically = awaited(Client.atomically)
    call_all = awaited(Client.call_all)
    query_all = iterated(Client.query_all)
    find = iterated(Client.find)
    find_page = awaited(Client.find_page)
    count = awaited(Client.count)
    groups = awaited(Client.groups)
    agents_with_dead_letters = iterated(Client.agents_with_dead_letters)

    def agent(self, quota: str, module: str | type, key: str) -> AsyncAgent:
        """Returns a handle to the agent with this quota (tenant), module (agent type) and key. Sends no request, and
        the agent need not exist yet. The class of a Python agent can stand for its module."""
        return AsyncAgent(self, requests.agent_path(quota, name_of(module), key))

    def budget(self, quota: str, key: str) -> AsyncBudget:
        """Returns a handle to the budget with this quota (tenant) and key. Sends no request, and the budget need not
        exist yet."""
        return AsyncBudget(self, requests.agent_path(quota, "budget", key))

    def keyspace(self, keyspace: str) -> AsyncKeyspace:
        """Returns a handle to a keyspace. Sends no request. Create the keyspace with `put_keyspace` first."""
        return AsyncKeyspace(self, requests.keyspace_path(keyspace))

    async def aclose(self) -> None:
        """Closes the connections of the current event loop. Calls in flight in this loop fail with an error that shows
        whether their request may have taken effect. If the holds of cancelled calls are still being released, waits
        up to 5 seconds for that."""
        await (await self._connections()).close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()


class _AsyncCalls:
    """Calls the methods of one agent's Python class."""

    call = awaited(_Calls.call)

    def __init__(
        self,
        client: AsyncClient,
        path: str,
        key: str | None = None,
        keep: float | None = None,
        max_age: float | None = None,
        timeout: float | None = None,
    ) -> None:
        self._client, self._path, self._options, self._timeout = client, path, (key, keep, max_age), timeout


class AsyncAgent(_AsyncCalls):
    """A handle to one agent. Commands and queries are sent as JSON, in the format that the agent's module defines."""

    command = awaited(Agent.command)
    query = awaited(Agent.query)
    watch = iterated(Agent.watch)
    until = awaited(Agent.until)
    dead_letters = awaited(Agent.dead_letters)
    send_dead_letters = awaited(Agent.send_dead_letters)
    drop_dead_letters = awaited(Agent.drop_dead_letters)
    end = awaited(Agent.end)
    erase = awaited(Agent.erase)
    history = iterated(Agent.history)
    history_page = awaited(Agent.history_page)

    def with_options(
        self,
        *,
        key: str | None = None,
        keep: float | None = None,
        max_age: float | None = None,
        timeout: float | None = None,
    ) -> _AsyncCalls:
        """Returns a handle whose `call` has these options. They work as in `command` and `query`."""
        return _AsyncCalls(self._client, self._path, key, keep, max_age, timeout)

    async def listen(self, after: str | None = None, *, timeout: float | None = None) -> AsyncListener:
        """Begins to listen to the agent's messages, and returns an iterator over them. The agent need not exist yet.

        ```python
        async with await room.listen() as listener:
            state = await room.query("get")
            async for item in listener:
                ...  # a `Message`, or `Missed` if messages may be missing
        ```

        When this method returns, the listening has begun. So if you then query the state, you miss no later message.
        The first messages may describe changes that this state already contains.

        By default, you get only new messages. To continue after an earlier item, pass its `position` as `after`. To
        begin at the oldest message that the agent keeps, pass `START`. If the agent has already dropped older
        messages, the first item is `Missed`.

        If a node fails, the listener continues on another node, and you still get each message once and in order.
        `timeout` applies only to starting the listener.
        """
        request = requests.listen(self._path)
        listener = AsyncListener(lambda position: self._client._stream(request, Messages(position), timeout))
        return await listener._begin(after)


class AsyncKeyspace:
    """A handle to a keyspace, which maps string keys to binary values."""

    get = awaited(Keyspace.get)
    put = awaited(Keyspace.put)
    delete = awaited(Keyspace.delete)
    keys = iterated(Keyspace.keys)
    watch = iterated(Keyspace.watch)

    def __init__(self, client: AsyncClient, path: str) -> None:
        self._client, self._path = client, path
