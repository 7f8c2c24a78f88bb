"""Finds out whether a Trainer's loss is multiplied by a world size that counts only the ranks of one group.

Two observations of the first batch must agree: the script has read the world size, and the loss's graph has it as a factor.
A script that gets the job's size, as from the frameworks under ``--patch-trainers``, needs no correction in any form.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
import torch.distributed as dist

from torchft_plus.core.data.copies.identity import current
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.process.code_origin import runs_the_loop
from torchft_plus.core.process.object_graph import autograd_inputs, walk
from torchft_plus.core.process.patching import replaced
from torchft_plus.integrations.common.public_sizes import SIZES, reader
from torchft_plus.scripting.watch.stock_size import ONE_GROUP
from torchft_plus.scripting.watch.value_flow import constant_of

_TRAINERS_LOSS = "transformers.trainer.compute_loss"


class WorldSizeFactor:
    """Observes one ``training_step`` of ``trainer``, a ``transformers.Trainer``."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._readers: set[str] = set()
        """The functions that have asked for the world size, without the libraries' own uses of it."""
        self._reads_tp_size = False
        self._reads_job_size = False
        self._ranks: int = trainer.args.world_size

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
        is_copy = self.is_read() and self._reads_tp_size and not self._reads_job_size
        return _TRAINERS_LOSS in self._readers or is_copy

    def is_read(self) -> bool:
        """Return whether the script has asked for a world size, and got the group's."""
        return bool(self._readers)

    def is_in(self, loss: torch.Tensor) -> bool:
        """Return whether the script has multiplied ``loss`` by the world size.

        Raises:
            SettingsError: the observations disagree.
        """
        ranks = self._ranks
        if self._reads_job_size and ranks * SIZES.groups in _constant_factors(loss):
            return False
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
            f"with `loss * self.accelerator.num_processes`. Otherwise {otherwise}, or {ONE_GROUP}"
        )

    def _noting(self, read: Callable[..., Any]) -> Callable[..., Any]:
        def noted(*args: Any, **kwargs: Any) -> Any:
            if current() is not None:  # A loader asks.
                return read(*args, **kwargs)
            reads = SIZES.reads
            size = read(*args, **kwargs)
            caller = reader()
            name = f"{caller.f_globals.get('__name__')}.{caller.f_code.co_name}"
            if SIZES.reads != reads:
                self._reads_job_size = True
            elif name == _TRAINERS_LOSS or not runs_the_loop(name):
                self._readers.add(name)
            return size

        return noted


def _constant_factors(loss: torch.Tensor) -> Iterator[float]:
    """Yield the Python numbers by which the scalar terms of ``loss`` were multiplied."""
    roots = filter(_is_scalar, [loss.grad_fn])
    nodes: Iterator[Any] = walk(roots, lambda node: filter(_is_scalar, autograd_inputs(node)))
    for node in nodes:
        if node.name() == "MulBackward0" and (factor := constant_of(node)) is not None:
            yield factor


def _is_scalar(node: Any) -> bool:
    return node is not None and all(size == 1 for output in node._input_metadata for size in output.shape)
