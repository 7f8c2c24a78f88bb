"""torchtitan's dataloader as a ``Reader`` of the Manager: it goes on from a state that the other groups have kept."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torchdata.stateful_dataloader import StatefulDataLoader

from torchft_plus.data.reader_state import from_json, to_json
from torchft_plus.manager.readers import ReaderState
from torchft_plus.titan.data import Batch, CommittedBatches


class ShareReader:
    """Reads one rank's share of the data.

    Args:
        trainer: the ``FaultTolerantMixin``, with its dataloader built.
        state_every: so many batches lie between two states.
    """

    def __init__(self, trainer: Any, state_every: int) -> None:
        # Not above: torchtitan can be imported only when it has been prepared for this machine (cpu.py).
        from torchtitan.components.dataloader import DataloaderExhaustedError, ParallelAwareDataloader

        self.exhausted = DataloaderExhaustedError
        """What is raised at the end of the data."""
        self._trainer = trainer
        loader = self._loader = trainer.dataloader
        # torchtitan's class only pickles what torchdata's gives, and no pickle goes over a wire (P9).
        pickles = type(loader).state_dict is ParallelAwareDataloader.state_dict
        self._stateful: Any = StatefulDataLoader if pickles else type(loader)
        if hasattr(
            loader, "snapshot_every_n_steps"
        ):  # A state is only as new as the last snapshot of the workers.
            loader.snapshot_every_n_steps = min(loader.snapshot_every_n_steps or state_every, state_every)
        self._state_every = state_every
        self._beginning: Any = None
        self._stated_at = 0
        self._states: dict[str, ReaderState] = {}
        self.batches = CommittedBatches(self._load, trainer.batch_generator)

    def seek(self) -> None:
        """Go to the committed position, on this thread."""
        if (seek := self.plan_seek()) is not None:
            seek()

    def plan_seek(self) -> Callable[[], None] | None:
        """See ``Reader``. The first batch is read, too: it takes longest."""
        position = self._trainer.committed_position
        if self.batches.is_at(position):
            return None
        kept = self._trainer.manager.reader_states.get(self._trainer.position_name)
        state = None if kept is None else ReaderState(*kept)
        self._stated_at, self._states = 0 if state is None else state.position, {}

        def seek() -> None:
            self.batches.seek(position, state)
            self.batches.prefetch(1)

        return seek

    def states(self) -> Mapping[str, ReaderState]:
        """See ``Reader``."""
        position = self.batches.position
        if position == self.batches.taken and position - self._stated_at >= self._state_every:
            self._stated_at, text = position, to_json(self._stateful.state_dict(self._loader))
            self._states = {} if text is None else {self._trainer.position_name: ReaderState(position, text)}
        return self._states

    def _load(self, state: ReaderState | None) -> Iterator[Batch]:
        if self._beginning is None:
            with torch.random.fork_rng(devices=[]):  # Taking the state makes a reader, which draws a seed.
                self._beginning = copy.deepcopy(self._stateful.state_dict(self._loader))
        self._stateful.load_state_dict(
            self._loader, copy.deepcopy(self._beginning) if state is None else from_json(state.json)
        )
        return iter(self._loader)
