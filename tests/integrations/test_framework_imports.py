"""The parts of the API reference and of the benchmarks that can only be imported with the frameworks."""

import importlib
import pkgutil
import re
from pathlib import Path


def test_the_reference_lists_rl_names_that_exist():
    page = (Path(__file__).parents[2] / "docs/api.md").read_text()
    paths = re.findall(r"^::: (torchft_plus\.rl\.\S+)", page, re.MULTILINE)
    assert paths and all(callable(pkgutil.resolve_name(path)) for path in paths)


def test_the_benchmarks_worker_finds_what_it_imports():
    assert importlib.import_module("benchmarks.frameworks.worker").Blocks
    assert importlib.import_module("benchmarks.gpu.script_worker").Training
