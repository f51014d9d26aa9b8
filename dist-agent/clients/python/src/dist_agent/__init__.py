"""A client that lets you use the agents and keys of a dist-agent cluster as if they were local.

Use `Client` in blocking code and threads, and `AsyncClient` in `async` code. Both retry a request if a node or a
connection fails, and a retried command still runs only once.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from ._budget_requests import Limit, Notify, OpenHold, Usage
from ._errors import (
    DistAgentError,
    HoldEnded,
    LimitReached,
    NotFound,
    NotHappened,
    PreconditionFailed,
    Refused,
    ReplyLost,
    UnknownOutcome,
)
from ._find import CountOptions, FindOptions, Found, FoundPage, Group, Totals
from ._history import Change, CollectionChange, HistoryPage, RowChange, SentEffect, TimerChange
from ._key_changes import KeyChange
from ._requests import START, AgentAnswer, AgentWithDeadLetters, DeadLetter, Message, Missed, Seen, SentLetters, Value
from ._user_tokens import Grant, sign_token

if TYPE_CHECKING:
    from ._async import AsyncAgent, AsyncClient, AsyncKeyspace
    from ._async_budget import AsyncBudget, AsyncHold
    from ._atomic import Query
    from ._batch import Command
    from ._budget import Budget, Hold
    from ._listener import AsyncListener, Listener
    from ._sync import Agent, Client, Keyspace
else:

    def __getattr__(name: str) -> object:
        """Imports the HTTP libraries at the first use of a client, so that an app's runners start without them."""
        modules = ("_sync", "_async", "_budget", "_async_budget", "_batch", "_atomic", "_listener")
        for module in modules if name in __all__ else ():
            if found := getattr(import_module(f"{__name__}.{module}"), name, None):
                globals()[name] = found
                return found
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})


__all__ = [
    "START",
    "Agent",
    "AgentAnswer",
    "AgentWithDeadLetters",
    "AsyncAgent",
    "AsyncBudget",
    "AsyncClient",
    "AsyncHold",
    "AsyncKeyspace",
    "AsyncListener",
    "Budget",
    "Change",
    "Client",
    "CollectionChange",
    "Command",
    "CountOptions",
    "DeadLetter",
    "DistAgentError",
    "FindOptions",
    "Found",
    "FoundPage",
    "Grant",
    "Group",
    "HistoryPage",
    "Hold",
    "HoldEnded",
    "KeyChange",
    "Keyspace",
    "Limit",
    "LimitReached",
    "Listener",
    "Message",
    "Missed",
    "NotFound",
    "NotHappened",
    "Notify",
    "OpenHold",
    "PreconditionFailed",
    "Query",
    "Refused",
    "ReplyLost",
    "RowChange",
    "Seen",
    "SentEffect",
    "SentLetters",
    "TimerChange",
    "Totals",
    "UnknownOutcome",
    "Usage",
    "Value",
    "sign_token",
]
