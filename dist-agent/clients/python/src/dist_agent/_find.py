"""Builds the requests of searches, and parses their responses."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, Literal, TypedDict, TypeVar
from urllib.parse import urlencode

from ._core import Answer
from ._encoding import from_json, to_json
from ._requests import _JSON, Request, T, V, _quoted, then

if TYPE_CHECKING:
    import typing_extensions

    A = typing_extensions.TypeVar("A", default=Any)
    F = typing_extensions.TypeVar("F", default=Any)
else:
    A = TypeVar("A")
    F = TypeVar("F")

Module = str | type | Callable[..., Any]
"""The name of a module, the class of an agent, or one of its `@index` methods."""

MAX_PAGE_ROWS = 1000
"""The largest `limit` that a node accepts."""

ALL = "-"
"""The index that stands for all agents."""

Operator = Literal["==", "!=", "<", "<=", ">", ">=", "in", "contains", "words"]


class CountOptions(TypedDict, total=False):
    """The arguments that select entries of an index. `Client.find` describes them."""

    prefix: Sequence[Any]
    from_: Any
    after: Any
    before: Any
    to: Any
    allow_incomplete: bool
    keys: Collection[str]
    where: Sequence[tuple[str, Operator, Any]]
    zone: str | None


class FindOptions(CountOptions, total=False):
    """The arguments of a search that returns rows."""

    reverse: bool
    query: Any
    order: str


class _WithDefaults:
    """Lets an annotation omit the last type arguments, which Python allows only from 3.13 on."""

    if not TYPE_CHECKING:

        def __class_getitem__(cls, types):
            given = types if isinstance(types, tuple) else (types,)
            return super().__class_getitem__(given + (Any,) * (len(cls.__parameters__) - len(given)))


@dataclass(frozen=True)
class Found(_WithDefaults, Generic[V, A, F]):
    """One entry of an index. Its value and its answer come from the same state of the agent."""

    key: str
    """The agent's key."""
    value: V
    """The value in the index. A tuple arrives as a list."""
    answer: A
    """The agent's answer to the query. `None` if the search has no query, or if the query has failed."""
    error: str | None = None
    """The error code if the query has failed for this agent, such as `agent_failed` or `too_large`."""
    message: str | None = None
    """The human-readable description of the error."""
    refusal: Any = None
    """With the error `refused`, the error that the agent's method has returned."""
    fields: F = None  # type: ignore[assignment]
    """The fields that the search has named: a dict, or an instance of the given model."""


@dataclass(frozen=True)
class Totals:
    """The totals of one field in one group. `None` values do not count.

    Times and decimals are texts, unless the search has named the class of the agents.
    """

    count: int
    sum: Any
    """It is exact for integers and decimals, and `None` for times."""
    min: Any
    max: Any
    mean: Any
    """For numbers, it is a float below 2^53. If the search has named the class, a `Decimal` field gives a `Decimal`."""


@dataclass(frozen=True)
class Group:
    """The agents that have the same values in the fields by which they were grouped."""

    by: tuple[Any, ...]
    """One value for each of these fields. A period is named by its first day, or by its first instant for `hour`."""
    count: int
    of: dict[str, Totals]


@dataclass(frozen=True)
class FoundPage(_WithDefaults, Generic[V, A, F]):
    """A part of a search's result. It may be short or empty although more pages follow."""

    agents: list[Found[V, A, F]]
    next: str | None
    """If more rows may follow, repeat the search with this as `cursor`."""


@dataclass(frozen=True)
class Search:
    """Builds the requests of one search."""

    names: tuple[str, str, str]
    """The quota, the module and the index."""
    options: Mapping[str, Any]

    def page(self, cursor: str | None, limit: int | None) -> Request[FoundPage]:
        """Builds the request for one page of rows."""
        return _request(self.names, self.options, _page, cursor=cursor, limit=limit)

    def rows(self, cursor: str | None, limit: int | None) -> Request[tuple[list[Found], str | None]]:
        """Like `page`, but the result is a pair of the rows and the next cursor."""
        return then(self.page(cursor, limit), lambda page: (page.agents, page.next))

    def count(self, cursor: str | None) -> Request[tuple[list[int], str | None]]:
        """Builds the request for one part of a count. Its result also has the cursor of the next part, if any."""
        return _request([*self.names, "count"], self.options, _count, cursor=cursor)

    def groups(self, by: Sequence[str], of: Sequence[str]) -> Request[list[Group]]:
        """Builds the request for all groups."""
        return self._groups(by, of, plain_mean)

    def _groups(self, by: Sequence[str], of: Sequence[str], mean: Callable[[Any], Any]) -> Request[list[Group]]:
        return _request([*self.names, "count"], {**self.options, "by": by, "of": of}, partial(_groups, mean))


def plain_mean(mean: Any) -> Any:
    """Most means have endless digits, so each becomes a float, unless that would change its whole part."""
    return float(mean) if isinstance(mean, int | Decimal) and -(2**53) < mean < 2**53 else mean


def searched(value: object) -> object:
    """Prepares a bound or a prefix for `to_json`. Bytes become numbers, so that no index takes them for a text."""
    if type(value) is datetime:
        # A search reads an offset with seconds, which some zones had until 1972. `to_json` would refuse it.
        return value.isoformat()
    return [searched(item) for item in value] if isinstance(value, bytes | bytearray | list | tuple) else value


def _request(
    names: Sequence[str], search: Mapping[str, object], read: Callable[[Answer], T], **paging: object
) -> Request[T]:
    asked = urlencode({name: value for name, value in paging.items() if value is not None})
    # Send unknown arguments too, so that the node refuses a misspelled bound.
    body = {"from" if name == "from_" else name: value for name, value in search.items()}
    body |= {name: searched(value) for name, value in body.items() if name != "query"}
    for name in ("keys", "fields", "by", "of"):
        if isinstance(text := body.get(name), str):
            raise TypeError(f"`{name}` is the text {text!r:.100}: pass a list, as in {name}=[{text!r:.100}]")
    if isinstance(order := body.get("order"), list):
        raise TypeError(f'`order` is the list {order!r:.100}: pass one text, as in order="-priority,created"')
    if isinstance(keys := body.get("keys"), Collection):
        body["keys"] = list(keys)
    return Request(
        "POST", f"/v1/find/{'/'.join(map(_quoted, names))}{asked and '?'}{asked}", read, to_json(body), _JSON
    )


def _page(answer: Answer) -> FoundPage:
    found = from_json(answer.body)
    optional = ("answer", "error", "message", "refusal", "fields")
    rows = [Found(row["key"], row["value"], *map(row.get, optional)) for row in found["agents"]]
    return FoundPage(rows, found.get("next"))


def _count(answer: Answer) -> tuple[list[int], str | None]:
    found = from_json(answer.body)
    return [int(found["count"])], found.get("next")


def _groups(mean: Callable[[Any], Any], answer: Answer) -> list[Group]:
    def totals(found: dict[str, Any]) -> Totals:
        return Totals(found["count"], found["sum"], found["min"], found["max"], mean(found["mean"]))

    return [
        Group(tuple(group["by"]), group["count"], {name: totals(one) for name, one in group["of"].items()})
        for group in from_json(answer.body)["groups"]
    ]
