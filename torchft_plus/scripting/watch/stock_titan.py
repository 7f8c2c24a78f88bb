"""Keeps a restarted group of TorchTitan's own ``experiments.torchft`` trainer from counting its steps from 1 again."""

from __future__ import annotations

import sys
from typing import Any

from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.training.outcome import UnsupportedLoopError
from torchft_plus.core.process.heap import instances_of

_MODULE = "torchtitan.experiments.torchft.trainer"


def require_checkpointer(manager: Manager) -> None:
    """Call if no state is registered. Raise if that trainer uses ``manager``, since only its checkpointer registers any."""
    if _trainer_of(manager) is not None:
        raise UnsupportedLoopError(
            "TorchTitan's torchft trainer transfers its step, schedule and data position only if checkpoints are on, so a "
            "restarted group would start again at step 1. Pass --checkpoint.enable (torchtitan 0.3), set "
            "checkpointer=TorchFTCheckpointManager.Config() (0.4), or use the plugin (docs/torchtitan.md)"
        )


def keep_loaded_step(manager: Manager) -> None:
    """Stop torchtitan 0.4 from overwriting a step count that DiLoCo loads within the optimizer's step."""
    engine = _trainer_of(manager)
    if not hasattr(engine, "optim_step") or "optim_step" in vars(engine):
        return
    optim_step, load_state_dict, loaded = engine.optim_step, engine.load_state_dict, list[int]()

    def load(state: dict[str, Any]) -> None:
        load_state_dict(state)
        loaded.append(engine.num_completed_steps)

    def step() -> Any:
        loaded.clear()
        result = optim_step()
        if loaded:  # The donor saved the count within its own step, before incrementing it.
            engine.num_completed_steps = loaded[-1] + 1
        return result

    engine.optim_step = step
    engine.load_state_dict = load


def _trainer_of(manager: Manager) -> Any:
    """Return the trainer (torchtitan 0.3) or its engine (0.4) that uses ``manager``, or None."""
    if (module := sys.modules.get(_MODULE)) is None:
        return None
    kind: Any = getattr(module, "FaultTolerantTrainingEngine", None) or module.FaultTolerantTrainer
    found: list[Any] = instances_of(kind)
    return next(
        (
            trainer
            for trainer in found
            if getattr(getattr(trainer, "ft_manager", None), "_manager", None) is manager
        ),
        None,
    )
