"""Version checks for stored formats. docs/api.md lists the formats and their versions.

A state dict has its version only once training has started. Before that it is the template that
``torch.distributed.checkpoint.load`` fills in, and torch fails on any key that an older checkpoint lacks. That function
therefore never reads the version: a later format must also rename a key, so that older code fails instead of misreading
it.
"""

from __future__ import annotations

from lighthouse import __version__


class FormatError(ValueError):
    """Stored data has a format version that this release cannot read."""


def check_format(what: str, found: object, newest: int) -> int:
    """Return the format version of stored data, or refuse data that this release cannot read.

    Args:
        what: names the data for the message, such as "the event log runs/a/events/0.jsonl".
        found: the value of its version field. None, for an absent field, means version 1.
        newest: the version that this release writes.

    Raises:
        FormatError: the version is newer than ``newest``, or is not a positive integer.
    """
    if found is None:
        return 1
    if isinstance(found, bool) or not isinstance(found, int) or found < 1:
        raise FormatError(
            f"{what} is damaged: its format version is {found!r:.40}, which is not a positive integer"
        )
    if found > newest:
        raise FormatError(
            f"{what} has format version {found}, but torchft_plus {__version__} only reads versions up to "
            f"{newest}: upgrade to the release that wrote it, or a later one"
        )
    return found
