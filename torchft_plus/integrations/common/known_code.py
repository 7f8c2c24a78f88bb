"""Decides whether only library code computes a batch. Optimizations that other code could notice depend on that."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any

from torch import nn

from torchft_plus.core.process.code_origin import is_library, is_library_code, origins
from torchft_plus.core.state.model.hooks import (
    global_hooks,
    hooks_of_module,
    hooks_of_tensor,
    tables_of_module,
    tables_of_tensor,
)

_LISTED_TRAINERS = frozenset(f"trl.trainer.{name}_trainer" for name in ("base", "sft", "dpo", "reward"))


def is_library_model(model: nn.Module) -> bool:
    """Return whether all classes, hooks and replaced methods of ``model`` come from libraries."""
    modules = list(model.modules())
    code = [*_methods(map(type, modules)), *global_hooks()]
    code += [hook for module in modules for hook in hooks_of_module(module)]
    code += [value for module in modules for value in vars(module).values() if callable(value)]
    code += [hook for parameter in model.parameters() for hook in hooks_of_tensor(parameter)]
    return all(map(is_library_code, code))


class HookCount:
    """Tells quickly whether a Trainer has got a hook, a method or a callback. A search for their origins takes long."""

    def __init__(self, trainer: Any) -> None:
        modules = list(trainer.model.modules())
        self._tables = [vars(trainer), trainer.callback_handler.callbacks, *map(vars, modules)]
        self._tables += [table for module in modules for table in tables_of_module(module)]
        self._parameters = list(trainer.model.parameters())
        self._count = -1

    def has_changed(self) -> bool:
        """Return whether the count differs from that of the last call. The first call returns True."""
        of_tensors = filter(None, chain.from_iterable(map(tables_of_tensor, self._parameters)))
        before = self._count
        self._count = sum(map(len, chain(self._tables, of_tensors)))
        return self._count != before


def split_rule(trainer: Any, requested: bool | None) -> Callable[[], bool]:
    """Return a function that tells whether the groups may split the accumulations of a Hugging Face Trainer.

    Call it before we replace methods of the trainer, which would hide the script's replacements.
    """
    if requested is not None:
        return lambda: requested
    was_known = _is_library_trainer(trainer)
    return lambda: was_known and _is_library_trainer(trainer) and is_library_model(trainer.model)


def _is_library_trainer(trainer: Any) -> bool:
    kind: type = trainer.__class__
    code = [*_methods([kind]), trainer.compute_loss_func, trainer.label_smoother]
    code += [value for name, value in vars(trainer).items() if callable(getattr(kind, name, None))]
    # No other hook of a callback runs between two batches of a step. The groups must reach the same decision, although
    # a script may give a logging callback to one of them only.
    code += [getattr(callback, "on_substep_end", None) for callback in trainer.callback_handler.callbacks]
    return all(is_library(module) or module in _LISTED_TRAINERS for one in code for module in origins(one))


def _methods(kinds: Iterable[type]) -> Iterator[object]:
    """Yield the methods and properties of these classes and their bases. A script may have patched a library's class."""
    for base in {base for kind in set(kinds) for base in kind.__mro__}:
        for value in vars(base).values():
            if callable(value) or hasattr(value, "__get__"):
                yield value
