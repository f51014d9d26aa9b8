"""Builds the commands and queries for budgets (agents of the type `budget`), and parses their responses. This file does
no I/O."""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal, NotRequired, TypedDict

from . import _requests as requests
from ._errors import HoldEnded, LimitReached
from ._requests import DAY, HoldTime, Request, then

Units = Mapping[str, int]
"""A number of units for each named limit."""

AtEnd = Literal["return", "charge"]
"""Whether the units of a hold are returned or charged if the hold expires before it is settled or released."""


class Notify(TypedDict):
    """A sink that gets a notice, once per period, when the use of a limit reaches a percentage."""

    sink: str
    at_percent: Sequence[int]
    """Up to 10 percentages, each from 1 to 100."""
    on_refusal: NotRequired[bool]
    """Whether the first refusal in a period also sends a notice for 100 %."""


class Limit(TypedDict):
    """The definition of a limit.

    - `{"units": 5}` is a plain limit, such as credits or seats.
    - `{"units": 60, "every_ms": 60_000}` is a rate. Used units become available again steadily, here one per second.
      With `"window": "fixed"`, they become available all together, when a window of `every_ms` ends.
    - `{"units": 1_000_000, "resets": "monthly"}` is an allowance for a calendar period.
    """

    units: int
    every_ms: NotRequired[int]
    window: NotRequired[Literal["fixed"]]
    resets: NotRequired[Literal["hourly", "daily", "weekly", "monthly", "yearly"]]
    notify: NotRequired[Notify]
    """For example, `{"sink": "mail", "at_percent": [80, 100]}`. A rate can notify only if it has a fixed window."""
    anchor_ms: NotRequired[int]
    """The start of any one period of `resets`, such as a billing day, in milliseconds since 1970."""
    forget_after_ms: NotRequired[int]
    """The idle time after which the limit is removed, once it has no used, held or purchased units."""


class Usage(TypedDict):
    """The state of one limit."""

    limit: Limit
    used: int
    held: int
    """The units that open holds have reserved."""
    added: int
    """The extra units from `add`."""
    left: int
    """The units that are available. The number is negative if more units were charged than the limit had."""
    resets_at_ms: int | None
    """When the limit resets, in milliseconds since 1970, or `None` if no reset is scheduled."""
    waived: NotRequired[int]
    """The used units that do not count, because a larger limit allowed them. Missing if there are none."""


class OpenHold(TypedDict):
    """A hold (a reservation of units) that has not yet been settled or released, and has not expired."""

    hold: str
    """The name of the hold."""
    units: dict[str, int]
    ends_at_ms: int
    """When the hold ends, in milliseconds since 1970."""
    at_end: AtEnd


def set_limits(path: str, limits: Mapping[str, Limit], key: str | None, keep: float | None) -> Request[dict[str, int]]:
    """Builds the request that creates or changes limits."""
    return _command(path, {"set": dict(limits)}, "changed", key, keep)


def add(path: str, units: Units, key: str | None, keep: float | None) -> Request[dict[str, int]]:
    """Builds the request that adds extra units to limits."""
    return _command(path, {"add": dict(units)}, "changed", key, keep)


def drop(path: str, names: Sequence[str], key: str | None, keep: float | None) -> Request[dict[str, int]]:
    """Builds the request that removes limits."""
    return _command(path, {"drop": names}, "changed", key, keep)


def take(
    path: str, units: Units, limits: Mapping[str, Limit] | None, key: str | None, keep: float | None
) -> Request[dict[str, int]]:
    """Builds the request that takes units."""
    content = dict(units) if limits is None else _given(units=units, limits=limits)
    return _command(path, {"take": content}, "taken", key, keep)


def hold_name(hold: str | None) -> str:
    """Chooses the name of a new hold."""
    return secrets.token_hex(16) if hold is None else hold


