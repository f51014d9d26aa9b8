"""Gives the clients' requests the types of an agent's class. The module implements `Types`, and does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import date, datetime
from decimal import Decimal
from functools import lru_cache
from typing import Any
from urllib.parse import unquote

from pydantic import TypeAdapter
from pydantic_core import from_json, to_json

from .. import _requests as requests
from .._find import ALL, Found, Group, Module, Search, Totals, plain_mean
from .._models import CACHED_TYPES, ModelSearch, converted
from .._requests import Request
from ._definition import Definition, definition_of
from ._fields import as_operand, as_stored, kind_of, shape_at
from ._losses import strictness
from ._methods import Index, Method
from ._shapes import DECLARED, Items, Reading, Record, Shape

_TOTALS: dict[str, tuple[Callable[[Any], Any], ...]] = {
    # The sum, the lowest or highest value, and the mean.
    "time": (str, datetime.fromisoformat, datetime.fromisoformat),
    "date": (str, date.fromisoformat, datetime.fromisoformat),
    "decimal": (Decimal, Decimal, lambda mean: Decimal(str(mean))),
}


def _member_of(function: Any) -> tuple[Definition, Method | Index]:
    cls, name = function._agent_method
    found = definition_of(cls)
    return found, found.methods.get(name) or next(index for index in found.indexes if index.name == name)


@lru_cache(CACHED_TYPES)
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
        definition, method = _member_of(function)
        if isinstance(method, Index):
            raise TypeError(f"`{method.name}` is an index, which cannot be called: pass it to `find`")
        self.cls: type = definition.cls
        self._method, self.module, self.is_query = method, definition.name, method.kind == "query"
        with strictness(definition.is_strict):
            arguments = method.write(args, kwargs, as_client=True)[1]
        self.body = b"{%b:%b}" % (to_json(method.name), sort_sets(method.arguments.for_clients.record, arguments))

    def check_module(self, module: str) -> None:
        """Fails unless the method belongs to this module."""
        if self.module != module:
            name, own = self._method.name, self.module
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
        return converted(replace(request, body=self.body), f"the result of `{name}`", self.result)

    def result(self, data: object) -> Any:
        """Converts the parsed JSON of a result."""
        return self._method.load_result(to_json(data))


@dataclass(frozen=True)
class TypedSearch(ModelSearch):
    """A search whose arguments include a class or a method."""

    definition: Definition | None
    index: Index | None
    query: TypedCall | None

    def groups(self, by: Sequence[str], of: Sequence[str]) -> Request[list[Group]]:
        def convert(group: Group) -> Group:
            totals = {name: self._totals(name, one) for name, one in group.of.items()}
            return Group(tuple(map(self._group_name, by, group.by)), group.count, totals)

        exact = self._groups(by, of, mean=lambda exact: exact)
        return converted(exact, "a group", lambda groups: list(map(convert, groups)))

    def _row(self, row: Found) -> Found:
        value = row.value if self.index is None else self.index.read(row.value)
        answer = row.answer if self.query is None or row.error else self.query.result(row.answer)
        return replace(row, value=value, answer=answer, fields=None if row.fields is None else self._fields(row.fields))

    def _fields(self, fields: dict[str, Any]) -> Any:
        if self.model is None:
            return {name: self._field(name, data) for name, data in fields.items()}
        shapes = {name: shape for name in fields if (shape := self._shape(name))}
        read = {name: one.read(as_stored(one, fields[name]), Reading(DECLARED)) for name, one in shapes.items()}
        instance = super()._fields(fields | {name: data for name, (data, _) in read.items()})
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


def name_of(cls: type) -> str:
    """Returns the name of a class's module."""
    return definition_of(cls).name


call_of = TypedCall


def search_of(
    quota: str, module: Module, index: str, options: dict[str, Any], model: TypeAdapter[Any] | None
) -> Search:
    """Takes the arguments of `find`."""
    agents, query = None, None
    if isinstance(module, type):
        agents = definition_of(module)
    elif callable(module):
        agents, member = _member_of(module)
        if not isinstance(member, Index):
            raise TypeError(f"`{member.name}` has no `@index`: pass an index, or the class to search all agents")
        if index != ALL:
            raise TypeError(f"the search has the two indexes `{member.name}` and `{index}`: pass only one")
        index = member.name
    name = str(module) if agents is None else agents.name
    if callable(options.get("query")):
        query = TypedCall(options["query"], (), {})
        query.check_module(name)
        options["query"] = from_json(query.body)
    if agents is not None and isinstance(options.get("where"), list | tuple):
        options["where"] = [_condition(agents, one) for one in options["where"]]
    typed_index = next((one for one in agents.indexes if one.name == index), None) if agents else None
    return TypedSearch((quota, name, index), options, model, agents, typed_index, query)


def _condition(agents: Definition, given: Any) -> Any:
    match given:
        case [str(path), str(operator), value] if shape := shape_at(agents.state.record, path):
            return path, operator, as_operand(shape, operator, value)
    return given
