"""Automatic registration of the learning-rate schedulers of registered optimizers.

Schedulers are found by scanning all objects of the interpreter once, before the first step, which takes a fraction
of a second. It therefore does not matter when a scheduler was created, from which optimizer object or by which
factory, nor whether its class calls ``LRScheduler.__init__`` (torch's own ``SequentialLR``, ``ChainedScheduler``
and ``ReduceLROnPlateau`` do not). A hook on that method would have to patch a torch class, and would miss
schedulers created before it was installed.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchft_plus.core.process.heap import instances_of
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.probing import is_saved_directly
from torchft_plus.core.state.model.registry import StateRegistry, register_for_script
from torchft_plus.scripting.watch.scheduler_state import (
    children_of,
    refuse_aliased_rate,
    refuse_what_is_not_plain,
)


def schedulers_of(optimizers: Collection[Optimizer]) -> list[LRScheduler]:
    """Return the schedulers of ``optimizers``, without those that are part of another scheduler.

    A scheduler counts if it writes to one of their parameter groups, so any library's optimizer wrapper may be in between.
    They are ordered by optimizer, then by class and settings, which is the same in every process of a script.

    Args:
        optimizers: registered ones and their wrappers.
    """
    places: dict[int, int] = {}
    for index, optimizer in enumerate(optimizers):
        for holder in _with_groups(optimizer):
            places.setdefault(id(holder), index)

    def place(scheduler: LRScheduler) -> int:
        held = _with_groups(vars(scheduler).get("optimizer"))
        return min((places[id(holder)] for holder in held if id(holder) in places), default=-1)

    found = [candidate for candidate in instances_of(LRScheduler) if place(candidate) >= 0]
    owned = {id(child) for parent in found for child in children_of(parent)}
    own = [candidate for candidate in found if id(candidate) not in owned]
    return sorted(own, key=lambda candidate: (place(candidate), *_identity(candidate)))


def _with_groups(optimizer: object) -> list[object]:
    return [optimizer, *getattr(optimizer, "param_groups", ())]


def _identity(scheduler: LRScheduler) -> tuple[str, str, str]:
    """Return a key that distinguishes an optimizer's schedulers by class, settings and the code of their functions."""
    plain = (int, float, str, list, tuple)
    settings = {key: repr(value) for key, value in vars(scheduler).items() if isinstance(value, plain)}
    codes = [getattr(function, "__code__", None) for function in vars(scheduler).get("lr_lambdas", ())]
    parts = [(code.co_firstlineno, code.co_code, code.co_consts) for code in codes if code is not None]
    return (
        type(scheduler).__qualname__,
        repr(sorted((key, text) for key, text in settings.items() if " at 0x" not in text)),
        re.sub(r" at 0x[0-9a-f]+", "", repr(parts)),
    )


def register_schedulers(
    registry: StateRegistry, optimizers: Collection[Optimizer], declared: Sequence[LRScheduler] = ()
) -> None:
    """Register the schedulers of ``optimizers``, unless their own ``state_dict`` is registered already.

    Args:
        registry: The registry to add them to.
        optimizers: The registered optimizers and their wrappers.
        declared: Schedulers to register in any case. Stored names do not depend on whether a scheduler was declared.

    Raises:
        StateError: A scheduler holds something that is not a plain value, or a joiner could not continue it.
    """
    found = schedulers_of(optimizers)
    known = {id(candidate) for candidate in found} | {
        id(child) for parent in (*found, *declared) for child in children_of(parent)
    }
    missed = {id(candidate): candidate for candidate in declared if id(candidate) not in known}
    for index, scheduler in enumerate([*found, *missed.values()]):
        refuse_aliased_rate(scheduler)
        if is_saved_directly(registry.sources.values(), scheduler):
            continue
        try:
            refuse_what_is_not_plain(scheduler)
        except StateError:
            if not registry.holds(scheduler):  # Otherwise the script has followed the message's advice.
                raise
        else:
            name = f"scheduler_{index}"
            register_for_script(registry, f"{name} state" if name in registry.sources else name, scheduler)
