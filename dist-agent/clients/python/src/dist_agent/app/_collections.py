"""`List` and `Map`, whose rows the node stores apart from the state."""

import operator
from collections.abc import Iterable, Iterator, MutableMapping
from datetime import UTC, date, datetime
from decimal import Decimal
from itertools import islice
from types import NoneType
from typing import Annotated, Any, Generic, NoReturn, TypeVar, get_args, get_origin
from uuid import UUID

from pydantic_core import to_json

from ._comparison import Comparer
from ._hints import Scope, unaliased, without_aliases
from ._keys import KeyType, bare
from ._losses import report
from ._marks import stored_name
from ._stored import Rows
from ._transaction import Transaction
from ._values import DefinitionError

K = TypeVar("K")
V = TypeVar("V")

# Pages double. With these sizes, one of them ends exactly at the 10,000 rows that a call may read.
FIRST_PAGE_ROWS = 25
MAX_PAGE_ROWS = 400
# Rows that are read ahead count toward that limit. So after this many pages of a call, each scan begins with one row.
MAX_EAGER_PAGES = 8

_MAX_NUMBER = 2**64 - 1
_ABSENT: Any = object()
_IMMUTABLE = frozenset({NoneType, bool, bytes, date, datetime, Decimal, float, int, str, UUID})

_Bound = tuple[Any, bool] | None
"""A written key, and whether it belongs to the range."""


class CollectionType:
    """The declaration of a `List` or `Map`. As an attribute of the class, it opens the collection at its first use."""

    def __init__(self, name: str, annotation: Any, scope: Scope) -> None:
        marks = get_args(annotation)[1:] if get_origin(annotation) is Annotated else ()
        self._class, types = get_origin(bare(annotation)), get_args(bare(unaliased(scope.fill(annotation))))
        if not types:
            raise DefinitionError("the type of the rows is missing: write `List[str]` or `Map[str, int]`, for example")
        self.name = name
        self.stored_name = stored_name(name, marks)
        self.kind = "list" if self._class is List else "map"
        self.key_annotation = None if self._class is List else types[0]
        self.key = KeyType(without_aliases(self.key_annotation or int))
        self.rows = Rows(name, types[-1], marks)
        if (written := get_args(bare(annotation))[-1]) is not types[-1]:
            self.rows.recorded = Rows(name, written, marks)
            tolerant = unaliased(scope.fill_tolerantly(annotation), Scope.fill_tolerantly)
            self.rows.make_twin = lambda: Rows(name, get_args(bare(tolerant))[-1], marks)

    def __get__(self, agent: Any, _owner: object = None) -> Any:
        if agent is None:
            return self
        transaction = agent.cx._transaction
        if self.name not in transaction.collections:
            collection = transaction.collections[self.name] = object.__new__(self._class)
            collection._open(self, transaction)
        return transaction.collections[self.name]

    def __set__(self, _agent: object, _value: object) -> None:
        raise AttributeError(f"the collection `{self.name}` cannot be assigned: call `clear()`, and add the new rows")


