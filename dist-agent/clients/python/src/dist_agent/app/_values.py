"""The plain values that methods receive, and the texts that describe exceptions."""

import os
import sysconfig
import traceback
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, Self

from pydantic_core import PydanticSerializationUnexpectedValue, core_schema, from_json, to_json

from .._models import MAX_MESSAGE_CHARS, encodable, explain
from ._losses import IS_STRICT

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MILLISECOND = timedelta(milliseconds=1)

MAX_TRACEBACK_CHARS = 20_000

_SDK = os.path.dirname(__file__) + os.sep
_LIBRARIES = ("<", *(sysconfig.get_path(name) + os.sep for name in ("stdlib", "purelib", "platlib")))


class DefinitionError(TypeError):
    """A class or function cannot be served as it is written."""


@dataclass(frozen=True, slots=True, order=True)
class AgentId:
    """The address of an agent. In JSON, it is the string `QUOTA/MODULE/KEY`."""

    quota: str
    module: str
    key: str

    # Without this, the plain client would send an object, as for other dataclasses.
    _is_text_in_json = True

    @classmethod
    def parse(cls, text: str) -> Self:
        """Reverses `str(id)`."""
        parts = text.split("/", 2)
        if len(parts) != 3 or not all(parts):
            raise ValueError(f"{text!r} is not the address of an agent: write QUOTA/MODULE/KEY")
        return cls(*parts)

    def __str__(self) -> str:
        return f"{self.quota}/{self.module}/{self.key}"

    @classmethod
    def __get_pydantic_core_schema__(cls, _source: object, _handler: object) -> core_schema.CoreSchema:
        text = core_schema.no_info_after_validator_function(cls.parse, core_schema.str_schema())
        either = core_schema.union_schema([core_schema.is_instance_schema(cls), text])

        def write(value: object) -> object:
            if not isinstance(value, (cls, str)):
                # In a union, pydantic then tries the next member, which may have its own JSON.
                raise PydanticSerializationUnexpectedValue(f"expected an AgentId, and got {type(value).__name__}")
            return str(value) if isinstance(value, cls) else value

        writer = core_schema.plain_serializer_function_ser_schema(write, when_used="json")
        return core_schema.json_or_python_schema(text, either, serialization=writer)


@dataclass(frozen=True, slots=True)
class Caller:
    """The sender of a call. The fields that do not apply to its `kind` are `None`."""

    kind: Literal["agent", "sink", "program", "client", "user", "unknown"]
    agent: AgentId | None = None
    """The calling agent. For a timer, this is the agent itself."""
    name: str | None = None
    """The name of a sink, or of a client in the file of `--tokens`."""
    role: str | None = None
    """The role of a client. Without `--tokens`, each client is an `admin`."""
    subject: str | None = None
    """The id of an end user with a signed token."""


@dataclass(frozen=True, slots=True)
class Failure:
    """The reason why a call or task has failed. To get it, make it the first parameter of an `or_else` method."""

    kind: Literal["refused", "not_found", "already_exists", "other"]
    refusal: Any = None
    """For `refused`: the value of the `Refusal`, as parsed JSON."""
    text: str = ""
    """For `other`: a description for developers."""

    @classmethod
    def __get_pydantic_core_schema__(cls, _source: object, _handler: object) -> core_schema.CoreSchema:
        writer = core_schema.plain_serializer_function_ser_schema(_write_failure)
        return core_schema.no_info_after_validator_function(
            _read_failure, core_schema.any_schema(), serialization=writer
        )


def _read_failure(given: Any) -> Failure:
    match given:
        case Failure():
            return given
        case "not_found" | "already_exists":
            return Failure(given)
        case {"refused": refusal}:
            return Failure("refused", refusal)
        case {"other": str(text)}:
            return Failure("other", text=text)
    raise ValueError('a Failure is "not_found", "already_exists", {"refused": VALUE} or {"other": TEXT}')


def _write_failure(value: object) -> object:
    if not isinstance(value, Failure):
        return value
    return {"refused": {"refused": value.refusal}, "other": {"other": value.text}}.get(value.kind, value.kind)


def any_json(value: object) -> bytes:
    """Writes a value without a declared type. With `strict=False`, NaN and infinity become `null`."""
    return standard_json(to_json(value, inf_nan_mode="constants" if IS_STRICT.get() else "null"), "a value")


def standard_json(json: bytes, title: str) -> bytes:
    """Refuses the `NaN` and `Infinity` that a model may write. The node would take them for a protocol error."""
    if json.find(b"NaN") >= 0 or json.find(b"Infinity") >= 0:
        try:
            from_json(json, allow_inf_nan=False)
        except ValueError:
            advice = 'use a finite number, or give its model `ser_json_inf_nan="strings"`'
            raise ValueError(f"{title} contains NaN or infinity, which JSON does not have: {advice}") from None
    return json


def in_utc(time: datetime) -> datetime:
    """Refuses a time without a zone, because nodes may have different zones."""
    if time.utcoffset() is None:
        raise ValueError(f"the time {time} has no time zone: use `self.cx.now`, or add `tzinfo=UTC`")
    return time.astimezone(UTC)


def summary_of(error: BaseException) -> str:
    """Returns the type and message of an exception, and the last line of the user's code that it has passed."""
    places = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(error.__traceback__)]
    places = [place for place in places if not place[0].startswith(_SDK)]
    # If the user's program is an installed package, it looks like a library.
    places = [place for place in places if not place[0].startswith(_LIBRARIES)] or places[:1]
    where = f" ({os.path.basename(places[-1][0])}:{places[-1][1]})" if places else ""
    return f"{type(error).__name__}: {explain(error)}{where}"


def traceback_of(error: BaseException) -> str:
    """Formats an exception and its causes, without the frames of this package."""
    whole = traceback.TracebackException.from_exception(error)
    part: traceback.TracebackException | None = whole
    while part is not None:
        part.stack[:] = [frame for frame in part.stack if not frame.filename.startswith(_SDK)]
        part = part.__cause__ or part.__context__
    return encodable("".join(piece[:MAX_MESSAGE_CHARS] for piece in whole.format())[-MAX_TRACEBACK_CHARS:])
