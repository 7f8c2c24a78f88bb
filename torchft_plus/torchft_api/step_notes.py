"""Numbers that the Manager adds to a step's scalars for its own checks, and the error that those checks raise.

Scalars are summed over the ranks of all contributing groups, and every rank receives the same sums with the commit. So a check
on them needs no collective of its own, and has the same result everywhere.
"""

from __future__ import annotations

from collections.abc import Mapping

from torchft_plus.manager.core.control_blocks import NOTE_PREFIX, script_scalars
from torchft_plus.manager.training.outcome import UnsupportedLoopError as UnsupportedLoopError

IN_BACKWARD = (
    "in a gradient hook, where the gradient is not averaged yet and the step may still be refused: remove the hook "
    "(register_post_accumulate_grad_hook), and call optimizer.step() after loss.backward()"
)


def with_notes(scalars: Mapping[str, float], notes: Mapping[str, float]) -> dict[str, float]:
    """The script's scalars and the Manager's notes in one mapping."""
    return {**scalars, **{NOTE_PREFIX + name: value for name, value in notes.items()}}


def split_notes(sums: Mapping[str, float]) -> tuple[dict[str, float], dict[str, float]]:
    """Inverse of ``with_notes``."""
    scalars = script_scalars(sums)
    return scalars, {
        name.removeprefix(NOTE_PREFIX): value for name, value in sums.items() if name not in scalars
    }


def against_first(number: int, rank: int, ranks: int) -> float:
    """A term whose sum over a group's ranks is 0 if all pass the same hash, and almost never otherwise."""
    return float(number % (1 << 24)) * (1 if rank else 1 - ranks)
