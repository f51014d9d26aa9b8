"""Reads the files of `ctl export` into pandas, with their exact values. Install `dist-agent[pandas]`."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable
from datetime import date, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import pandas

__all__ = ["read_frame"]

_DTYPES = {
    "boolean": "boolean",
    "integer": "Int64",
    "float": "Float64",
    "text": "string",
    "time": "datetime64[us, UTC]",
    "time_ns": "datetime64[ns, UTC]",
    "duration": "timedelta64[us]",
}
"""The types of `types.json` that pandas holds exactly, also beside missing values."""

_DURATION = re.compile(r"(-?)P(?:(\d+)Y)?(?:(\d+)D)?T?(?:(\d+)H)?(?:(\d+)M)?(?:([\d.]+)S)?")
_MAX_TIMEDELTA = timedelta(microseconds=2**63 - 1)


def read_frame(file: str | os.PathLike[str]) -> pandas.DataFrame:
    """Reads one file of an export, such as `out/ticket.jsonl`, with the types from the `types.json` beside it.

    Decimals, dates, integers beyond 64 bits, lists and dicts are Python objects. Times are in UTC.
    """
    path = Path(file)
    with path.open("rb") as lines:
        rows = [json.loads(line) for line in lines]
    types = path.with_name("types.json")
    columns = json.loads(types.read_bytes()).get(path.name) if types.exists() else None
    if columns is None:
        raise ValueError(f"{types} does not describe {path.name}: keep an export's files together, or export again")
    kinds = dict(columns)
    # The types omit some undeclared fields.
    kinds |= {name: "json" for row in rows for name in row if name not in kinds}
    return pandas.DataFrame({name: _column([row.get(name) for row in rows], kind) for name, kind in kinds.items()})


def _column(written: list[Any], kind: Any) -> pandas.Series:
    values = list(map(_reader(kind), written))
    fits = kind != "duration" or all(abs(value) <= _MAX_TIMEDELTA for value in values if value is not None)
    return pandas.Series(values, dtype=_DTYPES.get(kind, object) if fits and isinstance(kind, str) else object)


def _reader(kind: Any) -> Callable[[Any], Any]:
    """Returns the function that converts the parsed JSON of this type."""
    read: Callable[[Any], Any]
    match kind:
        case {"list": of}:
            item = _reader(of)
            read = lambda items: list(map(item, items))  # noqa: E731
        case {"map": of}:
            item = _reader(of)
            read = lambda items: {key: item(value) for key, value in items.items()}  # noqa: E731
        case {"record": pairs}:
            fields = {name: _reader(of) for name, of in pairs}
            read = lambda items: {name: fields.get(name, _same)(value) for name, value in items.items()}  # noqa: E731
        case _:
            read = _PARSERS.get(kind, _same)
    return lambda value: None if value is None else read(value)


def _same(value: Any) -> Any:
    return value


def _duration(text: str) -> timedelta:
    """pandas cannot parse the years that pydantic writes."""
    sign, *parts = _DURATION.findall(text)[0]
    years, days, hours, minutes, seconds = (Decimal(part or 0) for part in parts)
    size = timedelta(int(years * 365 + days), int(hours * 3600 + minutes * 60), int(seconds * 1_000_000))
    return -size if sign else size


_PARSERS: dict[str, Callable[[Any], Any]] = {
    "decimal": Decimal,
    "time": pandas.Timestamp,
    "time_ns": pandas.Timestamp,
    "date": date.fromisoformat,
    "duration": _duration,
}
