"""Describes a part of a run's state that a returning group or a resumed job has not received."""

from __future__ import annotations

from typing import NamedTuple


class LostState(NamedTuple):
    """One such part."""

    name: str
    """Completes "the group lacks"."""
    remedy: str
    is_declared: bool = False
    """Whether the script has declared it as state. Anything else may be a cache or a log, so its loss is a suspicion."""
