"""Gives every ``transformers.Trainer`` a class that lists ``FaultTolerantMixin`` first."""

from __future__ import annotations

import functools
import sys
import types
from contextlib import AbstractContextManager
from typing import Any, cast

from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.manager.job import single_use
from torchft_plus.core.process.training_process import announce, claim_rank, refuse_command
from torchft_plus.integrations.common.public_sizes import SIZES
from torchft_plus.scripting.watch.stock_size import stock_groups

_Base: Any = object


def patch(module: Any) -> None:
    """Patch ``transformers.trainer``. The classes stay as they are, since libraries inspect and patch them too."""

    @functools.wraps(module.Trainer.__init__)  # inspect.signature of a class reads __new__.
    def new(cls: type, *_: Any, **__: Any) -> object:
        is_ours = any(base.__module__.startswith("torchft_plus.") for base in cls.__mro__)
        if single_use.has_trained() and not is_ours:
            return object.__new__(_with_first(cast("Any", _AfterTraining), cls))
        return object.__new__(cls if issubclass(cls, _AfterTraining) else _fault_tolerant(cls))

    module.Trainer.__new__ = staticmethod(new)


class _AfterTraining(_Base):
    """A stock trainer that is created once training has begun. It may evaluate and predict, and saves in one group."""

    def train(self, *args: Any, **kwargs: Any) -> None:
        refuse_command(single_use.SECOND_TRAINING)

    def evaluate(self, *args: Any, **kwargs: Any) -> Any:
        with self._evaluating():
            return super().evaluate(*args, **kwargs)

    def predict(self, *args: Any, **kwargs: Any) -> Any:
        with self._evaluating():
            return super().predict(*args, **kwargs)

    def _evaluating(self) -> AbstractContextManager[None]:
        # This imports transformers.trainer, which is being patched when this module is loaded.
        from torchft_plus.integrations.hf.evaluation_loss import evaluating

        return evaluating(self, SIZES.groups)

    def is_world_process_zero(self) -> bool:
        return super().is_world_process_zero() and single_use.is_writer_group()

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        if single_use.is_writer_group():
            super().save_model(*args, **kwargs)


@functools.cache
def _fault_tolerant(cls: type) -> type:
    claim_rank()
    if stock_groups() > 1:
        require(Feature.TOOLS)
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
    return _with_first(first, cls)


@functools.cache
def _with_first(first: type, cls: type) -> type:
    # Trainer writes the class's name into model cards, and subclasses look their own up.
    names = {"__module__": cls.__module__, "__qualname__": cls.__qualname__, "__doc__": cls.__doc__}
    return types.new_class(cls.__name__, (first, cls), exec_body=lambda namespace: namespace.update(names))
