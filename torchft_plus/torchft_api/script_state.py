"""State that a script declares as in torchft: with load and save callables, and by wrapping optimizers."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import torch

from torchft_plus.manager.manager import Manager
from torchft_plus.manager.training.outcome import ManagerError
from torchft_plus.state.model.schedulers import register_schedulers

LoadState = Callable[[Any], None]
SaveState = Callable[[], Any]


class ScriptState:
    """Collects the script's state, and registers it at the first step, when everything that it refers to exists."""

    def __init__(self, manager: Manager) -> None:
        self._manager = manager
        self.callables: dict[str, tuple[LoadState, SaveState]] = {}
        self.optimizers: dict[str, torch.optim.Optimizer] = {}
        self._wrappers: list[torch.optim.Optimizer] = []

    def adopt_optimizer(
        self, name: str, optimizer: torch.optim.Optimizer, *wrappers: torch.optim.Optimizer
    ) -> None:
        """Add a wrapped optimizer. Its state is shared between the groups, unless steps are windows (DiLoCo).

        Args:
            name: name of the state. A number is appended if the name is taken.
            optimizer: the optimizer that holds the state and parameters, not a container.
            wrappers: objects that the script uses in its place. Their learning-rate schedulers are registered too.

        Raises:
            ManagerError: the first step has already begun.
        """
        if self._manager.started:
            raise ManagerError("an optimizer is wrapped after the first step: do it before training starts")
        names = itertools.chain([name], (f"{name}_{number}" for number in itertools.count(1)))
        self.optimizers[next(one for one in names if one not in self.optimizers)] = optimizer
        self._wrappers += wrappers

    def register(self) -> None:
        """Register the collected state, the schedulers, and any optimizer parameters that are not registered yet."""
        state = self._manager.state
        if not self._manager.windowed:
            for name, optimizer in self.optimizers.items():
                state.register_optimizer(name, optimizer)
        for key, (load, save) in self.callables.items():
            # Between two syncs the model and the inner optimizers are each group's own.
            state.register_state_dict(
                key,
                save,
                load,
                changes_in_forward=self._manager.windowed,
                shared=not self._manager.windowed,
                local=self._local_buffers,
            )
        if self._manager.windowed:
            return
        register_schedulers(state, [*state.optimizers(), *self._wrappers])
        parameters = [
            parameter
            for optimizer in self.optimizers.values()
            for group in optimizer.param_groups
            for parameter in group["params"]
        ]
        named = [(f"{index}", parameter) for index, parameter in enumerate(parameters)]
        missing = set(state.missing(named))
        held = {name: parameter for name, parameter in named if name in missing}
        if held:
            state.register_tensors("parameters", lambda: held, advanced_by_optimizer=True)

    def _local_buffers(self) -> list[torch.Tensor]:
        """Return the buffers of models wrapped with ``buffers="local"``. A callable cannot declare them as local itself."""
        return [
            one
            for part in self._manager.attached
            if not part.reduced_buffers()
            for one in part.kept_buffers()
        ]
