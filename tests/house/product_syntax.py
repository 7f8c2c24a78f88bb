"""The product's syntax trees, parsed once for all tests that have the mark ``ONE_WORKER``."""

import ast
import functools
import gc
from pathlib import Path

import pytest

ONE_WORKER = pytest.mark.xdist_group("product_syntax")


@functools.cache
def nodes_of(path: Path) -> list[ast.AST]:
    """Return all nodes of a file. The first is the module."""
    gc.disable()  # The collector would visit the earlier files' nodes again and again.
    try:
        return list(ast.walk(ast.parse(path.read_text())))
    finally:
        gc.enable()
