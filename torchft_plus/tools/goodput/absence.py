"""What ``check`` says about one absent group: its cost, and the cheapest remedy. Pure."""

from __future__ import annotations

from dataclasses import dataclass, replace

from torchft_plus.tools.goodput.run_batch import RunBatch

_GOOD_SPEED = 0.8
"""Micro-batches are split no further than this needs, since smaller ones use a device less well."""
_SCRIPT_PARTS = 4
"""A script's batch size is unknown, so it is split into no more parts than these."""


@dataclass(frozen=True, slots=True)
class Absence:
    """The price of one absent group. The texts are whole sentences, or empty."""

    speed_kept: float
    cost: str
    remedy: str = ""


def absence_of(batch: RunBatch) -> Absence:
    """Describe the run while one of its groups is absent."""
    sharing = batch.sharing
    left = sharing.groups - 1
    if not left:
        return Absence(0.0, "While the only group is absent, training stops.", "Run at least two groups.")
    start = f"While one of the {sharing.groups} groups is absent,"
    if sharing.batch == "wait":
        return Absence(
            0.0,
            f"{start} the others wait for it.",
            'Remove batch = "wait", if the loop allows a constant batch.',
        )
    if left < sharing.needed:
        remedy = (
            f"Set fault_tolerance.min_replica_size, and lighthouse.min_replicas if given, to {left} or less."
        )
        return Absence(0.0, f"{start} the others wait for it.", remedy)
    kept = sharing.speed_kept(left)
    if sharing.batch == "elastic":
        return Absence(
            kept, f"{start} the batch shrinks, and the run keeps {kept:.2f} of its samples a second."
        )
    if sharing.spares and sharing.num_microbatches % sharing.active:
        return Absence(
            kept,
            f"{start} the run keeps its speed. But every step is longer than it need be, because {sharing.active} active"
            f" groups cannot share {sharing.num_microbatches} micro-batches evenly.",
            f"Make the number of micro-batches a multiple of {sharing.active}, through the global batch size or"
            " fault_tolerance.virtual_groups.",
        )
    if kept == 1:
        effect = "the others take its place, and the run keeps its speed"
    elif sharing.batch_kept(left) < 1:
        effect = f"max_micro_batches shrinks the batch, and the run keeps {kept:.2f} of its samples a second"
    else:
        effect = (
            f"the busiest computes {sharing.load(left)} micro-batches instead of {sharing.load(sharing.groups)},"
            f" and the run keeps about {kept:.2f} of its speed"
        )
    remedy = "" if kept == 1 else _smaller_micro_batches(batch) or _spare(batch)
    return Absence(kept, f"{start} {effect}. {batch.assumption}".strip(), remedy)


def _smaller_micro_batches(batch: RunBatch) -> str:
    """Return the advice to split the same global batch further, or "" if that is impossible or gains nothing."""
    sharing = batch.sharing
    if sharing.max_micro_batches:
        return ""
    most = batch.sequences or _SCRIPT_PARTS
    speeds = {
        parts: replace(sharing, num_microbatches=sharing.num_microbatches * parts).speed_kept(
            sharing.groups - 1
        )
        for parts in range(1, most + 1)
        if most % parts == 0
    }
    parts = max(speeds, key=lambda parts: min(speeds[parts], _GOOD_SPEED))  # The first of the best.
    if parts == 1:
        return ""
    if batch.sequences is None:
        change = f"Divide the script's batch size by {parts}, and set virtual_groups = {sharing.num_microbatches * parts}"
    else:
        change = (
            f"Divide the size of a micro-batch by {parts}, and set the global batch size to"
            f" {sharing.num_microbatches * parts} such micro-batches of a group"
        )
    return f"{change}. A new run then keeps about {speeds[parts]:.2f}, with the same devices and global batch size."


def _spare(batch: RunBatch) -> str:
    sharing = batch.sharing
    groups = sharing.groups
    key = "virtual_groups" if sharing.num_microbatches == groups else "active_groups"
    size = f" and group_size = {groups + 1}" if batch.names_groups else ""
    idle_share = 1 / (groups + 1)
    break_even = idle_share / (1 - sharing.speed_kept(groups - 1))
    return (
        f"Add a hot spare: run {groups + 1} groups with fault_tolerance.{key} = {groups}{size}. It takes"
        f" {100 * idle_share:.0f} % of the devices, so it pays only if a group is absent for over"
        f" {100 * break_even:.0f} % of the time."
    )
