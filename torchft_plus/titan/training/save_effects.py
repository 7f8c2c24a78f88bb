"""Gives every group the side effects of the stock job's saves, and no group those of any other.

Reading a state may change it: torchtitan creates the missing state of an optimizer by a step with zero gradients, which
counts as a step in any optimizer but Adam, and a user's ``state_dict`` may write to buffers. In the stock job every rank
saves. So all groups read the state when a save is due, whichever of them writes it and however often, and the write itself
changes nothing.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Generator, Iterable
from functools import partial

import torch
from torch.distributed.checkpoint.stateful import Stateful

from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.stepper import Stepper
from torchft_plus.core.state.model.side_effects import (
    BufferCopies,
    buffers_unchanged,
    no_new_state,
    without_state,
)
from torchft_plus.titan.training.context import Context
from torchft_plus.titan.training.fragments import plain_name
from torchft_plus.titan.training.port import CheckpointPort

OPTIMIZER = "optimizer"
"""The name of the optimizers' entry in torchtitan's checkpoints."""
_EMA = "ema"


class SaveEffects:
    """One rank's part in this. All ranks of a group make the same calls.

    Args:
        context: The rank's context.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._port = context.port
        self._names: dict[torch.Tensor, str] = {
            parameter: plain_name(name)
            for part in context.port.model_parts
            for name, parameter in part.named_parameters()
        }
        """Taken now, because within a step FSDP2 may list gathered copies of the parameters."""
        self._before_read: dict[int, BufferCopies] = {}
        """By its step, the buffers as they were before the last ``read``, if that has changed one."""

    def read(self, port: CheckpointPort, step: int, last_step: bool) -> None:
        """Read what the stock job's ranks read for the save of ``step``. Call in every group that has committed that step."""
        manager = self._context.manager
        job = job_of(manager)
        states = port.states_to_save(last_step)
        stepper = job.parts.get(Stepper)
        self._before_read = {}
        if job.status.is_catching_up and not job.status.windowed:
            # A user's code may communicate, which a replay must not. If it has an effect, the replay is rejected.
            stepper.record_or_change(partial(_read, [states.get(OPTIMIZER)]))
            return
        with manager.busy("saving"):
            before = BufferCopies(self._port.model_parts)
            stepper.record_or_change(partial(_read, states.values()))
            if before.differ():
                self._before_read = {step: before}

    @contextlib.contextmanager
    def undone(self, port: CheckpointPort, step: int) -> Generator[None]:
        """Wrap code that reads the state for the checkpoint of ``step``. It finds the buffers that the stock save finds."""
        with buffers_unchanged(self._port.model_parts) as buffers, no_new_state(self._port.optimizers):
            if step in self._before_read:
                self._before_read[step].put_back()
            yield
            if buffers.differ():
                port.wait_for_staging()  # An asynchronous save must have copied them before they are put back.

    def stateless(self) -> list[str]:
        """Return the names of the group's trainable parameters for which no optimizer holds state. Collective."""
        own = [
            self._names[parameter]
            for optimizer in self._port.optimizers
            for parameter in without_state(optimizer)
            if parameter in self._names
        ]
        return sorted(set[str]().union(*job_of(self._context.manager).group.exchange(own)))

    @contextlib.contextmanager
    def loading(
        self, port: CheckpointPort, stateless: Collection[str], excluded: Collection[str]
    ) -> Generator[None]:
        """Wrap the load of a checkpoint, so that the parameters that were ``stateless`` at its save get no state.

        They are frozen meanwhile. torchtitan would otherwise load what only that save has created, and 0.2, which saves
        nothing for them, would fail.
        """
        names = set(stateless)
        frozen = [one for one, name in self._names.items() if name in names and one.requires_grad]
        for parameter in frozen:
            parameter.requires_grad_(False)
            for optimizer in self._port.optimizers:
                optimizer.state.pop(parameter, None)  # The load of a damaged checkpoint may have created it.
        try:
            yield
        finally:
            for parameter in frozen:
                parameter.requires_grad_(True)
        # torchtitan has started an ``excluded`` EMA from the loaded weights, but has passed over the frozen ones.
        if frozen and _EMA in excluded and (ema := port.states_to_save(False).get(_EMA)) is not None:
            with torch.no_grad():
                ema.load_state_dict({})


@torch.no_grad()
def _read(states: Iterable[Stateful | None]) -> None:
    for state in states:
        if state is not None:
            with contextlib.suppress(Exception):  # The writer reports it.
                state.state_dict()
