"""Gives Trainer's loss the scale that it has under DDP, without knowing the tokens of the other groups.

Under DDP, every rank gets the job's number of tokens as ``num_items_in_batch``, and Trainer multiplies the loss by the world
size. Here a group knows only its own ``n`` tokens. It passes ``n * groups``, and weights its gradient by ``n``, which gives the
same sum. But the weight is wrong for a loss that ignores the number, and the multiplication covers only the group's ranks.
Neither shows in a signature, so the first batch is observed.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any, ClassVar, NamedTuple

import torch

from torchft_plus.core.data.copies.identity import overrides_in_place
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.reduce.backward import untraced
from torchft_plus.integrations.common.public_sizes import SIZES
from torchft_plus.integrations.hf.world_size_factor import WorldSizeFactor

_MOVES = {"to", "cpu", "cuda", "clone", "detach", "contiguous", "__deepcopy__"}
_CONVERSIONS = {"item", "tolist", "numpy", "__array__", "__int__", "__float__", "__index__", "__bool__"}


class _Watched(torch.Tensor):
    """A tensor that notes whether anything is computed from its value."""

    was_used: ClassVar[bool] = False

    @classmethod
    def of(cls, tensor: torch.Tensor) -> _Watched:
        """Return ``tensor`` as this class. The result is no view, whose base torch.compile would read."""
        return torch.Tensor._make_subclass(cls, tensor)  # pyright: ignore[reportPrivateUsage]

    @classmethod
    @untraced
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        with torch._C.DisableTorchFunctionSubclass():  # pyright: ignore[reportPrivateUsage]
            result = func(*args, **(kwargs or {}))
            name = getattr(func, "__name__", "")
            if name in _MOVES:
                is_copy = isinstance(result, torch.Tensor) and isinstance(args[0], cls)
                return cls.of(result) if is_copy else result
            if name in _CONVERSIONS or isinstance(result, torch.Tensor):
                _Watched.was_used = True
            return result


class LossForm(NamedTuple):
    """How a loss depends on the other ranks."""

    by_tokens: bool
    """It is divided by ``num_items_in_batch``."""
    by_world_size: bool
    """It is multiplied by the number of the group's ranks."""


def observe_evaluation(trainer: Any, step: Callable[[Callable[[Any], Any]], Any]) -> tuple[Any, LossForm]:
    """Return the result of ``step`` and the form of its loss. ``step`` passes its number of tokens through its argument."""
    factor = WorldSizeFactor(trainer)
    _Watched.was_used = False
    with factor.observing():
        result = step(lambda items: _Watched.of(torch.as_tensor(items)))
    by_tokens = _Watched.was_used
    return result, LossForm(by_tokens, factor.is_trainers() or (by_tokens and factor.is_read()))


class TokenWeights:
    """Runs ``training_step``, and says how its loss must be scaled and weighted.

    Args:
        trainer: a ``transformers.Trainer``.
        warn: reports a warning.
    """

    def __init__(self, trainer: Any, warn: Callable[[str], object]) -> None:
        self._trainer = trainer
        self._warn = warn
        self._tokens: float | None = None
        """The group's tokens in the running accumulation, or None if Trainer does not count them over the ranks."""
        self._counted: tuple[object, float] = None, 0.0
        """The last ``num_items_in_batch``, and its value. Reading that waits for the device, and an accumulation has only one."""
        self._groups = 1
        self._factor = WorldSizeFactor(trainer)
        self._form: LossForm | None = None

    def run(self, training_step: Callable[[Any], Any], items: Any, groups: int) -> Any:
        """Return ``training_step(num_items_in_batch)``, where ``items`` is the count of one of ``groups`` groups.

        Raises:
            SettingsError: the backward bypasses the accelerator.
        """
        self._tokens = None
        self._groups = groups
        if items is None or not self._trainer.args.average_tokens_across_devices:
            return training_step(items)
        if items is not self._counted[0]:
            self._counted = items, float(items)
        _, self._tokens = self._counted
        items = (items if self._tokens else items + 1) * groups  # Another group has tokens, so the loss is 0.
        if self._form is not None:
            return training_step(items)
        _Watched.was_used = False
        may_seek = (
            not self._trainer.manager.is_participating()
        )  # A joiner opens its stream on another thread.
        with overrides_in_place() if may_seek else nullcontext(), self._factor.observing():
            loss = training_step(_Watched.of(torch.as_tensor(items)))
        if self._form is None:
            raise SettingsError(
                "training_step() must call self.accelerator.backward(loss), where the loss is weighted by its tokens"
            )
        return loss

    def observe(self, loss: torch.Tensor) -> None:
        """Call with each loss before its backward.

        Raises:
            SettingsError: it is unknown whether the loss is multiplied by the world size.
        """
        if self._tokens is None or self._form is not None:
            return
        by_tokens = _Watched.was_used
        by_world_size = self._factor.is_trainers()
        # Losses that ignore the tokens use the world size to average what they have gathered from this group.
        if by_tokens and not by_world_size and self._groups > 1:
            by_world_size = self._factor.is_in(loss)
            if not (by_world_size or SIZES.reads):
                self._warn(
                    "the loss is divided by num_items_in_batch, but not multiplied by accelerator.num_processes. As "
                    "under DDP, it is then smaller than the mean over the tokens, by the number of ranks"
                )
        self._form = LossForm(by_tokens, by_world_size)

    def scale(self) -> tuple[float | None, int]:
        """Return the accumulation's weight, or None if all weigh the same, and the factor for the loss. Call after ``observe``."""
        if self._tokens is None or self._form is None:
            return None, 1
        by_tokens, by_world_size = self._form
        return self._tokens if by_tokens else None, self._groups if by_world_size else 1
