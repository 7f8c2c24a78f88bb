"""Finds out whether a Trainer's loss is multiplied by the world size, which here counts only the ranks of one group.

Two observations of the first batch must agree: the script has read the world size, and the loss's graph has it as a factor.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
import torch.distributed as dist

from torchft_plus.manager.settings import SettingsError
from torchft_plus.process.patching import replaced

_LIBRARIES = ("torch", "torchft_plus", "accelerate", "transformers")
_TRAINERS_LOSS = "transformers.trainer.compute_loss"


class WorldSizeFactor:
    """Observes one ``training_step`` of ``trainer``, a ``transformers.Trainer``."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._readers: set[str] = set()
        """The functions that have asked for the world size, without the libraries' own uses of it."""
        self._reads_tp_size = False

    @contextmanager
    def observing(self) -> Generator[None]:
        """Note who reads the world size within the block."""
        trainer = self._trainer
        tp_size = trainer.get_tp_size

        def get_tp_size() -> int:
            self._reads_tp_size = True
            return tp_size()

        with ExitStack() as stack:
            for kind, name in (
                (type(trainer.accelerator), "num_processes"),
                (type(trainer.args), "world_size"),
            ):
                stack.enter_context(
                    replaced(kind, **{name: property(self._noting(getattr(kind, name).fget))})
                )
            # A group of one rank may have no process group, and a script then takes the world size to be 1.
            name = "get_world_size" if dist.is_initialized() else "is_initialized"
            stack.enter_context(replaced(dist, **{name: self._noting(getattr(dist, name))}))
            stack.enter_context(replaced(trainer, get_tp_size=get_tp_size))
            yield

    def is_trainers(self) -> bool:
        """Return whether the loss has the factor of ``Trainer.compute_loss``, or of a copy of that code."""
        return _TRAINERS_LOSS in self._readers or (bool(self._readers) and self._reads_tp_size)

    def is_in(self, loss: torch.Tensor) -> bool:
        """Return whether the script has multiplied ``loss`` by the world size.

        Raises:
            SettingsError: the observations disagree.
        """
        ranks = self._trainer.args.world_size
        factors = [factor for factor in _constant_factors(loss) if factor == ranks]
        if self._readers and factors:
            return True
        if self._readers:
            found = f"{min(self._readers)}() asks for the world size, but the loss has no such factor"
            otherwise = "read the world size outside training_step()"
        elif any(isinstance(factor, int) for factor in factors):
            found = f"the loss is multiplied by {ranks}, which may be a stored world size"
            otherwise = f"write the factor as {ranks}.0"
        else:
            return False
        raise SettingsError(
            f"{found}, so its scale under DDP is unknown. If it should grow with the number of ranks, end compute_loss() "
            f"with `loss * self.accelerator.num_processes`. Otherwise {otherwise}"
        )

    def _noting(self, read: Callable[..., Any]) -> Callable[..., Any]:
        def noted(*args: Any, **kwargs: Any) -> Any:
            caller = sys._getframe(1)  # pyright: ignore[reportPrivateUsage]
            name = f"{caller.f_globals.get('__name__')}.{caller.f_code.co_name}"
            if name == _TRAINERS_LOSS or name.partition(".")[0] not in _LIBRARIES:
                self._readers.add(name)
            return read(*args, **kwargs)

        return noted


def _constant_factors(loss: torch.Tensor) -> Iterator[float]:
    """Yield the Python numbers by which the scalar terms of ``loss`` were multiplied."""
    nodes: list[Any] = [loss.grad_fn]
    narrow = torch.zeros((), dtype=torch.int8), torch.zeros((), dtype=torch.float16)
    for node in nodes:
        if node is None or any(size != 1 for output in node._input_metadata for size in output.shape):
            continue
        nodes += [successor for successor, _ in node.next_functions if successor not in nodes]
        # Unpacking a saved tensor would run the hooks of checkpointing or offloading.
        factor = node._raw_saved_other.data if node.name() == "MulBackward0" else None
        if isinstance(factor, torch.Tensor):
            other = narrow[factor.is_floating_point()]
            if (
                torch.result_type(factor, other) == other.dtype != factor.dtype
            ):  # Only a Python number yields.
                yield factor.item()
