"""A client that lets you use the agents and keys of a dist-agent cluster as if they were local.

Use `Client` in blocking code and threads, and `AsyncClient` in `async` code. Both retry a request if a node or a
connection fails, and a retried command still runs only once.
"""

from ._async import AsyncAgent, AsyncClient, AsyncKeyspace
from ._async_budget import AsyncBudget, AsyncHold
from ._budget import Budget, Hold
from ._budget_requests import Limit, OpenHold, Usage
from ._errors import (
    DistAgentError,
    ExpiryIgnored,
    HoldEnded,
    LimitReached,
    NotFound,
    NotHappened,
    PreconditionFailed,
    Refused,
    ReplyLost,
    UnknownOutcome,
)
from ._requests import Seen, Value
from ._sync import Agent, Client, Keyspace

__all__ = [
    "Agent",
    "AsyncAgent",
    "AsyncBudget",
    "AsyncClient",
    "AsyncHold",
    "AsyncKeyspace",
    "Budget",
    "Client",
    "DistAgentError",
    "ExpiryIgnored",
    "Hold",
    "HoldEnded",
    "Keyspace",
    "Limit",
    "LimitReached",
    "NotFound",
    "NotHappened",
    "OpenHold",
    "PreconditionFailed",
    "Refused",
    "ReplyLost",
    "Seen",
    "UnknownOutcome",
    "Usage",
    "Value",
]
