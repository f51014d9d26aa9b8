"""Writes commands and queries as JSON, in the forms that pydantic reads, and reads responses. Neither direction changes
a value silently. This module does not import pydantic."""

from __future__ import annotations

import dataclasses
import json
import math
from collections import deque
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

_MASK = b"**********"
"""The text that pydantic writes for a secret."""

_encode = json.JSONEncoder(allow_nan=False, separators=(",", ":")).encode


def to_json(value: object) -> bytes:
    try:
        return _encode(value).encode()
    except TypeError:
        # The encoder's hook `default` would miss the keys of dicts.
        return _encode(_plain(value)).encode()


def from_json(text: bytes) -> Any:
    """Parses JSON. A fraction whose digits a `float` would change becomes a `Decimal`. Raises `ValueError` for a number
    that would become an infinite `float` or NaN."""
    return json.loads(text, parse_float=_fraction, parse_constant=_fraction)


def _fraction(text: str) -> float | Decimal:
    number = float(text)
    if not math.isfinite(number):
        raise ValueError(f"the number {text} cannot be represented as a finite float")
    shown = repr(number)
    return number if shown == text or Decimal(shown) == Decimal(text) else Decimal(text)


def _plain(value: Any) -> Any:
    match value:
        case Enum():
            return _plain(value.value)
        case None | str() | int() | float():
            return value
        case dict():
            plain = {_plain(key): _plain(item) for key, item in value.items()}
            if len(plain) < len(value):
                raise _equal_keys(value)
            return plain
        case list() | tuple() | deque():
            return [_plain(item) for item in value]
        case set() | frozenset():
            # Another process must send the same command for the same idempotency key.
            return sorted(map(_plain, value), key=_encode)
        case date() | time():
            _check_zone(value)
            return value.isoformat()
        case timedelta():
            size = abs(value)
            return f"{'-' if value.days < 0 else ''}P{size.days}DT{size.seconds}.{size.microseconds:06}S"
        case UUID() | Decimal():
            return str(value)
    if hasattr(type(value), "_is_text_in_json"):
        return str(value)
    if hasattr(type(value), "model_dump"):
        data = value.model_dump(mode="json", by_alias=True, round_trip=True)
        refuse_secrets(value, _encode(data).encode())
        # pydantic cannot keep a set of models as a set, because their dicts are not hashable.
        with suppress(TypeError):
            _reconcile(data, value.model_dump(by_alias=True, round_trip=True))
        return data
    if dataclasses.is_dataclass(type(value)):
        return _plain(_fields(value))
    raise TypeError(
        f"a value of type {type(value).__name__} cannot be sent as JSON: pass JSON values, pydantic models, "
        "dataclasses, enums, sets, dates, times, UUIDs or Decimals"
    )


def refuse_secrets(value: object, json: bytes) -> None:
    """Fails if pydantic has written asterisks into `json` for a secret in `value`."""
    if _MASK in json and _has_secret(value):
        raise TypeError(
            f"{type(value).__name__} has a secret, which would be sent as asterisks: "
            "pass a dict with the result of `get_secret_value()`"
        )


def _reconcile(data: Any, original: Any) -> None:
    """Sorts the lists in the JSON value `data` that are sets in `original`. Raises `ValueError` if pydantic has lost a
    part of `original`."""
    if data is None and isinstance(original, float) and not math.isfinite(original):
        raise ValueError(f"{original} cannot be sent as JSON, because it would become null: pass None, or a text")
    if isinstance(original, date | time):
        _check_zone(original)
    if isinstance(data, dict) and isinstance(original, dict):
        if len(data) < len(original) and not all(isinstance(key, str) for key in original):
            raise _equal_keys(original)
        originals = {str(key.value if isinstance(key, Enum) else key): item for key, item in original.items()}
        data, original = list(data.values()), [originals.get(key) for key in data]
    if not isinstance(data, list):
        return
    if isinstance(original, set | frozenset):
        for item in original if None in data else ():
            _reconcile(None, item)
        data.sort(key=_encode)
    elif isinstance(original, list | tuple | deque) and len(data) == len(original):
        for pair in zip(data, original, strict=True):
            _reconcile(*pair)


def _check_zone(value: date | time) -> None:
    if not isinstance(value, datetime | time) or value.tzinfo is None:
        return
    if (offset := value.utcoffset()) is None:
        raise ValueError(f"{value!r} would lose its zone, whose offset depends on the date: pass a datetime")
    if offset % timedelta(minutes=1):
        raise ValueError(f"{value!r} has an offset with seconds, which JSON's times lack: convert it to UTC")


def _equal_keys(value: dict[Any, Any]) -> ValueError:
    return ValueError(f"two of the keys {list(value)!r:.200} are equal in JSON: use keys of one type")


def _fields(value: Any) -> dict[str, Any]:
    return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}


def _has_secret(value: Any) -> bool:
    if hasattr(type(value), "model_dump"):
        value = [vars(value), value.model_extra]
    elif dataclasses.is_dataclass(type(value)):
        value = _fields(value)
    if isinstance(value, dict):
        value = list(value.items())
    if isinstance(value, list | tuple | set | frozenset | deque):
        return any(map(_has_secret, value))
    return hasattr(value, "get_secret_value")
