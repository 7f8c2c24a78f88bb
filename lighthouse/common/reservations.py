"""The catalogue of the verdict's reservations. docs/reservations.md gives each code's meaning and remedy.

Codes are public: never rename or reuse one. The text of a reservation is for people, and nothing is decided from it.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Any


class Concern(StrEnum):
    """What a reservation is about, in the order in which the verdict lists them."""

    MODEL = "model"
    """The model or its saves may not be the stock job's, or that could not be checked."""
    UNKNOWN = "unknown"
    TIME = "time"
    """Only the duration or the operation of the run."""


class Certainty(StrEnum):
    """How much the run knows about a reservation."""

    KNOWN = "known"
    """The run has seen something that does not happen in the stock job."""
    SUSPECTED = "suspected"
    """A check could not be made, or what the run has seen also has a harmless explanation."""
    UNKNOWN = "unknown"
    """The code is another release's."""


class Code(StrEnum):
    """The kind of a reservation. It is known and concerns the model, unless the tables below say otherwise."""

    # Data
    SHORT_STEPS = "short_steps"
    BATCHES_SKIPPED = "batches_skipped"
    ENDED_SHORT = "ended_short"
    CONTRIBUTIONS_MISSING = "contributions_missing"
    DATA_UNREAD = "data_unread"
    SAMPLES_LOST = "samples_lost"
    SAME_DATA = "same_data"
    OTHER_ORDER = "other_order"
    SPLIT_BY_GROUP_RANK = "split_by_group_rank"
    DATA_NOT_REPEATABLE = "data_not_repeatable"
    DATA_CHANGE_MISSED = "data_change_missed"
    DATA_CHANGE_LATE = "data_change_late"
    DATA_CHANGE_RESTARTED = "data_change_restarted"
    GROUPS_DATA_DIFFERS = "groups_data_differs"
    DATA_SKIPPED = "data_skipped"

    # Differences from the stock job
    LOSS_NEEDS_WHOLE_BATCH = "loss_needs_whole_batch"
    TRAINER_NOT_FOLLOWED = "trainer_not_followed"
    LOSS_USES_COLLECTIVE = "loss_uses_collective"
    OTHER_LOSS_SCALE = "other_loss_scale"
    OTHER_WORLD_SIZE = "other_world_size"
    STEPS_FOR_ONE_GROUP = "steps_for_one_group"
    SHORT_LAST_STEP = "short_last_step"
    SPLIT_ACCUMULATION = "split_accumulation"
    HOOK_REPEATED = "hook_repeated"
    FORWARD_CHANGES_STATE = "forward_changes_state"
    BUFFERS_DIFFER = "buffers_differ"
    BARRIER_SKIPPED = "barrier_skipped"
    COMPARISON_FAILED = "comparison_failed"

    # Returning groups
    STATE_NOT_RESTORED = "state_not_restored"
    PROOF_UNTESTED = "proof_untested"
    PROOF_NOISY = "proof_noisy"
    PROOF_OTHER_DATA = "proof_other_data"
    PROOF_DRIFTS = "proof_drifts"
    PROOF_NEAR = "proof_near"
    PROOF_DISPUTED = "proof_disputed"

    # Resuming
    RESUMED_AFTER_CHANGE = "resumed_after_change"
    AUTOSAVE_OF_OTHER_JOB = "autosave_of_other_job"
    AUTOSAVE_UNPROVEN = "autosave_unproven"
    AUTOSAVE_LOADED_LATE = "autosave_loaded_late"
    RESUMED_WITH_OTHER_BATCH = "resumed_with_other_batch"
    EPOCH_END_SKIPPED = "epoch_end_skipped"
    SCHEDULER_STEP_MISSED = "scheduler_step_missed"
    NEWER_CHECKPOINT_LOADED = "newer_checkpoint_loaded"
    NO_STEP_TAKEN = "no_step_taken"

    # Gradients and replicas
    STEPS_SKIPPED = "steps_skipped"
    NONFINITE_BATCHES = "nonfinite_batches"
    SPIKES_DROPPED = "spikes_dropped"
    SPIKES_APPLIED = "spikes_applied"
    AUDIT_DIFFERED = "audit_differed"
    DIVERGED = "diverged"
    STATE_NOT_COMPARED = "state_not_compared"
    REPLICAS_NOT_COMPARED = "replicas_not_compared"
    OTHER_PROGRAM = "other_program"
    UPDATE_LEFT_TRACES = "update_left_traces"
    OTHER_RUN = "other_run"
    WORKER_GIVEN_UP = "worker_given_up"
    WORKER_WITHOUT_HOST = "worker_without_host"
    EVENTS_DROPPED = "events_dropped"

    # Saves
    CHECKPOINTS_NOT_WRITTEN = "checkpoints_not_written"
    CHECKPOINTS_REMOVED = "checkpoints_removed"
    OWN_COUNTER = "own_counter"
    LATE_WRITER = "late_writer"
    INCOMPLETE_TAKEOVER = "incomplete_takeover"
    SCRIPTS_KILLED = "scripts_killed"
    CRASHED_WHILE_LEAVING = "crashed_while_leaving"

    # Time and operation
    STALL = "stall"
    STANDSTILL = "standstill"
    SLOW_GROUP = "slow_group"
    STEPS_RECOMPUTED = "steps_recomputed"
    CHECKPOINT_DAMAGED = "checkpoint_damaged"
    RESUMED = "resumed"
    GROUP_ABSENT = "group_absent"
    GROUP_JOINING = "group_joining"
    GROUP_KEPT_OUT = "group_kept_out"
    UPDATE_NOT_APPLIED = "update_not_applied"
    FAULT_NOT_INJECTED = "fault_not_injected"
    VALIDATION_DIFFERS = "validation_differs"
    METRICS_LOST = "metrics_lost"

    UNKNOWN = "unknown"
    """Never raised. Another release has stored the reservation without a code, or with one that is not listed here."""

    @classmethod
    def read(cls, stored: str) -> Code:
        """Return the code for a value that any release has stored."""
        try:
            return cls(stored)
        except ValueError:
            return cls.UNKNOWN

    @property
    def concerns(self) -> Concern:
        """What the reservations with this code are about."""
        return _CONCERNS.get(self, Concern.MODEL)

    @property
    def certainty(self) -> Certainty:
        """The certainty of a reservation with this code, unless it states its own."""
        if self is Code.UNKNOWN:
            return Certainty.UNKNOWN
        return Certainty.SUSPECTED if self in _SUSPECTED else Certainty.KNOWN


