"""Adapts torchtitan's dataloader to the Manager's ``Reader``, so that it can resume from a state kept by other groups."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torchdata.stateful_dataloader import StatefulDataLoader

from torchft_plus.data.checked_reader import CheckedReader
from torchft_plus.manager.training.readers import ReaderState
from torchft_plus.titan.training.data import Batch, CommittedBatches


class _LoaderState:
    """The state of torchtitan's dataloader as plain values."""

    def __init__(self, loader: Any) -> None:
        from torchtitan.components.dataloader import ParallelAwareDataloader

        self._loader = loader
        # torchtitan's class only pickles torchdata's state, and pickles are never sent over the network (P9).
        pickles = type(loader).state_dict is ParallelAwareDataloader.state_dict
        self._class: Any = StatefulDataLoader if pickles else type(loader)
        self._taken = False

    def state_dict(self) -> Any:
        first, self._taken = not self._taken, True
        # The first call makes an iterator, which draws a seed.
        with torch.random.fork_rng(devices=[], enabled=first):
            return self._class.state_dict(self._loader)

    def load_state_dict(self, state: Any) -> None:
        self._class.load_state_dict(self._loader, state)


class ShareReader:
    """Reads one rank's share of the data.

    Args:
        trainer: The ``FaultTolerantMixin``.
        loader: torchtitan's dataloader for that share.
        name: The name under which the Manager stores the share's position.
    """

    def __init__(self, trainer: Any, loader: Any, name: str) -> None:
        # Imported late: torchtitan can be imported only after it was patched for this machine (cpu.py).
        from torchtitan.components.dataloader import DataloaderExhaustedError

        self.exhausted = DataloaderExhaustedError
        """What is raised at the end of the data."""
        self._trainer, self._name = trainer, name
        options = trainer.plugin.fault_tolerance
        state_every = options.reader_state_every
        # A state is only as recent as the workers' last snapshot.
        if hasattr(loader, "snapshot_every_n_steps"):
            loader.snapshot_every_n_steps = min(loader.snapshot_every_n_steps or state_every, state_every)
        self._checked = CheckedReader(
            loader,
            name,
            lambda kind, **fields: trainer.manager.events.emit(kind, **fields),
            saver=_LoaderState(loader),
            epochs=1,
            # With a constant batch another group may take the share over at any step, and needs a recent state.
            note_every=1 if options.batching.is_constant else state_every,
            state_every=state_every,
        )
        self.batches = CommittedBatches(self._load, trainer.batch_generator)

    def seek(self, position: int | None = None) -> None:
        """Go to ``position``, by default the committed one, on this thread."""
        if (seek := self.plan_seek(position)) is not None:
            seek()

    def plan_seek(self, wanted: int | None = None) -> Callable[[], None] | None:
        """See ``Reader``. The seek also prefetches the first batch, which is the slowest."""
        position = self._trainer.manager.positions.get(self._name, 0) if wanted is None else wanted
        if self.batches.is_at(position):
            return None
        kept = self._trainer.manager.reader_states

        def seek() -> None:
            self._checked.adopt(kept, bare=True)
            self.batches.seek(position)
            self.batches.prefetch(1)

        return seek

    def states(self, newest: bool = False) -> Mapping[str, ReaderState]:
        """See ``Reader``. With ``newest`` a state is shared although none is due."""
        return self._checked.states(self.batches.position, newest)

    def close(self) -> None:
        """Release the loader and its workers. This object is in a reference cycle, and torchtitan disables the collector."""
        self._checked.close()
        del self.batches, self._checked

    def _load(self, position: int) -> Iterator[Batch]:
        self._checked.seek(position)
        if self._checked.position < position:
            raise ValueError(
                f"this share of the data ends after {self._checked.position} batches, before position {position}"
            )
        return (batch for batch, _ in self._checked)