class _Collection(Generic[V]):
    def __init__(self) -> None:
        raise DefinitionError("a collection needs no value: only declare it in an agent, as in `lines: List[str]`")

    @classmethod
    def __get_pydantic_core_schema__(cls, _source: object, _handler: object) -> NoReturn:
        raise DefinitionError(
            f"`{cls.__name__}` must be a direct field of an agent: use `list` or `dict` here. Instead of nested "
            "collections, use one `Map` with a tuple as its key"
        )

    def _open(self, declared: CollectionType, transaction: Transaction) -> None:
        self._transaction = transaction
        self._name, self._key, self._rows = declared.stored_name, declared.key, declared.rows
        length, next_number = transaction.head.get("rows", {}).get(self._name, (0, 0))
        self._length: int | None = length
        self._next_number: int = next_number
        # Each row is one object during a call, so that a change through one reference is seen through all others.
        self._known: dict[Any, V] = {}
        # The snapshot, the version and the JSON of each row that may change in place.
        self._snapshots: dict[Any, tuple[bytes, int, bytes]] = {}
        # The number of operations that have removed rows without naming them.
        self._sweeps = 0
        self._pages = 0
        # After a trim, only the node knows which of the known rows still exist.
        self._is_trimmed = False

    def __len__(self) -> int:
        if self._length is None:
            self._length = int(self._transaction.read({"len": self._name})[0])
        return self._length

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._name}>"

    def clear(self) -> None:
        """Removes all rows, without reading them."""
        self._sweep({"clear": self._name})
        self._length, self._is_trimmed = 0, False
        self._known.clear()
        self._snapshots.clear()

    def _sweep(self, action: object) -> None:
        self._transaction.act(to_json(action))
        self._length, self._is_trimmed = None, True
        self._sweeps += 1

    def _get(self, key: Any) -> V:
        if key in self._known and not self._is_trimmed:
            return self._known[key]
        [found], rows = self._transaction.read_rows({"get": (self._name, [key])})
        if found is None:
            self._forget(key)
        elif key not in self._known:
            try:
                self._remember(key, self._rows.load_json(rows[0], found[1]), found[1], rows[0])
            except KeyError as error:
                # `get` and `setdefault` would take the row for missing.
                raise RuntimeError(f"a validator or conversion has failed on a row of `{self._name}`") from error
        return self._known[key]

    def _put(self, key: Any, value: V) -> None:
        row = self._rows.dump_json(value)
        self._transaction.act(b'{"put":[%b,%b,[%d,%b]]}' % (to_json(self._name), to_json(key), *row))
        self._remember(key, value, *row)

    def _remove(self, key: Any) -> V:
        self._transaction.check_writable()
        value = self._get(key)
        if value is not _ABSENT:
            self._transaction.act(to_json({"remove": (self._name, key)}))
            self._forget(key)
            if self._length is not None:
                self._length -= 1
        return value

    def _remember(self, key: Any, value: V, version: int, json: bytes) -> None:
        self._known[key] = value
        if self._transaction.may_write and type(value) not in _IMMUTABLE:
            self._snapshots[key] = self._rows.snapshot(value), version, json
        elif key in self._snapshots:
            del self._snapshots[key]

    def _forget(self, key: Any) -> None:
        self._known[key] = _ABSENT
        self._snapshots.pop(key, None)

    def _scan(self, low: _Bound, high: _Bound, reverse: bool, wanted: int | None = None) -> Iterator[tuple[Any, V]]:
        """Yields written keys and their values. The caller may change the collection between two rows."""
        count = 0
        while self._length != 0:
            self._pages += 1
            least = FIRST_PAGE_ROWS if self._pages <= MAX_EAGER_PAGES else 1
            limit = min(max(count, least) if wanted is None else wanted - count, MAX_PAGE_ROWS)
            request = {"collection": self._name, "from": low, "to": high, "reverse": reverse, "limit": limit}
            (page, rows), sweeps = self._transaction.read_rows({"range": request}), self._sweeps
            for (written, version), row in zip(page["rows"], rows, strict=True):
                key = tuple(written) if type(written) is list else written
                if key not in self._known:
                    self._remember(key, self._rows.load_json(row, version), version, row)
                if (value := self._known[key]) is not _ABSENT:
                    count += 1
                    yield key, value
                if sweeps != self._sweeps:
                    count = 0
                    break
            else:
                if not page["more"]:
                    return
            low, high = (low, (key, False)) if reverse else ((key, False), high)

    def _store_changed_rows(self) -> None:
        unwritten = {}
        for key, row in list(self._snapshots.items()):
            value = self._known[key]
            if self._rows.snapshot(value) == row[0]:
                unwritten[key] = row
            elif self._get(key) is not _ABSENT:
                self._put(key, value)
        # Another time zone, for example, may leave the JSON as it is.
        for key in self._rows.differing(unwritten, self._known):
            if (value := self._get(key)) is not _ABSENT:
                self._rows.check(value)


class List(_Collection[V]):
    """A list of any size. A call reads only the items that it uses. Items that it changes in place are stored.

    Items are numbered from 0. An item keeps its number if others are removed, and no number is used twice.
    """

    @property
    def next_number(self) -> int:
        """The number that the next item will get."""
        return self._next_number

    def push(self, item: V) -> int:
        """Adds an item at the end, and returns its number."""
        row = self._rows.dump_json(item)
        self._transaction.act(b'{"push":[%b,[%d,%b]]}' % (to_json(self._name), *row))
        number = self._next_number
        self._next_number += 1
        if self._length is not None:
            self._length += 1
        self._remember(number, item, *row)
        return number

    def append(self, item: V) -> int:
        """Another name for `push`."""
        return self.push(item)

    def extend(self, items: Iterable[V]) -> None:
        """Pushes each item."""
        for item in items:
            self.push(item)

    def get(self, number: int) -> V | None:
        """Returns the item with this number, if it exists."""
        return self._known[number] if self._has(number) else None

    def last(self) -> V | None:
        """Returns the newest item, unless the list is empty."""
        return next((item for _, item in self.newest(1)), None)

    def range(
        self, start: int | None = None, stop: int | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[int, V]]:
        """Yields numbers and items, from `start` up to, but not including, `stop`."""
        return self._scan((_clamped(start or 0), True), self._below(stop), reverse)

    def newest(self, count: int, before: int | None = None) -> list[tuple[int, V]]:
        """Returns up to `count` numbers and items, the newest first. To continue, pass the last number as `before`."""
        return list(islice(self._scan(None, self._below(before), True, count), min(_clamped(count), self._next_number)))

    def remove(self, number: int) -> V | None:
        """Removes and returns the item with this number, if it exists."""
        return self._remove(number) if self._has(number) else None

    def pop_first(self) -> V | None:
        """Removes and returns the oldest item, unless the list is empty."""
        return next((self._remove(number) for number, _ in self._scan(None, None, False, 1)), None)

    def trim_before(self, number: int) -> None:
        """Removes all items with lower numbers, without reading them."""
        self._sweep({"trim": (self._name, _clamped(number))})

    def keep_last(self, count: int) -> None:
        """Removes all items but the newest `count`."""
        if count < 0:
            raise ValueError(f"`keep_last` got the count {count}: pass 0 or more")
        if self._length is None or self._length > count:
            self._sweep({"keep_last": (self._name, _clamped(count))})

    def __getitem__(self, number: int) -> V:
        return self._known[self._existing(number)]

    def __setitem__(self, number: int, item: V) -> None:
        self._put(self._existing(number), item)

    def __delitem__(self, number: int) -> None:
        self._remove(self._existing(number))

    def __iter__(self) -> Iterator[V]:
        return (item for _, item in self.range())

    def __reversed__(self) -> Iterator[V]:
        return (item for _, item in self.range(reverse=True))

    def _below(self, stop: int | None) -> _Bound:
        return (self._next_number if stop is None else _clamped(stop), False)

    def _has(self, number: int) -> bool:
        if type(number) is not int:
            raise TypeError(f"{number!r} is not the number of an item: for several items, call `range` or `newest`")
        return 0 <= number < self._next_number and self._get(number) is not _ABSENT

    def _existing(self, number: int) -> int:
        if not self._has(number):
            advice = "for the newest item, call `last()`" if number < 0 else "if it may be missing, call `get`"
            raise IndexError(f"`{self._name}` has no item with the number {number}: {advice}")
        return number


