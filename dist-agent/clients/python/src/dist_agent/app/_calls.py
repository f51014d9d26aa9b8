"""Runs one call from the node, and writes its ending. All input and output goes through the caller."""

import inspect
from collections.abc import Callable, Iterable
from contextlib import suppress
from importlib import metadata
from time import process_time_ns
from typing import Any

from pydantic_core import from_json, to_json

from .._errors import Refusal
from .._models import explain
from ._agent import Agent
from ._context import Context
from ._definition import Definition, definition_of, describing
from ._fields import describe_secrets
from ._losses import IS_STRICT
from ._methods import Index, Method
from ._outputs import refusal_json
from ._stored import Writing
from ._transaction import Aborted, Exchange, Transaction, checked
from ._values import DefinitionError, summary_of, traceback_of

PROTOCOL = 1

MAX_RETURNED_INDEX_BYTES = 64 << 10
"""Larger results of indexes get a call of their own."""

OnException = Callable[[BaseException], object]

_set_state = vars(Agent)["__dict__"].__set__
_set_context = vars(Agent)["cx"].__set__


class _Invalid(Exception):
    """The caller has passed wrong arguments."""


class App:
    """The classes and tasks of a program. With `accepts_any_task`, methods may also start other tasks, as in tests."""

    def __init__(self, parts: Iterable[Any], *, accepts_any_task: bool = False, retired: Iterable[str] = ()) -> None:
        self._retired = [retired] if isinstance(retired, str | type) else list(retired)
        if not all(isinstance(name, str) for name in self._retired):
            raise DefinitionError(f'`retired` is {retired!r}: give the names of classes, as in `retired=["poll"]`')
        self.definitions: dict[str, Definition] = {}
        self.tasks: list[Callable[..., Any]] = []
        self._task_methods: dict[object, Method] = {}
        self._accepts_any_task = accepts_any_task
        self._indexes_need_rows: set[str] = set()
        for part in dict.fromkeys(parts):
            if isinstance(part, type) and issubclass(part, Agent):
                definition = definition_of(part)
                definition.check_callbacks()
                if self.definitions.setdefault(definition.name, definition) is not definition:
                    raise DefinitionError(f"two classes have the name {definition.name!r}: rename one of them")
            else:
                self._add_task(part)
        if not self.definitions and not self._retired:
            raise DefinitionError("the program has no agents: pass their classes, as in `serve(Chat)`")
        self.lenient_modules = {name for name, definition in self.definitions.items() if not definition.is_strict}
        for task in self._task_methods.values() if not self.lenient_modules else ():
            with describing(task.name):
                task.arguments.check_types()

    def manifest(self) -> dict[str, Any]:
        """Describes the program to the node."""
        tasks = (self._task_methods[task] for task in self.tasks)
        return {
            "protocol": PROTOCOL,
            "sdk": f"python {_package_version()}",
            "tasks": [{"name": task.stored_name, **describe_secrets(task.arguments.record)} for task in tasks],
            "modules": [definition.manifest() for definition in self.definitions.values()],
            "retired": sorted(self._retired),
        }

    def manifest_line(self, **more: bool | str) -> bytes:
        """Returns a runner's first line. A default in a schema may be infinite, and then becomes `null`."""
        return to_json(self.manifest() | more, inf_nan_mode="null") + b"\n"

    def answer(self, line: bytes, exchange: Exchange, on_exception: OnException | None = None) -> bytes:
        """Runs the call in a line, and returns the line that ends it."""
        began = process_time_ns()
        head_json, state, arguments = line.split(b"\t", 2)
        head = from_json(head_json)
        transaction = Transaction(head, exchange)
        strictness = IS_STRICT.set(head.get("module") not in self.lenient_modules)
        try:
            try:
                with Writing(head) as writing:
                    actions, new_state, value = self._run(transaction, writing, state, arguments)
                end = b'"done","version":%d,"actions":[%b]' % (writing.needed, actions)
                if "indexes" in head and (new_state or actions):
                    transaction.close()
                    end += self._indexes_after(head, new_state or state, writing.needed)
                if writing.needed in writing.newer_items:
                    end += b',"newer_item":%b' % to_json(writing.newer_items[writing.needed])
                return _ending(head, began, end, new_state, value)
            except Refusal as refusal:
                # Nothing reads a timer's refusal. If its value failed the call, the timer would run again.
                value = refusal_json(None if head.get("timer_key") else refusal.value, _is_internal(head))
                return _ending(head, began, b'"refused"', b"", value)
        except _Invalid as error:
            return _ending(head, began, b'"invalid","message":%b' % to_json(str(error)))
        # Even `sys.exit` fails only its call.
        except BaseException as error:
            if on_exception is not None and not isinstance(error, Aborted):
                on_exception(error)
            texts = (to_json(summary_of(error)), to_json(traceback_of(error)))
            return _ending(head, began, b'"failed","message":%b,"traceback":%b' % texts)
        finally:
            transaction.close()
            IS_STRICT.reset(strictness)

    def _indexes_after(self, command: dict[str, Any], state: bytes, version: int) -> bytes:
        """Returns a member for a command's ending that saves the node a call, or nothing. The state is loaded again,
        because a value may come back changed. The node does not have the command's rows yet."""
        module = command["module"]
        if module in self._indexes_need_rows:
            return b""

        def refuse(_: bytes) -> bytes:
            self._indexes_need_rows.add(module)
            raise Aborted("the index needs rows")

        head = {"kind": "index", "module": module, "id": command["id"], "state_version": version, "version": version}
        transaction, results = Transaction(head, refuse), b""
        # The node's own call reports any failure.
        with suppress(Exception, SystemExit, Aborted), Writing(head) as writing:
            results = self._run(transaction, writing, state, b'{"count":%d}' % command["indexes"])[2]
        if transaction.collections:
            self._indexes_need_rows.add(module)
        transaction.close()
        is_usable = 0 < len(results) <= MAX_RETURNED_INDEX_BYTES and module not in self._indexes_need_rows
        return b',"indexes":%b' % results if is_usable else b""

    def _run(
        self, transaction: Transaction, writing: Writing, state: bytes, arguments: bytes
    ) -> tuple[bytes, bytes, bytes]:
        """Returns the remaining actions, the state if it has changed, and the result."""
        head = transaction.head
        kind, definition = head["kind"], self.definitions[head["module"]]
        if kind == "convert":
            return b"", *definition.versions.convert(head, state, arguments)

        version = head.get("state_version", 1)
        values = definition.state.defaults() if state == b"null" else definition.state.load(state, version)
        agent = object.__new__(definition.cls)
        _set_state(agent, values)
        _set_context(agent, Context(definition, self._task, transaction))
        if kind == "index":
            wanted = from_json(arguments)
            skipped = [b'{"values":[]}'] * wanted.get("from", 0)
            indexes = definition.indexes[len(skipped) : wanted["count"]]
            return b"", b"", b"[%b]" % b",".join([*skipped, *(_entries(index, agent) for index in indexes)])

        method, is_internal = definition.methods[head["method"]], _is_internal(head)
        try:
            named = method.arguments.load(arguments, is_internal, needs_units="agent" not in (head.get("caller") or ()))
        except ValueError as error:
            raise _Invalid(f"the arguments of `{method.name}` are invalid: {explain(error)}") from None
        is_only_shown = kind == "query" and not is_internal
        result = method.result.dump(getattr(agent, method.name)(**named), is_internal, is_only_shown)
        if kind == "query":
            return b"", b"", result

        actions = transaction.last_actions()
        for name in definition.cached_properties:
            values.pop(name, None)
        new_state = definition.state.dump(values)
        return actions, b"" if new_state == state and writing.needed == version else new_state, result

    def _add_task(self, function: Any) -> None:
        if not (inspect.isfunction(function) and inspect.iscoroutinefunction(function)):
            raise DefinitionError(f"{function!r} cannot be served: pass subclasses of `Agent`, and `async` functions")
        with describing(function.__name__):
            method = Method(function)
        if any(task.stored_name == method.stored_name for task in self._task_methods.values()):
            raise DefinitionError(f"two tasks have the name `{method.stored_name}`: rename one of them")
        self._task_methods[function] = method
        self.tasks.append(function)

    def _task(self, function: Any) -> Method:
        if function not in self._task_methods:
            if not self._accepts_any_task:
                name = getattr(function, "__name__", function)
                raise TypeError(f"`{name}` is not a task of this program: add the function to the arguments of `serve`")
            self._add_task(function)
        return self._task_methods[function]


def _entries(index: Index, agent: object) -> bytes:
    try:
        return b'{"values":%b}' % index.values(agent)
    except Exception as error:
        return to_json({"failed": summary_of(error)})


def _is_internal(head: dict[str, Any]) -> bool:
    caller = head.get("caller") or ()
    return "agent" in caller or "sink" in caller


def _ending(head: dict[str, Any], began: int, end: bytes, state: bytes = b"", value: bytes = b"") -> bytes:
    spent = (process_time_ns() - began) // 1000
    return checked(b'{"end":%b,"number":%d,"cpu_us":%d}\t%b\t%b\n' % (end, head["number"], spent, state, value))


def _package_version() -> str:
    try:
        return metadata.version("dist-agent")
    except metadata.PackageNotFoundError:
        return "from source"
