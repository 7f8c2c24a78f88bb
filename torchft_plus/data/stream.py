"""Iterable data that goes on where the quorum committed."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from torchft_plus.config import DEFAULT_READER_STATE_EVERY
from torchft_plus.data.checked_reader import CheckedReader
from torchft_plus.data.committed import CommittedData, FollowedManager, Read
from torchft_plus.data.loader import NamedManager
from torchft_plus.data.place import group_in_run
from torchft_plus.manager.training.readers import ReaderState


class CommittedStream(CommittedData):
    """Batches of an iterable (an ``IterableDataset`` in a loader, say), each committed exactly once.

    Its position is the number of committed batches. An iterable that has ``state_dict`` and ``load_state_dict`` (torchdata's
    ``StatefulDataLoader`` does) continues from a state that the other groups have kept. The batches between that state and the
    committed position, or all earlier batches if there is no state, are read and dropped while the others train. They are
    compared with fingerprints of the batches that were trained on. If they differ, the stream is read again from the start of
    the epoch; if that does not help, the event ``samples_lost`` reports it.

    Args:
        manager: the group's Manager; before its first step.
        batches: gives this group's share, the same batches in the same order after every restart; may be iterated again. Each
            data-parallel rank needs its own part of the share, and all ranks of a group must have equally many batches.
        epochs: how often it is iterated; None: without end. Its ``set_epoch``, if it has one, is called before each.
        accumulate: a draw is a list of up to so many batches, all of one step; None: a batch.
        name: of this data, if there are several.
        group, groups: as in ``CommittedDataLoader``.
        note_every: batches between two calls of ``state_dict``; at least 16 are used.
        reader_state_every: batches between two states that are given to the other groups.
        identify: returns the part of a batch that identifies its samples, such as their ids. Pass it if random
            augmentation changes tokens or labels, or if the batches have none. By default the whole batch is fingerprinted.

    Raises:
        ValueError: an argument is wrong.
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
        names = [f"{name}: stream of group {i} of {groups}" for i in range(groups)]
        stateful = hasattr(batches, "state_dict") and hasattr(batches, "load_state_dict")
        self._checked = CheckedReader(
            batches,
            names[group],
            lambda kind, **fields: manager.events.emit(kind, **fields),
            saver=batches if stateful else None,
            epochs=epochs,
            note_every=note_every,
            state_every=reader_state_every,
            identify=identify,
        )
        super().__init__(manager, names, f"{name}: ", group, _Stream(manager, self._checked), accumulate)

    def state_dict(self) -> dict[str, Any]:
        """Where reading can go on without reading all from the beginning: for this group's own checkpoint."""
        return self._checked.state_dict(abs(self.position))

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Inverse of ``state_dict``, of the same group; before the first draw. The position itself is the Manager's.

        Raises:
            FormatError: a later release wrote it.
        """
        self._checked.load_state_dict(state_dict)

    def states(self) -> Mapping[str, ReaderState]:
        """See ``Reader``."""
        return self._checked.states(abs(self.position))

    def close(self) -> None:
        """Stop reading: worker processes end."""
        super().close()
        self._checked.close()


class _Stream:
    """The ``Source`` of an iterable. The position after the last batch is negative: it says that there are no more."""

    def __init__(self, manager: FollowedManager, reader: CheckedReader) -> None:
        self._manager = manager
        self._reader = reader

    def read(self, position: int) -> Iterator[Read]:
        """See ``Source``; one batch is read ahead, to know whether it is the last."""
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
        """See ``Source``."""
        return position < 0
