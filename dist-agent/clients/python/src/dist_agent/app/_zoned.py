"""`ZonedDatetime`: a time whose JSON names its zone, as in RFC 9557."""

import re
from datetime import UTC, datetime, tzinfo
from typing import Annotated
from zoneinfo import ZoneInfo

from pydantic_core import PydanticSerializationUnexpectedValue, core_schema

_EXAMPLE = "2027-03-23T09:00:00+01:00[Europe/Berlin]"
_TEXT = re.compile(r"([^\[]+)\[!?([^\]]+)\]")


class KeepsZone:
    """Gives a `datetime` the JSON of a `ZonedDatetime`."""

    def __get_pydantic_core_schema__(self, _source: object, _handler: object) -> core_schema.CoreSchema:
        writer = core_schema.plain_serializer_function_ser_schema(_write, when_used="json")
        return core_schema.no_info_plain_validator_function(_read, serialization=writer)

    def __get_pydantic_json_schema__(self, _schema: object, _handler: object) -> dict[str, str]:
        return {"type": "string", "description": f"A time with its zone, such as {_EXAMPLE}."}


ZonedDatetime = Annotated[datetime, KeepsZone()]
"""A `datetime` that keeps its `ZoneInfo`, so that adding a week to 09:00 gives 09:00, also across summer time.

Its JSON is `2027-03-23T09:00:00+01:00[Europe/Berlin]`. Clients send this text, and may omit the offset. The offset only
selects one of the two times in a repeated hour. So if the rules of the zone change, the local time stays.
"""


def _write(time: object) -> str:
    if not isinstance(time, datetime):
        # In a union, pydantic then tries the next member.
        raise PydanticSerializationUnexpectedValue(f"expected a datetime, and got {type(time).__name__}")
    text = time.isoformat()
    if isinstance(time.tzinfo, ZoneInfo) and time.tzinfo.key:
        return f"{text}[{time.tzinfo.key}]"
    offset = text.removeprefix(time.replace(tzinfo=None).isoformat())
    return f"{text}[{offset}]" if offset else text


def _read(given: object) -> datetime:
    if isinstance(given, datetime) and given.utcoffset() is not None:
        return given
    if not (isinstance(given, str) and (match := _TEXT.fullmatch(given))):
        # The client does not know the parameter's type, so it sends a `datetime` without the name of its zone.
        remedy = 'send f"{time.isoformat()}[{time.tzinfo}]"' if isinstance(given, str) else "give the time a `tzinfo`"
        raise ValueError(f"a ZonedDatetime needs a zone, as in {_EXAMPLE}: {remedy}")
    time, zone = datetime.fromisoformat(match[1]), _zone(match[2])
    if match[1].endswith("Z"):
        # This form gives the moment, and leaves the local time open.
        try:
            return time.astimezone(zone)
        except OverflowError:
            raise ValueError(f"the time {given} is out of range: use the years 1 to 9999") from None
    first, second = time.replace(tzinfo=zone), time.replace(tzinfo=zone, fold=1)
    return second if first.utcoffset() != time.utcoffset() == second.utcoffset() else first


def _zone(name: str) -> tzinfo:
    try:
        return (datetime.strptime(name, "%z").tzinfo or UTC) if name[0] in "+-" else ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise ValueError(
            f"the time zone {name!r:.80} is unknown: use a name such as Europe/Berlin, or run `pip install -U tzdata`"
        ) from None
