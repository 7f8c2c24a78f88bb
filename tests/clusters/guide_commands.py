"""Reads the code blocks of the manual by heading, so that a test runs what a page prints.

    for command in commands("docs/clusters/slurm.md", "Submit a run"):
        ...

Pages are named by their path in the repository.
"""

from __future__ import annotations

import re
import shlex
import subprocess
import textwrap
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
SHELL = ("bash", "sh", "shell", "console")
_HEADING_OR_BLOCK = re.compile(
    r"^#+ (?P<heading>[^\n]*)|^ *```(?P<language>\w*)\n(?P<text>.*?)^ *```$", re.MULTILINE | re.DOTALL
)


@dataclass(frozen=True)
class Block:
    """A fenced block. ``heading`` is the nearest one above it, of any level."""

    heading: str
    language: str
    text: str


def all_blocks(page: str) -> list[Block]:
    found = []
    heading = ""
    for match in _HEADING_OR_BLOCK.finditer((ROOT / page).read_text()):
        if match["heading"]:
            heading = match["heading"]
        else:
            found.append(Block(heading, match["language"], textwrap.dedent(match["text"])))
    return found


def shell_blocks(page: str) -> list[Block]:
    return [block for block in all_blocks(page) if block.language in SHELL]


def blocks(page: str, heading: str, language: str = "bash") -> list[str]:
    """Return the text of the blocks under a heading, in the printed order. There must be one at least."""
    texts = [one.text for one in all_blocks(page) if (one.heading, one.language) == (heading, language)]
    assert texts, f"{page} has no {language} block under {heading!r}"
    return texts


def commands(page: str, heading: str) -> list[str]:
    """Return the commands of all bash blocks under a heading, in the printed order."""
    return [command for text in blocks(page, heading) for command in split(text)]


def split(text: str) -> list[str]:
    """Divide a block into its commands, as they are printed. A loop or a continued line is one command."""
    found = []
    pending = ""
    for line in text.splitlines():
        if not pending and (not line.strip() or line.startswith("#")):
            continue
        pending += f"{line}\n"
        if not line.endswith("\\") and _is_complete(pending):
            found.append(pending.removesuffix("\n"))
            pending = ""
    assert not pending, f"bash cannot parse {pending!r}"
    return found


def own_commands(page: str) -> list[list[str]]:
    """Return the words of each call of this package on a page, or in the comments of a run file.

    Each begins with "torchft-plus" or with the name of a module. What stands before that, and pipes, are left out.
    """
    if page.endswith(".toml"):
        texts = ["\n".join(re.findall(r"^#   +(.*?)(?:   +\(.*)?$", (ROOT / page).read_text(), re.MULTILINE))]
    else:
        texts = [one.text for one in shell_blocks(page) if one.language != "console"]
        sessions = (one.text.replace("\\\n", "") for one in shell_blocks(page) if one.language == "console")
        texts += [line for text in sessions for line in re.findall(r"^\$ (.*)", text, re.MULTILINE)]
    found = []
    for line in "\n".join(texts).replace("\\\n", "").splitlines():
        if call := re.search(
            r"(?:^|[ (])(?:(torchft-plus|-m torchft_plus) |-m (torchft_plus\.\S+))(.*)", line
        ):
            found.append([call[2] or "torchft-plus", *shlex.split(re.split(r' [|>&#]|\)|"$', call[3])[0])])
    return found


def _is_complete(command: str) -> bool:
    parsed = subprocess.run(["bash", "-n"], input=command, capture_output=True, text=True, timeout=60)
    return parsed.returncode == 0 and not parsed.stderr  # An open here-document is only a warning.
