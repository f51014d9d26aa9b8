"""The base class of agents."""

import functools
import inspect
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Self

from .._classes import Types
from . import _typed
from ._context import Context
from ._definition import attributes_of


class Agent:
    """The base class of agents: `class Chat(Agent, name="chat")`.

    Annotated attributes are the stored fields, with any types that pydantic supports. Each public method is a command,
    unless it has `@query`, `@constructor` or `@index`. Begin the names of helpers with `_`.

    A method may run again if a node fails, and it delays other agents while it runs. So it must return soon, and change
    nothing outside its agent. Use a task for anything else. An exception discards all changes of the method.
    """

    # `__dict__` is the state, so the context has a slot.
    __slots__ = ("__dict__", "cx")

    def __init_subclass__(
        cls,
        *,
        name: str | None = None,
        strict: bool | None = None,
        tells: object = None,
        listeners: bool | None = None,
        show_state: bool | None = None,
        version: int | None = None,
        oldest: int | None = None,
        max_collection_bytes: int | None = None,
        keeps_refused_effects: bool | None = None,
    ) -> None:
        """Sets the options of a class. Subclasses inherit all of them except `name`.

        Args:
            name: The module in the agents' addresses. A class without a name is only a base for other classes.
            strict: By default, a call fails if a value would not come back equal, with its types and its time zone.
                With `False`, values come back as their JSON types. This also covers the tasks that the agent starts.
            tells: The type of the messages for `cx.tell`.
            listeners: Whether HTTP clients may listen. By default, they may if `tells` is set.
            show_state: Whether operators can see states and rows. By default, they cannot.
            version: The version of the stored types. By default, this is the highest version in a mark.
            oldest: The oldest version that the class still reads, as `ctl convert` has named it.
            max_collection_bytes: The limit for all collections and timers of one agent. The default is 10 GB.
            keeps_refused_effects: If `False`, the dead letters of refused calls may be dropped.
        """
        super().__init_subclass__()
        options = {
            "strict": strict,
            "tells": tells,
            "listeners": listeners,
            "show_state": show_state,
            "version": version,
            "oldest": oldest,
            "max_collection_bytes": max_collection_bytes,
            "keeps_refused_effects": keeps_refused_effects,
        }
        _declare(cls, name, {option: value for option, value in options.items() if value is not None})

    if TYPE_CHECKING:

        @property
        def cx(self) -> Context[Self]:
            """The context of the running call, with the agent's id, the caller, the time, timers and effects."""

    else:
        # If type checkers saw `__setattr__`, they would allow other code to assign any name.
        def __setattr__(self, name, value):
            context = self.cx
            if name in context._definition.fields:
                context._transaction.check_writable()
                self.__dict__[name] = value
            elif hasattr(getattr(type(self), name, None), "__set__"):
                object.__setattr__(self, name, value)
            else:
                raise AttributeError(
                    f"`{type(self).__name__}` has no field `{name}`, so the value would be lost: use one of "
                    f"{list(context._definition.fields)}, or declare the field with its type"
                )

        def __new__(cls, *_args, **_kwargs):
            raise TypeError(
                f"only a node can create a `{cls.__name__}`: call the agent with `dist_agent.Client` in a server, with "
                "`self.cx.call` in another agent, or with `TestAgents` in a test"
            )


def _declare(cls: Any, name: str | None, options: dict[str, object]) -> None:
    types: Types = _typed
    cls._agent_name, cls._agent_types = name, types
    for base in cls.__mro__[1:]:
        options = vars(base).get("_agent_options", {}) | options
    cls._agent_options = options

    # Postponed annotations may name the local types of the function that defines the class, such as a test.
    frame = sys._getframe(1)
    while frame.f_code.co_name in ("__init_subclass__", "__new__") and frame.f_back is not None:
        frame = frame.f_back
    cls._agent_scope = {} if frame.f_locals is frame.f_globals else dict(frame.f_locals)

    if name is None:
        return
    # `cx.call(Stock.take, ...)` gets only a function, so each class needs its own, even for an inherited method.
    cls._agent_inherited = set()
    for attribute, function in attributes_of(cls).items():
        if inspect.isfunction(function) and not attribute.startswith("_"):
            if attribute not in vars(cls):
                cls._agent_inherited.add(attribute)
            if attribute in cls._agent_inherited or hasattr(function, "_agent_method"):
                setattr(cls, attribute, _forwarding(cls, attribute, function))
            getattr(cls, attribute)._agent_method = (cls, attribute)


def _forwarding(cls: Any, name: str, function: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(function)
    def forward(self: Any, /, *args: object, **kwargs: object) -> object:
        if name in cls._agent_inherited:
            return getattr(super(cls, self), name)(*args, **kwargs)
        return function(self, *args, **kwargs)

    return forward
