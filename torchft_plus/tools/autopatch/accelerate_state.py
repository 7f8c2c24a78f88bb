"""Makes Accelerate's state describe the job. ``Accelerator`` and ``TrainingArguments`` read their sizes from it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torchft_plus.integrations.common.public_sizes import SIZES
from torchft_plus.tools.autopatch import going_first


def patch(module: Any) -> None:
    """Patch ``accelerate.state``. The group's numbers stay in the dictionaries that its instances share."""

    def num_processes(state: object) -> int:
        return SIZES.size(_stored(state, "num_processes"))

    def process_index(state: object) -> int:
        return SIZES.rank(_stored(state, "process_index"))

    going_first.patch(module)
    SIZES.is_enabled = True
    for owner in (module.PartialState, module.AcceleratorState):
        owner.num_processes = _writable(num_processes)
        owner.process_index = _writable(process_index)


def _stored(state: object, name: str) -> int:
    if name not in state.__dict__:
        raise AttributeError(name)
    return state.__dict__[name]


def _writable(read: Callable[[object], int]) -> property:
    return property(read, lambda state, value: vars(state).update({read.__name__: value}))