class Map(_Collection[V], MutableMapping[K, V], Generic[K, V]):
    """A sorted `dict` of any size. A call reads only the rows that it uses. Values that it changes in place are stored.

    A key is an `int`, `str`, `bool`, `bytes`, `UUID`, `date`, `datetime`, `AgentId` or enum, or a tuple or `NamedTuple`
    of these. Enums are sorted by their values.
    """

    def put(self, key: K, value: V) -> None:
        """Sets the value of a key, like `map[key] = value`."""
        written = self._key.write(key)
        if written != key:
            self._check_times(key if isinstance(key, tuple) else (key,))
        self._put(written, value)
        self._length = None

    def remove(self, key: K) -> V | None:
        """Removes a key and returns its value, if the key exists."""
        value = self._remove(self._key.write(key))
        return None if value is _ABSENT else value

    def range(self, start: K | None = None, stop: K | None = None, *, reverse: bool = False) -> Iterator[tuple[K, V]]:
        """Yields keys and values, from `start` up to, but not including, `stop`.

        You may change the map in the loop. The loop may miss the keys that you add.
        """
        low = None if start is None else (self._key.write(start, may_be_prefix=True), True)
        high = None if stop is None else (self._key.write(stop, may_be_prefix=True), False)
        return self._pairs(low, high, reverse)

    def prefix(self, *members: object, reverse: bool = False) -> Iterator[tuple[K, V]]:
        """Yields the keys and values whose key is a tuple that begins with these members."""
        if not self._key.is_tuple:
            raise TypeError(f"the keys of `{self._name}` are not tuples: call `range` instead of `prefix`")
        written = self._key.write(members, may_be_prefix=True)
        # The node sorts an array after any member.
        return self._pairs((written, True), ((*written, ()), False), reverse)

    def __getitem__(self, key: K) -> V:
        if (value := self._get(self._key.write(key))) is _ABSENT:
            raise KeyError(key)
        return value

    def __setitem__(self, key: K, value: V) -> None:
        self.put(key, value)

    def __delitem__(self, key: K) -> None:
        if self._remove(self._key.write(key)) is _ABSENT:
            raise KeyError(key)

    def __iter__(self) -> Iterator[K]:
        return (key for key, _ in self.range())

    def __reversed__(self) -> Iterator[K]:
        return (key for key, _ in self.range(reverse=True))

    def _check_times(self, key: tuple[object, ...]) -> None:
        """A `datetime` loses its zone in a key. It also passes as a `date`, and then loses its time."""
        for member, value in zip(self._key.members, key, strict=True):
            if isinstance(value, datetime) and not (value.tzinfo is UTC and datetime in member.accepted):
                loaded = member.read(member.write(value))
                remedy = "call `astimezone(UTC)`" if isinstance(loaded, datetime) else "call `date()`"
                found = Comparer().differences(value, loaded)
                report(f"a key of {self._name}", (one._replace(remedy=remedy) for one in found))

    def _pairs(self, low: _Bound, high: _Bound, reverse: bool) -> Iterator[tuple[K, V]]:
        return ((self._key.read(key), value) for key, value in self._scan(low, high, reverse))


def _clamped(number: int) -> int:
    return min(max(operator.index(number), 0), _MAX_NUMBER)
