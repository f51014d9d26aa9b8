"""A client that lets you use the agents and keys of a dist-agent cluster as if they were local.

Use `Client` in blocking code and threads, and `AsyncClient` in `async` code. Both retry a request if a node or a
connection fails, and a retried command still runs only once.
"""

from ._async import AsyncAgent, AsyncClient, AsyncKeyspace
from ._errors import (
    DistAgentError,
    ExpiryIgnored,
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
    "AsyncClient",
    "AsyncKeyspace",
    "Client",
    "DistAgentError",
    "ExpiryIgnored",
    "Keyspace",
    "NotFound",
    "NotHappened",
    "PreconditionFailed",
    "Refused",
    "ReplyLost",
    "Seen",
    "UnknownOutcome",
    "Value",
]
