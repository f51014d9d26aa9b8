"""Reads an agent's class, checks it, and describes it to the node."""

import inspect
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import Field as DataclassField
from enum import Enum
from functools import cached_property
from typing import Any, ClassVar, Final, get_origin

from pydantic import BaseModel, PydanticSchemaGenerationError, PydanticUserError, TypeAdapter
from pydantic.fields import FieldInfo
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaMode, NoDefault

from . import _fields
from ._collections import CollectionType, List, Map
from ._hints import Scope, scopes_of
from ._keys import bare
from ._losses import Loss, strictness
from ._methods import Index, Method, docs_of, has_internal, kind_of
from ._outputs import Output
from ._source import callbacks_in
from ._stored import Fields
from ._values import DefinitionError
from ._versions import Versions


class Definition:
    """The fields, collections, methods and indexes of a class, including the inherited ones."""

    def __init__(self, cls: Any) -> None:
        self.cls = cls
        self.options: dict[str, Any] = cls._agent_options
        self.name: str = cls._agent_name
        self.is_strict: bool = self.options.get("strict", True)
        self.fields: dict[str, tuple[Any, Any]] = {}
        self.collections: dict[str, CollectionType] = {}
        self.methods: dict[str, Method] = {}
        self.indexes: list[Index] = []
        attributes = attributes_of(cls)
        self.cached_properties = [name for name, value in attributes.items() if isinstance(value, cached_property)]
        self._scopes = scopes_of(cls)
        hints: dict[str, tuple[Any, Scope]] = {}
        with describing(cls.__name__):
            for base, scope in reversed(self._scopes.items()):
                hints |= {name: (hint, scope) for name, hint in scope.hints(base).items()}
        for name, (annotation, scope) in hints.items():
            with describing(f"{cls.__name__}.{name}"):
                self._add_field(name, annotation, scope, attributes.pop(name, ...))
        for name, value in attributes.items():
            with describing(f"{cls.__name__}.{name}"):
                self._add_attribute(name, value)
        with describing(cls.__name__):
            self.state = Fields(cls.__name__, self.fields)
            if any(hint is not hints[name][0] for name, (hint, _) in self.fields.items()):
                written = {name: (hints[name][0], default) for name, (_, default) in self.fields.items()}
                self.state.recorded = Fields(cls.__name__, written)
                self.state.make_twin = lambda: Fields(
                    cls.__name__,
                    {
                        name: (hints[name][1].fill_tolerantly(hint), default)
                        for name, (hint, default) in written.items()
                    },
                )
            self._check_creation()
            if self.is_strict:
                self._check_values()
            self.message = self._message()
            self.versions = Versions(
                self.name,
                self.options,
                self.state,
                {name: (each.kind, each.key_annotation, each.rows) for name, each in self.collections.items()},
                {name: (each.function, each.kind == "query", each.arguments) for name, each in self.methods.items()},
            )

    def manifest(self) -> dict[str, Any]:
        """Returns the module's entry in the manifest."""
        with describing(self.cls.__name__):
            schemas, definitions = self._schemas()
            versions = self.versions.manifest(self.cls)
        return {
            "name": self.name,
            "docs": docs_of(self.cls),
            **versions,
            "state": schemas["state"],
            "fields": _fields.describe(self.state.record),
            "message": schemas.get("message"),
            "definitions": definitions,
            "listeners": self.options.get("listeners", self.message is not None),
            "show_state": self.options.get("show_state", False),
            "keeps_refused_effects": self.options.get("keeps_refused_effects", True),
            "max_collection_bytes": self.options.get("max_collection_bytes"),
            "methods": [
                {
                    "name": name,
                    "kind": method.kind,
                    "internal": method.is_internal,
                    "docs": docs_of(method.function),
                    "arguments": schemas[f"arguments {name}"],
                    "result": schemas[f"result {name}"],
                    "refusal": {},
                    **_fields.describe_secrets(method.arguments.record),
                }
                for name, method in self.methods.items()
            ],
            "collections": [
                {
                    "name": name,
                    "stored_name": each.stored_name,
                    "kind": each.kind,
                    "key": each.key.schema(),
                    "value": schemas[f"row {name}"],
                    "fields": _fields.describe(each.rows.root.shape),
                }
                for name, each in self.collections.items()
            ],
            "indexes": [each.manifest() for each in self.indexes],
        }

    def check_callbacks(self) -> None:
        """Refuses the timers and callbacks in the source that run public commands. Each call checks that again."""
        for base in self._scopes:
            for function in filter(inspect.isfunction, vars(base).values()):
                with describing(f"{self.cls.__name__}.{function.__name__}"):
                    for method in map(self.methods.get, callbacks_in(function)):
                        if method is not None and method.kind != "query":
                            method.check_internal()

    def _schemas(self) -> tuple[dict[str, Any], dict[str, Any]]:
        types: list[tuple[str, JsonSchemaMode, TypeAdapter[Any]]] = [("state", "validation", self.state.adapter)]
        types += [(f"row {name}", "validation", each.rows.adapter) for name, each in self.collections.items()]
        for name, method in self.methods.items():
            types.append((f"arguments {name}", "validation", method.arguments.adapter))
            types.append((f"result {name}", "serialization", method.result.adapter))
        if self.message is not None:
            types.append(("message", "serialization", self.message.adapter))
        found, shared = TypeAdapter.json_schemas(types, schema_generator=_StableSchemas)
        schemas, definitions = {key: schema for (key, _), schema in found.items()}, shared.get("$defs", {})
        for key, schema in schemas.items():
            if key.startswith(("state", "arguments")) and "$ref" in schema:
                schemas[key] = definitions.pop(schema["$ref"].rpartition("/")[2])
        return _merge_equal_modes(schemas, definitions)

    def _message(self) -> Output | None:
        if (tells := self.options.get("tells")) is None:
            return None
        *_, owner = (base for base in self._scopes if vars(base).get("_agent_options", {}).get("tells") is tells)
        return Output(f"the message of {self.cls.__name__}", tells, self._scopes[owner])

    def _add_field(self, name: str, annotation: Any, scope: Scope, default: Any) -> None:
        origin = get_origin(bare(annotation)) or bare(annotation)
        if origin in (ClassVar, Final):
            return
        if name.startswith("_") or name == "cx":
            raise DefinitionError("a field cannot be named `cx` or begin with `_`: rename it, or make it a `ClassVar`")
        if inspect.isfunction(default) or isinstance(default, property):
            raise DefinitionError("a field and a method have this name: rename one of them")
        if isinstance(default, DataclassField):
            raise DefinitionError("an agent is not a dataclass: use pydantic's `Field` instead of `field`")
        if origin not in (List, Map):
            self.fields[name] = (scope.fill(annotation), default)
        elif default is ...:
            self.collections[name] = CollectionType(name, annotation, scope)
        else:
            raise DefinitionError(f"a collection begins empty: remove `= {default!r}`")

    def _add_attribute(self, name: str, value: Any) -> None:
        if name.startswith(("__", "_agent_")) or inspect.ismemberdescriptor(value):
            return
        if isinstance(value, list | dict | set | FieldInfo | BaseModel) and not name.isupper():
            raise DefinitionError("this value has no type, so it would not be stored: add its type, or `ClassVar`")
        if type(value).__name__ == "PydanticDescriptorProxy":
            raise DefinitionError("pydantic's decorators work only in models: use `Annotated[..., AfterValidator(f)]`")
        if not inspect.isfunction(value):
            wrapped = value.fget if isinstance(value, property) else inspect.unwrap(value)
            if inspect.isfunction(wrapped) and (kind_of(wrapped) != "command" or has_internal(wrapped)):
                raise DefinitionError(f"callers cannot call a {type(value).__name__}: make it a method with `self`")
        elif not name.startswith("_"):
            self._add_method(name, value)

    def _add_method(self, name: str, function: Any) -> None:
        if any(
            inspect.iscoroutinefunction(each) or inspect.isasyncgenfunction(each)
            for each in (function, inspect.unwrap(function))
        ):
            raise DefinitionError("a method cannot be `async`: move slow work into a task, and call `self.cx.run`")
        # A forgotten decorator would open an internal method to clients, or let a constructor reset its agent.
        for base in self.cls.__mro__[1:]:
            former = vars(base).get(name)
            if has_internal(former) and not has_internal(function):
                raise DefinitionError(f"it overrides an internal method of `{base.__name__}`: add `@internal`")
            if kind_of(former) not in ("command", kind_of(function)):
                raise DefinitionError(f"it overrides a method of `{base.__name__}`: add `@{kind_of(former)}`")
        owners = (base for base in self._scopes if name not in vars(base).get("_agent_inherited", ()))
        scope = next(self._scopes[base] for base in owners if name in vars(base))
        if kind_of(function) == "index":
            self.indexes.append(Index(function, scope, name))
        else:
            self.methods[name] = Method(function, scope, name)

    def _check_creation(self) -> None:
        if self.cls.__init__ is not object.__init__:
            raise DefinitionError("`__init__` would never run: remove it or `@dataclass`, and use a `@constructor`")
        if all(method.kind != "constructor" for method in self.methods.values()):
            defaults = self.state.defaults()
            if missing := [name for name in self.fields if name not in defaults]:
                raise DefinitionError(f"`{missing[0]}` has no default: add one, or set the field in a `@constructor`")

    def _check_values(self) -> None:
        """Refuses the stored types and the defaults that can never come back equal."""
        self.state.check_types()
        for collection in self.collections.values():
            collection.rows.check_types()
        for method in self.methods.values():
            if method.is_internal:
                method.arguments.check_types()
        for member in self.state.record.members:
            if not member.is_required:
                alone = Fields(self.cls.__name__, {member.name: self.fields[member.name]})
                if loss := _loss_of_defaults(alone):
                    raise DefinitionError(f"the default of {loss}, or give the class `strict=False`")


