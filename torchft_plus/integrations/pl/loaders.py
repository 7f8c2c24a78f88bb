"""Builds the training loader that Lightning would give one rank of a DDP job."""

from __future__ import annotations

import copy
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch.distributed as dist
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from torchft_plus.data.epoch_source import epoch_takers
from torchft_plus.data.function_source import LoaderFunction
from torchft_plus.data.seeding import generator_states, generators_kept, restore_generators
from torchft_plus.integrations.common import one_turn_code
from torchft_plus.integrations.common.job import Job, can_be_split
from torchft_plus.integrations.common.support import refuse
from torchft_plus.integrations.pl.package import package_of
from torchft_plus.manager.settings import SettingsError
from torchft_plus.manager.training.step_data import OTHER_ORDER
from torchft_plus.process.patching import replaced

_KNOWN_ORDERS = ("DistributedSampler.__iter__", "StatefulDistributedSampler.__iter__")


@dataclass(slots=True)
class Place:
    """The rank and the world size that the script sees while it builds a loader, and whether it has asked for them."""

    _rank: int
    _world_size: int
    rank_is_read: bool = False
    is_read: bool = False

    def rank(self) -> int:
        """Return the rank."""
        self.rank_is_read = self.is_read = True
        return self._rank

    def world_size(self) -> int:
        """Return the world size."""
        self.is_read = True
        return self._world_size


class _SameInEveryEpoch:
    """Takes the epoch in place of a stream that repeats its order, so that no earlier epoch is read again."""

    def set_epoch(self, epoch: int) -> None:
        """Do nothing."""


def _leave_epoch_of_stream(loader: Any) -> None:
    """Lightning tells only samplers the epoch, so a stream keeps its order unless the script calls its ``set_epoch``."""
    if not isinstance(loader.dataset, IterableDataset):
        return
    streams = epoch_takers(loader.dataset)
    takers = [taker for taker in epoch_takers(loader) if all(taker is not stream for stream in streams)]
    is_hugging_face = isinstance(loader.dataset, getattr(sys.modules.get("datasets"), "IterableDataset", ()))
    loader.epoch_takers = [*takers, _SameInEveryEpoch()] if is_hugging_face else takers


class VirtualLoaders:
    """The training loaders of one trainer's virtual ranks.

    The script's loader is copied, unless ``train_dataloader()`` has asked for the rank or the world size. Then that
    hook is called again for each virtual rank.

    Args:
        trainer: Lightning's trainer, before it requests the training data.
        within_group: returns a block in which barriers do not wait for other groups.
    """

    def __init__(self, trainer: Any, within_group: Callable[[], AbstractContextManager[None]]) -> None:
        self._trainer, self._within_group, self._package = trainer, within_group, package_of(trainer)
        self.place: Place | None = None
        """What the strategy must report while a loader is built. Otherwise None."""
        self._given: Any = None
        """The script's loader, before Lightning has added its sampler."""
        self._depends_on_place = False
        self._generators: Any = None
        """The global generators before the first call of the hook, so that later calls make the same random split."""
        source = trainer.fit_loop._data_source
        request = type(source).dataloader
        source.dataloader = lambda: request(source) if self.place else self._first(lambda: request(source))

    def function(self, dataloader: Any, job: Job) -> LoaderFunction | None:
        """Return None for a map-style loader that cannot be built for each rank. Its whole dataset is split instead."""
        try:
            with generators_kept():
                self.build(0, job.manager.data_world_size())
        except Exception as error:
            if not can_be_split(dataloader):
                raise
            job.storage.warn(
                f"the training data is split as by DistributedSampler, which may differ from Lightning's DDP: {error}",
                OTHER_ORDER,
            )
            return None
        return self.build

    def build(self, rank: int, world_size: int) -> Any:
        """Return a new loader for ``rank``. This changes the global generators.

        Raises:
            SettingsError: nothing shows that the loader is split by rank.
        """
        trainer, loader = self._trainer, self._given
        with self._within_group(), self._at(rank, world_size) as place:
            if self._depends_on_place:
                restore_generators(self._generators)
                request = self._package.pytorch("trainer.connectors.data_connector._request_dataloader")
                loader = self._only(request(trainer.fit_loop._data_source))
            is_split = place.rank_is_read or world_size == 1
            if isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset):
                own = _copy(loader, trainer, trainer.lightning_module, trainer.datamodule)
                is_split |= _move_sampler(own, rank, world_size)
                stage = self._package.pytorch("trainer.states.RunningStage").TRAINING
                loader = trainer._data_connector._prepare_dataloader(own, True, stage)
                is_split |= loader is not own and not hasattr(own.sampler, "num_replicas")
        if not is_split:
            raise SettingsError(
                f"it is unknown how the training data, a {type(getattr(loader, 'dataset', loader)).__name__}, is split by "
                "rank: build its loader in train_dataloader(), and split it there by trainer.global_rank and "
                "trainer.world_size"
            )
        self._package.fabric("utilities.data._auto_add_worker_init_fn")(loader, rank)
        if isinstance(loader, DataLoader) and not self._script_sets_epoch:
            _leave_epoch_of_stream(loader)
        return loader

    @cached_property
    def _script_sets_epoch(self) -> bool:
        trainer = self._trainer
        owners = (trainer.lightning_module, trainer.datamodule, *trainer.callbacks)
        return one_turn_code.sets_epoch(owners, getattr(self._given, "dataset", None))

    def _first(self, request: Callable[[], Any]) -> Any:
        strategy, self._generators = self._trainer.strategy, generator_states()
        with self._at(strategy.global_rank, strategy.world_size) as place:
            given = request()
        self._given, self._depends_on_place = self._only(given), place.is_read
        return given

    @contextmanager
    def _at(self, rank: int, world_size: int) -> Generator[Place]:
        """Make the strategy and torch's default process group report a place, to this thread."""
        place, thread = Place(rank, world_size), threading.get_ident()

        def virtual(own: Callable[[], int], real: Callable[..., int]) -> Callable[..., int]:
            return lambda group=None: (
                own() if group is None and threading.get_ident() == thread else real(group)
            )

        get_rank = virtual(place.rank, dist.get_rank)
        get_world_size = virtual(place.world_size, dist.get_world_size)
        self.place = place
        try:
            with replaced(dist, get_rank=get_rank, get_world_size=get_world_size):
                yield place
        finally:
            self.place = None

    def _only(self, given: Any) -> Any:
        """Return the loader in what ``train_dataloader()`` has returned, which may be a collection."""
        combined = self._package.pytorch("utilities.combined_loader.CombinedLoader")
        return next(iter((given if isinstance(given, combined) else combined(given)).flattened), None)


