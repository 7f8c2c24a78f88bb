"""Converts the data positions, reader states and token count of a checkpoint to another number of ranks in a group.

A virtual rank reads the same data in every layout, like a data-parallel rank of the stock job. A layout only decides which
virtual group it belongs to, and which rank of a group keeps its reader's state.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from torch.distributed.checkpoint.api import CheckpointException

from torchft_plus.core.config import ConfigError
from torchft_plus.core.data.streams.checked_reader import CheckedReader
from torchft_plus.core.data.streams.reader_state import from_stored, stored_attributes, stored_metric_rows
from torchft_plus.core.manager.job.run_record import of_whole_run
from torchft_plus.core.manager.job.saves.storage_errors import cause_of
from torchft_plus.titan.training.checkpoint import READERS, SavedHead
from torchft_plus.titan.training.checkpoint_origin import texts_in
from torchft_plus.titan.training.data import lag_entry, lag_of


class DataLayout(NamedTuple):
    """The settings that determine which data a rank reads. A checkpoint stores them with each rank's reader states."""

    virtual_groups: int
    dp_replicate: int
    dp_shard: int
    cp: int
    tp: int
    pp: int
    loader_format: object = None

    @property
    def data_ranks(self) -> int:
        """The number of data-parallel ranks in a group."""
        return self.dp_replicate * self.dp_shard

    def data_rank_of(self, rank: int) -> int:
        """Return the place of ``rank`` among the data-parallel ranks of its group."""
        return rank // (self.cp * self.tp) % self.data_ranks

    def first_rank(self, data_rank: int, stage: int = 0) -> int:
        """Return the first rank of a pipeline stage that reads the data of ``data_rank``."""
        return (stage * self.data_ranks + data_rank) * self.cp * self.tp


@dataclass(frozen=True, slots=True)
class RankEntry:
    """What a checkpoint holds for one rank of a group. The default stands for a missing entry."""

    layout: DataLayout | None = None
    readers: Mapping[str, Any] = field(default_factory=dict[str, Any])
    attributes: str | None = None
    metric_rows: Sequence[Any] = ()

    @classmethod
    def from_text(cls, text: str | None) -> RankEntry:
        """Parse a result of ``to_stored``."""
        if text is None:
            return cls()
        layout, readers = from_stored(text)
        return cls(layout and DataLayout(*layout), readers, stored_attributes(text), stored_metric_rows(text))


