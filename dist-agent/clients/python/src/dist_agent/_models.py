"""Converts results with pydantic. The client imports this module only when a call needs it."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, TypeVar, get_type_hints

from pydantic import BaseModel, TypeAdapter, ValidationError
from pydantic_core import to_json

from ._core import Answer, Kind, Problem
from ._errors import DistAgentError, MethodRefusal, Refused, ReplyLost
from ._find import Found, FoundPage, Search
from ._requests import Request

T = TypeVar("T")

CACHED_TYPES = 256
MAX_MESSAGE_CHARS = 2_000
MAX_LISTED_ERRORS = 10


@dataclass(frozen=True)
class ModelSearch(Search):
    """A search whose rows may have their fields in a model."""

    model: TypeAdapter[Any] | None

    def page(self, cursor: str | None, limit: int | None) -> Request[FoundPage]:
        def convert(page: FoundPage) -> FoundPage:
            return FoundPage([self._row(row) for row in page.agents], page.next)

        return converted(super().page(cursor, limit), "a row", convert)

    def _row(self, row: Found) -> Found:
        return row if row.fields is None else replace(row, fields=self._fields(row.fields))

    def _fields(self, fields: dict[str, Any]) -> Any:
        """The model reads JSON, so that a validator that it shares with the agents runs only once."""
        return fields if self.model is None else self.model.validate_json(to_json(fields), by_alias=False, by_name=True)


@lru_cache(CACHED_TYPES)
def model_of(cls: type) -> tuple[list[str], TypeAdapter[Any]]:
    """Returns the names of a model's fields, and its validator."""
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


def converted(request: Request[Any], what: str, convert: Callable[[Any], T]) -> Request[T]:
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


def explain(error: BaseException) -> str:
    """Returns the message of an exception. For pydantic's errors, it omits the values, which may be private."""
    if isinstance(error, ValidationError):
        errors = [(".".join(map(str, each["loc"])), each["msg"]) for each in error.errors()[:MAX_LISTED_ERRORS]]
        text = "; ".join(f"{place}: {message}" if place else message for place, message in errors)
    else:
        try:
            text = str(error)
        except Exception:
            text = "(its `__str__` has failed)"
    return encodable(text[:MAX_MESSAGE_CHARS])


def encodable(text: str) -> str:
    """Escapes the surrogates that UTF-8 cannot encode."""
    return text.encode(errors="backslashreplace").decode()