_CONCERNS = {
    Code.STALL: Concern.TIME,
    Code.STANDSTILL: Concern.TIME,
    Code.SLOW_GROUP: Concern.TIME,
    Code.STEPS_RECOMPUTED: Concern.TIME,
    Code.CHECKPOINT_DAMAGED: Concern.TIME,
    Code.RESUMED: Concern.TIME,
    Code.GROUP_ABSENT: Concern.TIME,
    Code.GROUP_JOINING: Concern.TIME,
    Code.GROUP_KEPT_OUT: Concern.TIME,
    Code.UPDATE_NOT_APPLIED: Concern.TIME,
    Code.FAULT_NOT_INJECTED: Concern.TIME,
    Code.VALIDATION_DIFFERS: Concern.TIME,
    Code.METRICS_LOST: Concern.TIME,
    Code.UNKNOWN: Concern.UNKNOWN,
}
_SUSPECTED = {
    Code.OTHER_ORDER,
    Code.SPLIT_BY_GROUP_RANK,
    Code.DATA_NOT_REPEATABLE,
    Code.DATA_CHANGE_MISSED,
    Code.DATA_CHANGE_LATE,
    Code.DATA_CHANGE_RESTARTED,
    Code.OTHER_LOSS_SCALE,
    Code.OTHER_WORLD_SIZE,
    Code.STEPS_FOR_ONE_GROUP,
    Code.HOOK_REPEATED,
    Code.FORWARD_CHANGES_STATE,
    Code.BARRIER_SKIPPED,
    Code.COMPARISON_FAILED,
    Code.PROOF_UNTESTED,
    Code.PROOF_NOISY,
    Code.PROOF_OTHER_DATA,
    Code.PROOF_DRIFTS,
    Code.PROOF_NEAR,
    Code.RESUMED_AFTER_CHANGE,
    Code.AUTOSAVE_UNPROVEN,
    Code.AUTOSAVE_LOADED_LATE,
    Code.SPIKES_APPLIED,
    Code.STATE_NOT_COMPARED,
    Code.REPLICAS_NOT_COMPARED,
    Code.EVENTS_DROPPED,
    Code.OWN_COUNTER,
    Code.LATE_WRITER,
    Code.INCOMPLETE_TAKEOVER,
}
"""Stored events rely on this set, so no code leaves it. A use that has seen the difference sets ``is_known``."""

RETIRED = {Code.AUTOSAVE_UNPROVEN, Code.HOOK_REPEATED, Code.OTHER_RUN, Code.SPIKES_APPLIED}
"""Only stored runs have these codes."""


@dataclass(frozen=True, slots=True)
class Reservation:
    """A reason why the verdict cannot be "all promises kept". ``text`` is a clause without a full stop."""

    code: Code
    text: str
    is_guess: bool = False
    """This one is only suspected, although its code can also stand for a known difference."""
    is_known: bool = False
    """The run has seen this difference, although its code can also stand for a suspicion."""

    @property
    def certainty(self) -> Certainty:
        """Whether the difference is known or suspected."""
        if self.is_guess:
            return Certainty.SUSPECTED
        # This release cannot tell what another release's code is about.
        if self.is_known and self.code is not Code.UNKNOWN:
            return Certainty.KNOWN
        return self.code.certainty

    def __str__(self) -> str:
        return self.text if self.code is Code.UNKNOWN else f"{self.text} [{self.code}]"

    def as_json(self) -> dict[str, str]:
        """Return an entry of ``coded_reservations`` in summary.json and the report."""
        return {
            "code": self.code.value,
            "concerns": self.code.concerns.value,
            "certainty": self.certainty.value,
            "text": self.text,
        }


def warning_fields(text: str, reservation: Reservation | None = None) -> dict[str, Any]:
    """Return the fields of a ``warning`` event. This is the only way for a process to raise a reservation."""
    if reservation is None:
        return {"text": text}
    fields: dict[str, Any] = {"text": text, "reservation": reservation.text, "code": reservation.code.value}
    if reservation.is_guess:
        fields["guess"] = True
    if reservation.is_known:
        fields["known"] = True
    return fields
