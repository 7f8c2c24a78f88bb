"""State that a script declares as in torchft: with load and save callables, and by wrapping optimizers."""

from __future__ import annotations

import gc
import itertools
import logging
import threading
from collections.abc import Container, Sequence
from weakref import WeakSet

import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.training.outcome import ManagerError
from torchft_plus.core.process.heap import instances_of
from torchft_plus.core.reduce.backward import current_task
from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.core.state.joiner.fetch import FetchReport
from torchft_plus.core.state.joiner.fsdp import reshard_all
from torchft_plus.core.state.model.probing import is_saved_directly
from torchft_plus.core.state.model.registry import attributes_of, register_for_script, register_source
from torchft_plus.scripting.watch.schedulers import register_schedulers
from torchft_plus.scripting.watch.state_callables import CallablesSource, LoadState, SaveState
from torchft_plus.scripting.watch.stock_titan import require_checkpointer
from torchft_plus.scripting.watch.tensor_inventory import Declarations
from torchft_plus.scripting.watch.training_loop import WrappedModel

logger = logging.getLogger(__name__)

_claimed_scalers: WeakSet[torch.amp.GradScaler] = WeakSet()


class ScriptState(StepObserver):
    """Collects the script's state, and registers it at the first step, when everything that it refers to exists.

    Args:
        manager: this rank's Manager.
        wrapped: the wrapped models, to which their wrappers add themselves.
    """

    stage = Stage.SCRIPT

    def __init__(self, manager: Manager, wrapped: Sequence[WrappedModel]) -> None:
        self._manager = manager
        self._wrapped = wrapped
        self.declared = Declarations()
        self._schedulers: list[LRScheduler] = []
        self.callables: dict[str, tuple[LoadState, SaveState]] = {}
        self.optimizers: dict[str, torch.optim.Optimizer] = {}
        self.originals: dict[torch.Tensor, torch.Tensor] = {}
        """The model's parameter for each copy that an optimizer steps in its place."""
        self._wrappers: list[torch.optim.Optimizer] = []
        self._models: list[tuple[nn.Module, list[str], bool]] = []
        self._names: set[str] = set()
        """Names that ``unused_name`` has returned."""
        self._registered_optimizers: set[str] = set()
        self._registered_callables: set[str] = set()

    def unused_name(self, name: str) -> str:
        """Reserve and return ``name``, with a number appended if it is taken."""
        taken = {*self._names, *self._manager.state.sources, *self.optimizers, *self.callables}
        name = _first_free(name, taken)
        self._names.add(name)
        return name

    def adopt_model(
        self, module: nn.Module, local_buffers: list[str], advanced_by_optimizer: bool = False
    ) -> None:
        """Add a wrapped model. It is registered unless the script registers some of its parameters itself."""
        self._models.append((module, local_buffers, advanced_by_optimizer))
        attributes_of(self._manager.state).modules.watch(module)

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
            raise ManagerError(
                "an optimizer was wrapped after the first step: wrap it before training starts"
            )
        self.optimizers[_first_free(name, {*self.optimizers, *self._names})] = optimizer
        self._wrappers += wrappers

    def adopt_scheduler(self, scheduler: LRScheduler) -> None:
        """Add a scheduler that the script has declared."""
        if self._manager.started and not (self._manager.windowed or self._manager.state.holds(scheduler)):
            logger.warning(
                "this %s was prepared after the first step, so a restarted group will not receive its state: create it "
                "before training starts",
                type(scheduler).__name__,
            )
        self._schedulers.append(scheduler)

    def parameters(self) -> list[torch.Tensor]:
        """Return the parameters of the wrapped optimizers."""
        groups = (group for optimizer in self.optimizers.values() for group in optimizer.param_groups)
        return [parameter for group in groups for parameter in group["params"]]

    def first_start(self) -> None:
        if not self.callables:
            require_checkpointer(self._manager)
        scales_loss = self.register_found()
        for model in self._wrapped:
            if scales_loss:
                model.leave_overflows_to_scaler()
            model.training_starts()

    def caught_up(self, report: FetchReport, replayed_steps: int) -> None:
        if self.callables and replayed_steps == 0:
            # The callables may load stale optimizer options (TorchTitan caches them at startup), so apply the current ones.
            values = report.plan.manifest.values
            self._manager.state.apply_values(
                {name: values[name] for name in self.optimizers if name in values}
            )

    def applies_updates(self) -> bool:
        return bool(self.optimizers)

    def register_found(self) -> bool:
        """Search for the process's scalers, and call ``register``. Return whether there is one."""
        scalers = [] if self._manager.windowed else enabled_scalers()
        self.register(scalers)
        return bool(scalers)

    def register(self, scalers: Sequence[torch.amp.GradScaler]) -> None:
        """Register the collected state, the schedulers, the scaler, and any optimizer parameters that are not registered yet.

        A second call registers only what has been added since. ``scalers`` is the result of ``enabled_scalers``.
        """
        state = self._manager.state
        if not self._manager.windowed:
            for name, optimizer in self.optimizers.items():
                if name not in self._registered_optimizers:
                    state.register_optimizer(name, optimizer)
                    self._registered_optimizers.add(name)
        for key, (load, save) in self.callables.items():
            if key not in self._registered_callables:
                self._registered_callables.add(key)
                self._register_callables(key, load, save)
        if self._manager.windowed:
            return
        self._register_models()
        self._register_scaler(scalers)
        register_schedulers(state, [*state.optimizers(), *self._wrappers], self._schedulers)
        named = [(f"{index}", parameter) for index, parameter in enumerate(self.parameters())]
        missing = set(state.missing(named))
        held = {name: parameter for name, parameter in named if name in missing}
        if held:
            state.register_tensors(self.unused_name("parameters"), lambda: held, advanced_by_optimizer=True)

    def _register_callables(self, key: str, load: LoadState, save: SaveState) -> None:
        state = self._manager.state
        source = CallablesSource(
            key,
            load,
            save,
            is_shared=not self._manager.windowed,
            local=self._local_buffers,
            wrapped=self.optimizers.values,
            modules=lambda: attributes_of(state).modules.roots,
            originals=self.originals,
        )
        register_source(state, source)

    def _register_models(self) -> None:
        state = self._manager.state
        models = self._models
        self._models = []
        for module, local_buffers, advanced in models:
            if any(hasattr(submodule, "reshard") for submodule in module.modules()):
                if current_task() != -1:
                    continue  # Within a backward, FSDP2 holds gathered parameters in place of the shards.
                reshard_all()  # FSDP2 also holds them after an evaluation.
            parameters = [
                (name, parameter)
                for name, parameter in module.named_parameters()
                if local_part(parameter).numel()
            ]
            if parameters and len(state.missing(parameters)) == len(parameters):
                name = self.unused_name("model")
                state.register_module(name, module, local_buffers, advanced_by_optimizer=advanced)

    def _register_scaler(self, scalers: Sequence[torch.amp.GradScaler]) -> None:
        """Register the process's ``GradScaler``, unless it may belong to an earlier Manager or another thread's."""
        state = self._manager.state
        registered = [scaler for scaler in scalers if is_saved_directly(state.sources.values(), scaler)]
        _claimed_scalers.update(registered)
        if threading.current_thread() is not threading.main_thread():
            return
        scalers = [scaler for scaler in scalers if scaler not in _claimed_scalers]
        _claimed_scalers.update(scalers)
        if len(scalers) == 1 and not registered:
            register_for_script(state, self.unused_name("GradScaler"), scalers[0])
        elif unregistered := [scaler for scaler in scalers if not state.holds(scaler)]:
            logger.warning(
                "%d of this process's several GradScalers are not registered, so a restarted group would use a wrong loss "
                "scale and exit: pass each scaler to torchft_plus.prepare(manager, ...)",
                len(unregistered),
            )

    def _local_buffers(self) -> list[torch.Tensor]:
        """Return the buffers of models wrapped with ``buffers="local"``. A callable cannot declare them as local itself."""
        return [
            buffer
            for part in self._manager.attached
            if not part.reduced_buffers()
            for buffer in part.kept_buffers()
        ]


def enabled_scalers() -> list[torch.amp.GradScaler]:
    """Return the enabled ``GradScaler`` objects that this process still uses."""
    if not any(map(_is_enabled, instances_of(torch.amp.GradScaler))):
        return []
    gc.collect()
    return list(filter(_is_enabled, instances_of(torch.amp.GradScaler)))


def _is_enabled(scaler: torch.amp.GradScaler) -> bool:
    try:
        return scaler.is_enabled()
    except AttributeError:  # The heap also holds objects that another thread is building or destroying.
        return False


def _first_free(name: str, taken: Container[str]) -> str:
    names = itertools.chain([name], (f"{name}_{number}" for number in itertools.count(1)))
    return next(candidate for candidate in names if candidate not in taken)
