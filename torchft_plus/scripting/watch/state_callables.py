"""Calls a script's state callables, so that torch's ``get_state_dict`` and ``set_state_dict`` in them change no update.

Both step an optimizer that has no state, unless it has gradients. Adam counts that step, and step hooks run. ``set_state_dict``
also refuses a state dict that lacks a parameter's state. So the missing state is created for each call, without hooks. It is
removed again after a save, and a joiner removes the same entries after a load.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from torchft_plus.core.process.after_import import AfterImport
from torchft_plus.core.process.patching import replaced
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.side_effects import (
    POST_HOOKS,
    PRE_HOOKS,
    Reading,
    no_hooks,
    no_new_state,
    without_state,
)
from torchft_plus.core.state.model.sources import Captured, StateDictSource
from torchft_plus.core.state.model.values import DecodeTensor, Json
from torchft_plus.scripting.checkpoints.created_state import create_state
from torchft_plus.scripting.checkpoints.files import MISSING_STATE

LoadState = Callable[[Any], None]
SaveState = Callable[[], Any]
_TORCH_MODULE = "torch.distributed.checkpoint.state_dict"
_patching = threading.Lock()


class CallablesSource(StateDictSource):
    """One pair of callables. Creating it calls ``save`` once, to find the optimizers that the script passes to torch.

    While some of their parameters have no state, the tree also lists those, by index. Checkpoints store that tree.

    Args:
        name: prefix of the tensor names.
        load, save: the script's functions.
        is_shared: False between two syncs of DiLoCo, when the model and the inner optimizers are each group's own.
        local: see ``StateRegistry.register_state_dict``.
        wrapped: returns the optimizers that the script has wrapped.
        modules: returns the modules whose buffers the functions may reach.
        originals: the model's parameter for each copy that an optimizer steps in its place, as DiLoCo's outer one does.
    """

    def __init__(
        self,
        name: str,
        load: LoadState,
        save: SaveState,
        *,
        is_shared: bool,
        local: Callable[[], Iterable[torch.Tensor]],
        wrapped: Callable[[], Iterable[Optimizer]],
        modules: Callable[[], Iterable[nn.Module]],
        originals: Mapping[torch.Tensor, torch.Tensor],
    ) -> None:
        super().__init__(
            name, self._call_save, load, changes_in_forward=not is_shared, shared=is_shared, local=local
        )
        self.callables = (save, load)
        self._save_of_script = save
        self._wrapped = wrapped
        self._reading = Reading(modules)
        self._originals = originals
        self._optimizers: list[Optimizer] = []
        """The optimizers that ``save`` passes to torch, in that order."""
        self._stateless: list[Optimizer] = []
        """Those of them in which a step has created no state, as in SGD without momentum."""
        self._find_optimizers()
        # The training thread must not find an optimizer with exchanged parameters.
        self.is_read_by_fetch = not any(map(self._steps_copies, self._optimizers))

    def read(self) -> Captured:
        captured = super().read()
        missing = [_indices_without_state(optimizer) for optimizer in self._optimizers]
        if any(missing):
            captured.tree = {MISSING_STATE: missing, "state": captured.tree}
        return captured

    def apply_tree(self, tree: Json, tensor: DecodeTensor) -> None:
        missing: list[list[int]] = []
        if isinstance(tree, dict) and MISSING_STATE in tree:
            missing = tree[MISSING_STATE]
            tree = tree.get("state")
        with ExitStack() as stack:
            if self._optimizers:
                stack.enter_context(no_hooks([*self._wrapped(), *self._optimizers], POST_HOOKS))
            for optimizer in self._optimizers:
                stack.enter_context(self._on_originals(optimizer))
                self._complete_state(optimizer)
            super().apply_tree(tree, tensor)
        try:
            for optimizer, indices in zip(self._optimizers, missing, strict=False):
                parameters = _parameters(optimizer)
                for index in indices:
                    optimizer.state.pop(parameters[index], None)
        except (IndexError, TypeError) as error:
            raise StateError(f"the donor's {self.name!r} is for other optimizers than this rank's") from error

    def _call_save(self) -> object:
        """Return the script's state, and leave the optimizers and the modules' buffers as they were."""
        with ExitStack() as stack:
            stack.enter_context(no_new_state(self._wrapped()))
            for optimizer in self._optimizers:
                self._prepare_for_save(optimizer, stack)
            return self._reading(self._save_of_script)

    def _find_optimizers(self) -> None:
        thread = threading.current_thread()

        def patch() -> None:
            torch_module = sys.modules[_TORCH_MODULE]
            # torch calls this function for every optimizer, also for one that has state.
            if init_state := getattr(torch_module, "_init_optim_state", None):
                stack.enter_context(replaced(torch_module, _init_optim_state=partial(note, init_state)))

        def note(init_state: Callable[[Optimizer], None], optimizer: Optimizer) -> None:
            if threading.current_thread() is thread and optimizer not in self._optimizers:
                self._optimizers.append(optimizer)
                self._prepare_for_save(optimizer, stack)
            init_state(optimizer)

        with _patching, ExitStack() as stack:
            if _TORCH_MODULE in sys.modules:
                patch()
            else:  # The callable may import it. Other scripts are spared that slow import.
                finder = AfterImport(_TORCH_MODULE, patch)
                sys.meta_path.insert(0, finder)
                stack.callback(sys.meta_path.remove, finder)
            stack.enter_context(no_new_state(self._wrapped()))
            self._reading(self._save_of_script)

    def _prepare_for_save(self, optimizer: Optimizer, stack: ExitStack) -> None:
        """Give ``optimizer`` a complete state for the model's parameters, until ``stack`` is closed."""
        stack.enter_context(self._on_originals(optimizer))
        _restore_tuples(optimizer)
        stack.enter_context(no_new_state([optimizer]))
        self._complete_state(optimizer)

    def _complete_state(self, optimizer: Optimizer) -> None:
        missing = without_state(optimizer)
        if not missing or (optimizer in self._stateless and not any(optimizer.state.values())):
            return
        with no_hooks([*self._wrapped(), optimizer], PRE_HOOKS):
            create_state(optimizer, missing)
        if not any(optimizer.state.values()):
            self._stateless.append(optimizer)

    def _steps_copies(self, optimizer: Optimizer) -> bool:
        return any(parameter in self._originals for parameter in _parameters(optimizer))

    @contextmanager
    def _on_originals(self, optimizer: Optimizer) -> Generator[None]:
        """Give ``optimizer`` the model's parameters within the block, because torch looks up their names in the model."""
        if not self._steps_copies(optimizer):
            yield
            return
        _exchange(optimizer, self._originals)
        try:
            yield
        finally:
            _exchange(optimizer, {original: copy for copy, original in self._originals.items()})


def _indices_without_state(optimizer: Optimizer) -> list[int]:
    missing = set(without_state(optimizer))
    return [index for index, parameter in enumerate(_parameters(optimizer)) if parameter in missing]


def _restore_tuples(optimizer: Optimizer) -> None:
    """Loading a ``full_state_dict`` turns options such as ``betas`` into lists, which would differ from the other groups'."""
    for group in optimizer.param_groups:
        for key, default in optimizer.defaults.items():
            if isinstance(default, tuple) and isinstance(group.get(key), list):
                group[key] = tuple(group[key])


def _parameters(optimizer: Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _exchange(optimizer: Optimizer, new: Mapping[torch.Tensor, torch.Tensor]) -> None:
    """Replace the parameters of ``optimizer``. Each new one takes over the state of the old one."""
    for group in optimizer.param_groups:
        group["params"] = [new.get(parameter, parameter) for parameter in group["params"]]
    state = {new.get(parameter, parameter): entry for parameter, entry in optimizer.state.items()}
    optimizer.state.clear()
    optimizer.state.update(state)
