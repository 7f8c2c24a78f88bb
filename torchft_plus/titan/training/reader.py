"""Adapts torchtitan's dataloader to the Manager's ``Reader``, so that it can resume from a state kept by other groups."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, cast

from torchft_plus.data.checked_reader import CheckedReader
from torchft_plus.data.closing import stop_workers
from torchft_plus.manager.training.readers import ReaderState
from torchft_plus.titan.training.context import Context
from torchft_plus.titan.training.data import Batch, CommittedBatches
from torchft_plus.titan.training.port import Loader


class ShareReader:
    """Reads one rank's share of the data.

    Args:
        context: The rank's context.
        loader: torchtitan's dataloader for that share.
        name: The name under which the Manager stores the share's position.
    """

    def __init__(self, context: Context, loader: Loader, name: str) -> None:
        self.name = name
        self._context, self._loader = context, loader
        options = context.plugin.fault_tolerance
        state_every = options.reader_state_every
        # A state is only as recent as the workers' last snapshot.
        if hasattr(loader, "snapshot_every_n_steps"):
            workers = cast(Any, loader)
            workers.snapshot_every_n_steps = min(workers.snapshot_every_n_steps or state_every, state_every)
        self._checked = CheckedReader(
            loader,
            name,
            lambda kind, **fields: context.manager.events.emit(kind, **fields),
            saver=context.port.loader_state(loader),
            epochs=1,
            # With a constant batch another group may take the share over at any step, and needs a recent state.
            note_every=1 if options.batching.is_constant else state_every,
            state_every=state_every,
        )
        self.batches = CommittedBatches(self._load, context.port.timed)

    def seek(self, position: int | None = None) -> None:
        """Seek to ``position``, by default the committed one, on the calling thread."""
        if (seek := self.plan_seek(position)) is not None:
            seek()

    def plan_seek(self, wanted: int | None = None) -> Callable[[], None] | None:
        """See ``Reader``. The seek also prefetches the first batch, which is the slowest."""
        position = self._context.manager.positions.get(self.name, 0) if wanted is None else wanted
        if self.batches.is_at(position):
            return None
        kept = self._context.manager.reader_states

        def seek() -> None:
            self._checked.adopt(kept, bare=True)
            self.batches.seek(position)
            self.batches.prefetch(1)

        return seek

    def prepare(self, position: int) -> None:
        """Bring the loader to ``position`` on any thread, so that a later ``seek`` has only the rest to read."""
        manager = self._context.manager
        self.batches = CommittedBatches(self._load, self._context.port.timed)
        self._checked.adopt(manager.reader_states, bare=True)
        # Steps are committed meanwhile, and a position before the adopted state would be read from the start.
        self._checked.seek(max(position, manager.positions.get(self.name, 0)))

    def states(self, newest: bool = False) -> Mapping[str, ReaderState]:
        """See ``Reader``. With ``newest``, a state is shared even if none is due."""
        return self._checked.states(self.batches.position, newest)

    def stop(self) -> None:
        """End the running pass and the loader's worker processes."""
        self._checked.close()
        stop_workers(self._loader)

    def close(self) -> None:
        """Release the loader and its workers. This object is in a reference cycle, and torchtitan disables the collector."""
        self.stop()
        self._context.port.close_loader(self._loader)
        del self.batches, self._checked, self._loader

    def _load(self, position: int) -> Iterator[Batch]:
        self._checked.seek(position)
        if self._checked.position < position:
            raise ValueError(
                f"data share {self.name} has only {self._checked.position} batches, but {position} were already committed:"
                " use the dataset that the run started with"
            )
        return (batch for batch, _ in self._checked)
