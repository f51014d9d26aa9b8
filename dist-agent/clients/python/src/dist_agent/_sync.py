"""The blocking client. The async client shares most of these methods, and `_twins` has the rule for their bodies."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from types import EllipsisType, TracebackType
from typing import Any, Concatenate, Literal, ParamSpec, Self, TypeVar, Unpack

from . import _atomic
from . import _requests as requests
from ._batch import Command, request_of
from ._budget import Budget
from ._classes import call_of, name_of, search_of
from ._errors import Refusal, ReplyLost
from ._find import ALL, CountOptions, F, FindOptions, Found, FoundPage, Group, Module
from ._fix import Fix
from ._history import Change, HistoryPage, changes, history_page
from ._key_changes import KeyChange, KeyChanges, watch_keys
from ._listener import Listener, Stop
from ._requests import (
    AgentAnswer,
    AgentWithDeadLetters,
    Changes,
    DeadLetter,
    Messages,
    Request,
    Seen,
    SentLetters,
    Value,
)
from ._sender import Sender

T = TypeVar("T")
P = ParamSpec("P")


class Client(Sender):
    """A blocking client for a dist-agent cluster. Any number of threads can share one client. Call `close` when you are
    done, or use the client in a `with` statement."""

    def agent(self, quota: str, module: str | type, key: str) -> Agent:
        """Returns a handle to the agent with this quota (tenant), module (agent type) and key. Sends no request, and
        the agent need not exist yet. The class of a Python agent can stand for its module."""
        return Agent(self, requests.agent_path(quota, name_of(module), key))

    def budget(self, quota: str, key: str) -> Budget:
        """Returns a handle to the budget with this quota (tenant) and key. Sends no request, and the budget need not
        exist yet."""
        return Budget(self, requests.agent_path(quota, "budget", key))

    def keyspace(self, keyspace: str) -> Keyspace:
        """Returns a handle to a keyspace. Sends no request. Create the keyspace with `put_keyspace` first."""
        return Keyspace(self, requests.keyspace_path(keyspace))

    def put_quota(
        self,
        quota: str,
        *,
        limit: int | None,
        rate_limit: str | EllipsisType | None = ...,
        max_bytes: int | EllipsisType | None = ...,
        timeout: float | None = None,
    ) -> None:
        """Creates a quota (tenant). If the quota exists, changes the given limits. Needs the role `admin`.

        - `limit` is the maximum number of agents, or `None` for any number.
        - `rate_limit` is the rate limit of each agent, as `"MS_PER_TOKEN,MAX_TOKENS"`, such as `"100,30"`.
        - `max_bytes` is the maximum size of all agents together.

        `None` removes a limit. By default, `rate_limit` and `max_bytes` stay unchanged.
        """
        return self._run(requests.put_quota(quota, limit, rate_limit, max_bytes), timeout)

    def put_keyspace(
        self, keyspace: str, policy: Mapping[str, float] | None = None, *, timeout: float | None = None
    ) -> None:
        """Creates a keyspace. If it exists, changes the given fields of its policy. Needs the role `admin`.

        `policy` has the fields of the HTTP interface, such as `{"min_shards": 4}`. By default, the number of a new
        keyspace's shards adapts to the load.
        """
        return self._run(requests.put_keyspace(keyspace, policy), timeout)

    def commands(
        self, quota: str, commands: Iterable[Command | tuple[str, str, Any]], *, timeout: float | None = None
    ) -> list[Any]:
        """Sends many commands in few requests. Returns one result for each command, in the given order: the reply, or
        the `DistAgentError` that `command` would have raised. Give each command as a `Command`, or as a tuple
        `(module, key, command)`.

        Each command runs once, and the commands for one agent run in the given order. If a command fails with
        `NotHappened` or `UnknownOutcome`, the client may leave later commands unsent. Their error is `NotHappened`. A
        request has up to 1,000 commands, and `timeout` applies to each request with its retries.
        """
        return self._run_batch(quota, [request_of(quota, command) for command in commands], timeout)

    def atomically(
        self,
        quota: str,
        items: Iterable[_atomic.Item],
        *,
        key: str | None = None,
        keep: float | None = None,
        timeout: float | None = None,
    ) -> list[Any]:
        """Runs up to 128 commands and queries as one transaction, and returns their results in the given order. Give a
        command as a tuple `(module, key, command)`, and a query as a `Query`. The queries see one moment.

        If an item is refused or fails, no agent changes, and this raises its error. The error's `agent` names that
        item's agent. `key` and `keep` work as in `Agent.command`, and apply to the whole batch.
        """
        return self._run(_atomic.request_of(quota, items, key, keep), timeout)

    def call_all(
        self,
        quota: str,
        method: Callable[..., T],
        *,
        key: str,
        arguments: Mapping[str, object] | None = None,
        index: str | Callable[..., Any] = ALL,
        keep: float | None = None,
        timeout: float | None = None,
        **search: Unpack[CountOptions],
    ) -> dict[str, T | Refusal | ReplyLost]:
        """Runs a command of a Python class once for each agent of a search. Returns the outcomes by key.

        The commands yield to those of users, and skip agents that have ended meanwhile. The conditions are not tested
        again, so the method must do that. After an interruption or an error, repeat the call with the same idempotency
        `key` within `keep` seconds (by default a day). The method then runs only where it has not succeeded yet.
        """
        fix = Fix(quota, call_of(method, (), arguments or {}), key, keep)
        return self._run_fix(fix, fix.search(index, search), timeout)

    def query_all(
        self, quota: str, module: str, query: Any = None, *, timeout: float | None = None
    ) -> Iterator[AgentAnswer]:
        """Sends a query to every agent of one module in a quota, and yields their answers, in no useful order.

        The answers are fetched in pages, and `timeout` applies to each page. Each page is read at a different moment.
        An agent that exists during the whole loop appears exactly once. If an agent's query fails, its row has `error`.
        """
        return self._rows(lambda cursor, _: requests.answer_page(quota, module, query, cursor), timeout)

    def find(
        self,
        quota: str,
        module: Module,
        index: str = ALL,
        *,
        fields: Sequence[str] | type[F] | None = None,
        limit: int | None = None,
        cursor: str | None = None,
        timeout: float | None = None,
        **search: Unpack[FindOptions],
    ) -> Iterator[Found[Any, Any, F]]:
        """Yields the entries of an index, sorted by value and then by key. Stops after `limit` rows.

        - `module` may be a Python class, or its `@index` method. Values and fields then arrive with their own types.
        - `prefix` has the first members of the value, such as `["ann"]`. A value that is no tuple has one member.
        - `from_` (>=), `after` (>), `before` (<) and `to` (<=) bound the next member. Omit unused bounds,
          because `None` is a value: the lowest one of an `Option`. So `after=None` skips the entries with `None`.
        - Pass the index's own types, such as a `datetime` with a zone, a `date`, `Decimal`, `UUID` or `bytes`.
        - Without an index, the search covers all agents in no particular order, or the existing ones among `keys`.
        - `where` has conditions on fields, such as `[("status", "==", "open"), ("tags", "contains", "vip")]`.
        - `zone`, such as `"Europe/Berlin"`, applies to each date or time without its own zone, stored or given.
        - `fields` has the names of those that each row gets, or is a model with these fields.
        - `order` sorts by fields, as in `"-priority,created"`.
        - With `reverse`, the highest value comes first.
        - With `query`, each row has the agent's `answer`, or an `error`. It may be a method without arguments.
        - With `cursor`, the search continues after a page of `find_page`.

        The rows are fetched in pages, and `timeout` applies to each page. A page reflects every command that was
        acknowledged before its request. An entry that changes during the loop may be missed or repeated.

        While the index is being built, the call waits, and then raises `NotHappened` with the code `index_building`.
        With `allow_incomplete`, it does not wait, and may miss agents.
        """
        prepare = cache(lambda: search_of(quota, module, index, search, fields))
        return self._rows(lambda cursor, size: prepare().rows(cursor, size), timeout, cursor, limit)

    def find_page(
        self,
        quota: str,
        module: Module,
        index: str = ALL,
        *,
        fields: Sequence[str] | type[F] | None = None,
        limit: int | None = None,
        cursor: str | None = None,
        timeout: float | None = None,
        **search: Unpack[FindOptions],
    ) -> FoundPage[Any, Any, F]:
        """Returns one page of `find`, with at most `limit` rows (1 to 1,000). To get more rows, repeat the call with
        the page's `next` as `cursor`."""
        return self._run(search_of(quota, module, index, search, fields).page(cursor, limit), timeout)

    def count(
        self,
        quota: str,
        module: Module,
        index: str = ALL,
        *,
        timeout: float | None = None,
        **search: Unpack[CountOptions],
    ) -> int:
        """Returns the number of rows that `find` would yield. Only `where` reads agents. A large count is the sum of
        pages that are read at different moments, and `timeout` applies to each page."""
        prepared = search_of(quota, module, index, search)
        return self._sum(lambda cursor, _: prepared.count(cursor), timeout)

    def groups(
        self,
        quota: str,
        module: Module,
        index: str = ALL,
        *,
        by: Sequence[str] = (),
        of: Sequence[str] = (),
        order: str | None = None,
        limit: int | None = None,
        timeout: float | None = None,
        **search: Unpack[CountOptions],
    ) -> list[Group]:
        """Counts the agents of a search by the values of the fields in `by`, and computes the totals of those in `of`.

        A time can be grouped by a period: `"closed:hour"`, `day`, `week`, `month` or `year`. Periods begin in `zone`,
        such as `"Europe/Berlin"`, or in UTC. Without `by`, there is one group.

        `order` sorts the groups by `count`, by items of `by`, or by totals, as in `"-cents:sum"`. `limit` then keeps
        the first ones.
        """
        ranking = {name: value for name, value in {"order": order, "limit": limit}.items() if value is not None}
        return self._run(search_of(quota, module, index, {**search, **ranking}).groups(by, of), timeout)

    def agents_with_dead_letters(
        self, quota: str, module: str | None = None, *, timeout: float | None = None
    ) -> Iterator[AgentWithDeadLetters]:
        """Yields each agent in a quota that has dead letters. With `module`, yields only the agents of this module.
        The nodes examine all agents, in pages of up to 1,000, and `timeout` applies to each page."""
        return self._rows(lambda cursor, _: requests.dead_letter_page(quota, module, cursor), timeout)

    def close(self) -> None:
        """Closes the client's connections. Calls in flight fail with an error that shows whether their request may have
        taken effect."""
        self._own.connections.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class _Calls:
    """Calls the methods of one agent's Python class."""

    def __init__(
        self,
        client: Client,
        path: str,
        key: str | None = None,
        keep: float | None = None,
        max_age: float | None = None,
        timeout: float | None = None,
    ) -> None:
        self._client, self._path, self._options, self._timeout = client, path, (key, keep, max_age), timeout

    def call(self, method: Callable[Concatenate[Any, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Calls a command or query of the agent's Python class, as in `call(Ticket.assign, "ann")`.

        The arguments are checked before they are sent, and the result has its declared type. Raises the method's
        `Refusal`, which is also a `Refused`. For an idempotency key or a timeout, see `with_options`.
        """
        request: Request[T] = call_of(method, args, kwargs).request_for(self._path, *self._options)
        return self._client._run(request, self._timeout)


class Agent(_Calls):
    """A handle to one agent. Commands and queries are sent as JSON, in the format that the agent's module defines."""

    def with_options(
        self,
        *,
        key: str | None = None,
        keep: float | None = None,
        max_age: float | None = None,
        timeout: float | None = None,
    ) -> _Calls:
        """Returns a handle whose `call` has these options. They work as in `command` and `query`."""
        return _Calls(self._client, self._path, key, keep, max_age, timeout)

    def command(
        self, command: Any, *, key: str | None = None, keep: float | None = None, timeout: float | None = None
    ) -> Any:
        """Sends a command to the agent, and returns the agent's reply.

        Commands and queries may contain pydantic models, dataclasses, enums, sets, dates, times, UUIDs and Decimals.
        A model is sent with its aliases, and without its excluded fields. The reply is parsed JSON.

        If a node or a connection fails, the client retries, and the command still runs only once. To detect duplicates
        across processes, too, pass your own idempotency key as `key`, such as `"order-4711"`. The command then runs
        only once even if another process sends it with the same key within `keep` seconds. `keep` ranges from 1 minute
        to 90 days, and defaults to 24 hours. The key also remembers a refusal or a failure: use a new one to try again.
        """
        return self._client._run(requests.command(self._path, command, key, keep), timeout)

    def query(self, query: Any = None, *, max_age: float | None = None, timeout: float | None = None) -> Any:
        """Returns the agent's current answer to a query. Raises `NotFound` if the agent does not exist.

        With `max_age`, the answer may be up to this many seconds old (at most 24 hours). Any replica can then answer.
        """
        return self._client._run(requests.query(self._path, query, max_age), timeout)

    def watch(self, query: Any = None, *, timeout: float | None = None) -> Iterator[Seen]:
        """Yields the agent's current answer to the query, and then the new answer after each change.

        If several changes happen in quick succession, you may get only the last answer. If a node fails, the watch
        reconnects to another node, and continues until you leave the loop. `timeout` applies only to starting the
        watch. If the agent's method refuses the query, the watch ends with `Refused`.
        """
        return self._client._stream(requests.watch(self._path, query), Changes(), timeout)

    def until(self, query: Any, condition: Callable[[Any], object], *, timeout: float | None = None) -> Any:
        """Watches the query until its answer meets the condition, and returns that answer.

        `timeout` applies to the whole wait, which then raises `TimeoutError`. A watch may skip rapid changes, so choose
        a condition that stays true. The wait continues while the agent does not exist, and if a node fails. Otherwise,
        it fails like `watch`.
        """
        return self._client._until(requests.watch(self._path, query), condition, self._client._seconds(timeout))

    def listen(self, after: str | None = None, *, timeout: float | None = None) -> Listener:
        """Begins to listen to the agent's messages, and returns an iterator over them. The agent need not exist yet.

        ```python
        with room.listen() as listener:
            state = room.query("get")
            for item in listener:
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
        stop = Stop()
        return Listener(self._client._stream(requests.listen(self._path), Messages(after), timeout, stop=stop), stop)

    def dead_letters(self, *, timeout: float | None = None) -> list[DeadLetter]:
        """Returns the agent's dead letters, oldest first. A dead letter is an effect that has failed permanently."""
        return self._client._run(requests.dead_letters(self._path), timeout)

    def send_dead_letters(
        self, *, key: str | None = None, keep: float | None = None, timeout: float | None = None
    ) -> SentLetters:
        """Turns the agent's dead letters into waiting effects again. Does not wait for their delivery. `key` and `keep`
        work as in `command`."""
        return self._client._run(requests.send_dead_letters(self._path, key, keep), timeout)

    def drop_dead_letters(
        self, *, key: str | None = None, keep: float | None = None, timeout: float | None = None
    ) -> int:
        """Deletes the agent's dead letters, and returns their number. `key` and `keep` work as in `command`."""
        return self._client._run(requests.drop_dead_letters(self._path, key, keep), timeout)

    def end(
        self, *, force: bool = False, key: str | None = None, keep: float | None = None, timeout: float | None = None
    ) -> bool:
        """Deletes the agent with its state, and returns whether the agent existed. A later command creates a new agent.

        The call waits for the agent's pending effects. It raises `Refused` if they take too long, or if the agent has
        dead letters. With `force`, both are dropped. `key` and `keep` work as in `command`.
        """
        return self._client._run(requests.end(self._path, force, key, keep), timeout)

    def erase(self, *, force: bool = False, timeout: float | None = None) -> None:
        """Removes the agent with its rows, history, messages and remembered replies. This cannot be undone.

        The call succeeds even if nothing is stored. It waits for the agent's pending effects, and raises `NotHappened`
        if they take too long. It raises `Refused` while the agent has dead letters. With `force`, both are dropped.

        If an attempt may have run, the client raises `UnknownOutcome` and does not retry, because a command may have
        created a new agent since then. To erase that one too, call `erase` again.
        """
        return self._client._run(requests.erase(self._path, force), timeout)

    def history(self, *, timeout: float | None = None) -> Iterator[Change]:
        """Yields the agent's recorded changes, the newest first. Yields nothing if the module's history is switched
        off. Needs the role `admin`. The changes are fetched in pages, and `timeout` applies to each page."""
        return self._client._rows(lambda cursor, _: changes(self._path, cursor), timeout)

    def history_page(
        self, cursor: str | None = None, *, limit: int | None = None, timeout: float | None = None
    ) -> HistoryPage:
        """Returns one page of `history`, with at most `limit` changes (1 to 1,000). To get older changes, pass the
        page's `next` as `cursor`."""
        return self._client._run(history_page(self._path, cursor, limit), timeout)


class Keyspace:
    """A handle to a keyspace, which maps string keys to binary values."""

    def __init__(self, client: Client, path: str) -> None:
        self._client, self._path = client, path

    def get(self, key: str, *, max_age: float | None = None, timeout: float | None = None) -> Value:
        """Returns the key's value and its ETag. Raises `NotFound` if the key does not exist.

        With `max_age`, the value may be up to this many seconds old (at most 24 hours). Any replica can then answer.
        """
        return self._client._run(requests.get(self._path, key, max_age), timeout)

    def put(
        self,
        key: str,
        value: bytes | bytearray | memoryview | str,
        *,
        if_match: str | None = None,
        if_none_match: Literal["*"] | None = None,
        expires: float | None = None,
        timeout: float | None = None,
    ) -> str:
        """Stores a value under the key, and returns the new ETag. To store a file, pass `file.read()`.

        You can make the write conditional. If the condition is not met, the call raises `PreconditionFailed`.

        - `if_match=etag`: write only if the current value has this ETag.
        - `if_match="*"`: write only if the key exists.
        - `if_none_match="*"`: write only if the key does not exist.

        With `expires`, the key is deleted after this many seconds: 1 second to 3,650 days.
        """
        conditions = {"If-Match": if_match, "If-None-Match": if_none_match}
        return self._client._run(requests.put(self._path, key, value, conditions, expires), timeout)

    def delete(self, key: str, *, if_match: str | None = None, timeout: float | None = None) -> None:
        """Deletes the key if it exists. With `if_match`, raises `PreconditionFailed` unless the current value has this
        ETag."""
        return self._client._run(requests.delete(self._path, key, {"If-Match": if_match}), timeout)

    def keys(self, prefix: str = "", *, timeout: float | None = None) -> Iterator[str]:
        """Yields all keys that start with `prefix`, sorted bytewise. The keys are fetched in pages of up to 1,000, and
        `timeout` applies to each page."""
        return self._client._rows(lambda cursor, _: requests.page(self._path, prefix, cursor), timeout)

    def watch(self, prefix: str = "", *, timeout: float | None = None) -> Iterator[KeyChange]:
        """Yields a `put` for each key that starts with `prefix`, then `ready`, and then each change.

        If a key changes several times in quick succession, you may get only its last state. If a node fails, the watch
        reconnects, and yields what has changed meanwhile, including removals.
        `timeout` applies only to starting the watch.
        """
        return self._client._stream(watch_keys(self._path, prefix), KeyChanges(), timeout)
