"""The optimizer wrapper, which applies only the steps that the quorum has committed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import torch

from torchft_plus.core.manager.training.outcome import ManagerError, UnsupportedLoopError
from torchft_plus.core.reduce.backward import current_task, untraced
from torchft_plus.scripting.checkpoints.created_state import is_creating_state
from torchft_plus.scripting.torchft_api.manager import Manager
from torchft_plus.scripting.watch.loop_checks import IN_BACKWARD

Hook = Callable[..., Any]


class Optimizer(torch.optim.Optimizer):
    """Wrap an optimizer so that it applies only committed steps.

    ``zero_grad`` requests a step, and ``step`` finishes it. A step that was not committed leaves parameters and
    optimizer state unchanged. While this group is catching up, steps are recorded, and replayed once the state has
    arrived. Several wrapped optimizers share one vote, and each steps once per vote. Schedulers, scalers and frameworks
    can use the wrapper in place of the inner optimizer: it forwards parameter groups, state, options and hooks.

    Example::

        optimizer = Optimizer(manager, torch.optim.AdamW(model.parameters()))
        optimizer.zero_grad()
        model(batch).sum().backward()
        optimizer.step()
        if optimizer.committed:
            scheduler.step()

    Args:
        manager: this rank's Manager.
        optim: any ``torch.optim`` optimizer, or a container that lists several in ``optimizers``, as TorchTitan's does.
            At the first step it is registered with ``manager.state``, along with any of its parameters that are not
            registered yet. This does not happen if steps are windows (DiLoCo).
        name: name under which the state is registered. With several optimizers, a number is appended.

    Raises:
        ValueError: the optimizer is ``LBFGS``, which evaluates the loss several times per step. That is impossible
            after a vote.
    """

    _step_supports_amp_scaling = False  # a scaler unscales gradients itself, before the step

    def __init__(self, manager: Manager, optim: torch.optim.Optimizer, name: str = "optimizer") -> None:
        # No super().__init__: state and groups are the inner optimizer's.
        self.manager = manager
        self.optim = optim
        parts = getattr(optim, "optimizers", None)
        self._parts: list[torch.optim.Optimizer] = [optim] if parts is None else list(parts)
        for part in self._parts:
            if isinstance(part, torch.optim.LBFGS):
                raise ValueError(
                    "LBFGS computes the loss several times in one step, but gradients are averaged only once per step: use another "
                    "optimizer"
                )
        for index, part in enumerate(self._parts):
            manager.script_state.adopt_optimizer(
                name if parts is None else f"{name}_{index}", part, self, optim
            )

    # --- the step ------------------------------------------------------------------------------------------------------

    @untraced
    def zero_grad(self, set_to_none: bool = True) -> None:
        """Request a step, and clear the gradients. Within a step of ``loader.steps()``, which does both, do nothing."""
        if is_creating_state():
            self.optim.zero_grad(set_to_none)
            return
        if self.manager.in_step and self.manager.training_loop.has_accumulations:
            return
        self.manager.training_loop.zero_grad_begins(self.optim)
        self.optim.zero_grad(set_to_none)

    @untraced
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Finish the step, and apply it if it was committed (see ``committed``).

        Args:
            closure: computes the loss and runs the backward. It is called once, before the vote.

        Returns:
            The result of ``closure``, or None without a closure.

        Raises:
            ManagerError: ``step`` was called twice for one vote or within a backward, or a parameter's gradient was not
                averaged.
        """
        if is_creating_state():  # As in torch's get_state_dict. No vote belongs to that step.
            return self.optim.step()
        if current_task() != -1 and self.manager.in_step and self.manager.attached:
            raise UnsupportedLoopError(f"optimizer.step() is called {IN_BACKWARD}")
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        parameters = [
            tensor for part in self._parts for group in part.param_groups for tensor in group["params"]
        ]
        self.manager.average_unreduced(parameters)
        applied = self.manager.training_loop.follow_vote(self.optim, self.manager.should_commit)
        if applied is None and any(parameter.grad is not None for parameter in parameters):
            raise ManagerError(
                "step() is called a second time for the gradients of one step: "
                "run a new forward and backward before each optimizer.step()"
            )
        if applied:
            self.manager.training_loop.refuse_unreduced(self._parts)
            container = None if self._parts == [self.optim] else self.optim
            self.manager.record_or_step(self._parts, self.optim.step, container)
        return loss

    @property
    def committed(self) -> bool | None:
        """Whether the last finished step was committed, so that ``step`` applies it. Same as ``Manager.committed``."""
        return self.manager.committed

    # --- forwarded to the inner optimizer ----------------------------------------------------------------------------

    def __getattr__(self, name: str) -> Any:
        """Forward all other attributes to the inner optimizer."""
        if name in ("optim", "manager", "_parts"):  # avoid infinite recursion while these are unset
            raise AttributeError(name)
        return getattr(self.optim, name)

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The inner optimizer's groups."""
        return self.optim.param_groups

    @param_groups.setter
    def param_groups(self, groups: list[dict[str, Any]]) -> None:  # type: ignore[override]
        self.optim.param_groups = groups

    @property
    def state(self) -> Any:
        """The inner optimizer's state."""
        return self.optim.state

    @state.setter
    def state(self, state: Any) -> None:  # type: ignore[override]
        self.optim.state = state

    @property
    def defaults(self) -> dict[str, Any]:
        """The inner optimizer's defaults."""
        return self.optim.defaults

    @defaults.setter
    def defaults(self, defaults: dict[str, Any]) -> None:
        self.optim.defaults = defaults

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a parameter group to the inner optimizer. During training, every replica group must do so in the same step."""
        self.optim.add_param_group(param_group)

    def state_dict(self) -> dict[str, Any]:
        """Return the inner optimizer's state dict."""
        return self.optim.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load ``state_dict`` into the inner optimizer."""
        self.optim.load_state_dict(state_dict)

    def register_step_pre_hook(self, hook: Hook) -> Any:
        """Register ``hook`` on each inner optimizer. It receives that optimizer, and also runs for replayed steps."""
        return _Handles([part.register_step_pre_hook(hook) for part in self._parts])

    def register_step_post_hook(self, hook: Hook) -> Any:
        """Register ``hook`` on each inner optimizer. It receives that optimizer, and also runs for replayed steps."""
        return _Handles([part.register_step_post_hook(hook) for part in self._parts])

    def register_state_dict_pre_hook(self, hook: Hook, prepend: bool = False) -> Any:
        """Register ``hook`` on the inner optimizer."""
        return self.optim.register_state_dict_pre_hook(hook, prepend)

    def register_state_dict_post_hook(self, hook: Hook, prepend: bool = False) -> Any:
        """Register ``hook`` on the inner optimizer."""
        return self.optim.register_state_dict_post_hook(hook, prepend)

    def register_load_state_dict_pre_hook(self, hook: Hook, prepend: bool = False) -> Any:
        """Register ``hook`` on the inner optimizer."""
        return self.optim.register_load_state_dict_pre_hook(hook, prepend)

    def register_load_state_dict_post_hook(self, hook: Hook, prepend: bool = False) -> Any:
        """Register ``hook`` on the inner optimizer."""
        return self.optim.register_load_state_dict_post_hook(hook, prepend)

    def __repr__(self) -> str:
        return f"torchft_plus.Optimizer around {self.optim!r}"

    def __deepcopy__(self, memo: dict[int, Any]) -> NoReturn:
        """Raise TypeError: copy the inner optimizer instead."""
        raise TypeError(f"an Optimizer that holds a Manager cannot be copied: {_INSTEAD}")

    def __reduce_ex__(self, protocol: Any) -> NoReturn:
        """Raise TypeError: save the inner optimizer instead."""
        raise TypeError(f"an Optimizer that holds a Manager cannot be pickled: {_INSTEAD}")


OptimizerWrapper = Optimizer
_INSTEAD = "use the inner optimizer (.optim), or its state_dict()"


class _Handles:
    """Hooks of several optimizers, removed together."""

    def __init__(self, handles: Sequence[Any]) -> None:
        self._handles = list(handles)

    def remove(self) -> None:
        """Remove all the hooks."""
        for handle in self._handles:
            handle.remove()

    def __enter__(self) -> _Handles:
        return self

    def __exit__(self, *_: object) -> None:
        self.remove()
