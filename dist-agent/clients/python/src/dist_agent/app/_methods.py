"""The decorators of methods, and the types that the SDK reads from their signatures."""

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from decimal import Decimal
from types import NoneType
from typing import Any, TypeVar, get_args, get_origin, overload

from pydantic import BaseModel, RootModel
from pydantic_core import to_json

from ._fingerprints import of_function
from ._hints import MODULE_SCOPE, Scope, parameters_of, without_aliases
from ._keys import KeyType, bare, without_none
from ._marks import marks_of, stored_name
from ._outputs import Output
from ._stored import Arguments
from ._values import DefinitionError, Failure

F = TypeVar("F", bound=Callable[..., Any])

_JSON_KINDS = [((str,), "a string"), ((int, float, bool), "a number"), ((list, set), "a list"), ((dict,), "an object")]


def query(method: F) -> F:
    """Marks a method that only reads. It fails with `agent_not_found` if the agent does not exist."""
    return _mark(method, "query")


def constructor(method: F) -> F:
    """Marks a method that creates its agent, and fails if the agent exists. It sets the fields that have no default.

    If a class has a constructor, its other commands get `agent_not_found` until the agent is created.
    """
    return _mark(method, "constructor")


def internal(method: F) -> F:
    """Marks a method that HTTP clients may not call. Agents, tasks and sinks may. Timers and callbacks require it."""
    vars(method)["_agent_internal"] = True
    return method


@overload
def index(method: F, /) -> F: ...
@overload
def index(*, each: bool = False, revision: int = 1, refresh: int = 1) -> Callable[[F], F]: ...
def index(
    method: F | None = None, /, *, each: bool = False, revision: int = 1, refresh: int = 1
) -> F | Callable[[F], F]:
    """Marks a method by whose result clients can search for agents. The result must depend only on the agent.

    The result is a key of a `Map`, a `float`, a `Decimal`, or a tuple of these. `None` omits the agent. Clients see a
    `datetime` as milliseconds since 1970. With `each`, the method returns a list or set, and each item is an entry.

    If you change the method, its entries are refreshed. Meanwhile, searches find each agent by its old or its new
    values. Raise `refresh` to force that. If you raise `revision`, searches wait until all values are new.
    """

    def mark(method: F) -> F:
        vars(_mark(method, "index"))["_agent_index"] = (each, revision, refresh)
        return method

    return mark if method is None else mark(method)


def _mark(method: F, kind: str) -> F:
    if not inspect.isfunction(method) or method.__name__.startswith("_"):
        raise DefinitionError(f"`@{kind}` is on {method!r}: put it on a method with `self` and without a leading `_`")
    if kind_of(method) not in ("command", kind):
        raise DefinitionError(f"`{method.__qualname__}` has `@{kind}` and `@{kind_of(method)}`: remove one of them")
    vars(method)["_agent_kind"] = kind
    return method


def kind_of(function: object) -> str:
    """Returns `command`, `query`, `constructor` or `index`."""
    return getattr(function, "_agent_kind", "command")


def has_internal(function: object) -> bool:
    """Returns whether a function is marked `@internal`."""
    return getattr(function, "_agent_internal", False)


