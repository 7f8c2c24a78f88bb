"""A data loader for map-style datasets that resumes from the committed position."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from dataclasses import replace
from typing import Any, Protocol

from torchft_plus.core.manager.job.peers.group_index import group_in_run
from torchft_plus.core.manager.record_encoding import loader_fields
from torchft_plus.core.process.scaling import starting_groups
from torchft_plus.scripting.loaders.indexed.by_index import IndexLoader
from torchft_plus.scripting.loaders.positions.claims import Claim, ReadProgress, virtual_group_of
from torchft_plus.scripting.loaders.positions.committed import CommittedData, FollowedManager
from torchft_plus.scripting.loaders.positions.group_samples import GroupSamples
from torchft_plus.scripting.loaders.positions.place import declare_fixed_split, rank_in_group
from torchft_plus.scripting.loaders.sources.source import Read

_FORBIDDEN_OPTIONS = ("batch_sampler", "drop_last", "in_order", "sampler")


class NamedManager(FollowedManager, Protocol):
    """A Manager that also provides its replica id and its step."""

    def replica_id(self) -> str:
        """Return the stable name of this group."""
        ...

    def current_step(self) -> int:
        """Return the number of committed steps."""
        ...


class CommittedDataLoader(CommittedData):
    """A ``DataLoader`` for a map-style dataset that is split by group, which commits each sample exactly once.

    Its position is the number of *committed* samples. Samples that were only prefetched, used in a refused step, or
    used while this group was catching up are yielded again. The position is committed with each step
    (``Manager.positions``). So a restarted group resumes after its last commit, and a checkpoint of any group holds the
    positions of all groups (``restore_commit(commit, positions)``).

    A job can resume with another batch size.

    Example::

        data = CommittedDataLoader(manager, dataset, batch_size=32, epochs=3, num_workers=2)
        for inputs, targets in data:
            optimizer.zero_grad()
            loss_of(replicated(inputs), targets).backward()
            optimizer.step()

    With ``epochs``, all groups stop after the same step, once all have read their data. If a step advances the data
    without being applied (no gradient was finite), the event ``samples_skipped`` records the skipped positions.

    If the run file sets ``launch.max_replicas``, the data is split among that many virtual groups. The running groups read
    all of them: a group that has finished an epoch of one continues with the one that is furthest behind.

    Args:
        manager: this rank's Manager, before its first step.
        dataset: a dataset with a length and integer indices. Must be the same in every group.
        batch_size: samples per rank in a batch. The last batch of an epoch holds the remainder.
        shuffle: reshuffle in each epoch, based on ``seed`` and the epoch number.
        seed: seed for shuffling. Must be the same in every group.
        epochs: number of epochs, or None to iterate forever.
        accumulate: yield lists of up to this many batches, one list per step. With None, yield single batches.
        name: distinguishes this loader's positions if the script has several loaders.
        group, groups: index of this group, and number of groups that share the data. Default: the number at the end of
            ``replica_id``, and ``NUM_REPLICA_GROUPS`` (set by ``torchft-plus run``).
        rank, ranks: data-parallel rank and size within the group. Default: those of the default process group, else
            ``RANK`` and ``WORLD_SIZE``. Pass them if several ranks work on the same samples, as in tensor parallelism.
        options: passed to torch's ``DataLoader``: ``num_workers``, ``collate_fn``, ``pin_memory``, ``prefetch_factor``,
            ...

    Raises:
        ValueError: an argument is invalid, or the dataset has too few samples.
        TypeError: an option would choose the samples or their order (``sampler``, ``batch_sampler``, ``drop_last``,
            ``in_order``).
    """

    def __init__(
        self,
        manager: NamedManager,
        dataset: Any,
        batch_size: int = 1,
        shuffle: bool = True,
        *,
        seed: int = 0,
        epochs: int | None = None,
        accumulate: int | None = None,
        name: str = "data",
        group: int | None = None,
        groups: int | None = None,
        rank: int | None = None,
        ranks: int | None = None,
        **options: Any,
    ) -> None:
        if batch_size < 1:
            raise ValueError(f"batch_size is {batch_size}: it must be at least 1")
        if epochs is not None and epochs < 1:
            raise ValueError(f"epochs is {epochs}: it must be at least 1, or None for no end")
        for option in _FORBIDDEN_OPTIONS:
            if option in options:
                raise TypeError(
                    f"{option} cannot be given, because CommittedDataLoader chooses the samples and their order"
                )
        group, groups = group_in_run(group, groups, manager.replica_id())
        rank, ranks = rank_in_group(rank, ranks)
        own = GroupSamples(len(dataset), group, groups, ranks, seed, shuffle)
        order = f"seed {seed}" if shuffle else "in order"
        names = [f"{name}: group {i} of {groups}, {own.samples} samples, {order}" for i in range(groups)]
        self._group_samples = own
        self._samples = _Samples(dataset, own, batch_size, rank, epochs, options)
        self._current_step = lambda: manager.current_step()
        self._claims: list[str] = []
        """The names under which the groups commit their claims. Empty if each group keeps its own virtual group."""
        if starting_groups() is None:
            advice = "set launch.max_replicas before the run starts"
            declare_fixed_split(manager.events, "CommittedDataLoader", groups, advice)
        else:
            self._claims = [loader_fields(name).claim(i, groups).name for i in range(groups)]
        super().__init__(manager, names, f"{name}: ", group, self._samples, accumulate)

    @property
    def epoch(self) -> int:
        """Epoch of this virtual group's next uncommitted sample, counted from 0."""
        virtual_group, position = self._place(self._manager.positions)
        return position // self._group_samples.size(virtual_group)

    def positions(self) -> Mapping[str, int]:
        """See ``DataOfSteps``."""
        positions = super().positions()
        if not (self._claims and positions and self._draw):
            return positions
        claim = (self._current_step() + 1) * len(self._claims) + self._draw.virtual_group
        return {**positions, self._claims[self._group]: claim}

    def plan_seek(self) -> Callable[[], None] | None:
        """See ``Reader``. The deal may change faster than a joiner can read ahead, so it does that only once."""
        return None if self._claims and self._ahead else super().plan_seek()

    def _place(self, positions: Mapping[str, int]) -> tuple[int, int]:
        if not self._claims:
            return super()._place(positions)
        places = [positions.get(name, 0) for name in self._names]
        virtual_groups = [
            self._samples.state_of(virtual_group, position) for virtual_group, position in enumerate(places)
        ]
        claims = {
            group: Claim(*divmod(positions[name], len(virtual_groups)))
            for group, name in enumerate(self._claims)
            if name in positions
        }
        virtual_group = virtual_group_of(self._group, virtual_groups, claims, self._current_step())
        return virtual_group, places[virtual_group]


