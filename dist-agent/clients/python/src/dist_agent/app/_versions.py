"""Describes all versions of a module to the node, and converts data for `ctl convert`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from pydantic_core import from_json

from ._defaults import describe_defaults
from ._marks import MAX_VERSION, Removed, former_names, marks_of, stored_name, version_of
from ._shape_builder import ShapeBuilder, claim_names
from ._shapes import DECLARED, Member, Record, Shape
from ._stored import Arguments, Codec, Fields, Rows


class Versions:
    """The versions of one module.

    Each collection is given with its kind and the annotation of its key. Each method is given with its function, and
    whether it is a query.
    """

    def __init__(
        self,
        module: str,
        options: Mapping[str, Any],
        state: Fields,
        collections: Mapping[str, tuple[str, object, Rows]],
        methods: Mapping[str, tuple[object, bool, Arguments]],
    ) -> None:
        self._state, self._methods = state, methods
        self._collections = {stored_name(name, one[2].root.marks): one for name, one in collections.items()}
        self._removed = {name: version_of(Removed, marks_of(method[0])) for name, method in methods.items()}
        taken: dict[str, str] = {}
        for name, (_, _, rows) in collections.items():
            claim_names(taken, module, name, former_names(rows.root.marks))
        taken = {}
        for name, (function, _, _) in methods.items():
            claim_names(taken, module, name, former_names(marks_of(function)))
        codecs: list[Codec] = [state, *(one[2] for one in collections.values()), *(one[2] for one in methods.values())]
        self.oldest, least = (_option(module, options, name) for name in ("oldest", "version"))
        marked = [*(codec.newest for codec in codecs), *filter(None, self._removed.values())]
        self.newest = max(self.oldest, least, *marked)
        for codec in codecs:
            codec.module, codec.versions = module, range(self.oldest, self.newest + 1)

    def manifest(self, cls: type) -> dict[str, Any]:
        """Returns the members `version` and `versions` of the module's manifest."""
        removed = [name for name, (_, _, rows) in self._collections.items() if rows.root.until < DECLARED]
        layouts = [self._layout(version) for version in range(self.oldest, self.newest + 1)]
        # A call that omits an argument asks for the current default.
        arguments = [codec.recorded.root.shape for _, _, codec in self._methods.values()]
        versions = {
            "oldest": self.oldest,
            "methods": {name: entry for name in self._methods if (entry := self._method(name))},
            "removed_collections": removed,
            "layouts": [layout.types for layout in layouts],
            "defaults": [
                {"version": layout.version, "owner": position, **entry}
                for layout in layouts
                for record, position in layout.positions.items()
                if isinstance(record, Record) and record not in arguments
                for entry in describe_defaults(record, cls if record.is_root else record.cls, layout.version)
            ],
        }
        return {"version": self.newest, "versions": versions}

    def convert(self, head: Mapping[str, Any], state: bytes, arguments: bytes) -> tuple[bytes, bytes]:
        """Rewrites a timer's arguments, some rows, or the state. Returns the new state and the call's result."""
        if head.get("method"):
            codec = self._methods[head["method"]][2]
            return b"", codec.dump(codec.load(arguments))[1]
        request = from_json(arguments)
        if "collection" in request:
            rows = self._collections[request["collection"]][2]
            return b"", b"[%b]" % b",".join(rows.dump(rows.load(row)) for row in request["rows"])
        return self._state.dump(self._state.load(state, head["state_version"])), b"null"

    def _method(self, name: str) -> dict[str, Any]:
        function, _, codec = self._methods[name]
        members = codec.record.members
        changes = [change.version for member in codec.members for change in member.changes]
        entry = {
            "former": former_names(marks_of(function)),
            "removed": self._removed[name],
            "rewritten": max([0, *changes, *(member.until for member in codec.members if member.until < DECLARED)]),
            "current_arguments": {
                key: one.names[0] for one in members for key in (*one.names, *one.keys) if key != one.names[0]
            },
            # The runner refuses an ambiguous name, so it must see the name that the client has sent.
            "stored_arguments": {
                key: one.keys[-1]
                for one in members
                for key in one.names
                if key != one.keys[-1] and not one.ambiguous_stages
            },
        }
        return {key: value for key, value in entry.items() if value}

    def _layout(self, version: int) -> _Layout:
        layout, owner = _Layout(version), self._state.record.name
        parts = {"state": layout.add(self._state.recorded.root.shape)}
        collections, roots = {}, {}
        for name, (kind, key, rows) in sorted(self._collections.items()):
            if rows.root.exists_in(version):
                value = rows.recorded.root.shapes[rows.root.stage_in(version)]
                members = {"value": layout.add(value)}
                if kind == "map":
                    members["key"] = layout.add(ShapeBuilder().shape(key))
                collections[name], roots[name] = layout.push(f"rows of {kind}", value.name, members), rows.root
        parts["collections"] = layout.push("collections", owner, collections, changed=layout.changed(roots.items()))
        # Timers and effects store commands. Queries are never stored.
        methods = {
            stored_name(name, marks_of(function)): layout.add(codec.recorded.root.shape)
            for name, (function, is_query, codec) in sorted(self._methods.items())
            if not is_query and version < (self._removed[name] or DECLARED)
        }
        parts["methods"] = layout.push("methods", owner, methods)
        layout.push("module", owner, parts)
        return layout


class _Layout:
    """The stored types of one version, which refer to each other by position. The last one is the module."""

    def __init__(self, version: int) -> None:
        self.version = version
        self.types: list[dict[str, Any]] = []
        self.positions: dict[object, int] = {}

    def push(self, kind: str, name: str, members: dict[str, int], **more: list[str]) -> int:
        self.types.append({"kind": kind, "name": name, "members": members, **more})
        return len(self.types) - 1

    def add(self, shape: Shape) -> int:
        options = shape.options()
        if len(options) == 1:
            shape = options[0]
        identity = (shape.kind, shape.name) if type(shape) is Shape else shape
        if identity in self.positions:
            return self.positions[identity]
        position = self.positions[identity] = self.push(shape.kind if len(options) == 1 else "union", shape.name, {})
        entry = self.types[position]
        if isinstance(shape, Record):
            stages = [(one, one.stage_in(self.version)) for one in shape.members if one.exists_in(self.version)]
            entry["members"] = {one.keys[stage]: self.add(one.shapes[stage]) for one, stage in stages}
            entry["required"] = [one.keys[stage] for one, stage in stages if one.is_required]
            entry["changed"] = self.changed((one.keys[stage], one) for one, stage in stages)
        else:
            parts = shape.parts if len(options) == 1 else options
            # A named tuple stores only positions. Its names reveal fields that have been swapped.
            names = getattr(shape.annotation, "_fields", [""] * len(parts))
            entry["members"] = {f"{at}{names[at]}": self.add(part) for at, part in enumerate(parts)}
        return position

    def changed(self, members: Iterable[tuple[str, Member]]) -> list[str]:
        """Names the members that this version converts. A change of the unit would not show in their types."""
        return [
            key for key, one in members if any(mark.version == self.version and mark.convert for mark in one.changes)
        ]


def _option(module: str, options: Mapping[str, Any], name: str) -> int:
    value = options.get(name)
    if value is None:
        return 1
    if not isinstance(value, int) or not 1 <= value <= MAX_VERSION:
        raise TypeError(f"the agent {module!r} has {name}={value!r}: give a number from 1 to {MAX_VERSION}")
    return value
