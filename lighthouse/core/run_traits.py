"""Decides from their traits whether groups belong to different runs (rule L14). Pure.

Without a job ID, one difference is enough. The Lighthouse compares whatever a group sends, and knows only the names below.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

Traits = Mapping[str, str]
"""Digests by name. The names appear in messages, so they contain no values."""

FLAG = "--"
"""A name that begins with this is a flag, and differs also if only one group has it.

Any other trait counts only if both have it, because groups may import different modules, and a run may write its own files.
"""
LAUNCHER = "launcher"
"""Only groups that our launcher has started have this trait. If it is equal, nothing else counts."""
START = "start"
"""Covers all that a group knows about itself before it has built anything. It is not compared: see ``restart_key``."""


def restart_key(replica_id: str, traits: Traits) -> str:
    """Return what a scheduler's restart of a group keeps."""
    return f"{replica_id} {traits.get(START)}"


def differences(new: Traits, run: Iterable[Traits]) -> list[str]:
    """Return the traits in which ``new`` differs from any group of ``run``."""
    if not new:
        return []
    names: set[str] = set()
    compared = new
    for other in run:
        if LAUNCHER in new and other.get(LAUNCHER) == new[LAUNCHER]:
            return []
        if other != compared:  # In a large run, nearly all groups are equal.
            compared = other
            names.update(name for name in new.keys() & other.keys() if new[name] != other[name])
            names.update(name for name in new.keys() ^ other.keys() if name.startswith(FLAG))
    return sorted(names - {LAUNCHER, START})


def has_other_launcher(new: Traits, run: Collection[Traits]) -> bool:
    """Return whether a launcher has started ``new``, and another one all groups of ``run``."""
    return LAUNCHER in new and all(other.get(LAUNCHER) not in (None, new[LAUNCHER]) for other in run)
