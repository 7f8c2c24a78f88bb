"""Gradient accumulation that continues across the end of an epoch, so that every step has all its batches."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from torchft_plus.scripting.loaders.epochs import DataLoopError
from torchft_plus.scripting.loaders.sources.epoch_source import EpochSource
from torchft_plus.scripting.loaders.sources.source import Read


class AcrossEpochs(EpochSource):
    """Moves the batches that do not fill an epoch's last step to the start of the next epoch. Its position counts batches.

    The steps are those of a loop that accumulates across epochs, but none is open while the script is between two epochs.

    Args:
        source: map-style data with the same number of batches in every epoch.
        accumulate: batches of each virtual rank in a step.

    Raises:
        DataLoopError: ``source`` is a stream, or an epoch has less than a step.
    """

    period = 1 << 32

    def __init__(self, source: EpochSource, accumulate: int) -> None:
        if source.is_stream or source.batches is None:
            raise _refusal("a map-style dataset, but the training data is a stream")
        if source.batches < accumulate:
            raise _refusal(f"at least {accumulate} batches in an epoch, but there are {source.batches}")
        self._source, self._accumulate, self._length = source, accumulate, source.batches
        self.name = f"{source.name}, accumulated across epochs"
        self.ranks, self.batches = source.ranks, source.batches
        self.samples = source.samples
        self.dataset, self.batch_size = source.dataset, source.batch_size
        self.reservations = source.reservations
        self.changes = source.changes
        self.told_epochs = source.told_epochs
        self.repeated = source.repeated
        self._moved: dict[int, tuple[int, list[Any]]] = {}
        """By virtual rank, an epoch and the batches that it takes from the one before. They were read with that one."""

    def read(self, virtual_rank: int, position: int) -> Iterator[Read]:
        epoch, start = divmod(position, self.period)
        taken = self._taken(epoch)
        size = self._size(epoch)
        known_epoch, moved = self._moved.pop(virtual_rank, (-1, []))
        if known_epoch != epoch:
            # All at once: the virtual ranks may have a dataset in common, whose epoch the next read changes.
            moved = (
                list(self._batches(virtual_rank, epoch - 1, self._length - taken)) if start < taken else []
            )
        own = self._batches(virtual_rank, epoch, max(0, start - taken))
        batches = itertools.chain(moved[start:], own)
        for done, batch in enumerate(itertools.islice(batches, size - start), start + 1):
            if done == size:
                self._moved[virtual_rank] = epoch + 1, list(own)
            yield Read(batch, self._position(epoch, done), done == size)

    def committed(self, positions: Mapping[str, int]) -> int:
        return positions.get(self.name, 0)

    def positions_after(self, start: int, count: int, ends_epoch: bool) -> dict[str, int]:
        epoch, done = divmod(start, self.period)
        return {self.name: self._position(epoch, done + count)}

    def batches_before(self, position: int) -> int:
        return position % self.period

    def samples_in(self, start: int, count: int) -> int:
        return count * (self.batch_size or 0)

    def keep(self, virtual_ranks: Collection[int] = ()) -> None:
        self._moved = {
            virtual_rank: moved
            for virtual_rank, moved in self._moved.items()
            if virtual_rank in virtual_ranks
        }
        self._source.keep(virtual_ranks)

    def first_batch(self, virtual_rank: int) -> list[Any]:
        return self._source.first_batch(virtual_rank)

    def _taken(self, epoch: int) -> int:
        """Return how many batches ``epoch`` takes from the one before."""
        return epoch * self._length % self._accumulate

    def _size(self, epoch: int) -> int:
        return self._taken(epoch) + self._length - self._taken(epoch + 1)

    def _position(self, epoch: int, done: int) -> int:
        return epoch * self.period + (done if done < self._size(epoch) else self.period)

    def _batches(self, virtual_rank: int, epoch: int, start: int) -> Iterator[Any]:
        """Yield the batches of the source's ``epoch`` from number ``start`` on."""
        source = self._source
        done = start
        position = source.positions_after(epoch * source.period, start, False)[source.name]
        for read in source.read(virtual_rank, position):
            done += 1
            if read.ends_epoch != (done == self._length):
                break
            yield read.batch
        else:
            if done == self._length:
                return
        raise _refusal(
            f"{self._length} batches in every epoch, but rank {virtual_rank} has another number in epoch {epoch}"
        )


def _refusal(need: str) -> DataLoopError:
    return DataLoopError(
        f"accumulation across epochs (sync_with_dataloader=False) needs {need}: set sync_with_dataloader=True"
    )
