"""The interface of a step's reduction, which can be repeated after a failure.

The Manager drives reductions through this interface, and knows nothing of buckets. The main implementations are
``GradientReducer`` (gradients) and ``RecordedOperations`` (``Manager.allreduce``).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

import torch

from torchft_plus.core.communicators.base import Communicator, Operation


@dataclass(frozen=True, slots=True)
class Posted:
    """The result of ``Reduction.post``, once this rank has posted all its operations."""

    operations: tuple[Operation, ...]
    stale: bool = False
    """Whether the posted data no longer matches the local inputs, as when a hook fires after its bucket was sent.

    All members then post everything again, in the same quorum.
    """
    finite: bool = True
    norm: float = 0.0
    """The norm of this rank's mean gradient, or 0 if it is not measured."""


class Reduction(Protocol):
    """One step's reduction on one rank.

    Methods run on the training thread. While that thread waits, ``post`` may also run on the thread that retries the
    operations of a broken communicator.
    """

    def digest(self) -> str:
        """Return a digest of the layout and implementation flags. The quorum is refused unless it is equal on all replicas."""
        ...

    def set_scale(self, exponent: int) -> None:
        """From the next posting on, also divide weighted contributions by 2^``exponent``. See the ``scale`` module."""
        ...

    def begin(self, communicator: Communicator | None, weight: float) -> None:
        """Start a step. With a communicator, data may be posted as soon as it is ready. Without one, it is only counted.

        ``weight`` is the weight of this group's contribution. With 0 the group contributes zeros, as a joiner does.
        """
        ...

    def post(self, communicator: Communicator) -> Posted:
        """Post whatever this attempt has not yet posted on ``communicator``. The inputs must be complete.

        After ``retry``, or if ``communicator`` differs from that of ``begin`` or the last ``post``, everything is
        packed again from the local inputs into fresh staging. Abandoned staging is kept until its operations have
        ended. A broken communicator never causes an exception here.
        """
        ...

    def retry(self) -> None:
        """Make the next ``post`` post everything again, even on the same communicator, because a member's data was stale."""
        ...

    def write_back(self, total_weight: float) -> None:
        """Replace the inputs by the results. Call when the last ``post`` has succeeded and the step is committed."""
        ...

    def discard(self) -> None:
        """Drop the local inputs of a refused step, and undo its effects."""
        ...

    def has_posted(self) -> bool:
        """Return whether anything of this step was posted on its communicator. Posted data cannot be withdrawn."""
        ...


class AttachedReduction(Reduction, Protocol):
    """A reduction that shares its communicator with others (``Manager.attach``).

    A communicator matches operations by their order, but the time at which a hook posts depends on what its replica
    has learned so far. So the reductions of a step form a chain: none posts before its predecessor has posted
    everything.
    """

    def follow(self, predecessor: AttachedReduction) -> None:
        """Post nothing of a step before ``predecessor`` has posted everything of it."""
        ...

    def is_posted(self) -> bool:
        """Return whether everything of this step has been posted."""
        ...

    def may_post(self) -> bool:
        """Return whether this step's inputs can be complete, so that ``post`` would not be premature."""
        ...

    def has_inputs(self) -> bool:
        """Return whether any of this step's inputs have been computed."""
        ...

    def inputs_changed(self) -> None:
        """Invalidate what was posted, because the script has dropped this step's inputs and may compute new ones."""
        ...

    def reduced_parameters(self) -> Sequence[tuple[str, torch.Tensor]]:
        """Return the named parameters that the results update. A joiner must receive them."""
        ...

    def held_parameters(self) -> Sequence[tuple[str, torch.Tensor]]:
        """Return all named parameters whose gradients would be reduced, including those that have no gradient yet."""
        ...

    def kept_buffers(self) -> Sequence[torch.Tensor]:
        """Return the buffers that are reduced, or rolled back after a refused step. A forward may change them."""
        ...

    def buffers_at_boundary(self) -> Sequence[tuple[torch.Tensor, torch.Tensor]]:
        """Return each kept buffer with a copy of its value before the running or last step. Empty before the first step."""
        ...

    def reduced_buffers(self) -> Sequence[torch.Tensor]:
        """Return the buffers that every committed step overwrites, also on a joiner, in a fixed order."""
        ...

    def memory_bytes(self) -> dict[str, int]:
        """Return the memory used in addition to the model, keyed by location, lifetime and purpose."""
        ...

    def caught_up(self) -> None:
        """Forget what belonged to the old state, now that a fetched state and the replayed steps have replaced it."""
        ...
