"""Fails a call if a value would come back changed."""

import dataclasses
import math
import warnings
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from pydantic import BaseModel
from pydantic_core import from_json, to_json

from ._comparison import Difference
from ._shape_builder import SECRETS
from ._unfit import UNFIT

MAX_WARNINGS = 1_000
"""A process shows at most this many different warnings."""

IS_STRICT: ContextVar[bool] = ContextVar("is_strict", default=True)
"""This is false while a call or task of a class with `strict=False` is running."""

_SEQUENCES = (list, tuple, deque)

_shown: set[str] = set()


class Loss(ValueError):
    """A value can be written and read, but would come back changed."""


@contextmanager
def strictness(is_strict: bool) -> Iterator[None]:
    token = IS_STRICT.set(is_strict)
    try:
        yield
    finally:
        IS_STRICT.reset(token)


def report(title: str, losses: Iterable[Difference]) -> None:
    """Raises the first loss, unless the class has `strict=False`."""
    # A changed type also shows as a changed value.
    if IS_STRICT.get() and (loss := min(losses, key=lambda one: one.may_be_intended, default=None)):
        place = f"`{loss.path.removeprefix('.')}` in {title}" if loss.path else title
        raise Loss(f"{place} changes in JSON ({loss.problem}): {loss.remedy}")


@contextmanager
def tolerating(title: str, refusal: str = "") -> Iterator[None]:
    """Surrounds the use of a tolerant twin, and warns of the unfit values that are new to the call.

    With a `refusal`, such as "cannot be stored", these values raise a `ValueError`.
    """
    unfit = UNFIT.get({})
    token, count = UNFIT.set(unfit), len(unfit)
    try:
        yield
        if len(unfit) > count:
            problem = f"does not fit the type argument {next(reversed(unfit))[0]}"
            if refusal:
                raise ValueError(f"{title} {refusal} (a value {problem}): correct the value or its type")
            warn_once(f"a value in {title} {problem}, and stays plain JSON: replace the value, or widen the type")
            count = len(unfit)
    finally:
        UNFIT.reset(token)
        # A method may catch the error, and try the same value again.
        while len(unfit) > count:
            unfit.popitem()


def warn_once(text: str) -> None:
    if text in _shown or len(_shown) >= MAX_WARNINGS:
        return
    _shown.add(text)
    try:
        warnings.warn_explicit(text, RuntimeWarning, "dist_agent.app", 0)
    except RuntimeWarning as warning:
        # With `-W error`, only the first call of each process would fail, although its data is valid.
        warnings.showwarning(warning, RuntimeWarning, "dist_agent.app", 0)


def refuse_severe(value: Any, loaded: Any, path: str) -> None:
    """Refuses the losses of stored data that fail even with `strict=False`. A further case would break programs."""
    parts: Iterable[tuple[object, object, object]] = ()
    if isinstance(value, float) and not math.isfinite(value) and loaded is None:
        raise ValueError(f"{path[1:] or 'value'}: JSON has no {value}")
    if isinstance(value, SECRETS) and isinstance(loaded, str | bytes):
        raise ValueError(f"{path[1:] or 'value'}: {type(value).__name__} would be read as asterisks")
    if isinstance(value, BaseModel) or dataclasses.is_dataclass(value):
        cls: Any = type(value)
        if loaded is not None and not isinstance(loaded, cls):
            raise ValueError(f"{path[1:] or 'value'}: {cls.__name__} would be read as {type(loaded).__name__}")
        names = cls.model_fields if isinstance(value, BaseModel) else [one.name for one in dataclasses.fields(cls)]
        parts = ((name, getattr(value, name, None), getattr(loaded, name, None)) for name in names)
    elif isinstance(value, dict) and isinstance(loaded, dict):
        # JSON has only strings as keys. The next call would miss the entry, and overwrite it.
        for key in value.keys() - loaded.keys():
            if not isinstance(key, str) and next(iter(from_json(to_json({key: 0})))) in loaded:
                raise ValueError(f"{path[1:] or 'value'}: a key of type {type(key).__name__} would be read as str")
        parts = ((key, item, loaded[key]) for key, item in value.items() if key in loaded)
    elif isinstance(value, _SEQUENCES) and isinstance(loaded, _SEQUENCES) and len(value) == len(loaded):
        # A validator may have changed the order.
        pairs = enumerate(zip(value, loaded, strict=True))
        parts = ((at, one, other) for at, (one, other) in pairs if type(one) is type(other) or one not in loaded)
    for name, one, other in parts:
        if one != other:
            refuse_severe(one, other, f"{path}.{name}")
