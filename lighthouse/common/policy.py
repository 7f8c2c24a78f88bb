"""What a run does about each known difference from the stock job. Pure. docs/reservations.md gives the remedies.

A difference that can be repaired raises no reservation, so it is not listed here. A suspicion is only told.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from enum import Enum, StrEnum, auto

from lighthouse.common.reservations import Certainty, Code, Reservation

KEY = "accept_differences"
"""The setting that lists the codes which a user accepts."""


class Response(StrEnum):
    """What a run does when it finds a difference."""

    STOP = "stop"
    """The step is not committed. All groups end with status 2, and the last committed step is saved."""
    KEEP_OUT = "keep out"
    """A returning group exits with status 80 before its gradient counts. In any other group this is ``STOP``."""
    FAIL = "fail"
    """The difference is known only afterwards. The run continues, and ends with status 9."""
    TELL = "tell"
    """The verdict lists the reservation."""


RESPONSES = {
    # Data
    Code.SHORT_STEPS: Response.FAIL,
    Code.BATCHES_SKIPPED: Response.FAIL,
    Code.ENDED_SHORT: Response.FAIL,
    Code.CONTRIBUTIONS_MISSING: Response.FAIL,
    Code.DATA_UNREAD: Response.FAIL,
    Code.SAMPLES_LOST: Response.KEEP_OUT,
    Code.SAME_DATA: Response.STOP,
    Code.OTHER_ORDER: Response.STOP,
    Code.DATA_NOT_REPEATABLE: Response.KEEP_OUT,
    Code.DATA_CHANGE_LATE: Response.FAIL,
    Code.GROUPS_DATA_DIFFERS: Response.KEEP_OUT,
    # Differences from the stock job
    Code.LOSS_NEEDS_WHOLE_BATCH: Response.STOP,
    Code.TRAINER_NOT_FOLLOWED: Response.STOP,
    Code.LOSS_USES_COLLECTIVE: Response.STOP,
    Code.OTHER_WORLD_SIZE: Response.STOP,
    Code.SHORT_LAST_STEP: Response.STOP,
    Code.SPLIT_ACCUMULATION: Response.STOP,
    Code.BUFFERS_DIFFER: Response.FAIL,
    Code.VALIDATION_DIFFERS: Response.STOP,
    # Returning groups
    Code.STATE_NOT_RESTORED: Response.KEEP_OUT,
    Code.PROOF_OTHER_DATA: Response.KEEP_OUT,
    Code.PROOF_DISPUTED: Response.KEEP_OUT,
    Code.OTHER_PROGRAM: Response.KEEP_OUT,
    # Resuming
    Code.AUTOSAVE_OF_OTHER_JOB: Response.STOP,
    Code.RESUMED_WITH_OTHER_BATCH: Response.STOP,
    Code.EPOCH_END_SKIPPED: Response.STOP,
    Code.SCHEDULER_STEP_MISSED: Response.STOP,
    # Gradients and replicas
    Code.STEPS_SKIPPED: Response.STOP,
    Code.NONFINITE_BATCHES: Response.FAIL,
    Code.SPIKES_DROPPED: Response.FAIL,
    Code.DIVERGED: Response.FAIL,
    Code.UPDATE_LEFT_TRACES: Response.FAIL,
    Code.OTHER_RUN: Response.FAIL,
    Code.WORKER_GIVEN_UP: Response.FAIL,
    # Saves
    Code.CHECKPOINTS_NOT_WRITTEN: Response.FAIL,
    Code.CHECKPOINTS_REMOVED: Response.FAIL,
    Code.OWN_COUNTER: Response.FAIL,
    Code.SCRIPTS_KILLED: Response.FAIL,
}
"""The response to a known difference that is not accepted. Any other code is only told."""
_OF_OTHER_OUTPUT = {
    Code.VALIDATION_DIFFERS,
    Code.WORKER_GIVEN_UP,
    Code.CHECKPOINTS_NOT_WRITTEN,
    Code.CHECKPOINTS_REMOVED,
    Code.OWN_COUNTER,
    Code.SCRIPTS_KILLED,
}
IN_THE_WEIGHTS = [code for code in RESPONSES if code not in _OF_OTHER_OUTPUT]
"""The differences that stay in the model once they are trained. Its checkpoints keep those that a rank has seen."""


class Choice(Enum):
    """A setting that asks for differences, and so accepts them."""

    ELASTIC = auto()
    """``batch = "elastic"``, or a loop with torchft's meaning, in which each group reads its own data."""
    WINDOWS = auto()
    """DiLoCo or LocalSGD."""
    SHORT_STEPS = auto()
    """``on_death = "skip"`` or ``max_micro_batches``."""
    SKIP_SPIKES = auto()
    """``on_spike = "skip"``."""
    WARN_OF_DIVERGENCE = auto()
    """``on_divergence = "warn"``."""
    WARN_OF_PROGRAM_CHANGE = auto()
    """``on_program_change = "warn"``."""


