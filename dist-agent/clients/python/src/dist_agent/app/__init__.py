"""Write agents in Python. Install `dist-agent[app,node]`, and run `dist-agent dev --app "python app.py"`.

```python
from dist_agent.app import Agent, serve

class Tally(Agent, name="tally"):
    count: int = 0

    def add(self, amount: int) -> int:
        self.count += amount
        return self.count

serve(Tally)
```
"""

try:
    import pydantic as _pydantic
except ModuleNotFoundError as error:
    raise ModuleNotFoundError("dist_agent.app needs pydantic: run `pip install 'dist-agent[app]'`") from error
else:
    if [int(part) for part in _pydantic.VERSION.split(".")[:2]] < [2, 12]:
        raise ImportError(
            f"dist_agent.app needs pydantic 2.12 or later, not {_pydantic.VERSION}: run `pip install 'dist-agent[app]'`"
        )

from typing import TYPE_CHECKING

from .._errors import Refusal
from ._agent import Agent
from ._collections import List, Map
from ._context import Context, Sent, Timer
from ._marks import Changed, Removed, Since, Was
from ._methods import constructor, index, internal, query
from ._runner import serve
from ._tasks import Task
from ._values import AgentId, Caller, Failure
from ._zoned import ZonedDatetime

if TYPE_CHECKING:
    from ._testing import HeldCall, TakenTask, TestAgents
else:

    def __getattr__(name: str) -> object:
        """Imports the test kit at its first use, because it needs the client and its HTTP libraries."""
        if name not in ("HeldCall", "TakenTask", "TestAgents"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from . import _testing

        return getattr(_testing, name)

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})


__all__ = [
    "Agent",
    "AgentId",
    "Caller",
    "Changed",
    "Context",
    "Failure",
    "HeldCall",
    "List",
    "Map",
    "Refusal",
    "Removed",
    "Sent",
    "Since",
    "TakenTask",
    "Task",
    "TestAgents",
    "Timer",
    "Was",
    "ZonedDatetime",
    "constructor",
    "index",
    "internal",
    "query",
    "serve",
]
