"""Adapts torchtitan's dataloader to the Manager's ``Reader``, so that it can resume from a state kept by other groups."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, cast

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.data.checks.reservations import DataReservations
from torchft_plus.core.data.copies.changes import ChangeReplayer
from torchft_plus.core.data.sources.closing import one_pass, stop_workers
from torchft_plus.core.data.sources.held import held
from torchft_plus.core.data.streams.checked_reader import CheckedReader, Match
from torchft_plus.core.data.streams.dropping import dropping_pass
from torchft_plus.core.manager.job.bad_batches import BatchPlace, may_pass, on_batch, place_of
from torchft_plus.core.manager.training.readers import ReaderState
from torchft_plus.titan.training.checkpoint import RESTART_DATA
from torchft_plus.titan.training.context import Context
from torchft_plus.titan.training.data import Batch, CommittedBatches, VirtualGroup, lag_of
from torchft_plus.titan.training.port import Loader
from torchft_plus.titan.training.skips import Cuts


class VirtualGroupReader:
    """Reads the data of one virtual rank.

    Args:
        context: The rank's context.
        loader: torchtitan's dataloader for that virtual group.
        virtual_group: The virtual group that ``loader`` was built for.
        follows: Whether ``loader`` repeats what the trainer does to its own.
    """

    def __init__(
        self, context: Context, loader: Loader, virtual_group: VirtualGroup, follows: bool = False
    ) -> None:
        self.name = str(virtual_group.index)
        """The name under which the Manager stores the virtual group's position."""
        self.reservations: DataReservations | None = None
        """Set with a constant batch, where even another augmentation of the same samples breaks the promise."""
        self._context = context
        self._loader = loader
        self._cuts = Cuts(context)
        self.has_workers = bool(getattr(loader, "num_workers", 0))
        self._virtual_group = virtual_group
        self._identity = context.loaders.identity(virtual_group)
        changes = context.loaders.changes
        self._unrecorded = changes if changes and loader is context.port.loader else nullcontext()
        """Keeps what reading does to the trainer's loader out of the record of the trainer's changes."""
        self._replayer = ChangeReplayer(changes, loader) if changes and follows else None
        options = context.plugin.fault_tolerance
        state_every = options.reader_state_every
        # A state is only as recent as the workers' last snapshot.
        if hasattr(loader, "snapshot_every_n_steps"):
            workers = cast(Any, loader)
            with self._unrecorded:
                workers.snapshot_every_n_steps = min(
                    workers.snapshot_every_n_steps or state_every, state_every
                )
        self._checked = CheckedReader(
            loader,
            self.name,
            lambda kind, **fields: context.manager.events.emit(kind, **fields),
            saver=context.port.loader_state(loader),
            epochs=1,
            # With a constant batch another group may take the virtual group over at any step, and needs a recent state.
            note_every=1 if changes is not None else state_every,
            state_every=state_every,
            iterate=self._one_pass,
        )
        self.batches = CommittedBatches(self._load, context.port.timed)
        self._is_prepared = False
        self._began_with: tuple[bool, int] | None = None
        """What ``_known_cuts`` was when the last pass began."""
        self._lag = 0
        """See ``lag_of``. ``batches`` has the virtual group's positions, and ``_checked`` has the loader's."""

    def seek(self, position: int | None = None) -> None:
        """Seek to ``position``, by default the committed one, on the calling thread."""
        if (seek := self.plan_seek(position)) is not None:
            seek()

    def plan_seek(self, wanted: int | None = None) -> Callable[[], None] | None:
        """See ``Reader``. The seek also prefetches the first batch, which is the slowest."""
        position = self._context.manager.positions.get(self.name, 0) if wanted is None else wanted
        if self.is_at(position):
            return None
        kept = self._context.manager.reader_states

        def seek() -> None:
            self._adopt(kept, position)
            self.batches.seek(position)
            try:
                self.batches.prefetch(1)
            except Exception as error:
                # A bad row raises again in the step that needs it. Only there can the run name it, and stop.
                if not position or place_of(error) is None or may_pass(error):
                    raise

        return seek

    def is_at(self, position: int) -> bool:
        """Return whether the next step starts at ``position``. A joiner may have read before it knew the run's cuts."""
        if self._began_with not in (None, self._known_cuts()):
            self._began_with = None
            self._is_prepared = False
            with self._unrecorded:
                self._checked.forget()
            self.batches.forget()
        return self.batches.is_at(position)

    def _known_cuts(self) -> tuple[bool, int]:
        return self._cuts.exist, self._cuts.at(0)

    def prepare(self, position: int) -> None:
        """Bring the loader to ``position`` on any thread, so that a later ``seek`` has only the rest to read."""
        manager = self._context.manager
        self.batches = CommittedBatches(self._load, self._context.port.timed)
        self._adopt(manager.reader_states, position)
        # Steps are committed meanwhile, and a position before the adopted state would be read from the start.
        committed = manager.positions.get(self.name, 0)
        self._read_to(self._in_loader(max(position, committed)))
        self._is_prepared = True

    def _adopt(self, states: Mapping[str, Sequence[Any]], position: int) -> None:
        """Give the loader the states that the groups have kept, and read its lag from them.

        A prepared loader that is near ``position`` reads on, because loading a newer state opens its files again.
        """
        near = 2 * self._context.plugin.fault_tolerance.reader_state_every
        self._lag = lag_of(self.name, states)
        if self._is_prepared:
            batches_to_read = self._in_loader(position) - self._checked.position
            if 0 <= batches_to_read <= near:
                states = {name: state for name, state in states.items() if name != self.name}
        self._checked.adopt(states)

    def _in_loader(self, position: int) -> int:
        """Convert a position of the virtual group. A placeholder batch is read at position 0, whatever the lag."""
        return max(0, position - self._lag)

    def states(self, newest: bool = False) -> Mapping[str, ReaderState]:
        """See ``Reader``. With ``newest``, a state is shared even if none is due."""
        return self._checked.states(self._in_loader(self.batches.position), newest)

    def stop(self) -> None:
        """End the running pass and the loader's worker processes."""
        with self._unrecorded:
            self._checked.close()
            stop_workers(self._loader)

    def close(self) -> None:
        """Release the loader and its workers. This object is in a reference cycle, and torchtitan disables the collector."""
        self.stop()
        self._context.port.close_loader(self._loader)
        del self.batches, self._checked, self._loader, self._replayer

    def _load(self, position: int) -> Iterator[Batch]:
        position = self._in_loader(position)
        self._read_to(position)
        if self._checked.position < position:
            raise ValueError(
                f"virtual group {self.name} has only {self._checked.position} batches, but {position} were already committed:"
                " use the dataset that the run started with"
            )
        return self._remaining()

    def _remaining(self) -> Iterator[Batch]:
        copies = self._context.port.may_reuse_memory(self._loader)
        while True:
            with self._unrecorded, self._identity, on_batch(self._next_place):
                read = next(self._checked, None)
            if read is None:
                return
            yield held(read[0]) if copies else read[0]

    def _next_place(self) -> BatchPlace | None:
        """Return the batch that is being read, or None for one that no step trains on, such as a placeholder."""
        context = self._context
        position = self._checked.position + self._lag
        if context.joined is None or position < context.all_positions.get(self.name, 0):
            return None
        return context.place(self._virtual_group.index, position)

    def _read_to(self, position: int) -> None:
        with self._unrecorded, self._identity:
            match = self._checked.compared_seek(position)
        if match is Match.ALL:
            return
        if self.reservations is None or self._context.has_other_loader:
            if match is Match.NONE and self._checked.position == position:
                self._report_lost_samples()
        else:
            self.reservations.differs(self._virtual_group.index)

    def _report_lost_samples(self) -> None:
        remedy = "Seed its shuffling, and use the data that the run has started with"
        if self._context.has_other_loader:
            remedy = (
                "The checkpoint was written with another dataloader, number of workers or torchtitan version: resume with"
                f" that, or {RESTART_DATA}"
            )
        text = (
            f"the dataloader of virtual group {self.name} does not repeat the batches that were trained on, so samples are"
            f" lost or repeated. {remedy}"
        )
        self._context.report(Reservation(Code.SAMPLES_LOST, "samples were lost or repeated"), text)

    @contextmanager
    def _one_pass(self, position: int) -> Generator[Iterator[Batch]]:
        """Open one pass over the loader. Like the stock trainer, this calls no ``set_epoch``."""
        self._follow(position)
        cuts = self._cuts
        self._began_with = self._known_cuts()
        dropping = dropping_pass(self._loader, position, cuts.at, self._checked.row_failed)
        with dropping if cuts.exist else one_pass(self._loader) as batches:
            yield batches if self._replayer is None else self._following(batches, position)

    def _following(self, batches: Iterator[Batch], start: int) -> Iterator[Batch]:
        self._follow(start)
        for position, batch in enumerate(batches, start + 1):
            yield batch
            self._follow(position)

    def _follow(self, position: int) -> None:
        doubtful = self._replayer.advance(position + self._lag) if self._replayer else {}
        if doubtful and self.reservations is not None:
            self.reservations.cannot_follow(", ".join(doubtful))
