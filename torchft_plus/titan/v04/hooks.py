"""Lets torchtitan 0.4 add its optimizer hooks in a replica group, and refuses those that would make groups diverge."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

from torchft_plus.core.config import ConfigError
from torchft_plus.core.process.patching import replaced
from torchft_plus.titan.config import TitanConfig

SAFE_HOOKS = (
    "_register_bfloat16_moment_hooks",
    "register_aux_loss_zero_hook",
    "register_moe_load_balancing_hook",
    "register_moe_quantile_balancing_hook",
    "register_qk_clip_hook",
)
"""The functions whose hooks change the shared state only by inputs that all groups have in common. See ``BatchStatistics``."""


def with_loss_mesh(dims: Any) -> AbstractContextManager[None]:
    """Return a context in which the ``ParallelismContext`` has a loss mesh even if that consists of one rank.

    QK clipping asks for that mesh. The stock job has one, but its data-parallel ranks may all be in different groups.
    """
    get_mesh = dims.get_mesh

    def get_mesh_of_group(axes: str | list[str]) -> Any:
        return dims.get_optional_mesh(axes, include_singleton_axes=True) if axes == "loss" else get_mesh(axes)

    return replaced(dims, get_mesh=get_mesh_of_group)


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
