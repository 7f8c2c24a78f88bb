"""Writes the manual's table of features from the tests: ``python tests/contract/feature_table.py``.

A test fills a row with ``@pytest.mark.feature("Title", *front_ends)``. A test that takes a contract job names no front ends,
because it runs for those of its ``front_ends`` marker, or for all. With ``refused=True``, the test shows a refusal.
The sources are parsed, since no single environment can import all the tests.
"""

import ast
import re
from pathlib import Path

TESTS = Path(__file__).parents[1]
PAGE = TESTS.parent / "docs/limits.md"
COLUMNS = {
    "plain": "PyTorch",
    "diloco": "DiLoCo",
    "titan": "TorchTitan",
    "trainer": "Trainer",
    "accelerate": "Accelerate",
    "lightning": "Lightning",
}
_TABLE = re.compile(r"(?s)(?<=<!-- begin features -->\n).*?(?=<!-- end features -->)")


def _marks(decorators, name):
    return [
        one
        for one in decorators
        if isinstance(one, ast.Call) and ast.unparse(one.func) == f"pytest.mark.{name}"
    ]


def _arguments(call, constants):
    for one in call.args:
        if isinstance(one, ast.Starred):
            yield from ast.literal_eval(constants[ast.unparse(one.value)])
        else:
            yield ast.literal_eval(one)


def claims(source):
    """Yield ``(title, front_end, is_refused)`` for the marked tests of a module."""
    module = ast.parse(source)
    constants = {ast.unparse(one.targets[0]): one.value for one in module.body if isinstance(one, ast.Assign)}
    of_module = getattr(constants.get("pytestmark"), "elts", [])
    for test in (one for one in module.body if isinstance(one, ast.FunctionDef)):
        for mark in _marks(test.decorator_list, "feature"):
            title, *named = _arguments(mark, constants)
            takes_job = any(
                one.arg in ("job", "layout") or one.arg.endswith("_run") for one in test.args.args
            )
            assert bool(named) != takes_job, f"{test.name} must take a contract job or name its front ends"
            only = _marks([*test.decorator_list, *of_module], "front_ends")
            for front_end in named or (_arguments(only[0], constants) if only else COLUMNS):
                assert front_end in COLUMNS, f"{test.name} names the unknown front end {front_end}"
                yield title, front_end, any(ast.literal_eval(one.value) for one in mark.keywords)


def table(sources):
    """Return the Markdown table. A feature that works in one test and is refused in another is partly supported."""
    rows = {}
    for source in sources:
        for title, front_end, is_refused in claims(source):
            rows.setdefault(title, {name: set() for name in COLUMNS})[front_end].add(is_refused)
    words = {(): "", (False,): "yes", (True,): "refused", (False, True): "partly"}
    lines = [["Feature", *COLUMNS.values()], ["---"] * (1 + len(COLUMNS))]
    lines += [
        [title, *(words[tuple(sorted(one))] for one in cells.values())] for title, cells in rows.items()
    ]
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def updated_page():
    files = sorted(TESTS.rglob("test_*.py"), key=lambda file: (file.parent.name != "contract", file))
    sources = [text for file in files if "\n@pytest.mark.feature(" in (text := file.read_text())]
    return _TABLE.sub(lambda _: f"\n{table(sources)}\n", PAGE.read_text())


if __name__ == "__main__":
    PAGE.write_text(updated_page())
