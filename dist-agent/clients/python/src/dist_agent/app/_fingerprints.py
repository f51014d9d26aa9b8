"""Hashes of the app's code, by which the nodes see that the entries of an index may be outdated."""

import ast
import inspect
import sys
import sysconfig
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from ._source import tree_of


def of_function(function: Callable[..., object]) -> str:
    """Hashes a function's body, without its layout, comments and docstring. Returns "" if the source is missing."""
    if (tree := tree_of(function)) is None:
        return ""
    body = tree.body if ast.get_docstring(tree) is None else tree.body[1:]
    return f"{zlib.crc32(repr(_plain(body)).encode()):08x}"


def _plain(item: object) -> object:
    """Omits empty fields, because newer versions of Python add some."""
    if isinstance(item, ast.AST):
        return type(item).__name__, {
            name: _plain(each) for name, each in ast.iter_fields(item) if each not in (None, [])
        }
    return [_plain(each) for each in item] if isinstance(item, list) else item


def of_program() -> str:
    """Hashes the imported modules, except Python's own. Installed packages can be large, so only their sizes count."""
    packages, hashed = (sysconfig.get_path("purelib"), sysconfig.get_path("platlib")), 0
    for name, module in sorted(sys.modules.copy().items()):
        # `getattr` would load a lazy module.
        file = inspect.getattr_static(module, "__file__", None)
        if isinstance(file, str) and file.endswith(".py") and name.partition(".")[0] not in sys.stdlib_module_names:
            with suppress(OSError):
                content = b"%d" % Path(file).stat().st_size if file.startswith(packages) else Path(file).read_bytes()
                hashed = zlib.crc32(content, hashed)
    return f"{hashed:08x}"
