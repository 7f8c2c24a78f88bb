"""For mkdocs (scripts/mkdocs.yml): the README is the site's first page, and links out of docs/ do not break."""

from __future__ import annotations

import logging
import os
import re
from pathlib import Path
from typing import Any

import griffe
from mkdocs.structure.files import File, Files

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"

# The top package builds its __all__ from a table. docs/api.md names each class where it is defined, and does not need
# it.
logging.getLogger("mkdocs.plugins.griffe").addFilter(
    lambda record: "torchft_plus.__all__" not in record.getMessage()
)


class InheritedDocstrings(griffe.Extension):
    """An overriding method inherits its docstring, as in ``help()``. Undocumented methods would be omitted."""

    def on_class(self, *, cls: griffe.Class, **_: Any) -> None:
        for base in cls.mro():
            for name, method in cls.members.items():
                if not method.is_alias and method.docstring is None and name in base.members:
                    method.docstring = base.members[name].docstring


def on_files(files: Files, config: Any) -> Files:
    files.append(File.generated(config, "index.md", content=(ROOT / "README.md").read_text()))
    return files


def on_page_markdown(markdown: str, page: Any, **_: Any) -> str:
    """Replace a link to a repository file outside the site with its text."""
    here = (DOCS / page.file.src_uri).parent
    written_in = ROOT if page.file.src_uri == "index.md" else here

    def link(found: re.Match[str]) -> str:
        target = Path(os.path.normpath(written_in / found["path"]))
        target = DOCS / "index.md" if target == ROOT / "README.md" else target
        if not target.is_relative_to(DOCS) or target.is_dir():
            return found["text"]
        return f"[{found['text']}]({os.path.relpath(target, here)}{found['anchor']})"

    return re.sub(r"\[(?P<text>[^\[\]]*)\]\((?P<path>[\w./-]+)(?P<anchor>#?[\w-]*)\)", link, markdown)