def reserve(
    path: str, hold: str, units: Units, seconds: float, at_end: AtEnd, limits: Mapping[str, Limit] | None
) -> Request[dict[str, int]]:
    """Builds the request that reserves units."""
    for_ms = _for_ms(seconds)
    content = _given(hold=hold, units=units, for_ms=for_ms, at_end=at_end, limits=limits)
    request = _command(path, {"reserve": content}, "reserved", None, None)
    return replace(request, hold=HoldTime(hold, for_ms / 1000))


def settle(
    path: str, hold: str | None, units: Units | None, key: str | None, keep: float | None
) -> Request[dict[str, int]]:
    """Builds the request that settles a hold. If `hold` is `None`, the request only charges the units, even if this
    exceeds a limit."""
    return _command(path, {"settle": _given(hold=hold, units=units)}, "settled", key, keep)


def release(path: str, hold: str, key: str | None, keep: float | None) -> Request[dict[str, int]]:
    """Builds the request that releases a hold."""
    return _command(path, {"release": {"hold": hold}}, "released", key, keep)


def extend(path: str, hold: str, seconds: float) -> Request[int]:
    """Builds the request that extends a hold. Its result is the new `ends_at_ms`."""

    def read(reply: Any) -> int:
        match reply:
            case {"extended": {"ends_at_ms": ends_at_ms}} if len(reply) == 1:
                return _integer(ends_at_ms)
            case {"ended": {"hold": str(name)}} if len(reply) == 1:
                raise HoldEnded(name)
        raise _unexpected(reply)

    for_ms = _for_ms(seconds)
    request = then(requests.command(path, {"extend": {"hold": hold, "for_ms": for_ms}}, None), read)
    return replace(request, hold=HoldTime(hold, for_ms / 1000))


def usage(path: str) -> Request[dict[str, Usage]]:
    """Builds the request that reads the state of all limits."""

    def read(answer: Any) -> dict[str, Usage]:
        match answer:
            case {"usage": dict(limits)}:
                for one in limits.values():
                    for name in ("used", "held", "added", "left"):
                        _integer(one[name])
                return limits
        raise _unexpected(answer)

    return then(requests.query(path, "usage"), read)


def holds(path: str, after: str | None) -> Request[tuple[list[OpenHold], str | None]]:
    """Builds the request for one page of open holds. Its result is the page, and the value to pass as `after` for the
    next page, if there is one."""

    def read(answer: Any) -> tuple[list[OpenHold], str | None]:
        match answer:
            case {"holds": {"holds": list(page), "next": str() | None as following}}:
                return page, following
        raise _unexpected(answer)

    return then(requests.query(path, {"holds": _given(after=after)}), read)


def _command(path: str, command: Any, success: str, key: str | None, keep: float | None) -> Request[dict[str, int]]:
    """Builds a command whose successful reply is `{success: {"left": ...}}`. The request's result is the value of
    `left`."""

    def read(reply: Any) -> dict[str, int]:
        [(kind, content)] = reply.items()
        match content:
            case {"left": dict(left)} if kind == success:
                return {name: _integer(units) for name, units in left.items()}
            case {"limit": str(limit), "retry_after_ms": delay} if kind == "refused":
                raise LimitReached(limit, None if delay is None else _integer(delay) / 1000, has_key=key is not None)
        raise _unexpected(reply)

    return then(requests.command(path, command, key, keep), read)


def _given(**fields: object) -> dict[str, object]:
    """Omits the fields that are `None`, and converts each mapping to a `dict`, which `json` requires."""
    given = {name: value for name, value in fields.items() if value is not None}
    return {name: dict(value) if isinstance(value, Mapping) else value for name, value in given.items()}


def _for_ms(seconds: float) -> int:
    return requests.milliseconds("seconds", seconds, 0.001, 366 * DAY, "1 millisecond to 366 days")


def _integer(value: object) -> int:
    # Compare the exact type, because `bool` is a subclass of `int`.
    if type(value) is not int:
        raise _unexpected(value)
    return value


def _unexpected(value: object) -> ValueError:
    return ValueError(f"a budget would not send {value!r:.200}")
