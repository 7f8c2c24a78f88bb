"""The values and exceptions that the training thread gets at the start and the end of a step."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from lighthouse.common.messages import Head
from torchft_plus.pb import peer_pb2 as pb


@dataclass(frozen=True, slots=True)
class StepPlan:
    """Describes how to run the step that is starting."""

    step: int
    """The step's number if it is committed; the first step is 1."""
    catching_up: bool
    """This group lacks the state. Skip forward and backward and read no data, but still call ``finish_step``."""
    caught_up: bool = False
    """This group has just caught up, so its state has been replaced since the last step."""
    shards: tuple[int, ...] = ()
    """With a constant batch, the indices of the micro-batches that this group computes."""


class Speed(NamedTuple):
    """A group's averages for one step, over the steps since the previous report."""

    seconds: float
    """The time of its own work, without its waits for other groups."""
    units: float
    """Micro-batches with a constant batch, inner steps with DiLoCo or LocalSGD, and otherwise 1."""
    tokens: float
    """The scalar "tokens" of ``finish_step``, summed over the group's ranks; 0 if there is none."""


@dataclass(frozen=True, slots=True)
class StepOutcome:
    """How a step ended. Exactly one of ``applied``, ``skipped``, ``refused`` and ``top_up`` is true."""

    head: Head
    """This group's head after the step."""
    applied: bool = False
    """The step was committed. Gradients hold the averages, and the optimizer steps (or records, while catching up)."""
    skipped: bool = False
    """The step was committed as empty, for gradients that were not finite, for a spike, or as ``replaced``.

    Optimizer and schedule do not advance, but the data does.
    """
    replaced: bool = False
    """Every group skipped the step, because a script had seen ``allreduce`` results that were not final.

    The batches of this step are lost.
    """
    refused: bool = False
    """This group did not commit the step. Nothing advances, and the batch must be used again."""
    catching_up: bool = False
    """This group took part without the state; its optimizer step is recorded."""
    contributed: bool = False
    contributors: int = 0
    total_weight: float = 0.0
    retries: int = 0
    scalars: dict[str, float] = field(default_factory=dict[str, float])
    """The scalars given to ``finish_step``, summed over the ranks of every contributor."""
    positions: dict[str, int] = field(default_factory=dict[str, int])
    """Data positions of the contributors after this step."""
    reader_states: tuple[pb.ReaderState, ...] = ()
    """The states of the contributors' data readers, for this group rank."""
    micro_batches: int = 0
    """With a constant batch, the number of micro-batches in the step."""
    top_up: tuple[int, ...] = ()
    """The step is still open: compute these micro-batches too, and finish it again. ``ConstantBatch`` does that."""
    speeds: dict[str, Speed] = field(default_factory=dict[str, Speed])
    """The speeds of the groups that have computed, by replica id, and equal in all groups.

    They are reported in every tenth step and in every sync of DiLoCo or LocalSGD. In other steps this is empty.
    """
    _as_successor: bool = field(default=False, repr=False)
    """This group had no weight, because its predecessor was still a member (rule M26)."""


def was_successor(outcome: StepOutcome) -> bool:
    """Return whether this group had no weight in the step, because its predecessor was still a member."""
    return outcome._as_successor  # pyright: ignore[reportPrivateUsage]


class ManagerError(RuntimeError):
    """Raised when this group cannot continue. The message gives the cause and the fix."""


class RegistrationError(ManagerError):
    """Raised when the registered state is not sufficient to recover a restarted group."""


class UnsupportedLoopError(RegistrationError):
    """The script would not train what it appears to. A restart cannot help, so the process exits with status 2."""


class Left(SystemExit):
    """Raised on the training thread when this group has left gracefully.

    It exits the process with status 0, with 75 if no usable quorum exists, or with 2 if a difference has halted the run.
    """

    def __init__(self, save: bool = False) -> None:
        super().__init__(0)
        self.save = save
        """True if the run is being stopped or no other group stays, so that the state must be saved."""


class _Orders(Protocol):
    """What the leader has told this rank. ``Mailbox`` describes the fields."""

    save_is_wanted: bool
    failure: str
    failure_status: int


def left_after(mailbox: _Orders) -> Left:
    """Return the exception for a group that has left, given what its leader has said about the cause."""
    left = Left(mailbox.save_is_wanted)
    if mailbox.failure:
        left.code = mailbox.failure_status
    return left


class Ended(SystemExit):
    """Raised on the training thread when a rule ends this group or the run; ends the process with an ``exit_status``."""

    def __init__(self, reason: str, status: int) -> None:
        super().__init__(status)
        self.reason = reason
        """The reason, which has also been written to standard error."""
