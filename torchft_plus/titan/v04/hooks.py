"""Refuses the optimizer hooks of torchtitan 0.4 that would make replica groups diverge."""

from __future__ import annotations

from typing import Any

from torchft_plus.core.config import ConfigError
from torchft_plus.titan.config import TitanConfig

SAFE_HOOKS = (
    "_register_bfloat16_moment_hooks",
    "register_aux_loss_zero_hook",
    "register_moe_load_balancing_hook",
    "register_moe_quantile_balancing_hook",
    "register_qk_clip_hook",
)
"""The functions whose hooks change the shared state only by inputs that all groups have in common. See ``BatchStatistics``."""


def refuse_unknown_hooks(plugin: TitanConfig, container: Any) -> None:
    """Raise ConfigError if torchtitan has added a hook to the optimizers that is not in ``SAFE_HOOKS``.

    A user's own hooks are accepted. They are replayed like the optimizer's step.
    """
    if plugin.group_size == 1 or plugin.fault_tolerance.windows.semi_sync_method is not None:
        return
    for optimizer in (container, *container):
        for hook in (
            *optimizer._optimizer_step_pre_hooks.values(),
            *optimizer._optimizer_step_post_hooks.values(),
        ):
            hook = getattr(hook, "func", hook)
            module = getattr(hook, "__module__", "")
            name = getattr(hook, "__qualname__", type(hook).__name__)
            if module.startswith("torchtitan.") and name.partition(".")[0] not in SAFE_HOOKS:
                raise ConfigError(
                    f"torchtitan added the optimizer hook {module}.{name.partition('.<')[0]}, which is not known to keep"
                    " the groups equal: turn off the feature that adds it, or set fault_tolerance.semi_sync_method ="
                    ' "diloco", with which groups may differ between syncs.'
                )
