"""Lets one rank compute the batches of several virtual ranks one after the other, as if each had its own model."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from itertools import repeat
from operator import is_, is_not
from typing import Any

import torch
from torch import nn

from torchft_plus.core.reduce.backward import BackwardWatch
from torchft_plus.core.reduce.fingerprints import gradient_versions, version
from torchft_plus.core.reduce.fsdp_sync import FsdpSync
from torchft_plus.core.reduce.local_tensors import by_kind, gradient_of, local_part
from torchft_plus.core.reduce.reducer import GradientReducer, examine_ahead
from torchft_plus.core.reduce.staging import copy_all, scale_in_place

_CLEARED = (
    "the gradients were cleared inside `for batch in step`, which drops the step's earlier batches: remove "
    "model.zero_grad() there, since each step begins without gradients"
)


class AccumulationSums(ABC):
    """Keeps the weighted sum of a step's batches in ``.grad``, and starts every accumulation from the step's buffers.

    Args:
        reducers: the reducers of all wrapped models.
        parameters: the named parameters whose gradients are summed.
        first_buffers: the buffers become those of virtual rank 0, as in torch's DDP. Otherwise they are averaged.
    """

    def __init__(
        self, reducers: Sequence[GradientReducer], parameters: Sequence[tuple[str, Any]], first_buffers: bool
    ) -> None:
        self._reducers = reducers
        self._first_buffers = first_buffers
        self.names = [name for name, _ in parameters]
        self._parameters = [parameter for _, parameter in parameters]
        self.unit = 1.0
        """``.grad`` is the weighted sum divided by this, so a backward adds to the sum with this weight."""
        self.in_batch = False
        """True from ``batch_begins`` to ``batch_ended``."""
        self.has_backward = False
        """Whether the running batch has had a backward. Only ``ScriptSums`` sets it."""
        self._buffers_changed = False
        """Whether an accumulation has begun in this step."""
        self._kept_group: int | None = None
        """The lowest virtual group that was computed in this step, or None before the first."""
        self._kept: list[torch.Tensor] | None = None
        """Copies of the buffers after that group's accumulation. None until another accumulation changes the buffers."""
        self._further_buffers = [reducer._further_buffers for reducer in reducers]  # pyright: ignore[reportPrivateUsage]
        self._kept_written: list[dict[str, torch.Tensor]] = []
        """Each reducer's ``FrontEndBuffers`` at that time."""

    def step_begins(self) -> None:
        """Forget the last step."""
        self._kept_group = None
        self._kept = None
        self._buffers_changed = False

    def accumulation_begins(self, counts: bool) -> None:
        """Give the buffers the values that they had when the step began."""
        if self._kept_group is not None and self._kept is None:
            self._kept = [buffer.clone() for buffer in self._buffers()]
        if self._buffers_changed:
            self.restore_buffers()
        self._buffers_changed = True

    def batch_begins(self) -> None:
        """Call before the script gets a batch."""
        self.in_batch = True

    def batch_ended(self) -> None:
        """Call when the script asks for the next batch."""
        self.in_batch = False

    @abstractmethod
    def set_unit(self, unit: float) -> None:
        """Make the next backward count with the weight ``unit``."""

    @abstractmethod
    def clear(self) -> None:
        """Drop the gradients."""

    def gradients(self) -> list[torch.Tensor]:
        """Return the local part of each gradient, or an empty tensor where there is none."""
        return [
            torch.zeros(0) if parameter.grad is None else local_part(parameter.grad)
            for parameter in self._parameters
        ]

    def reduced_buffers(self) -> list[torch.Tensor]:
        """Return the buffers that all groups have in common after a step."""
        return [buffer for reducer in self._reducers for buffer in reducer.reduced_buffers()]

    def await_gpu(self, scalars: Sequence[torch.Tensor]) -> list[float]:
        """Wait once for the current stream, and return the values of ``scalars``, which are on its GPU."""
        return examine_ahead(self._reducers, scalars)()

    def accumulation_dropped(self) -> None:  # noqa: B027
        """Call when the result of an accumulation that does not count has been examined."""

    def accumulation_ended(self, virtual_group: int) -> None:
        """Keep the buffers if they are the ones that this group sends. Call only for an accumulation that counts."""
        if self._kept_group is None or virtual_group < self._kept_group:
            self._kept = None
            self._kept_group = virtual_group
            self._kept_written = [written.copies() for written in self._further_buffers]

    @torch.no_grad()
    def vote_begins(self) -> None:
        """Put the buffers that this group sends in place."""
        if self._kept is not None:
            copy_all(self._buffers(), self._kept)
        if self._kept_group is not None:
            for written, copies in zip(self._further_buffers, self._kept_written, strict=True):
                written.put_back(copies)
        if self._first_buffers:
            has_first_group = self._kept_group == 0
            for reducer in self._reducers:
                reducer.contribution.take_buffers_of_one_group(has_first_group)

    def step_was_short(self) -> None:
        """With ``first_buffers``, undo the changes to the buffers after a step that lacked a virtual group.

        That may be virtual group 0, in which case no group has sent buffers.
        """
        if self._first_buffers:
            self.restore_buffers()

    def restore_buffers(self) -> None:
        """Undo the step's changes to the buffers."""
        for reducer in self._reducers:
            reducer.restore_buffers()

    def _buffers(self) -> list[torch.Tensor]:
        return [buffer for reducer in self._reducers for buffer in reducer.kept_buffers()]


