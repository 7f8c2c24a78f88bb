"""Installs the ``torchft`` alias and the ``torchft_lighthouse`` command into a Python environment, for all its processes."""

from __future__ import annotations

import importlib.machinery
import shlex
import sys
import sysconfig
from collections.abc import Sequence
from pathlib import Path

from lighthouse import cli
from lighthouse.common import ownership, strict_paths

_MARK = "# Written by `python -m torchft_plus.compat --install`. `--uninstall` removes it."
_MODULE = f"""{_MARK}
import sys

import torchft_plus.compat.alias

sys.modules["torchft"] = torchft_plus
torchft_plus.compat.alias.install()
"""
_RUN = f"import sys; from {__name__} import lighthouse; sys.exit(lighthouse(sys.argv[1:]))"


def _files() -> dict[Path, str]:
    command = f'#!/bin/sh\n{_MARK}\nexec {shlex.quote(sys.executable)} -c "{_RUN}" "$@"\n'
    return {
        Path(sysconfig.get_path("purelib"), "torchft.py"): _MODULE,
        Path(sysconfig.get_path("scripts"), "torchft_lighthouse"): command,
    }


def _is_ours(path: Path) -> bool:
    return strict_paths.is_file(path) and _MARK.encode() in path.read_bytes()


def install() -> list[Path]:
    """Write the alias module and the command, and return their paths.

    Raises:
        FileExistsError: the real torchft is installed.
    """
    files = _files()
    spec = importlib.machinery.PathFinder.find_spec("torchft")
    for path in [*files, *([Path(spec.origin)] if spec and spec.origin else [])]:
        if strict_paths.exists(path) and not _is_ours(path):
            raise FileExistsError(
                f"{path} belongs to the real torchft: uninstall torchft first, or run single scripts with "
                "`python -m torchft_plus.compat SCRIPT`"
            )
    for path, text in files.items():
        path.write_text(text)
        path.chmod(0o644 if path.suffix else 0o755)
    return list(files)


def uninstall() -> list[Path]:
    """Remove what ``install`` wrote, and return the paths."""
    paths = [path for path in _files() if _is_ours(path)]
    for path in paths:
        ownership.remove_own(path, within=path)
    return paths


def lighthouse(arguments: Sequence[str]) -> int:
    """Run a Lighthouse as ``torchft_lighthouse``. Commands that an earlier release has installed call this too."""
    return cli.main(arguments)