class _Samples:
    """The ``Source`` of a map-style dataset."""

    def __init__(
        self,
        dataset: Any,
        own: GroupSamples,
        batch_size: int,
        rank: int,
        epochs: int | None,
        options: dict[str, Any],
    ) -> None:
        self._dataset = dataset
        self._group_samples = own
        self._batch_size = batch_size
        self._rank = rank
        self._epochs = epochs
        self._options = options

    def read(self, virtual_group: int, position: int) -> Iterator[Read]:
        """See ``Source``. Samples before ``position`` are not read."""
        own = replace(self._group_samples, group=virtual_group)
        rest = (position, self._batch_size, self._epochs)
        with (
            closing(IndexLoader(self._dataset, self._options)) as loader,
            closing(loader.load(own.batches(*rest, self._rank), own.seed + position)) as loaded,
        ):
            for batch, part in zip(loaded, own.parts(*rest), strict=True):
                yield Read(batch, part.end, part.ends_epoch)

    def is_over(self, group: int, position: int) -> bool:
        """See ``OwnShares``."""
        return self._epochs is not None and position >= self._epochs * self._group_samples.size(group)

    def state_of(self, group: int, position: int) -> ReadProgress:
        """Describe how far virtual group ``group`` has been read at ``position``."""
        epoch, offset = divmod(position, self._group_samples.size(group))
        is_over = self.is_over(group, position)
        return ReadProgress(is_over, epoch, offset > 0 and not is_over)
