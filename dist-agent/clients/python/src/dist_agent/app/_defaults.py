"""Describes the defaults of fields, so that a node can refuse a change that would reach old data.

Each start of a program must give the same description, so no value may come from a clock or from random numbers.
"""

import ast
import hashlib
import inspect
import sys
import textwrap
from collections import Counter, OrderedDict, deque
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from typing import Any

from pydantic_core import from_json, to_json

from ._shapes import DECLARED, Member, Reading, Record, Secret

MAX_SHOWN_CHARS = 60

_EMPTY_FACTORIES = (None, list, dict, set, frozenset, tuple, deque, Counter, OrderedDict, str, int, float, bool)
_EMPTY_JSON = ("null", "[]", "{}")
_CLOCK_OR_RANDOM = ("date", "time", "uuid")


def describe_defaults(record: Record, cls: type, version: int) -> Iterator[dict[str, object]]:
    """Yields the parts of each default that data of a version may get. `cls` has the source of the fields."""
    for member in record.members:
        if member.info.is_required() or version >= member.until:
            continue
        names = {"member": member.keys[member.stage_in(version)], "name": f"{record.name}.{member.name}"}
        is_secret = any(isinstance(shape, Secret) for shape in member.shape.reachable())
        parts, source = _parts(member, cls, version), _sources(cls).get(member.name, "")
        # A source such as `Plan()` does not show the defaults that it uses. A model may begin to vary in any release.
        if parts and parts[0][1] not in _EMPTY_JSON and (parts[-1][1] == source or source.endswith("()")):
            parts += _model_defaults(member, version).items()
        for part, text in parts:
            if is_secret or len(text) > MAX_SHOWN_CHARS:
                digest = hashlib.sha256(text.encode()).hexdigest()[:8]
                text = f"{'' if is_secret else text[:MAX_SHOWN_CHARS]}... (hash {digest})"
            yield {**names, "part": part, "value": text, "is_new": version < member.since}


def _parts(member: Member, cls: type, version: int) -> list[tuple[str, str]]:
    """Describes a default by its stored JSON if possible, and otherwise by its source."""
    shape, shapes, factory = member.shape, member.shape.reachable(), member.info.default_factory
    models = [one.cls for one in shapes if isinstance(one, Record)]
    parts: list[tuple[str, str]] = []
    with suppress(Exception):
        if factory in _EMPTY_FACTORIES or factory in models:
            value = shape.decode(shape.encode(member.default(), DECLARED), Reading(DECLARED))
            data = member.write(value, from_json(shape.dump(value)), version)
            data = _sorted(data) if any(one.kind in ("set", "any") for one in shapes) else data
            leaves = list(_leaves(data, "")) if models else [("", to_json(data).decode())]
            if data in (None, [], {}) or not _may_vary(member):
                return leaves
            # A model may vary only since it has gained a field. So its source must not be compared with its JSON.
            parts = leaves[:1] if models and isinstance(data, dict | list) else []
    source = _sources(cls).get(member.name)
    return parts if source is None else [*parts, ("()" if parts else "", source)]


def _model_defaults(member: Member, version: int) -> dict[str, str]:
    """Describes the default of each field in the models of a member's type."""
    return {
        f" ({record.name}.{one.keys[one.stage_in(version)]}{part})": text
        for record in member.shape.reachable()
        if isinstance(record, Record)
        for one in record.members
        if not one.info.is_required() and version < one.until
        for part, text in _parts(one, record.cls, version)
    }


def _may_vary(member: Member) -> bool:
    """Whether a default may have been computed at the start of the program, as in `datetime.now()`."""
    kinds = (shape.kind.lower() for shape in member.shape.reachable())
    return any(kind.endswith(_CLOCK_OR_RANDOM) for kind in kinds) or any(
        one.info.default_factory not in _EMPTY_FACTORIES for one in member.shape.all_members()
    )


def _sorted(data: object) -> object:
    """Sorts all lists, because the order of a set differs between processes."""
    if isinstance(data, dict):
        return {key: _sorted(item) for key, item in data.items()}
    return sorted(map(_sorted, data), key=to_json) if isinstance(data, list) else data


def _leaves(data: object, path: str) -> Iterator[tuple[str, str]]:
    """Lists each field of a model separately, so that a new field of the model does not count as a change."""
    if isinstance(data, dict):
        yield path, "{...}" if data else "{}"
        for key, item in data.items():
            yield from _leaves(item, f"{path}.{key}")
    elif isinstance(data, list):
        yield path, f"[{', '.join(['...'] * len(data))}]"
        for at, item in enumerate(data):
            yield from _leaves(item, f"{path}[{at}]")
    else:
        yield path, to_json(data).decode()


@cache
def _sources(cls: Any) -> dict[str, str]:
    """Returns the expression of each default in a class and in its bases."""
    found = {}
    for base in reversed(cls.__mro__):
        with suppress(OSError, TypeError, SyntaxError):
            for node in getattr(ast.parse(textwrap.dedent(inspect.getsource(base))).body[0], "body", ()):
                match node:
                    case ast.AnnAssign(target=ast.Name(name), value=ast.expr() as value):
                        found[name] = _expression(_constants(base.__module__).visit(value))
    return found


class _Constants(ast.NodeTransformer):
    """Replaces the constants of a module with their expressions. Their values may come from a clock."""

    def __init__(self) -> None:
        self.values: dict[str, ast.expr] = {}

    def visit_Name(self, node: ast.Name) -> ast.expr:
        return self.values.get(node.id, node)


@cache
def _constants(module: str) -> _Constants:
    constants = _Constants()
    with suppress(KeyError, OSError, TypeError, SyntaxError):
        for node in ast.parse(inspect.getsource(sys.modules[module])).body:
            match node:
                case (
                    ast.Assign(targets=[ast.Name(name)], value=value)
                    | ast.AnnAssign(target=ast.Name(name), value=ast.expr() as value)
                ):
                    constants.values[name] = constants.visit(value)
    return constants


def _expression(value: ast.expr) -> str:
    """Omits the other options of a `Field`, such as its description."""
    if isinstance(value, ast.Call) and ast.unparse(value.func).lower().rpartition(".")[2] == "field":
        options = {one.arg: one.value for one in value.keywords}
        if factory := options.get("default_factory"):
            return ast.unparse(factory.body) if isinstance(factory, ast.Lambda) else f"{ast.unparse(factory)}()"
        value = value.args[0] if value.args else options.get("default", value)
    return ast.unparse(value)
