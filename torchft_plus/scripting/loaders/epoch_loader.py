"""A data loader with a length and epochs, whose position all groups share."""

from __future__ import annotations

from dataclasses import fields
from typing import Any

from torch.utils.data import DataLoader

from torchft_plus.core.config.batch import MicrobatchOptions
from torchft_plus.core.manager.manager import Manager
from torchft_plus.scripting.loaders.epochs import DataLoopError as DataLoopError
from torchft_plus.scripting.loaders.sources.epoch_source import Split, split_of
from torchft_plus.scripting.loaders.step_loader import StepLoader

_STEP_OPTIONS = {"batch", "virtual_groups"} | {field.name for field in fields(MicrobatchOptions)}


class EpochDataLoader(StepLoader):
    """A ``StepLoader`` with the arguments of ``DataLoader`` and ``DistributedSampler``.

    Each virtual rank gets the batches that torch gives the same rank of a DDP job, so every epoch has ``len(loader)``
    batches and ends after the same step in all groups.

    Example::

        loader = EpochDataLoader(manager, dataset, batch_size=32, num_workers=2)
        for epoch in loader.epochs(10):
            for inputs, targets in loader:
                optimizer.zero_grad()
                loss_fn(model(inputs), targets).backward()
                optimizer.step()

    Args:
        manager: this rank's Manager, before its first step.
        dataset: a dataset with a length and integer indices. Must be the same in every group.
        batch_size: samples per rank in a batch.
        shuffle: reshuffle in each epoch, with the seed ``seed + epoch``.
        seed: seed for shuffling. Must be the same on every rank of every group.
        drop_last: drop the last batch of an epoch if it is incomplete.
        pad: repeat up to ``data_world_size() - 1`` samples per epoch to give all ranks equally many, as torch does.
            False drops that many instead.
        accumulate: batches per step. The last step of an epoch takes the remainder; see ``ends_step``.
        sampler: orders the whole dataset in place of ``shuffle``, for example a ``WeightedRandomSampler``. Its
            ``generator`` and the global generators are seeded by epoch while it runs.
        name: distinguishes this loader's position if the script has several loaders.
        group, groups, rank, ranks: as in ``CommittedDataLoader``.
        options: ``batch``, ``virtual_groups`` and the other settings of ``StepLoader``. The rest is passed to torch's
            ``DataLoader``: ``num_workers``, ``collate_fn``, ``pin_memory``, ...

    Raises:
        ValueError: an argument is invalid, or an epoch has no batch.
        TypeError: the dataset is iterable, or an option would choose the batches (``batch_sampler``, ``in_order``).
    """

    def __init__(
        self,
        manager: Manager,
        dataset: Any,
        batch_size: int = 1,
        shuffle: bool = True,
        *,
        seed: int = 0,
        drop_last: bool = False,
        pad: bool = True,
        accumulate: int = 1,
        sampler: Any = None,
        name: str = "data",
        group: int | None = None,
        groups: int | None = None,
        rank: int | None = None,
        ranks: int | None = None,
        **options: Any,
    ) -> None:
        own = {option: options.pop(option) for option in _STEP_OPTIONS & options.keys()}
        own |= {"group": group, "groups": groups, "rank": rank, "ranks": ranks}
        split = Split(dataset, batch_size, shuffle, seed, drop_last, pad, sampler, options)
        super().__init__(manager, split, accumulate=accumulate, name=name, **own)
        self.drop_last = drop_last

    @classmethod
    def from_loader(cls, manager: Manager, loader: DataLoader[Any], **options: Any) -> EpochDataLoader:
        """Return a loader with the dataset, batch size, sampler settings and worker options of a torch ``DataLoader``.

        Args:
            manager: this rank's Manager, before its first step.
            loader: the loader to replace. It is not modified.
            options: arguments of ``EpochDataLoader`` that override those of ``loader``, such as ``accumulate``.

        Raises:
            TypeError: ``loader`` has an iterable dataset, its own ``batch_sampler`` or ``__iter__``, or no batch size.
        """
        split, place = split_of(loader)
        taken = {field.name: getattr(split, field.name) for field in fields(split) if field.name != "options"}
        arguments: dict[str, Any] = {**taken, **split.options, **place, **options}
        return cls(manager, **arguments)