class Method:
    """A method or task. Its first parameter, `self` or the `Task`, is not an argument."""

    def __init__(self, function: Callable[..., Any], scope: Scope = MODULE_SCOPE, name: str = "") -> None:
        self.function = function
        self.name = name or function.__name__
        self.stored_name = stored_name(self.name, marks_of(function))
        self.kind = kind_of(function)
        parameters = parameters_of(function)
        if not parameters:
            raise DefinitionError("the first parameter is missing: add `self` to a method, or `task: Task` to a task")
        del parameters[0]
        written = scope.hints(function)
        hints = {key: scope.fill(hint) for key, hint in written.items()}
        for each in parameters:
            if each.kind not in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY):
                raise DefinitionError(f"callers cannot pass `{each}` by name: remove `*args`, `**kwargs` and `/`")
            if each.name not in hints:
                raise DefinitionError(f"`{each.name}` has no type: write `{each.name}: str`, for example")
        members = {
            each.name: (hints[each.name], ... if each.default is each.empty else each.default) for each in parameters
        }
        self.parameters = list(members)
        self._positional = [each.name for each in parameters if each.kind is each.POSITIONAL_OR_KEYWORD]
        self.arguments = Arguments(self.name, members)
        if any(hints[key] is not written[key] for key in members):
            self.arguments.recorded = Arguments(self.name, {key: (written[key], members[key][1]) for key in members})
            self.arguments.make_twin = lambda: Arguments(
                self.name, {key: (scope.fill_tolerantly(written[key]), members[key][1]) for key in members}
            )
        self.result = Output(f"the result of `{self.name}`", written.get("return", Any), scope)
        self.has_result = written.get("return") is not NoneType
        self.takes_reason = bool(parameters) and without_none(hints[parameters[0].name]) is Failure
        self.is_internal = has_internal(function) or self.takes_reason
        self._takes_any_object = bool(parameters) and hints[parameters[0].name] is object
        self._result_kind = _json_kind(hints.get("return"))
        self._first_kind = _json_kind(hints[parameters[0].name]) if parameters else None
        self._fitting_targets: set[Method] = set()

    def check_internal(self) -> None:
        """Refuses a method for a timer or callback if clients can call it."""
        if not self.is_internal:
            raise TypeError(
                f"a timer or callback runs `{self.name}`, so a client could fake it: mark the method `@internal`. If "
                "clients call it, too, add an internal method that calls it"
            )

    def check_reply_of(self, target: "Method") -> None:
        """Refuses a first parameter that cannot read the reply, or would get it as plain JSON, like a `Decimal`."""
        if target in self._fitting_targets or self._takes_any_object:
            return
        given, expected = target._result_kind, self._first_kind
        # pydantic reads a number from a string.
        if given and expected and given != expected and (given, expected) != ("a string", "a number"):
            raise TypeError(
                f"`{target.name}` returns {given}, but `{self.parameters[0]}` of `{self.name}` takes {expected}: "
                "give that parameter the type of the result"
            )
        if lost := target.result.lost_in(self.arguments.record.members[0].shape):
            raise TypeError(
                f"the result of `{target.name}` contains a {lost}, which `{self.name}` would get as plain JSON: "
                f"give `{self.parameters[0]}` the type of that result, or `object` if you ignore it"
            )
        self._fitting_targets.add(target)

    def write(
        self, args: Sequence[object], kwargs: Mapping[str, object], without: str | None = None, as_client: bool = False
    ) -> tuple[int, bytes]:
        """Validates the arguments of a call, and returns their version and JSON. The node fills in `without`."""
        positional = [name for name in self._positional if name != without]
        values = dict(zip(positional, args, strict=False))
        if len(args) > len(positional) or any(
            name in values or name == without or name not in self.parameters for name in kwargs
        ):
            expected = ", ".join(name for name in self.parameters if name != without)
            given = ", ".join([type(value).__name__ for value in args] + [f"{name}=" for name in kwargs])
            filled = f", because `{without}` gets the outcome of the call" if without else ""
            raise TypeError(f"`{self.name}` got the arguments ({given}): pass ({expected}){filled}")
        return (self.arguments.for_clients if as_client else self.arguments).dump({**values, **kwargs}, without)

    def encode(self, args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
        return self.write(args, kwargs)[1]

    def decode(self, json: bytes) -> dict[str, Any]:
        return self.arguments.load(json)

    def dump_result(self, value: object) -> bytes:
        return self.result.dump(value, internal=True)

    def load_result(self, json: bytes | str) -> Any:
        return self.result.load(json)


def _json_kind(hint: Any) -> str | None:
    """Describes the JSON of a simple type. Returns `None` for any other, such as a union or a validated type."""
    cls = get_origin(hint) or hint
    if isinstance(cls, type) and issubclass(cls, BaseModel):
        decorators = cls.__pydantic_decorators__
        is_custom = issubclass(cls, RootModel) or decorators.model_validators or decorators.model_serializers
        return None if is_custom else "an object"
    return next((kind for classes, kind in _JSON_KINDS if cls in classes), None)


class Index:
    """A method with `@index`."""

    def __init__(self, function: Callable[..., Any], scope: Scope, name: str) -> None:
        self.function, self.name = function, name
        self._each, self._revision, self._refresh = vars(function)["_agent_index"]
        hints = scope.hints(function)
        if "return" not in hints or len(parameters_of(function)) != 1:
            raise DefinitionError(
                f"an index has a result and no arguments: write `def {name}(self) -> str`, for example"
            )
        value = without_none(without_aliases(scope.fill(hints["return"])))
        if self._each:
            container = get_origin(value)
            if not (isinstance(container, type) and issubclass(container, Iterable) and get_args(value)):
                raise DefinitionError(f"the index has `each=True`, but returns {value!r}: return a list or set")
            value = without_none(get_args(value)[0])
        elif get_origin(bare(value)) in (list, set, frozenset):
            raise DefinitionError(f"the index returns {value!r}: write `@index(each=True)`")
        self._key = KeyType(value, in_index=True)
        self.has_decimals = any(Decimal in member.accepted for member in self._key.members)

    def values(self, agent: object) -> bytes:
        """Returns the entries of an agent as JSON, each as a list of members."""
        result = self.function(agent)
        results = result if self._each and result is not None else [result]
        written = [self._key.write(value) for value in results if value is not None]
        entries = written if self._key.is_tuple else [(value,) for value in written]
        return _with_decimals_as_numbers(entries) if self.has_decimals else to_json(entries)

    def read(self, value: Any) -> Any:
        """Converts the value of a search's row. An index keeps a time in milliseconds."""
        return self._key.read([value] if self._key.is_tuple and not isinstance(value, list) else value)

    def manifest(self) -> dict[str, Any]:
        members = [{"type": each.kind + "?" * each.is_optional, "schema": each.schema()} for each in self._key.members]
        docs = docs_of(self.function)
        numbers = {"revision": self._revision} | ({"refresh": self._refresh} if self._refresh != 1 else {})
        code = of_function(self.function)
        return {"name": self.name, "docs": docs, **numbers, "code": code, "each": self._each, "members": members}


def _with_decimals_as_numbers(value: object) -> bytes:
    """pydantic would write strings, which a node of an earlier release would sort as texts."""
    if isinstance(value, list | tuple):
        return b"[%b]" % b",".join(map(_with_decimals_as_numbers, value))
    return f"{value:e}".encode() if isinstance(value, Decimal) else to_json(value)


def docs_of(item: object) -> str:
    """Returns the item's own docstring."""
    return inspect.cleandoc(item.__doc__ or "")
