"""Gives every ``transformers.Trainer`` a class that lists ``FaultTolerantMixin`` first."""

from __future__ import annotations

import functools
import sys
import types
from typing import Any

from torchft_plus.autopatch.training_process import announce, claim_rank


def patch(module: Any) -> None:
    """Patch ``transformers.trainer``. The classes stay as they are, since libraries inspect and patch them too."""

    @functools.wraps(module.Trainer.__init__)  # inspect.signature of a class reads __new__.
    def new(cls: type, *_: Any, **__: Any) -> object:
        return object.__new__(_fault_tolerant(cls))

    module.Trainer.__new__ = staticmethod(new)


@functools.cache
def _fault_tolerant(cls: type) -> type:
    claim_rank()
    # These import transformers.trainer, which is still being imported when this module is.
    from torchft_plus.integrations.transformers import FaultTolerantMixin

    first: type = FaultTolerantMixin
    if issubclass(cls, first):
        return cls
    grpo = getattr(sys.modules.get("trl.trainer.grpo_trainer"), "GRPOTrainer", None)
    if grpo is not None and issubclass(cls, grpo):
        from torchft_plus.rl.trl import GRPOTrainer

        first = GRPOTrainer
    announce(f"{cls.__module__}.{cls.__qualname__} is made fault tolerant")
    # Trainer writes the class's name into model cards, and subclasses look their own up.
    names = {"__module__": cls.__module__, "__qualname__": cls.__qualname__, "__doc__": cls.__doc__}
    return types.new_class(cls.__name__, (first, cls), exec_body=lambda namespace: namespace.update(names))
