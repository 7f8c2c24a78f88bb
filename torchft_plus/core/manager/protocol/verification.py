"""Whether a returning group holds the same state as the others (rules M15, M17).

Pure, and the same on every member.

A check round reduces nothing. An unverified joiner marks its block, and reports "not in sync" to the Lighthouse.

A group is not a holder between its replay and its check, which is at most one step or DiLoCo window.

Its state may be unverified until the backward pass ends, so checkpoints belong after the optimizer's step. A script
that waits for ``allreduce`` results loses the step in which a replay is rejected.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from torchft_plus.core.manager.protocol.control_blocks import ranks_of
from torchft_plus.core.manager.protocol.short_lists import first_few
from torchft_plus.pb import peer_pb2 as pb

MAX_DIGESTS = 16_384
"""Digests in one control block, shared evenly among the ranks of the group."""
MAX_ITEMS = 20
_NAMED = 3


class Verification(NamedTuple):
    """The result of a check round."""

    rejected: frozenset[int]
    """Replica ranks of the unverified members that match no holder, and of those that have failed their trial."""
    differs: bool
    """True if a rejected member's digests differ. False if members were rejected only for missing digests."""


def verify(blocks: Sequence[pb.ControlBlock]) -> Verification:
    """Accept each member under check whose digests equal those of one holder, on every group rank.

    A member on trial is a holder itself, so it also passes if there is nothing to compare.
    """
    holders = _holders(blocks)
    failed = [
        at
        for at, block in enumerate(blocks)
        if (block.unverified or (block.on_trial and _is_complete(block))) and not _matches(block, holders)
    ]
    return Verification(
        frozenset(rank for at in failed for rank in ranks_of(blocks, at)),
        bool(holders) and any(_is_complete(blocks[at]) for at in failed),
    )


def differing_items(reports: Sequence[pb.RankPosted], blocks: Sequence[pb.ControlBlock]) -> list[str]:
    """Return the names of the parts in this group's ``reports`` whose digest no holder has."""
    holders = _holders(blocks)
    items = dict[str, None]()
    if holders:
        for rank, report in enumerate(reports):
            known = {
                digest
                for holder in holders
                for state in holder.state[rank : rank + 1]
                for digest in state.digests
            }
            pairs = zip(report.state_names, report.state.digests, strict=False)
            items.update((name, None) for name, digest in pairs if digest not in known)
    return list(items)


def explain(items: Sequence[str], step: int) -> str:
    """Return the log message for a group whose replay was rejected."""
    if not items:
        return (
            f"the state that this group replayed up to step {step} could not be verified against another group's,"
            " so its gradient was dropped and it fetches the state again while the others wait"
        )
    return (
        f"after replaying up to step {step}, this group differs from the others in"
        f" {first_few(items, _NAMED, repr)}. Its gradient was dropped and it fetches the state again."
        " From now on the other groups wait for the download of every returning group. To make the loop replayable,"
        " move code that reads or changes weights between backward() and optimizer.step() into a hook"
        " (optimizer.register_step_pre_hook), and let the step and its hooks depend only on registered state, the"
        " gradients and manager.current_step(), which is also the way to seed random numbers"
    )


def explain_trial(items: Sequence[str], step: int) -> str:
    """Return the error message for a group that failed its trial."""
    return (
        f"this group received the exact state of step {step - 1}, and one step later it differs from the others in"
        f" {first_few(items, _NAMED, repr)}. The update depends on something that a restarted process does not have, so this"
        " group ends and should not be restarted; the other groups continue. Take step numbers and random seeds from"
        " manager.current_step(), and register other counters and generators with manager.state.register_values. An"
        " optimizer that is not wrapped needs manager.state.register_optimizer"
    )


def explain_new_version(items: Sequence[str], step: int) -> str:
    """Return the error message for a group that failed its trial against groups on older code."""
    return (
        f"this group received the exact state of step {step - 1}, and one step later it differs from the old code in"
        f" {first_few(items, _NAMED, repr)}. All groups must apply a gradient in the same way, so an update cannot change gradient"
        " clipping or the optimizer's step, even with --results-change: stop the run, and resume it from a checkpoint"
        " with the new code. If that part has not changed, it depends on state that is not registered"
    )


def _holders(blocks: Sequence[pb.ControlBlock]) -> list[pb.ControlBlock]:
    """The blocks to compare with. Members whose own updates are unchecked serve only if there are no others."""
    held = [block for block in blocks if not block.unverified and _is_complete(block)]
    return [block for block in held if not (block.on_trial or block.returned)] or held


def _matches(block: pb.ControlBlock, holders: Sequence[pb.ControlBlock]) -> bool:
    return any(block.state == holder.state for holder in holders)


def _is_complete(block: pb.ControlBlock) -> bool:
    return bool(block.state) and all(rank.digests for rank in block.state)
