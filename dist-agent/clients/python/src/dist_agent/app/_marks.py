"""The marks with which a program declares how its stored types have changed."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, TypeVar

MAX_VERSION = 255
"""A row records its version in one byte."""

_ATTRIBUTE = "_dist_agent_marks"

F = TypeVar("F", bound=Callable[..., object])


class Mark:
    """A change, and the version that has introduced it."""

    version = 1


class _NumberedMark(Mark):
    def __init__(self, version: int) -> None:
        if not isinstance(version, int) or not 2 <= version <= MAX_VERSION:
            raise TypeError(
                f"{type(self).__name__} got the version {version!r}, and needs one from 2 to {MAX_VERSION}: "
                "give the agent's next version"
            )
        self.version = version


class _MethodMark(Mark):
    def __call__(self, method: F) -> F:
        setattr(method, _ATTRIBUTE, (*marks_of(method), self))
        return method


class Was(_MethodMark):
    """Renames a field, collection, argument, method or task: `subject: Annotated[str, Was("title")]`, `@Was("add")`.

    Give all former names, oldest first. Stored data keeps the first name, so this mark needs no version, and must stay.
    """

    def __init__(self, first: str, *later: str) -> None:
        self.names = (first, *later)
        if not all(isinstance(name, str) for name in self.names):
            raise TypeError(f'Was got {self.names!r}, and takes only names: write Was("former_name")')


class Removed(_NumberedMark, _MethodMark):
    """Removes a field, collection, argument or method: `fax: Annotated[str, Removed(2)] = ""`, or `@Removed(2)`.

    Its data and timers stay until all nodes have this version, and no hold is set. Delete it after `ctl convert`.

    A field keeps its value until its state or row is written in this version. Replies to clients, and messages, omit it
    if their declared type contains its model, except within a `set`, an iterator or a custom serializer.
    """


class Since(_NumberedMark):
    """Keeps older programs away from a new field or collection: `is_locked: Annotated[bool, Since(2)] = False`.

    They cannot serve an agent that has set it, so it cannot be set during a hold. Without this mark, they ignore the
    addition, and keep its value.
    """


class Changed(_NumberedMark):
    """Gives a field, an argument or rows another type: `zip: Annotated[str, Changed(2, old=int, ...)]`.

    `convert` turns an old value into a new one, and `back` does the opposite. Omit both if the new type accepts the
    JSON of the old one. During a hold, a write is refused if `back` raises an exception or loses anything. If the name
    changes together with the type, `was` is the name of the old values.
    """

    def __init__(
        self,
        version: int,
        *,
        old: object,
        convert: Callable[[Any], object] | None = None,
        back: Callable[[Any], object] | None = None,
        was: str | None = None,
    ) -> None:
        super().__init__(version)
        if convert is not None and back is None:
            raise TypeError("Changed got `convert` without `back`: add it, because older nodes need the old type")
        self.old, self.convert, self.back, self.was = old, convert, back, was


def marks_of(method: object) -> tuple[Mark, ...]:
    """Returns the marks that decorate a method."""
    return getattr(method, _ATTRIBUTE, ())


def former_names(marks: Iterable[object]) -> list[str]:
    """Returns the names in `Was`, oldest first."""
    return [name for mark in marks if isinstance(mark, Was) for name in mark.names]


def stored_name(name: str, marks: Iterable[object]) -> str:
    """Returns the name that an item has in stored data."""
    return next(iter(former_names(marks)), name)


def version_of(kind: type[Mark], marks: Iterable[object]) -> int | None:
    """Returns the highest version among the marks of one kind."""
    return max((mark.version for mark in marks if isinstance(mark, kind)), default=None)
