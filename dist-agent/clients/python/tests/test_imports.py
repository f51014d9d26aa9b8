"""The SDK (`dist_agent.app`) is built on the client, and the client never imports the SDK."""

import ast
import importlib.util
from collections.abc import Iterator
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[1] / "src/dist_agent"


def imports_in(source: str) -> Iterator[str]:
    """Yields all names that a module of the client imports, also inside functions and under `TYPE_CHECKING`."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            module = importlib.util.resolve_name("." * node.level + (node.module or ""), "dist_agent")
            yield from (f"{module}.{alias.name}" for alias in node.names)


def modules_in(source: str) -> set[str]:
    return {name.split(".")[1] for name in imports_in(source) if name.startswith("dist_agent.")}


@pytest.mark.parametrize(
    "source",
    [
        "from . import app",
        "import dist_agent.app._typed",
        "def f():\n from .app._typed import A",
        "if T:\n from .app import A",
    ],
)
def test_each_form_of_import_is_found(source: str) -> None:
    assert modules_in(source) == {"app"}


def test_the_client_does_not_import_the_sdk_and_has_no_cycle() -> None:
    imported = {path.stem: modules_in(path.read_text("utf-8")) for path in PACKAGE.glob("*.py")}
    assert "_sender" in imported["_sync"]
    assert [name for name, modules in imported.items() if "app" in modules] == []
    TopologicalSorter(imported).prepare()
