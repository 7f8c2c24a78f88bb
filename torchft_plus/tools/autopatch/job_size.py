"""Shows the size of the whole job to the tools whose defaults derive the batch or the number of steps from it.

They read ``WORLD_SIZE``, which covers one group, and not a framework's size. Each tool keeps its own formula.
"""

from __future__ import annotations

import functools
from typing import Any

from torchft_plus.scripting.watch.stock_size import stock_groups


def patch(module: Any) -> None:
    """Patch a module of ms-swift or of axolotl.

    If this version lacks the function or the module, ``hf_trainer`` refuses to train. The tool's other commands still work.
    """
    name, wrap = _FUNCTIONS[module.__name__]
    if hasattr(module, name):
        setattr(module, name, functools.wraps(getattr(module, name))(wrap(getattr(module, name))))


def _for_default_accumulation(stock: Any) -> Any:
    def get_dist_setting() -> tuple[int, ...]:
        rank, local_rank, world_size, *rest = stock()
        return (rank, local_rank, world_size * (stock_groups() or 1), *rest)

    return get_dist_setting


def _for_total_steps(stock: Any) -> Any:
    def calculate_total_num_steps(cfg: Any, *args: Any, **kwargs: Any) -> Any:
        of_group = cfg.batch_size
        cfg.batch_size = of_group * (stock_groups() or 1)
        try:
            return stock(cfg, *args, **kwargs)
        finally:
            cfg.batch_size = of_group

    return calculate_total_num_steps


_FUNCTIONS = {
    "swift.trainers.arguments": ("get_dist_setting", _for_default_accumulation),
    "axolotl.utils.trainer": ("calculate_total_num_steps", _for_total_steps),
}