def _loss_of_defaults(state: Fields) -> Loss | None:
    # A constructor may replace a default that cannot be stored at all, such as `None` for an `int`.
    with strictness(True), suppress(Exception):
        try:
            state.check(state.defaults())
        except Loss as loss:
            return loss
    return None


class _StableSchemas(GenerateJsonSchema):
    """Omits the defaults that may differ between runners, such as sets and times, because manifests must be equal."""

    def get_default_value(self, schema: Any) -> Any:
        default = super().get_default_value(schema)
        return default if default is None or isinstance(default, int | float | str | Enum) else NoDefault


def _merge_equal_modes(schemas: dict[str, Any], definitions: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Replaces `X-Input` and `X-Output` with `X` if they are equal. pydantic does not do this for recursive types."""
    names = {name.removesuffix("-Input") for name in definitions} - definitions.keys()
    # Assume that all pairs are equal. A pair that differs also separates the pairs that refer to it.
    while True:
        new_names = {f"{name}-{mode}": name for name in names for mode in ("Input", "Output")}
        references = {f"#/$defs/{old}": f"#/$defs/{new}" for old, new in new_names.items()}
        merged = _replaced(definitions, references)
        equal = {name for name in names if merged[f"{name}-Input"] == merged.get(f"{name}-Output")}
        if equal == names:
            return _replaced(schemas, references), {new_names.get(name, name): each for name, each in merged.items()}
        names = equal


def _replaced(schema: Any, references: dict[str, str]) -> Any:
    if isinstance(schema, dict):
        return {key: _replaced(value, references) for key, value in schema.items()}
    if isinstance(schema, list):
        return [_replaced(value, references) for value in schema]
    return references.get(schema, schema) if isinstance(schema, str) else schema


def definition_of(cls: Any) -> Definition:
    """Reads a class at its first use. By then, the classes that its annotations name are defined."""
    definition: Definition | None = vars(cls).get("_agent_definition")
    if definition is None:
        if not vars(cls).get("_agent_name"):
            name = cls.__name__
            raise DefinitionError(f'`{name}` has no name: write `class {name}(Agent, name="{name.lower()}")`')
        definition = cls._agent_definition = Definition(cls)
        for name, collection in definition.collections.items():
            setattr(cls, name, collection)
    return definition


def attributes_of(cls: type) -> dict[str, Any]:
    """Returns the attributes that the user has written in a class and in its bases."""
    return {
        name: value
        for base in reversed(cls.__mro__)
        for name, value in vars(base).items()
        if name not in vars(base).get("_agent_inherited", ()) and not isinstance(value, CollectionType)
    }


@contextmanager
def describing(place: str) -> Iterator[None]:
    """Adds the name of a class, field or function to the errors in its definition."""
    try:
        yield
    except NameError as error:
        advice = "define or import it before `serve`, and outside of `if TYPE_CHECKING`"
        raise DefinitionError(f"{place}: {error}: {advice}") from None
    except PydanticSchemaGenerationError as error:
        problem = error.message.partition(". Set ")[0]
        raise DefinitionError(f"{place}: {problem}: use a pydantic model or a dataclass") from None
    except (TypeError, PydanticUserError) as error:
        raise DefinitionError(f"{place}: {error}") from error
