"""The messages that the guides quote match the code."""

from __future__ import annotations

import ast
import re
from pathlib import Path

from product_syntax import ONE_WORKER, nodes_of

pytestmark = ONE_WORKER
ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs" / "pytorch.md").read_text()


def sentences() -> str:
    """Return all string literals of the product, one per line, without their formatted parts."""
    found: list[str] = []
    for path in [*ROOT.glob("torchft_plus/**/*.py"), *ROOT.glob("lighthouse/**/*.py")]:
        for node in nodes_of(path):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                found.append(node.value)
            elif isinstance(node, ast.JoinedStr):
                parts = (one.value if isinstance(one, ast.Constant) else "{}" for one in node.values)
                found.append("".join(map(str, parts)))
    return "\n".join(found)


def test_every_quoted_message_exists_in_the_code() -> None:
    table = PAGE.split("## What is refused")[1].split("\n## ")[0]
    quoted = re.findall(r'\| "(.+)" \|', table)
    assert len(quoted) >= 10
    logged = re.findall(r'\| "(.+)" \|', (ROOT / "docs" / "troubleshooting.md").read_text())
    assert len(logged) >= 20
    quoted += logged
    known = sentences()
    assert [quote for quote in quoted if quote not in known] == []
