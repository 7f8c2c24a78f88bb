"""Chooses the kills from what the undisturbed run did. Pure.

Kills come as late as possible. State that a restart loses, such as a moving average, recovers with time, and rounding
errors grow with time. But a restarted writer must also write a periodic checkpoint, or a wrong label would go unnoticed.

A kill of all groups precedes the others, because a run that starts again from step 0 would undo their effects.
"""

from __future__ import annotations

from collections.abc import Sequence

from torchft_plus.core.process.verify_orders import ALL, Kill
from torchft_plus.tools.verify.record import Record

LEAST_GAP = 6
GAP = 12
"""Steps from one kill to the next. A group needs about five to return."""
_LEAD_OF_ALL = 4
"""Steps from the kill of all groups to the next. It waits two steps for an autosave, and the groups return together."""
_LONG_TAIL = 100
"""With more steps than this after the last periodic checkpoint, the groups are killed again before the end."""


def steps_wanted(groups: int) -> int:
    """Return the length of a run that has room for all kills."""
    return GAP * (groups + 2)


def plan_kills(groups: Sequence[str], record: Record, written_s: Sequence[float]) -> tuple[Kill, ...]:
    """Return the kills in their order.

    Args:
        groups: the names of all groups.
        record: the undisturbed run.
        written_s: the modification times of the checkpoint files that it has left.
    """
    first = record.first_step
    last = record.last_step
    gap = max(LEAST_GAP, min(GAP, (last - first) // (len(groups) + 1)))
    length = gap * len(groups)
    periodic = [step for step in map(record.step_at, written_s) if first + length < step < last - 1]
    ends = [max(periodic, default=last)]
    if last - ends[0] > max(_LONG_TAIL, length):
        ends.append(last)
    starts = [max(first + 1, end - length) for end in ends]
    if len(groups) == 1:
        return tuple(Kill(start, ALL) for start in starts)
    kills = [Kill(start + gap * place, name) for start in starts for place, name in enumerate(groups)]
    if record.autosaves:
        kills.insert(0, Kill(max(first + 1, starts[0] - _LEAD_OF_ALL), ALL))

    if final := [save for save in record.saves if save.last and save.in_all_groups]:
        return (*kills, Kill(final[0].step, last=True))
    # The checkpoint is lost with its writer. That matters least if it would have been pruned.
    early = [save for save in record.saves if not save.last and first < save.step <= starts[0] - gap]
    pruned = [save for save in early if not any(map(save.wrote, written_s))]
    return (*(Kill(save.step) for save in (pruned or early)[-1:]), *kills)
