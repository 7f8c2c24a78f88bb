"""What the training thread is told at the two ends of a step."""

from __future__ import annotations

from dataclasses import dataclass, field

from lighthouse.common.messages import Head
from torchft_plus.compat.old_names import with_old_names
from torchft_plus.pb import peer_pb2 as pb


@with_old_names
@dataclass(frozen=True, slots=True)
class StepPlan:
    """How to run the step that starts."""

    step: int
    """The step's number if it is committed; the first step is 1."""
    catching_up: bool
    """This group lacks the state: skip forward and backward, take no data; ``finish_step`` all the same."""
    caught_up: bool = False
    """This group got in sync just now: the state was replaced under the caller."""
    shards: tuple[int, ...] = ()
    """With a constant batch: this group computes the next micro-batch of each of these."""


@with_old_names
@dataclass(frozen=True, slots=True)
class StepOutcome:
    """How a step ended. Exactly one of ``applied``, ``skipped``, ``refused`` and ``top_up`` is true."""

    head: Head
    """Where this group stands now."""
    applied: bool = False
    """Committed: gradients hold the averages, the optimizer steps (while catching up, it records the step)."""
    skipped: bool = False
    """Committed as empty (nobody contributed finite gradients, or ``replaced``): optimizer and schedule stay, data
    moves."""
    replaced: bool = False
    """Skipped on every group since a script had been shown results of ``allreduce`` that are not the final ones: the
    batches of this step are lost."""
    refused: bool = False
    """Not committed here: nothing moves, the batch is to be used again."""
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
    """What their data readers gave with it, of this group rank."""
    micro_batches: int = 0
    """Of a constant batch: so many are in the step."""
    top_up: tuple[int, ...] = ()
    """The step is still open: compute these shards too, and finish it again. ``ConstantBatch`` does that."""


class ManagerError(RuntimeError):
    """This group cannot go on; the sentence says why and what to do."""


class RegistrationError(ManagerError):
    """What the script has registered cannot bring a group back; found before the first step."""


class Left(SystemExit):
    """Raised on the training thread when this group has left in good order; ends the process with status 0."""

    def __init__(self, save: bool = False) -> None:
        super().__init__(0)
        self.save = save
        """An operator has stopped the whole run, and wants a checkpoint."""


class Ended(SystemExit):
    """Raised on the training thread when a rule ends this group or the run; ends the process with an ``exit_status``."""

    def __init__(self, reason: str, status: int) -> None:
        super().__init__(status)
        self.reason = reason
        """The verdict in one sentence, which was written to standard error."""