class ModelSums(AccumulationSums):
    """The sums of a ``ConstantBatchRunner``. ``.grad`` is the mean over the tokens so far, and keeps its memory.

    Args:
        reducers, first_buffers: see ``AccumulationSums``.
        model: its gradients are zero or None when a step begins.
    """

    def __init__(self, reducers: Sequence[GradientReducer], model: nn.Module, first_buffers: bool) -> None:
        super().__init__(reducers, list(model.named_parameters()), first_buffers)
        self._model = model
        self._had_none: list[bool] = []
        self._saved: dict[str, torch.Tensor] = {}
        """All buffers from before an accumulation that does not count. An expert layer counts its tokens in one."""

    def accumulation_begins(self, counts: bool) -> None:
        """See ``AccumulationSums``."""
        super().accumulation_begins(counts)
        if not counts:
            self._had_none = [parameter.grad is None for parameter in self._parameters]
            self._saved = {name: local_part(buffer).clone() for name, buffer in self._model.named_buffers()}

    def set_unit(self, unit: float) -> None:
        """Record ``unit``. The caller scales the gradients, because only it knows whether there are any."""
        self.unit = unit

    @torch.no_grad()
    def scale(self, factor: float) -> None:
        """Multiply the gradients by ``factor``."""
        scale_in_place(by_kind(self.gradients()), factor)

    def clear(self) -> None:
        """Do nothing, because ``accumulation_dropped`` has left no gradient."""

    @torch.no_grad()
    def accumulation_dropped(self) -> None:
        """Undo the accumulation."""
        for parameter, had_none in zip(self._parameters, self._had_none, strict=False):
            if had_none:
                parameter.grad = None
            elif parameter.grad is not None:
                local_part(parameter.grad).zero_()  # A captured CUDA graph writes to this very tensor.
        for name, buffer in self._model.named_buffers():
            if name in self._saved and not torch.equal(local_part(buffer), self._saved[name]):
                local_part(buffer).copy_(self._saved[name])
        self._had_none = []
        self._saved = {}