def fabric_loaders(fabric: Any, loader: Any, adds_sampler: bool) -> LoaderFunction:
    """Return a function that builds what ``fabric.setup_dataloaders(loader)`` would read on a rank.

    Raises:
        SettingsError: neither Fabric nor a plain ``DistributedSampler`` splits the loader by rank.
    """
    package, needs_sampler = package_of(fabric), adds_sampler and fabric._requires_distributed_sampler(loader)
    is_stream = isinstance(loader.dataset, IterableDataset)
    name = (
        "an IterableDataset" if is_stream else f"a {type(loader.sampler).__name__} that Fabric does not split"
    )
    refuse(
        {
            f"{name} as Fabric's training data": not needs_sampler
            and (is_stream or not _move_sampler(_copy(loader, fabric), 0, 1))
        },
        "Let Fabric add its sampler to a map-style dataset, or pass a function (rank, world_size) to torchft_plus.prepare "
        "in a plain loop",
    )

    def build(rank: int, world_size: int) -> Any:
        own = _copy(loader, fabric)
        if needs_sampler:
            sampler = fabric._get_distributed_sampler(own, num_replicas=world_size, rank=rank)
            own = package.fabric("utilities.data._update_dataloader")(own, sampler)
        else:
            _move_sampler(own, rank, world_size)
        package.fabric("utilities.data._auto_add_worker_init_fn")(own, rank)
        return own

    return build


def _copy(loader: Any, *owners: object) -> Any:
    """Copy the samplers and generators of a map-style loader, which advance when it is read. All else is shared."""
    shared = [
        *owners,
        loader.dataset,
        loader.collate_fn,
        loader.worker_init_fn,
        loader.multiprocessing_context,
    ]
    return copy.deepcopy(loader, {id(part): part for part in shared} | {id(loader._iterator): None})


def _move_sampler(loader: Any, rank: int, world_size: int) -> bool:
    """If torch's ``DistributedSampler`` alone chooses the batches, give it another rank, and return True."""
    sampler, batches = loader.sampler, loader.batch_sampler
    if batches is not None:
        is_plain = type(batches) is BatchSampler or type(batches).__module__.startswith("torchdata.")
        sampler = batches.sampler if is_plain else None
    if not isinstance(sampler, DistributedSampler) or sampler.__iter__.__qualname__ not in _KNOWN_ORDERS:
        return False
    DistributedSampler.__init__(
        sampler, sampler.dataset, world_size, rank, sampler.shuffle, sampler.seed, sampler.drop_last
    )
    return True
