"""Makes torchtitan's engine treat a single micro-batch as one that is not the last of its step.

The engine gets all micro-batches of a stock step in one call. Only with the last does it all-reduce the gradients among
HSDP's replicas, and with ``fsdp_defer_gradient_reduction`` reduce them at all. A constant batch passes them one by one.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from typing import Any

from torchft_plus.core.process.patching import replaced

_SWITCHES_OF_DEFERRAL = ("set_is_last_backward", "set_reshard_after_backward", "set_requires_gradient_sync")


@contextmanager
def reduction_left_to_next(engine: Any, is_deferred: bool) -> Generator[None]:
    """Within the block, ``engine.forward_backward`` skips what it does only for a step's last micro-batch.

    ``is_deferred`` is the value of ``parallelism.fsdp_defer_gradient_reduction``.
    """
    dims = engine.parallelism_context
    with ExitStack() as stack:
        if dims.dp_replicate_enabled:
            for part in engine.model_parts:
                stack.enter_context(_switched_off(part, "set_requires_all_reduce"))
        if is_deferred and dims.pp_enabled:
            stack.enter_context(_without_finalizing(engine.pp_schedule))
        elif is_deferred:
            for name in _SWITCHES_OF_DEFERRAL:
                stack.enter_context(_switched_off(engine.model_parts[0], name))
        yield


@contextmanager
def _switched_off(module: Any, name: str) -> Generator[None]:
    switch = getattr(module, name)
    with replaced(module, **{name: lambda _, **named: switch(False, **named)}):
        yield


@contextmanager
def _without_finalizing(schedule: Any) -> Generator[None]:
    step = schedule.step

    def step_without_finalizing(*arguments: Any, **named: Any) -> Any:
        return step(*arguments, **named | {"finalize_gradients": False})

    with replaced(schedule, step=step_without_finalizing):
        yield
