"""Reads the source of a program's functions."""

import ast
import inspect
from collections.abc import Callable, Iterator

_TIMES = ("after", "at", "every", "every_from", "cron")


def tree_of(function: Callable[..., object]) -> ast.FunctionDef | None:
    """Parses a function. Returns `None` if its source is missing."""
    try:
        source = inspect.getsource(function)
        # Unlike `dedent`, this also works if a string has lines without indentation.
        tree = ast.parse(f"if True:\n{source}" if source[0].isspace() else source)
    except (OSError, TypeError, SyntaxError):
        return None
    return next((node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)), None)


def callbacks_in(function: Callable[..., object]) -> Iterator[str]:
    """Yields the methods that a method names for a timer, `then` or `or_else`, as far as its source shows them."""
    if (tree := tree_of(function)) is None or not tree.args.args:
        return
    variables: set[str] = set()

    def is_timer(node: ast.expr) -> bool:
        match node:
            case ast.Call(func=ast.Attribute(attr="declared", value=timer)):
                return is_timer(timer)
            case ast.Call(func=ast.Attribute(attr="timer", value=ast.Attribute(attr="cx") | ast.Name(id="cx"))):
                return True
        return isinstance(node, ast.Name) and node.id in variables

    for node in ast.walk(tree):
        if isinstance(node, ast.Assign) and is_timer(node.value):
            variables.update(target.id for target in node.targets if isinstance(target, ast.Name))
    for node in ast.walk(tree):
        match node:
            case ast.Call(func=ast.Attribute(attr="then" | "or_else"), args=[ast.Attribute(ast.Name(owner), name), *_]):
                if owner == tree.args.args[0].arg:
                    yield name
            case ast.Attribute(ast.Call(ast.Attribute(timer, time)), name) if time in _TIMES and is_timer(timer):
                yield name
