"""Digests of a Python file that tell an edit of its comments, and one of its numbers, from any other. Pure.

Regular expressions stand in for a parser, because a project may have imported megabytes of source.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from torchft_plus.core.process.command import digest

_STRING = (
    rb'"""(?:[^"\\]++|\\.|"(?!""))*+"""|"(?:[^"\\\n]++|\\.)*+"'
    rb"|'''(?:[^'\\]++|\\.|'(?!''))*+'''|'(?:[^'\\\n]++|\\.)*+'"
)
_STRING_OR_COMMENT = re.compile(rb"(" + _STRING + rb")|#[^\n]*+", re.DOTALL)
_LINE_ENDS = re.compile(rb"(?<![ \t\r])(?:[ \t\r]*+\n)++")
_NUMBER = re.compile(rb"(?<![\w.])\.?\d(?:[eE][-+]|[\w.])*+")


class SourceDigests(NamedTuple):
    """What is kept of a source file."""

    text: str
    code: str
    """Of the text without comments and empty lines."""
    numbers: str
    """Of its numeric literals, in order."""


def digests_of(source: bytes) -> SourceDigests:
    """Return the digests of a file's contents, which need not be valid Python."""
    # Split at a pattern with one group, the list has the code at even places, and a string or None between.
    pieces: list[bytes | None] = _STRING_OR_COMMENT.split(source)
    strings = [piece for piece in pieces[1::2] if piece is not None]
    marked = [b"\0" if place % 2 else piece for place, piece in enumerate(pieces) if piece is not None]
    code = _LINE_ENDS.sub(b"\n", b"".join(marked)).strip()
    return SourceDigests(
        text=digest(source),
        code=digest(b"\0".join([code, *strings])),
        numbers=digest(b" ".join(_NUMBER.findall(code))),
    )
