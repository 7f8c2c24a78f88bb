"""The optimizer wrapper: steps only when the quorum has committed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import torch

from torchft_plus.manager.training.outcome import ManagerError
from torchft_plus.reduce.backward import current_task, untraced
from torchft_plus.torchft_api.manager import Manager
from torchft_plus.torchft_api.step_notes import IN_BACKWARD, UnsupportedLoopError

Hook = Callable[..., Any]


class Optimizer(torch.optim.Optimizer):
    """Wraps an optimizer: ``zero_grad`` asks for a step, ``step`` finishes it and applies it if it was committed.

    A step that was not committed leaves parameters and optimizer state as they are. While this group is catching up, the step is
    recorded, to be replayed when the state has arrived. Several of them follow one vote, each once. For whoever holds it
    (schedulers, scalers, frameworks) it is the optimizer that it wraps: groups, state, options and hooks are that one's.

    Args:
        manager: the group's Manager.
        optim: any ``torch.optim`` optimizer, or a container with a list of them in ``optimizers`` (TorchTitan's). With the
            first step it is registered at ``manager.state`` under ``name``, if steps are no windows (DiLoCo); and so
            are its parameters, where nothing else has them.
        name: of its state; of several optimizers each gets a number.

    Raises:
        ValueError: it computes the loss several times in a step (``LBFGS``), which is not possible after a vote.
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
                    "LBFGS computes the loss several times in one step, and no quorum can vote in between: use another "
                    "optimizer"
                )
        for index, part in enumerate(self._parts):
            manager.script_state.adopt_optimizer(
                name if parts is None else f"{name}_{index}", part, self, optim
            )

    # --- the step ------------------------------------------------------------------------------------------------------

    @untraced
    def zero_grad(self, set_to_none: bool = True) -> None:
        """Ask for a step, and clear gradients."""
        self.manager.training_loop.zero_grad_begins(self)
        self.optim.zero_grad(set_to_none)

    @untraced
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Finish the step; apply it if it was committed: ``committed`` tells.

        Args:
            closure: computes the loss, with its backward; called once, before the vote.

        Returns:
            What ``closure`` returned, as torch's; None without one.

        Raises:
            ManagerError: it is called a second time for one vote or within a backward, or steps a parameter whose gradient
                was not averaged.
        """
        if current_task() != -1 and self.manager.in_step and self.manager.attached:
            raise UnsupportedLoopError(f"optimizer.step() is called {IN_BACKWARD}")
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        parameters = [one for part in self._parts for group in part.param_groups for one in group["params"]]
        self.manager.average_unreduced(parameters)
        applied = self.manager.training_loop.follow_vote(self, self.manager.should_commit)
        if applied is None and any(parameter.grad is not None for parameter in parameters):
            raise ManagerError(
                "step() is called a second time for the gradients of one step: they were averaged and voted on once; "
                "compute new ones first"
            )
        if applied:
            self.manager.training_loop.refuse_unreduced(self._parts)
            container = None if self._parts == [self.optim] else self.optim
            self.manager.record_or_step(self._parts, self.optim.step, container)
        return loss

    @property
    def committed(self) -> bool | None:
        """As ``Manager.committed``: was the last finished step committed, so that ``step`` applies it?"""
        return self.manager.committed

    # --- the inner optimizer's -----------------------------------------------------------------------------------------

    def __getattr__(self, name: str) -> Any:
        """Whatever else there is, is the inner optimizer's."""
        if name in ("optim", "manager", "_parts"):  # not yet, or not any more: no recursion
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
        """As the inner optimizer's; also in mid-run, on every group in the same step."""
        self.optim.add_param_group(param_group)

    def state_dict(self) -> dict[str, Any]:
        """The inner optimizer's."""
        return self.optim.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """The inner optimizer's."""
        self.optim.load_state_dict(state_dict)

    def register_step_pre_hook(self, hook: Hook) -> Any:
        """Of each inner optimizer; called with that one, also when a recorded step is replayed."""
        return _Handles([part.register_step_pre_hook(hook) for part in self._parts])

    def register_step_post_hook(self, hook: Hook) -> Any:
        """Of each inner optimizer; called with that one, also when a recorded step is replayed."""
        return _Handles([part.register_step_post_hook(hook) for part in self._parts])

    def register_state_dict_pre_hook(self, hook: Hook, prepend: bool = False) -> Any:
        """The inner optimizer's."""
        return self.optim.register_state_dict_pre_hook(hook, prepend)

    def register_state_dict_post_hook(self, hook: Hook, prepend: bool = False) -> Any:
        """The inner optimizer's."""
        return self.optim.register_state_dict_post_hook(hook, prepend)

    def register_load_state_dict_pre_hook(self, hook: Hook, prepend: bool = False) -> Any:
        """The inner optimizer's."""
        return self.optim.register_load_state_dict_pre_hook(hook, prepend)

    def register_load_state_dict_post_hook(self, hook: Hook, prepend: bool = False) -> Any:
        """The inner optimizer's."""
        return self.optim.register_load_state_dict_post_hook(hook, prepend)

    def __repr__(self) -> str:
        return f"torchft_plus.Optimizer around {self.optim!r}"

    def __deepcopy__(self, memo: dict[int, Any]) -> NoReturn:
        """Raises: TypeError: always; it says what to copy."""
        raise TypeError(f"an Optimizer that holds a Manager cannot be copied: {_INSTEAD}")

    def __reduce_ex__(self, protocol: Any) -> NoReturn:
        """Raises: TypeError: always; it says what to save."""
        raise TypeError(f"an Optimizer that holds a Manager cannot be pickled: {_INSTEAD}")


OptimizerWrapper = Optimizer
_INSTEAD = "take .optim, or its state_dict()"


class _Handles:
    """Hooks of several optimizers, removed together."""

    def __init__(self, handles: Sequence[Any]) -> None:
        self._handles = list(handles)

    def remove(self) -> None:
        """Remove them."""
        for handle in self._handles:
            handle.remove()

    def __enter__(self) -> _Handles:
        return self

    def __exit__(self, *_: object) -> None:
        self.remove()