_OF_ABSENT_GROUPS = {Code.SHORT_STEPS, Code.BATCHES_SKIPPED, Code.ENDED_SHORT, Code.DATA_UNREAD}
_OF_DROPPED_BATCHES = {Code.NONFINITE_BATCHES, Code.STEPS_SKIPPED}
ASKED_FOR: dict[Choice, set[Code]] = {
    Choice.ELASTIC: {*_OF_ABSENT_GROUPS, *_OF_DROPPED_BATCHES, Code.RESUMED_WITH_OTHER_BATCH},
    Choice.WINDOWS: {
        *_OF_ABSENT_GROUPS,
        *_OF_DROPPED_BATCHES,
        Code.RESUMED_WITH_OTHER_BATCH,
        Code.CONTRIBUTIONS_MISSING,
    },
    Choice.SHORT_STEPS: {*_OF_ABSENT_GROUPS, *_OF_DROPPED_BATCHES},
    Choice.SKIP_SPIKES: {Code.SPIKES_DROPPED, Code.STEPS_SKIPPED, Code.SHORT_STEPS, Code.BATCHES_SKIPPED},
    Choice.WARN_OF_DIVERGENCE: {Code.DIVERGED},
    Choice.WARN_OF_PROGRAM_CHANGE: {Code.OTHER_PROGRAM, Code.AUTOSAVE_OF_OTHER_JOB},
}


def accepted_by(named: Iterable[str], choices: Iterable[Choice]) -> frozenset[Code]:
    """Return the codes that a user has ``named`` in the key, and those that the ``choices`` ask for."""
    return frozenset(map(Code, named)).union(*(ASKED_FOR[choice] for choice in choices))


def response_to(reservation: Reservation, accepted: Collection[Code]) -> Response:
    """Return what a run does about ``reservation``."""
    if reservation.certainty is not Certainty.KNOWN or reservation.code in accepted:
        return Response.TELL
    return RESPONSES.get(reservation.code, Response.TELL)


def unaccepted(reservations: Iterable[Reservation], accepted: Collection[Code]) -> list[Code]:
    """Return the distinct codes for which a run with these reservations must not end with status 0."""
    codes = (one.code for one in reservations if response_to(one, accepted) is not Response.TELL)
    return list(dict.fromkeys(codes))


def how_to_accept(*codes: Code) -> str:
    """Return the words that tell a user how to accept these differences."""
    names = ", ".join(f'"{code}"' for code in codes)
    return f"add {names} to fault_tolerance.{KEY} (TORCHFT_PLUS_{KEY.upper()})"


def refusal(code: Code, cause: str) -> str:
    """Return the message for a difference that is not trained. ``cause`` includes the remedy."""
    return f"{cause.removesuffix('.')}. To accept this difference from the stock job, {how_to_accept(code)}"
