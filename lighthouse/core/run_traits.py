"""Decides from their traits whether groups belong to different runs (rule L14). Pure.

No single trait proves that. The groups of one run may have their own flags, folders and seeds, and a restarted script may
compute its learning rate from a checkpoint. So it takes two differences.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

Traits = Mapping[str, str]
"""Digests by name. The names are part of the wire format, and appear in messages."""

OPTIMIZER = "optimizer settings"
GROUPS = "number of groups"
INNER_OPTIMIZER = "inner optimizer settings"
RATE = "given learning rate"
"""From the command, its files or a variable. With an inner optimizer, each group may have its own."""
SEED = "seed"
COMMAND = "command or folders"
LAUNCHER = "launcher"
"""Only groups that our launcher has started have this trait. If it is equal, nothing else counts."""

_LEAST_GROUPS = {OPTIMIZER: 1, GROUPS: 1, INNER_OPTIMIZER: 2, SEED: 2, LAUNCHER: 2}
"""How many groups must agree on a trait before a difference in it can be the first sign of another run."""


def _share_launcher(one: Traits, other: Traits) -> bool:
    """Return whether one launcher has started both groups."""
    return LAUNCHER in one and one[LAUNCHER] == other.get(LAUNCHER)


def restart_key(replica_id: str, traits: Traits) -> str:
    """Return what a group knows about itself before it has built anything, and a scheduler's restart keeps."""
    return f"{replica_id} {traits.get(COMMAND)} {traits.get(SEED)} {traits.get(RATE)}"


def differences(new: Traits, run: Collection[Traits]) -> list[str]:
    """Return the traits in which ``new`` differs from every group of ``run``."""
    if not run or (LAUNCHER in new and any(_share_launcher(new, other) for other in run)):
        return []
    return [name for name in sorted(new) if all(other.get(name, new[name]) != new[name] for other in run)]


def unexpected_differences(new: Traits, run: Collection[Traits]) -> list[str]:
    """Return those of ``differences`` on which the groups of ``run`` agree."""
    return [name for name in differences(new, run) if len({other[name] for other in run}) == 1]


def signs_of_another_run(new: Traits, run: Collection[Traits]) -> list[str]:
    """Return the differences if they show that ``new`` does not belong to ``run``, and otherwise nothing."""
    signs = [name for name in unexpected_differences(new, run) if name != RATE]
    if not any(len(run) >= _LEAST_GROUPS[name] for name in signs if name in _LEAST_GROUPS):
        return []
    if OPTIMIZER in signs:
        signs = differences(new, run)  # Here even a trait that each group has for itself is a second sign.
    return signs if len(signs) > 1 else []


def may_be_own(signs: Collection[str]) -> bool:
    """Return whether one group of a run may differ from all others in ``signs``: it has its own flags and its own seed."""
    return set(signs) == {COMMAND, SEED}
