"""Stores the bytecode of the product and of the test files. Otherwise each test worker would compile them at the same time."""

from __future__ import annotations

import compileall
import importlib
from pathlib import Path
from types import SimpleNamespace

from _pytest.assertion import rewrite

ROOT = Path(__file__).resolve().parents[1]
_LIBRARIES = ("datasets", "networkx", "hypothesis.stateful", "xdist.plugin")
"""The import of torchtitan, which runs beside this script, gets to the first two only after torch."""


def rewrite_asserts(path: Path) -> None:
    """Do what pytest does before it runs a test file. It has no public function for that."""
    stored = rewrite.get_cache_dir(path) / f"{path.stem}{rewrite.PYC_TAIL}"
    if rewrite._read_pyc(path, stored) is None:
        stored.parent.mkdir(exist_ok=True)
        source_hash, code = rewrite._rewrite_test(path, None)
        rewrite._write_pyc(SimpleNamespace(trace=print), code, source_hash, stored)


if __name__ == "__main__":
    for name in _LIBRARIES:
        importlib.import_module(name)
    for package in ("lighthouse", "torchft_plus"):
        compileall.compile_dir(ROOT / package, quiet=2)
    for file in (ROOT / "tests").rglob("test_*.py"):
        rewrite_asserts(file)
