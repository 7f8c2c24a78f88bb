"""Iterable data that resumes from the committed position."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.config import DEFAULT_READER_STATE_EVERY
from torchft_plus.core.data.streams.checked_reader import CheckedReader
from torchft_plus.core.manager.job.peers.group_index import group_in_run
from torchft_plus.core.manager.job.services import RunsJob, job_of
from torchft_plus.core.manager.training.readers import ReaderState
from torchft_plus.core.process.scaling import declare_own_share
from torchft_plus.scripting.loaders.loader import NamedManager
from torchft_plus.scripting.loaders.positions.committed import CommittedData, FollowedManager
from torchft_plus.scripting.loaders.positions.place import declare_fixed_split
from torchft_plus.scripting.loaders.sources.source import Read


class CommittedStream(CommittedData):
    """Yield the batches of an iterable, such as a loader of an ``IterableDataset``, and commit each exactly once.

    Its position is the number of committed batches. An iterable that has ``state_dict`` and ``load_state_dict`` (torchdata's
    ``StatefulDataLoader`` does) continues from a state that the other groups have kept. The batches between that state and the
    committed position, or all earlier batches if there is no state, are read and dropped while the others train. They are
    compared with fingerprints of the batches that were trained on. If they differ, the stream is read again from the start of
    the epoch; if that does not help, the run stops, unless the user accepts ``samples_lost``.

    The persistent workers of ``batches`` keep running after ``Manager.shutdown``.

    Example::

        loader = StatefulDataLoader(this_groups_dataset, batch_size=32)
        for inputs, targets in CommittedStream(manager, loader, epochs=3):
            optimizer.zero_grad()
            loss_of(replicated(inputs), targets).backward()
            optimizer.step()

    Args:
        manager: this rank's Manager, before its first step.
        batches: an iterable over this group's data. It must yield the same batches in the same order after every
            restart, and may be iterated more than once. Each data-parallel rank needs its own part of that data, and
            all ranks of a group must have the same number of batches.
        epochs: number of passes over ``batches``, or None to iterate forever. If ``batches`` has ``set_epoch``, it is
            called before each pass.
        accumulate: yield lists of up to this many batches, one list per step. With None, yield single batches.
        name: distinguishes this stream's positions if the script has several.
        group, groups: as in ``CommittedDataLoader``.
        note_every: batches between two calls of the iterable's ``state_dict``. Values below 16 are raised to 16.
        reader_state_every: batches between two states that are sent to the other groups.
        identify: returns the part of a batch that identifies its samples, such as their ids. Pass it if random
            augmentation changes tokens or labels, or if the batches have none. By default the whole batch is
            fingerprinted.

    Raises:
        ValueError: an argument is invalid.
    """

    def __init__(
        self,
        manager: NamedManager,
        batches: Any,
        *,
        epochs: int | None = 1,
        accumulate: int | None = None,
        name: str = "data",
        group: int | None = None,
        groups: int | None = None,
        note_every: int = 1,
        reader_state_every: int = DEFAULT_READER_STATE_EVERY,
        identify: Callable[[Any], object] | None = None,
    ) -> None:
        if epochs is not None and epochs < 1:
            raise ValueError(f"epochs is {epochs}: it must be at least 1, or None for no end")
        if note_every < 1:
            raise ValueError(f"note_every is {note_every}: it must be at least 1")
        group, groups = group_in_run(group, groups, manager.replica_id())
        if epochs is not None:  # The run would wait for ever for the data of a group that is not running.
            advice = "pass epochs=None, or use CommittedDataLoader or ConstantBatch"
            declare_fixed_split(manager.events, "a CommittedStream with a number of epochs", groups, advice)
        else:
            declare_own_share(manager.events, "CommittedStream", groups)
        names = [f"{name}: stream of group {i} of {groups}" for i in range(groups)]
        stateful = hasattr(batches, "state_dict") and hasattr(batches, "load_state_dict")
        self._checked = CheckedReader(
            batches,
            names[group],
            partial(_report_loss, manager),
            saver=batches if stateful else None,
            epochs=epochs,
            note_every=note_every,
            state_every=reader_state_every,
            identify=identify,
        )
        super().__init__(manager, names, f"{name}: ", group, _Stream(manager, self._checked), accumulate)

    def state_dict(self) -> dict[str, Any]:
        """Return the state from which this group can resume without rereading all data, for its own checkpoint."""
        return self._checked.state_dict(abs(self.position))

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load this group's ``state_dict`` before the first batch is drawn. The position itself comes from the Manager.

        Raises:
            FormatError: a later release wrote ``state_dict``.
        """
        self._checked.load_state_dict(state_dict)

    def states(self) -> Mapping[str, ReaderState]:
        """See ``Reader``."""
        return self._checked.states(abs(self.position))

    def close(self) -> None:
        """Stop reading, and shut down the worker processes, except those that the script's loader keeps for itself."""
        super().close()
        self._checked.close()


def _report_loss(manager: FollowedManager, kind: str, **fields: Any) -> None:
    """Take the event of a stream that cannot be reproduced. A script's own ``FollowedManager`` can only log it."""
    if not isinstance(manager, RunsJob) or Code.SAMPLES_LOST in job_of(manager).differences.accepted:
        manager.events.emit(kind, **fields)
        return
    # No other group can read this one's data, so keeping it out would lose samples too.
    reservation = Reservation(Code.SAMPLES_LOST, "samples may have been lost or repeated")
    job_of(manager).differences.report(reservation, fields["text"], may_keep_out=False)


class _Stream:
    """The ``Source`` of an iterable. The position after the last batch is negated, to mark the end of the data."""

    def __init__(self, manager: FollowedManager, reader: CheckedReader) -> None:
        self._manager = manager
        self._reader = reader

    def read(self, virtual_group: int, position: int) -> Iterator[Read]:
        """See ``Source``. Reads one batch ahead, to detect the last batch."""
        reader = self._reader
        reader.adopt(self._manager.reader_states)
        reader.seek(position)
        this = next(reader, None)
        while this is not None:
            position += 1
            following = next(reader, None)
            ends_epoch = following is None or following[1] != this[1]
            yield Read(this[0], -position if following is None else position, ends_epoch)
            this = following

    def is_over(self, group: int, position: int) -> bool:
        """See ``OwnShares``."""
        return position < 0