class ScriptSums(AccumulationSums):
    """The sums of a script's own loop. This class also checks that the script only adds to the gradients.

    It takes over the reducers' gradient hooks, so that no backward ends a step.

    Args:
        reducers, first_buffers: see ``AccumulationSums``.
        misuse: the type of the errors about the script's loop.
    """

    def __init__(
        self, reducers: Sequence[GradientReducer], first_buffers: bool, misuse: type[Exception]
    ) -> None:
        super().__init__(
            reducers, [named for reducer in reducers for named in reducer.held_parameters()], first_buffers
        )
        self._misuse = misuse
        self.fsdp = FsdpSync(self._parameters)
        self._watch = BackwardWatch(self._backward_ended)
        self._before: list[torch.Tensor | None] = []
        """The gradients when the running batch began."""
        self._after: list[object] = []
        """The versions of the gradients after its last backward."""
        self._has_batches = False
        self.take_over()

    def take_over(self) -> None:
        """Make the reducers follow this object. Each loader of a Manager has its own."""
        for reducer in self._reducers:
            reducer.contribution.weigh_in(self.unit)
            reducer.watch_gradients(self._gradient_arrives)

    def step_begins(self) -> None:
        """Forget the last step."""
        super().step_begins()
        self.take_over()
        self.clear()

    def vote_begins(self) -> None:
        """Put the buffers that this group sends in place, and free FSDP2's gathered parameters."""
        super().vote_begins()
        self.fsdp.reshard()

    def clear(self) -> None:
        """Drop the gradients."""
        for parameter in self._parameters:
            parameter.grad = None

    def set_unit(self, unit: float) -> None:
        """Make the next backward count with the weight ``unit``. Equal weights cost no pass over the gradients."""
        if unit != self.unit:
            for reducer in self._reducers:
                if self._has_batches:  # Before that there are only zeros, whose versions must not change.
                    reducer.scale_gradients(self.unit / unit)
                reducer.contribution.weigh_in(unit)
            self.unit = unit

    # --- a batch ---

    def batch_begins(self) -> None:
        """Call before the script gets a batch."""
        self._watch.forget_failed()
        self.fsdp.batch_begins()
        self.in_batch = True
        self.has_backward = False
        self._after = []
        if not self._has_batches:
            # Zero gradients show in the very first batch whether the script drops those of earlier batches.
            plain_trainable = [
                parameter
                for parameter in self._parameters
                if parameter.requires_grad and local_part(parameter) is parameter
            ]
            for parameter in plain_trainable:
                parameter.grad = torch.zeros_like(parameter, dtype=getattr(parameter, "grad_dtype", None))
        self._before = list(map(gradient_of, self._parameters))

    def batch_ended(self) -> None:
        """Check that the script has only added to the gradients. No step ends by this.

        Raises:
            Exception: of the type ``misuse``, if it has done anything else.
        """
        self.in_batch = False
        before = self._before
        self._before = []
        is_first = not self._has_batches
        self._has_batches = True
        if not self.fsdp.batch_ended():
            raise self._misuse(
                "FSDP2's backward was not finalized inside `for batch in step`, where any batch may be the last of its "
                "step: remove set_manual_backward_finalization(True)"
            )
        if self._after and self._after != gradient_versions(self._parameters):
            raise self._misuse(
                "a gradient was changed inside `for batch in step`, where it is not averaged yet: clip, scale or clear "
                "the gradients after that loop"
            )
        had_none = not any(map(is_not, before, repeat(None)))
        if had_none or (not is_first and all(map(is_, before, map(gradient_of, self._parameters)))):
            return  # These are the usual cases, which need no loop in Python.
        for parameter, was in zip(self._parameters, before, strict=True):
            if was is None:
                continue
            now = parameter.grad
            # create_graph=True adds out of place, and torch's DDP may move a gradient into a bucket.
            if now is None or not (now is was or now.requires_grad or now._is_view()):
                raise self._misuse(_CLEARED)
            if is_first and now is was:
                _, writes = version(was)
                if not writes:  # These are still the zeros from ``batch_begins``.
                    parameter.grad = None

    def _gradient_arrives(self, index: int, parameter: torch.Tensor) -> bool:
        """Check that the backward is where it belongs, and watch for its end. This is the reducers' ``before_gradient``."""
        if not self.in_batch:
            raise self._misuse(
                "a backward ran outside `for batch in step`, so its gradients would not be averaged: move it into that "
                "loop. A loop with two updates for a batch, such as a GAN's, needs `for batch in loader`"
            )
        zeros = None if self._has_batches or self.has_backward else parameter.grad
        if zeros is not None and any(zeros is gradient for gradient in self._before):
            _, writes = version(zeros)
            if writes > 1:  # This backward accounts for one write, and zero_() for the other.
                raise self._misuse(_CLEARED)
        self.has_backward = True
        self._watch.ends(self._watch.enter())
        return True

    def _backward_ended(self) -> None:
        self._after = gradient_versions(self._parameters)
