"""Tells the processes of one launch from those of any other. The ids of all its incarnations end with the launch's."""

from __future__ import annotations

import os
import uuid

_DIGITS = 12


def new_incarnation(sibling: str | None) -> str:
    """Return the id of a new incarnation in the launch of ``sibling``, or in a new launch."""
    own = uuid.uuid4().hex
    if sibling is None:
        return own
    # The placeholder of a group that was given up has a suffix.
    return own[:-_DIGITS] + sibling.partition("-")[0][-_DIGITS:]


def launch_of(incarnation: str) -> str:
    """Return the id of the launch that has started ``incarnation``."""
    return incarnation[-_DIGITS:]


def launch_id() -> str:
    """Return the id of this process's launch, or an empty string without a launcher. It survives an adoption."""
    if not os.environ.get("TORCHFT_PLUS_LAUNCHED"):
        return ""
    return launch_of(os.environ.get("TORCHFT_PLUS_INCARNATION", ""))
