"""Reads pydantic's schemas to find the types that have their own JSON, and those that cannot read their JSON."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from pydantic import VERSION, TypeAdapter
from pydantic_core import SchemaSerializer, SchemaValidator, core_schema

IS_OLD_PYDANTIC = VERSION.startswith(("2.12.", "2.13."))
UPGRADE = "install pydantic 2.14 or later"

_CLASSES = ("model", "dataclass")
_VALIDATORS = ("function-before", "function-after", "function-wrap", "function-plain")
_COMPOUND = (*_CLASSES, "call", "frozenset", "named-tuple", "tuple")
_PARTS = ("schema", "json_schema", "lax_schema", "items_schema", "keys_schema", "values_schema", "fields", "choices")
NO_SCHEMAS = ("default", "expected", "members", "metadata", "serialization")


def has_own_json(adapter: TypeAdapter[Any]) -> bool:
    """Whether a model or dataclass is written as something other than its fields."""
    return any("serialization" in layer for layer in layers(adapter.core_schema, definitions_of(adapter)))


def skips_serializers(adapter: TypeAdapter[Any]) -> bool:
    """Whether a `NamedTuple` may have a serializer inside, which pydantic ignores before 2.14."""
    if not IS_OLD_PYDANTIC:
        return False
    tuples = [one for one in _all_schemas(adapter.core_schema) if one["type"] == "call"]
    return any("serialization" in one for one in _all_schemas(tuples))


def skipped_fields(adapter: TypeAdapter[Any]) -> set[str]:
    """Names the fields that may not be read. Before 2.14, pydantic accepts only aliases within a wrap validator."""
    schemas = list(_all_schemas(adapter.core_schema)) if IS_OLD_PYDANTIC else []
    if all(one["type"] != "function-wrap" for one in schemas):
        return set()
    names: set[str] = set()
    for owner in schemas:
        if "config" in owner and not owner["config"].get("validate_by_name"):
            fields: Any = next((one["fields"] for one in layers(owner.get("schema", owner), []) if "fields" in one), {})
            pairs = fields.items() if isinstance(fields, dict) else ((one["name"], one) for one in fields)
            names.update(name for name, field in pairs if field.get("validation_alias", name) != name)
    return names


def hopeless_parts(adapter: TypeAdapter[Any]) -> Iterator[tuple[str, str, str]]:
    """Yields the field, the problem and a remedy for each part of a type whose values never come back equal.

    A validator or serializer may cure a problem, so the parts within these are skipped.
    """
    definitions = definitions_of(adapter)
    named = {one["ref"]: one for one in definitions}

    def visit(part: Any, path: tuple[str, ...]) -> Iterator[tuple[str, str, str]]:
        if type(part) in (list, tuple):
            for item in part:
                yield from visit(item, path)
        elif isinstance(part, dict) and not isinstance(part.get("type"), str):
            for name, field in part.items():
                yield from visit(field, (*path, name))
        elif isinstance(part, dict) and not _has_own_code(part):
            path = (*path, part["name"]) if "name" in part else path
            if part["type"] == "definition-ref":
                yield from visit(named.pop(part["schema_ref"], None), path)
            elif found := _problem_of(part, definitions):
                yield ".".join(path), *found
            else:
                yield from visit([item for key, item in part.items() if key in _PARTS], path)

    return visit(adapter.core_schema, ())


def _has_own_code(schema: Any) -> bool:
    is_builtin = schema["type"] in ("enum", "generator")
    return schema["type"] in _VALIDATORS or schema.get("custom_init") or ("serialization" in schema and not is_builtin)


def _problem_of(schema: Any, definitions: list[Any]) -> tuple[str, str] | None:
    kind = schema["type"]
    if kind == "generator":
        return "an iterable comes back as an iterator", "declare a `list`"
    if kind == "is-subclass":
        return "JSON has no classes", "declare an enum"
    if schema.get("now_op") == "future":
        return "it is unreadable once its time has passed", f"declare a `{kind}`, and check the time in the method"
    if schema.get("init_only") and schema["schema"]["type"] != "default":
        return "an `InitVar` is not stored", "make it a field"
    if _loses_all(schema, _constants(schema), definitions):
        return "its constants are no JSON values", "use strings or integers as constants"
    if kind == "dict" and "keys_schema" in schema:
        key = next(one for one in layers(schema["keys_schema"], definitions) if one["type"] != "definition-ref")
        is_compound = key["type"] in _COMPOUND and not (_has_own_code(key) or key.get("root_model"))
        samples = [{constant: 0} for constant in _constants(key)]
        if is_compound or _loses_all(core_schema.dict_schema(schema["keys_schema"]), samples, definitions):
            return "the keys of a dict become strings", "use strings as keys, a list of pairs, or a `Map`"
    return None


def _constants(schema: Any) -> list[object]:
    return list(schema.get("members") or schema.get("expected") or ())


def _loses_all(schema: Any, values: Sequence[object], definitions: list[Any]) -> bool:
    if not values:
        return False
    write, read = _json_functions(schema, definitions)
    for value in values:
        with suppress(Exception):
            if read(write(value)) == value:
                return False
    return True


def checker_of(adapter: TypeAdapter[Any]) -> Callable[..., Any]:
    """Returns a `validate_python` for values that a program has made.

    pydantic's own takes each value for input. So it would decode the bytes of a `Base64Bytes` a second time.
    """
    definitions, decoders = definitions_of(adapter), []

    def is_decoder(part: Any) -> bool:
        return part.get("type") in _VALIDATORS and any("serialization" in one for one in layers(part, definitions))

    def wrap(copy: Any, validate: Callable[[Any, Any], Any]) -> Any:
        decoders.append(copy)
        reference = copy.pop("ref", None)
        return core_schema.no_info_wrap_validator_function(validate, copy, ref=reference)

    def visit(part: Any) -> Any:
        if type(part) in (list, tuple):
            return type(part)(map(visit, part))
        if not isinstance(part, dict):
            return part
        if part.get("type") in _CLASSES:
            mode = part.get("revalidate_instances") or part.get("config", {}).get("revalidate_instances", "never")
            if mode == "never" or not any(is_decoder(one) for one in _all_schemas([part, definitions])):
                return part
            return wrap(dict(part), _revalidating(part, definitions))
        is_schema = isinstance(part.get("type"), str)
        copy = {key: item if is_schema and key in NO_SCHEMAS else visit(item) for key, item in part.items()}
        return wrap(copy, _unless_decoded(part, definitions)) if is_decoder(part) else copy

    schema = visit(adapter.core_schema)
    return (SchemaValidator(schema) if decoders else adapter.validator).validate_python


def _unless_decoded(schema: Any, definitions: list[Any]) -> Callable[[Any, Any], Any]:
    write, read = _json_functions(schema, definitions)

    def validate(value: Any, decode: Callable[[Any], Any]) -> Any:
        # A value that its JSON reproduces is already decoded. Writing an iterator would use it up.
        if not isinstance(value, Iterator):
            with suppress(Exception):
                again = read(write(value, warnings="error"))
                if isinstance(value, bytes | bytearray if type(again) is bytes else type(again)) and again == value:
                    return value
        return decode(value)

    return validate


def _revalidating(schema: Any, definitions: list[Any]) -> Callable[[Any, Any], Any]:
    """Validates the instances of a class with `revalidate_instances` through their JSON, which is not yet decoded."""
    to_json, read = _json_functions(schema, definitions)
    write = partial(to_json, by_alias=False, round_trip=True, warnings="error")

    def validate(value: Any, decode: Callable[[Any], Any]) -> Any:
        if isinstance(value, schema["cls"]):
            with suppress(Exception):
                again = read(json := write(value), by_alias=False, by_name=True)
                if (normalized := write(again)) == json and type(value) is type(again):
                    return value
                # A type that does not read its own JSON would change again.
                if write(read(normalized, by_alias=False, by_name=True)) == normalized:
                    return again
        return decode(value)

    return validate


def _json_functions(schema: Any, definitions: list[Any]) -> tuple[Callable[..., bytes], Callable[..., Any]]:
    whole = core_schema.definitions_schema({key: item for key, item in schema.items() if key != "ref"}, definitions)
    return SchemaSerializer(whole).to_json, SchemaValidator(whole).validate_json


def _all_schemas(part: Any) -> Iterator[Any]:
    if isinstance(part, dict):
        if is_schema := isinstance(part.get("type"), str):
            yield part
        part = [item for key, item in part.items() if not (is_schema and key in NO_SCHEMAS)]
    if type(part) in (list, tuple):
        for item in part:
            yield from _all_schemas(item)


def definitions_of(adapter: TypeAdapter[Any]) -> list[Any]:
    schema: Any = adapter.core_schema
    return list(schema.get("definitions", ()))


def layers(schema: Any, definitions: list[Any]) -> Iterator[Any]:
    """Yields a schema, and those within it that apply to the same value."""
    while schema is not None:
        yield schema
        if schema["type"] == "definition-ref":
            schema = next((one for one in definitions if one["ref"] == schema["schema_ref"]), None)
        else:
            schema = None if schema["type"] in _CLASSES else schema.get("schema") or schema.get("json_schema")
