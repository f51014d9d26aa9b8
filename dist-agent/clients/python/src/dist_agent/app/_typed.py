"""Gives the clients' requests the types of an agent's class. This module does no I/O."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import date, datetime
from decimal import Decimal
from functools import lru_cache
from typing import Any, Self, TypeVar, get_type_hints
from urllib.parse import unquote

from pydantic import BaseModel, TypeAdapter
from pydantic_core import from_json, to_json

from .. import _requests as requests
from .._core import Answer, Kind, Problem
from .._errors import DistAgentError, NotFound, NotHappened, Refused, ReplyLost, UnknownOutcome
from .._find import ALL, Found, FoundPage, Group, Module, Search, Totals, plain_mean
from .._requests import MAX_COMMANDS, Request
from ._definition import Definition, definition_of
from ._fields import as_operand, as_stored, kind_of, shape_at
from ._losses import strictness
from ._methods import Index, Method
from ._shapes import DECLARED, Items, Reading, Record, Shape
from ._values import Refusal, explain

T = TypeVar("T")

_CACHED_TYPES = 256
_TOTALS: dict[str, tuple[Callable[[Any], Any], ...]] = {
    # The sum, the lowest or highest value, and the mean.
    "time": (str, datetime.fromisoformat, datetime.fromisoformat),
    "date": (str, date.fromisoformat, datetime.fromisoformat),
    "decimal": (Decimal, Decimal, lambda mean: Decimal(str(mean))),
}


class MethodRefusal(Refusal, Refused):
    """A method's `Refusal` in a client. Handlers for the client's errors catch it, too."""

    def __init__(self, error: Refused) -> None:
        Refused.__init__(self, Problem(Kind.REFUSED, error.code, error.message, error.status))
        self.value = self.refusal = error.refusal
        self.is_refusal_lost, self.is_remembered = error.is_refusal_lost, error.is_remembered


def definition(cls: type) -> Definition:
    """Like `definition_of`, for a class that a user has given to a client."""
    if not hasattr(cls, "_agent_name"):
        raise TypeError(f"{cls!r} is no class of agents: pass a subclass of `Agent`, or the name of a module")
    return definition_of(cls)


def _member_of(function: object) -> tuple[Definition, Method | Index]:
    cls, name = getattr(function, "_agent_method", (None, ""))
    if cls is None:
        raise TypeError(f"{function!r} is no public method of an agent's class: pass, for example, `Ticket.close`")
    found = definition_of(cls)
    return found, found.methods.get(name) or next(index for index in found.indexes if index.name == name)


def _converted(request: Request[Any], what: str, convert: Callable[[Any], T]) -> Request[T]:
    """Converts the result of a request. A failure must not look like a damaged response, whose outcome is unknown."""

    def read(answer: Answer) -> T:
        found = request.read(answer)
        try:
            return convert(found)
        except Exception as error:
            advice = "use the class that the nodes run"
            if request.changes:
                message = f"the command has run, but {what} does not fit its type ({explain(error)}): {advice}"
                raise ReplyLost(Problem(Kind.REPLY_LOST, "unfit_reply", message, answer.status)) from error
            message = f"{what} does not fit its type ({explain(error)}): {advice}"
            raise Refused(Problem(Kind.REFUSED, "unfit_reply", message, answer.status)) from error

    return replace(request, read=read, as_error=_as_error)


def _as_error(error: DistAgentError) -> DistAgentError:
    return MethodRefusal(error) if isinstance(error, Refused) and error.code == "refused" else error


@lru_cache(_CACHED_TYPES)
def _has_sets(shape: Shape) -> bool:
    return any(one.kind == "set" for one in shape.reachable())


def sort_sets(shape: Shape, json: bytes) -> bytes:
    """Sorts the sets in stored JSON, because another process must send the same command for the same key."""
    return to_json(_with_sorted_sets(shape, from_json(json))) if _has_sets(shape) else json


def _with_sorted_sets(shape: Shape, data: Any) -> Any:
    options = shape.options()
    if isinstance(data, list):
        lists = [one for one in options if isinstance(one, Items) and one.kind != "dict"]
        if len(lists) == 1:
            items = list(map(_with_sorted_sets, lists[0]._shapes(), data))
            return sorted(items, key=to_json) if lists[0].kind == "set" else items
    elif isinstance(data, dict):
        objects = [one for one in options if isinstance(one, Record) or one.kind == "dict"]
        if len(objects) == 1 and isinstance(record := objects[0], Record):
            shapes = {key: one.shapes[stage] for one in record.members for stage, key in enumerate(one.keys)}
            return data | {key: _with_sorted_sets(shapes[key], item) for key, item in data.items() if key in shapes}
        if len(objects) == 1:
            return {key: _with_sorted_sets(objects[0].parts[-1], item) for key, item in data.items()}
    return data


class TypedCall:
    """A method with its arguments."""

    def __init__(self, function: object, args: Sequence[object], kwargs: Mapping[str, object]) -> None:
        self.definition, method = _member_of(function)
        if isinstance(method, Index):
            raise TypeError(f"`{method.name}` is an index, which cannot be called: pass it to `find`")
        self._method, self.is_query = method, method.kind == "query"
        with strictness(self.definition.is_strict):
            arguments = method.write(args, kwargs, as_client=True)[1]
        self.body = b"{%b:%b}" % (to_json(method.name), sort_sets(method.arguments.for_clients.record, arguments))

    def check_module(self, module: str) -> None:
        """Fails unless the method belongs to this module."""
        if self.definition.name != module:
            name, own = self._method.name, self.definition.name
            raise TypeError(f"`{name}` is a method of {own!r}: pass a method of the class with the name {module!r}")

    def request_for(self, path: str, key: str | None, keep: float | None, max_age: float | None) -> Request[Any]:
        """Builds the request that calls the method of the agent with this path."""
        name = self._method.name
        self.check_module(unquote(path.split("/")[-2]))
        if self.is_query:
            if key is not None or keep is not None:
                raise TypeError(f"`{name}` is a query, but `key` and `keep` apply only to commands: omit them")
            request = requests.query(path, None, max_age)
        elif max_age is None:
            request = requests.command(path, None, key, keep)
        else:
            raise TypeError(f"`{name}` is a command, but `max_age` applies only to queries: omit it")
        return _converted(replace(request, body=self.body), f"the result of `{name}`", self.result)

    def result(self, data: object) -> Any:
        """Converts the parsed JSON of a result."""
        return self._method.load_result(to_json(data))


@dataclass(frozen=True)
class TypedSearch(Search):
    """A search whose arguments include a class, a method or a model."""

    definition: Definition | None
    index: Index | None
    query: TypedCall | None
    model: TypeAdapter[Any] | None

    @classmethod
    def of(
        cls, quota: str, module: Module, index: str, options: Mapping[str, Any], fields: Sequence[str] | type | None
    ) -> Self:
        """Takes the arguments of `find`."""
        agents, query, model = None, None, None
        if isinstance(module, type):
            agents = definition(module)
        elif not isinstance(module, str):
            agents, member = _member_of(module)
            if not isinstance(member, Index):
                raise TypeError(f"`{member.name}` has no `@index`: pass an index, or the class to search all agents")
            if index != ALL:
                raise TypeError(f"the search has the two indexes `{member.name}` and `{index}`: pass only one")
            index = member.name
        name = str(module) if agents is None else agents.name
        options = dict(options)
        if callable(options.get("query")):
            query = TypedCall(options["query"], (), {})
            query.check_module(name)
            options["query"] = from_json(query.body)
        if agents is not None and isinstance(options.get("where"), list | tuple):
            options["where"] = [_condition(agents, one) for one in options["where"]]
        if isinstance(fields, type):
            fields, model = _model(fields)
        if fields is not None:
            options["fields"] = fields
        typed_index = next((one for one in agents.indexes if one.name == index), None) if agents else None
        return cls((quota, name, index), options, agents, typed_index, query, model)

    def page(self, cursor: str | None, limit: int | None) -> Request[FoundPage]:
        def convert(page: FoundPage) -> FoundPage:
            return FoundPage([self._row(row) for row in page.agents], page.next)

        return _converted(super().page(cursor, limit), "a row", convert)

    def groups(self, by: Sequence[str], of: Sequence[str]) -> Request[list[Group]]:
        def convert(group: Group) -> Group:
            totals = {name: self._totals(name, one) for name, one in group.of.items()}
            return Group(tuple(map(self._group_name, by, group.by)), group.count, totals)

        exact = self._groups(by, of, mean=lambda exact: exact)
        return _converted(exact, "a group", lambda groups: list(map(convert, groups)))

    def _row(self, row: Found) -> Found:
        value = row.value if self.index is None else self.index.read(row.value)
        answer = row.answer if self.query is None or row.error else self.query.result(row.answer)
        if row.fields is None:
            fields = None
        elif self.model is None:
            fields = {name: self._field(name, data) for name, data in row.fields.items()}
        else:
            fields = self._instance(self.model, row.fields)
        return replace(row, value=value, answer=answer, fields=fields)

    def _instance(self, model: TypeAdapter[Any], fields: dict[str, Any]) -> Any:
        """The model reads JSON, so that a validator that it shares with the agents runs only once."""
        shapes = {name: shape for name in fields if (shape := self._shape(name))}
        read = {name: one.read(as_stored(one, fields[name]), Reading(DECLARED)) for name, one in shapes.items()}
        json = to_json(fields | {name: data for name, (data, _) in read.items()})
        instance = model.validate_json(json, by_alias=False, by_name=True)
        for name, (_, finishes) in read.items():
            value = instance[name] if isinstance(instance, dict) else getattr(instance, name)
            for finish in finishes if finishes and shapes[name].holds(value) else ():
                finish(value)
        return instance

    def _shape(self, path: str) -> Shape | None:
        return None if self.definition is None else shape_at(self.definition.state.record, path)

    def _field(self, path: str, data: object) -> Any:
        shape = self._shape(path)
        return data if shape is None or data is None else shape.decode(as_stored(shape, data), Reading(DECLARED))

    def _group_name(self, name: str, data: Any) -> Any:
        path, _, period = name.partition(":")
        if period and data is not None:
            return (datetime if period == "hour" else date).fromisoformat(data)
        return self._field(path, data)

    def _totals(self, path: str, totals: Totals) -> Totals:
        shape = self._shape(path)
        if shape is None or (readers := _TOTALS.get(kind_of(shape))) is None:
            return replace(totals, mean=plain_mean(totals.mean))
        total, end, mean = readers
        pairs = ((total, totals.sum), (end, totals.min), (end, totals.max), (mean, totals.mean))
        return Totals(totals.count, *(None if data is None else read(data) for read, data in pairs))


def _condition(agents: Definition, given: Any) -> Any:
    match given:
        case [str(path), str(operator), value] if shape := shape_at(agents.state.record, path):
            return path, operator, as_operand(shape, operator, value)
    return given


@lru_cache(_CACHED_TYPES)
def _model(cls: type) -> tuple[list[str], TypeAdapter[Any]]:
    if issubclass(cls, BaseModel):
        names = list(cls.model_fields)
    elif dataclasses.is_dataclass(cls):
        names = [field.name for field in dataclasses.fields(cls)]
    elif hasattr(cls, "__required_keys__") or hasattr(cls, "_fields"):
        names = list(get_type_hints(cls))
    else:
        names = []
    if not names or hasattr(cls, "_agent_name"):
        raise TypeError(f"`fields` is {cls!r}: pass names, or a model or dataclass with some fields of the agents")
    return names, TypeAdapter(cls)


class Fix:
    """One `call_all`. The nodes pace its commands, so it continues for as long as each round finishes some."""

    def __init__(self, quota: str, call: TypedCall, key: str, keep: float | None) -> None:
        if call.is_query:
            raise TypeError("`call_all` got a query: pass a command, or give the query to `find`")
        if not isinstance(key, str):
            raise TypeError(f'`key` is {key!r}: pass a text that names this fix, such as "fix-7"')
        self.cls: type = call.definition.cls
        self._quota, self._call = quota, call
        request = call.request_for(self._path("any"), key, keep, None)
        self._request = replace(request, if_exists=True, forgets_refusals=True)
        self._waiting: list[str] = []
        self._sent: list[str] = []
        self._results: dict[str, Any] = {}
        self._failures: dict[str, DistAgentError] = {}
        self._unknown: dict[str, DistAgentError] = {}

    def search(self, index: Module, options: Mapping[str, Any]) -> Search:
        """Returns the search for the agents."""
        module, name = (self.cls, index) if isinstance(index, str) else (index, ALL)
        search = TypedSearch.of(self._quota, module, name, options, None)
        self._call.check_module(search.names[1])
        return Search(search.names, search.options)

    def begin(self, keys: Iterable[str]) -> None:
        """Takes the keys of all agents. The commands could change an index, so none is sent before its end is read."""
        self._waiting = sorted(set(keys), reverse=True)

    def next_round(self) -> list[Request[Any]]:
        """Returns the next commands, or none at the end."""
        self._sent = [self._waiting.pop() for _ in range(min(MAX_COMMANDS, len(self._waiting)))]
        return [replace(self._request, path=f"{self._path(key)}/command") for key in self._sent]

    def after(self, results: list[Any]) -> None:
        """Records the results of a round."""
        unfinished: dict[str, DistAgentError] = {}
        for key, result in zip(self._sent, results, strict=True):
            if isinstance(result, UnknownOutcome):
                self._unknown[key] = result
            if isinstance(result, NotHappened | UnknownOutcome):
                unfinished[key] = self._unknown.get(key, result)
            elif isinstance(result, Refusal | ReplyLost) or not isinstance(result, DistAgentError):
                self._results[key] = result
            elif not (isinstance(result, NotFound) and result.code == "agent_not_found"):
                self._failures[key] = result
        if len(unfinished) == len(results):
            self._failures |= unfinished
            self._fail()
        self._waiting += reversed(unfinished)

    def results(self) -> dict[str, Any]:
        """Returns the result of the whole call."""
        if self._failures:
            self._fail()
        return self._results

    def _path(self, key: str) -> str:
        return requests.agent_path(self._quota, self._call.definition.name, key)

    def _fail(self) -> None:
        key, error = next(iter(self._failures.items()))
        left = len(self._failures) + len(self._waiting)
        error.add_note(
            f"This is the error of the agent {key!r}. {len(self._results)} agents have a result, and {left} have none: "
            "to continue, correct the cause, and repeat the call with the same `key`."
        )
        raise error
