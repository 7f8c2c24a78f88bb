"""The ``docs`` command, which prints the pages of the manual. Both distributions install them."""

from __future__ import annotations

import argparse
from pathlib import Path

from lighthouse.common.command_line import GOOD, Parser, UsageError, called, hint
from lighthouse.tools import Command

_PARTS = {
    "Start": "quickstart how-it-works verify",
    "TorchTitan": "torchtitan constant-batch checkpoints torchtitan-components diloco gpus",
    "Clusters": "clusters/README clusters/slurm clusters/kubernetes clusters/hosts security lighthouse",
    "Operate": "monitoring alerts scaling updates restarts hangs bad-data fault-injection troubleshooting",
    "Other trainers": "scripts pytorch frameworks trainer accelerate lightning data"
    " saving autosave large-models reinforcement-learning from-torchft",
    "Rules behind the guides": "reference/verification reference/torchtitan-plugin reference/batches reference/checkpoint-folders"
    " reference/communicators reference/launcher reference/slurm-jobs reference/kubernetes-objects"
    " reference/lighthouse-service reference/reports reference/launches reference/scaling-and-updates"
    " reference/restart-rules reference/fault-detection reference/chaos",
    "Reference": "configuration api reservations events deadlines limits toml-tables benchmarks benchmark-tables changelog",
    "Develop": "architecture protocol internals contributing",
}
"""The pages of each part, in reading order."""


def how_to_read() -> str:
    """Return the sentence of ``--help`` that leads from a message to its page."""
    return f"To read a page that a message cites, such as docs/gpus.md, run: {called('docs')} gpus"


def _pages() -> dict[str, Path]:
    """Return each page by its path within ``docs/``, without the suffix."""
    package = Path(__file__).parent
    installed = package / "docs"  # Only a wheel has this folder. A checkout has the originals instead.
    folder = installed if installed.is_dir() else package.parent / "docs"
    return {str(path.relative_to(folder).with_suffix("")): path for path in sorted(folder.rglob("*.md"))}


def _parser() -> Parser:
    parser = Parser("docs", "Print a page of this version's manual as Markdown, or list the pages.")
    parser.add_argument(
        "page", nargs="?", help="a name such as gpus, or a path as in a message: docs/gpus.md"
    )
    return parser


def _list(pages: dict[str, Path]) -> None:
    for part, names in _PARTS.items():
        print(f"{part}:")
        for name in names.split():
            title = pages[name].read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")
            print(f"  {name:<26} {title}")


def _docs(options: argparse.Namespace) -> int:
    pages = _pages()
    if options.page is None:
        _list(pages)
        return GOOD
    name = options.page.partition("#")[0].removeprefix("docs/").removesuffix(".md")
    if name not in pages:
        advice = hint(name, pages) or f"; {called('docs')} lists the pages"
        raise UsageError(f"{options.page!r} is not a page of the manual{advice}")
    print(pages[name].read_text(encoding="utf-8"), end="")
    return GOOD


COMMANDS = {"docs": Command("print a page of the manual", _parser, _docs)}