class SavedRanks:
    """The entries of the ranks that wrote a checkpoint, for one rank that resumes from it. No method is a collective.

    Args:
        path: The checkpoint, or None if it is unknown.
        head: Its head, as it was saved.
        rank: This rank's place in its group.
        own: The entry of that rank, which torch has loaded. It is missing on all ranks if the group has grown.
    """

    def __init__(self, path: str | None, head: SavedHead, rank: int, own: RankEntry) -> None:
        self._path = path
        self._head = head
        self._rank = rank
        self._own = own
        self._entries = {} if own.layout is None else {rank: own}
        self.layout = own.layout or self._read([0])[0].layout
        """That of the run that wrote the checkpoint, or None if its entries cannot be found."""

    def _read(self, ranks: Sequence[int]) -> list[RankEntry]:
        keys = {rank: f"train_state.{READERS}{rank}" for rank in ranks if rank not in self._entries}
        try:
            texts = texts_in(self._path, keys.values()) if keys and self._path else {}
        # Only this rank knows of the error, so the group could not agree on an older checkpoint.
        except CheckpointException as error:
            raise ConfigError(
                f"the data positions in {self._path} cannot be read ({cause_of(error)}): launch again, or select an"
                " older checkpoint with load_step."
            ) from error
        self._entries |= {rank: RankEntry.from_text(texts.get(key)) for rank, key in keys.items()}
        return [self._entries[rank] for rank in ranks]

    def data_ranks(self, now: DataLayout) -> int:
        """Return the number of data-parallel ranks in the group that wrote the checkpoint."""
        if self.layout is not None:
            return self.layout.data_ranks
        if self._head.virtual_groups:
            return self._head.virtual_ranks // self._head.virtual_groups
        return now.data_ranks

    def converted(self, head: SavedHead, now: DataLayout) -> tuple[SavedHead, RankEntry]:
        """Return ``head`` and this rank's entry as a run with the layout ``now`` would have saved them.

        Args:
            head: The checkpoint's head, for as many virtual ranks as ``now`` has.
            now: The layout of the run that resumes.
        """
        if self.layout == now:
            return head, self._own
        before = self.data_ranks(now)
        new_head = head if before == now.data_ranks else _regrouped(head, before, now)
        entry = RankEntry(
            now,
            self._readers(head, new_head, now) if head.has_data_state else {},
            # Attributes are kept by virtual group. The stock job restores none.
            self._own.attributes if before == now.data_ranks else None,
            self._metric_rows(),
        )
        return new_head, entry

    def _readers(self, head: SavedHead, new_head: SavedHead, now: DataLayout) -> dict[str, Any]:
        """Collect the reader states of this rank's virtual ranks from the ranks that have kept them."""
        before = self.data_ranks(now)
        layout = self.layout
        virtual_ranks = range(now.data_rank_of(self._rank), head.virtual_ranks, now.data_ranks)
        entries = [RankEntry()] * len(virtual_ranks)
        if layout is not None:
            entries = self._read([layout.first_rank(rank % before) for rank in virtual_ranks])
        readers: dict[str, Any] = {}
        for virtual_rank, entry in zip(virtual_ranks, entries, strict=True):
            old_name = str(virtual_rank // before)
            name = str(virtual_rank // now.data_ranks)
            batches_read = head.positions.get(old_name, 0) - lag_of(old_name, entry.readers)
            if lag := new_head.positions.get(name, 0) - batches_read:
                readers |= lag_entry(name, lag)
            # Another kind of loader reads from its beginning, and the fingerprint shows whether it gives the same batches.
            names = {CheckedReader.check_name(old_name): CheckedReader.check_name(name)}
            if not self.has_other_loader(now):
                names[old_name] = name
            readers |= {new: entry.readers[old] for old, new in names.items() if old in entry.readers}
        return readers

    def doubt(self, now: DataLayout) -> str:
        """Return why ``converted`` has not found reader states that the layout ``now`` could load, or an empty string."""
        has_saved_states = (
            self.layout is not None or self._head.virtual_groups
        ) and not self.has_other_loader(now)
        if has_saved_states and any(entry.layout is None for entry in self._entries.values()):
            return "was written with another layout, and the states of its dataloaders cannot be found"
        return ""

    def has_other_loader(self, now: DataLayout) -> bool:
        """Return whether the loaders of a run with the layout ``now`` cannot load the saved states."""
        return self.layout is not None and self.layout.loader_format != now.loader_format

    def _metric_rows(self) -> Sequence[Any]:
        """Return the saved points, which another rank may have logged: the first of the first or the last stage."""
        if self._own.metric_rows or self.layout is None:
            return self._own.metric_rows
        first, last = self._read([0, self.layout.first_rank(0, stage=self.layout.pp - 1)])
        return first.metric_rows or last.metric_rows


def _regrouped(head: SavedHead, before: int, now: DataLayout) -> SavedHead:
    """Give each new virtual group the position of its furthest virtual rank. The others get a lag."""
    positions = {name: value for name, value in head.positions.items() if not name.isdecimal()}
    for virtual_rank in range(head.virtual_ranks):
        if (position := head.positions.get(str(virtual_rank // before))) is not None:
            name = str(virtual_rank // now.data_ranks)
            positions[name] = max(position, positions.get(name, 0))
    # The gradient of a larger or smaller group has another norm, which would look like a spike.
    return replace(
        head,
        virtual_groups=now.virtual_groups,
        positions=positions,
        run_values=of_whole_run(head.run_values),
        norms={},
    )
