"""Checks that a returning group holds the same state as the others (rules M15, M17). Pure, and the same on every member.

In a *check round* nothing is reduced: all members send their blocks again, with digests of their whole state. It tests
two kinds of member:

- An *unverified* joiner has replayed steps. It marks its block, and reports "not in sync" to the Lighthouse. So it is
  no holder between its replay and its check, which is at most one step or DiLoCo window.
- A member *on trial* has received the exact state, and has since made one update of its own.

A group's state may be unverified until the backward pass ends, so checkpoints belong after the optimizer's step. A script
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
    rejected = set[int]()
    differs = False
    for index, block in enumerate(blocks):
        is_under_check = block.unverified or (block.on_trial and _is_complete(block))
        if is_under_check and not _matches(block, holders):
            rejected.update(ranks_of(blocks, index))
            if holders and _is_complete(block):
                differs = True
    return Verification(frozenset(rejected), differs)


def differing_items(reports: Sequence[pb.RankPosted], blocks: Sequence[pb.ControlBlock]) -> list[str]:
    """Return the names of the parts in this group's ``reports`` whose digest no holder has."""
    holders = _holders(blocks)
    if not holders:
        return []
    items: list[str] = []
    for rank, report in enumerate(reports):
        known = set[int]()
        for holder in holders:
            if rank < len(holder.state):
                known.update(holder.state[rank].digests)
        pairs = zip(report.state_names, report.state.digests, strict=False)
        items.extend(name for name, digest in pairs if digest not in known)
    return list(dict.fromkeys(items))  # Several ranks may name the same part.


def _holders(blocks: Sequence[pb.ControlBlock]) -> list[pb.ControlBlock]:
    """Return the blocks to compare with. Members whose own updates are unchecked serve only if there are no others."""
    held = [block for block in blocks if not block.unverified and _is_complete(block)]
    checked = [block for block in held if not (block.on_trial or block.returned)]
    return checked or held


def _matches(block: pb.ControlBlock, holders: Sequence[pb.ControlBlock]) -> bool:
    return any(block.state == holder.state for holder in holders)


def _is_complete(block: pb.ControlBlock) -> bool:
    """Return whether the block has digests from every rank of its group."""
    return bool(block.state) and all(rank.digests for rank in block.state)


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
