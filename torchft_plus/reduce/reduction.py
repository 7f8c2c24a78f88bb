"""What one step reduces, in a form that can be reduced again.

The Manager drives reductions; it knows nothing of buckets. ``GradientReducer`` (gradients) and ``RecordedOperations``
(``Manager.allreduce``) are the two implementations.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

import torch

from torchft_plus.communicators.base import Communicator, Operation
from torchft_plus.compat.old_names import with_old_names


@dataclass(frozen=True, slots=True)
class Posted:
    """Everything that this rank had to post is posted."""

    operations: tuple[Operation, ...]
    stale: bool = False
    """What was posted does not match the local inputs any more (a parameter fired after its bucket had left):
    everybody posts everything again, in the same quorum."""
    finite: bool = True


@with_old_names
class Reduction(Protocol):
    """One step's reduction on one rank. Methods run on the training thread, and ``post`` also, while that waits, on the one
    that repeats what a broken communicator has left."""

    def digest(self) -> str:
        """Digest of layout and implementation flags; equal on all replicas, or the quorum is refused."""
        ...

    def set_scale(self, exponent: int) -> None:
        """From the next posting on, weighted contributions are divided by 2 to this power besides: see ``scale``."""
        ...

    def begin(self, communicator: Communicator | None, weight: float) -> None:
        """A step starts. With a communicator, data may be posted on it as soon as it is ready; without, only counted.

        ``weight`` is this group's contribution weight; 0 means zeros (a joiner).
        """
        ...

    def post(self, communicator: Communicator) -> Posted:
        """The inputs are complete: post what has not been posted on this very communicator in this attempt.

        On another communicator than the one of ``begin`` or the last ``post``, or after ``retry``, everything is posted from
        the local inputs into fresh staging; the abandoned staging is kept until its operations have ended. Never raises
        for a broken communicator.
        """
        ...

    def retry(self) -> None:
        """Somebody was stale: the next ``post`` posts everything again, also on the same communicator."""
        ...

    def write_back(self, total_weight: float) -> None:
        """All operations of the last ``post`` ended well and the step is committed: results replace the inputs."""
        ...

    def discard(self) -> None:
        """The step was refused: local inputs are dropped, nothing is left behind."""
        ...

    def has_posted(self) -> bool:
        """Something of this step was posted on its communicator, and cannot be taken back."""
        ...


class AttachedReduction(Reduction, Protocol):
    """A reduction that shares its communicator with others (``Manager.attach``).

    A communicator matches operations by their order. When hooks post depends on what a replica has learned so far, so the
    reductions of a step follow each other: none posts before the one before it has posted everything.
    """

    def follow(self, predecessor: AttachedReduction) -> None:
        """Post nothing of a step before ``predecessor`` has posted everything of it."""
        ...

    def is_posted(self) -> bool:
        """True if everything of this step has been posted."""
        ...

    def may_post(self) -> bool:
        """True once this step's inputs can be complete: ``post`` would not be premature."""
        ...

    def has_inputs(self) -> bool:
        """A part of this step's inputs has been computed."""
        ...

    def inputs_changed(self) -> None:
        """The script has dropped inputs of this step, and may compute others: nothing that was posted counts."""
        ...

    def reduced_parameters(self) -> Sequence[tuple[str, torch.Tensor]]:
        """Names and parameters that its results move: a joiner must receive them."""
        ...

    def held_parameters(self) -> Sequence[tuple[str, torch.Tensor]]:
        """Names and parameters of which every gradient is reduced, those that have none as yet included."""
        ...

    def kept_buffers(self) -> Sequence[torch.Tensor]:
        """Buffers that it reduces, or puts back after a refused step: a forward may change them."""
        ...

    def buffers_at_boundary(self) -> Sequence[tuple[torch.Tensor, torch.Tensor]]:
        """These buffers, each with a copy of what it was before the running, or the last, step; at first none."""
        ...

    def reduced_buffers(self) -> Sequence[torch.Tensor]:
        """Buffers that every committed step sets, at a joiner, too: always in the same order."""
        ...

    def memory_bytes(self) -> dict[str, int]:
        """What it takes beside the model, by where, when and what for."""
        ...

    def caught_up(self) -> None:
        """A fetched state has replaced this replica's, and recorded steps were replayed on it: forget what belonged to the
        old one."""
        ...
