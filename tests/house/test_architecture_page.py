"""The architecture page's walks through the code name functions that exist, and each fits on a screen.

The source is parsed and not imported, so these tests need neither torch nor torchtitan.
"""

from __future__ import annotations

import ast
import functools
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/architecture.md").read_text()
WALKS = ("A step", "A recovery")
SCREEN_LINES = 40
SCREEN_COLUMNS = 180
"""Without this limit, a walk could stay within its lines by joining them."""

_TABLE_HEAD = "| Function | File | Thread | What it does |\n| --- | --- | --- | --- |\n"
_ROW = re.compile(r"\| `(?P<function>[\w.]+)` \| `(?P<file>[\w/]+\.py)` \| [^|]+ \| [^|]+\. \|")


def _section(page: str, title: str) -> str:
    """Return the text between the heading ``title`` and the next of its level, or "" if there is no such heading."""
    _, _, rest = page.partition(f"\n## {title}\n")
    text, _, _ = f"\n{rest}".partition("\n## ")
    return text.strip()


def _path(file: str) -> Path:
    """Return the place of a file. The page leaves out the folder ``torchft_plus``."""
    return ROOT / file if file.startswith("lighthouse/") else ROOT / "torchft_plus" / file


def _functions(node: ast.Module | ast.ClassDef, prefix: str = "") -> set[str]:
    """Return the functions that ``node`` itself defines, and the methods of its classes as ``Class.method``."""
    names: set[str] = set()
    for child in node.body:
        if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
            names.add(prefix + child.name)
        elif isinstance(child, ast.ClassDef):
            names |= _functions(child, f"{prefix}{child.name}.")
    return names


@functools.cache
def _functions_in(file: str) -> set[str]:
    return _functions(ast.parse(_path(file).read_text()))


def _row_problem(row: str) -> str | None:
    found = _ROW.fullmatch(row)
    if found is None:
        return f"this row is not a function, a file, a thread and a sentence: {row}"
    if not _path(found["file"]).is_file():
        return f"{found['file']} does not exist"
    if found["function"] not in _functions_in(found["file"]):
        return f"{found['file']} does not define {found['function']}"
    return None


def _problems(page: str, title: str) -> list[str]:
    """Return what is wrong with the walk under the heading ``title``."""
    text = _section(page, title)
    _, _, after_head = text.partition(_TABLE_HEAD)
    rows = [line for line in after_head.splitlines() if line.startswith("|")]
    if not rows:
        return ["the walk names no function"]
    problems = [problem for row in rows if (problem := _row_problem(row))]
    lines = [f"## {title}", "", *text.splitlines()]
    if len(lines) > SCREEN_LINES:
        problems.append(f"the walk has {len(lines)} lines, and a screen has {SCREEN_LINES}")
    if max(map(len, lines)) > SCREEN_COLUMNS:
        problems.append(f"a line has more than {SCREEN_COLUMNS} columns")
    return problems


@pytest.mark.parametrize("title", WALKS)
def test_a_walk_names_existing_functions_and_fits_on_a_screen(title: str) -> None:
    assert _problems(PAGE, title) == []


def test_the_argument_against_a_second_commit_names_existing_functions() -> None:
    quoted = re.findall(r"`([^`]+)`", _section(PAGE, "Why a step cannot commit twice"))
    files = [name for name in quoted if name.endswith(".py")]
    named = set(quoted) - set(files)
    defined = {function for file in files for function in _functions_in(file)}
    assert "Voting._commit" in named
    assert named - defined == set()


_VOTING = "core/manager/protocol/voting.py"


def _row(function: str = "Voting._commit", file: str = _VOTING, sentence: str = "Commits.") -> str:
    return f"| `{function}` | `{file}` | leader | {sentence} |\n"


def _page_with(walk: str) -> str:
    """Return a page with this walk. A correct one follows, which must not make up for it."""
    return f"# Page\n\n## Planted\n{walk}\n## Next\n\n{_TABLE_HEAD}{_row()}"


_ROWS_OF_A_SCREEN = SCREEN_LINES - 4  # The heading and the table's head take two lines each.
_PLANTED = {
    "wrong method": (_TABLE_HEAD + _row("Voting._comit"), "does not define"),
    "wrong class": (_TABLE_HEAD + _row("StepCore._commit"), "does not define"),
    "method without its class": (_TABLE_HEAD + _row("_commit"), "does not define"),
    "function that is only imported": (_TABLE_HEAD + _row("summarise"), "does not define"),
    "wrong file": (_TABLE_HEAD + _row(file="core/manager/votes.py"), "does not exist"),
    "row without a thread": (_TABLE_HEAD + _row().replace(" leader |", ""), "this row is not"),
    "row after a gap": (f"{_TABLE_HEAD}{_row()}\n{_row('Voting._comit')}", "does not define"),
    "empty section": ("", "names no function"),
    "empty table": (_TABLE_HEAD, "names no function"),
    "too long": (_TABLE_HEAD + _row() * (_ROWS_OF_A_SCREEN + 1), "a screen has"),
    "too wide": (_TABLE_HEAD + _row(sentence="x" * SCREEN_COLUMNS + "."), "columns"),
}


@pytest.mark.parametrize(("walk", "message"), _PLANTED.values(), ids=_PLANTED)
def test_a_planted_mistake_is_found(walk: str, message: str) -> None:
    (problem,) = _problems(_page_with(walk), "Planted")
    assert message in problem


def test_a_renamed_section_is_found() -> None:
    assert _problems(_page_with(_TABLE_HEAD + _row()), "Renamed") == ["the walk names no function"]


def test_a_walk_of_exactly_one_screen_passes() -> None:
    assert _problems(_page_with(_TABLE_HEAD + _row() * _ROWS_OF_A_SCREEN), "Planted") == []
