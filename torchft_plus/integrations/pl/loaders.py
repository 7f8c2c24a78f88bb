"""Builds the training loader that Lightning would give one rank of a DDP job."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Sized
from contextlib import AbstractContextManager
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from torchft_plus.core.data.copies.identity import Identity, attribute, current
from torchft_plus.core.data.randomness.seeding import generator_states, generators_kept, restore_generators
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.training.step_data import OTHER_ORDER
from torchft_plus.integrations.common.job import Job, can_be_split
from torchft_plus.integrations.common.support import refuse
from torchft_plus.integrations.common.unsplit import UnsplitData, names_a_rank, stays_unsplit
from torchft_plus.integrations.pl.package import package_of
from torchft_plus.scripting.loaders.copies.rank_loaders import Builder
from torchft_plus.scripting.loaders.copies.references import References
from torchft_plus.scripting.loaders.copies.unread import Unread
from torchft_plus.scripting.loaders.positions.place import home_rank
from torchft_plus.scripting.loaders.sources.epoch_source import epoch_takers
from torchft_plus.scripting.loaders.sources.function_source import LoaderFunction

_KNOWN_ORDERS = ("DistributedSampler.__iter__", "StatefulDistributedSampler.__iter__")


class _AsLightning(Builder):
    """Lightning and Fabric tell only the sampler the epoch."""

    def epoch_takers(self, loader: Any, is_older_run: bool) -> list[Any]:
        if is_older_run:
            of_dataset = [*map(id, epoch_takers(loader.dataset))] if isinstance(loader, DataLoader) else []
            return [taker for taker in epoch_takers(loader) if id(taker) not in of_dataset]
        holders = (loader, getattr(loader, "batch_sampler", None))
        samplers = {id(sampler): sampler for sampler in (getattr(one, "sampler", None) for one in holders)}
        return [sampler for sampler in samplers.values() if callable(getattr(sampler, "set_epoch", None))]


class VirtualLoaders(_AsLightning):
    """The training loaders of one trainer's virtual ranks.

    This process reads the script's loader. For another rank that is copied, unless ``train_dataloader()`` has asked for the
    rank or the world size. Then that hook is called again.

    Args:
        trainer: Lightning's trainer, before it requests the training data.
        within_group: returns a block in which barriers do not wait for other groups.
    """

    begins_early = True

    def __init__(self, trainer: Any, within_group: Callable[[], AbstractContextManager[None]]) -> None:
        super().__init__(self._copy)
        self._trainer = trainer
        self._within_group = within_group
        self._package = package_of(trainer)
        self._given: Any = None
        """The script's loader, before Lightning has added its sampler."""
        self._home = (0, 1)
        """The rank and the world size for which that was built."""
        self._unread: Unread | None = None
        """None for a stream that the hook builds for each rank."""
        self._depends_on_place = False
        self._hook_splits = False
        self._generators: Any = None
        """The global generators before the first call of the hook, so that later calls make the same random split."""
        source = trainer.fit_loop._data_source
        request = type(source).dataloader
        source.dataloader = lambda: request(source) if self.place else self._first(lambda: request(source))

    @property
    def place(self) -> Identity | None:
        """What the strategy must report while a loader is built or read. Otherwise None."""
        return current()

    def function(self, dataloader: Any, job: Job) -> LoaderFunction | None:
        """Return None for a map-style loader that cannot be built for each rank, or that a ported script has not split.

        Its whole dataset is split instead.

        Raises:
            SettingsError: the loader can neither be copied nor be built again.
        """
        given = self._given
        trainer = self._trainer
        fix = "build its loader in train_dataloader(), and split it there by trainer.global_rank and trainer.world_size"
        kind = type(getattr(given, "dataset", given)).__name__
        problem = f"it is unknown how the training data, a {kind}, is split by rank: {fix}"
        is_split = self._hook_splits or self._home[1] == 1 or self._has_stock_split(given)
        if not is_split and stays_unsplit(given):
            job.unsplit = UnsplitData(self, given, fix)
        is_as_stock = is_split or job.unsplit is not None
        self.if_rank_is_unread = "" if is_as_stock else problem
        try:
            self._remember()
        except Exception as error:
            if not _is_map(given) and trainer.fit_loop._data_source.is_module():
                self._depends_on_place = True
                return self
            problem = f"the training data's sampler or stream cannot be copied for each rank ({error})"
            if not can_be_split(dataloader):
                raise SettingsError(f"{problem}: open files and create iterators in its __iter__") from error
            is_as_stock = False
            job.unsplit = None
        if is_as_stock or not can_be_split(dataloader):
            return self
        job.storage.warn(
            f"the training data is split as by DistributedSampler, which may differ from Lightning's DDP: {problem}",
            OTHER_ORDER,
        )
        return None

    def of_group(self) -> Any:
        """Return the loader that this process would have if its group were the whole job."""
        ranks = self._trainer.strategy.manager.ranks
        with generators_kept(), Identity(ranks.rank, ranks.size):
            loader = self._request() if self._depends_on_place else self._given
            return self._prepared(loader, ranks.rank, ranks.size)

    def own(self, rank: int, ranks: int) -> Any:
        # A checkpoint may have another number of ranks.
        if self._depends_on_place and (rank, ranks) != self._home:
            self._given = self._request()
            self._home = rank, ranks
            self._remember()
        return self._prepared(self._given, rank, ranks)

    def shared(self) -> Iterable[object]:
        trainer = self._trainer
        parts = [] if self._depends_on_place else _shared_parts(self._given)
        return [trainer, trainer.lightning_module, trainer.datamodule, *parts]

    def has_equal_lengths(self, loader: Any) -> bool:
        return not self._hook_splits and self._has_stock_split(self._given)

    def reads_ahead(self, loader: Any) -> bool:
        if not isinstance(loader, DataLoader):
            return not isinstance(loader, Sized)
        return not isinstance(loader.dataset, Sized)

    def _copy(self, rank: int, ranks: int) -> Any:
        loader = self._request() if self._depends_on_place else self._given
        if self._unread is not None:
            loader = self._unread.copy(loader, _shared_parts(loader))
        return self._prepared(loader, rank, ranks)

    def _remember(self) -> None:
        if _is_map(self._given) or not self._depends_on_place:
            self._unread = Unread(self._given, [*self.shared(), *_shared_parts(self._given)])

    def _request(self) -> Any:
        restore_generators(self._generators)
        request = self._package.pytorch("trainer.connectors.data_connector._request_dataloader")
        with self._within_group():
            return self._only(request(self._trainer.fit_loop._data_source))

    def _has_stock_split(self, loader: Any) -> bool:
        if not _is_map(loader):
            return False
        adds_sampler = self._trainer._data_connector._requires_distributed_sampler(loader)
        return _plain_sampler(loader) is not None or (
            adds_sampler and not hasattr(loader.sampler, "num_replicas")
        )

    def _prepared(self, loader: Any, rank: int, ranks: int) -> Any:
        if _is_map(loader):
            stage = self._package.pytorch("trainer.states.RunningStage").TRAINING
            # Lightning's own questions do not show that the script splits the data.
            with Identity(rank, ranks):
                loader = self._trainer._data_connector._prepare_dataloader(
                    _moved(loader, rank, ranks), True, stage
                )
        _seed_workers_as(self._package, loader, rank)
        return loader

    def _first(self, request: Callable[[], Any]) -> Any:
        strategy = self._trainer.strategy
        self._generators = generator_states()
        self._home = home_rank(strategy.manager)
        self.owners = [self._trainer.lightning_module, self._trainer.datamodule]
        before = References(self.owners)

        def build() -> Any:
            restore_generators(self._generators)
            return request()

        given = self.with_files(*self._home, build)
        identity = self.identity(*self._home)
        self._given = self._only(given)
        self._depends_on_place = identity.is_read
        self._hook_splits = identity.rank_is_read
        if self._depends_on_place:
            self.keep_unread(self._given, before)
        return given

    def _only(self, given: Any) -> Any:
        """Return the loader in what ``train_dataloader()`` has returned, which may be a collection."""
        combined = self._package.pytorch("utilities.combined_loader.CombinedLoader")
        return next(iter((given if isinstance(given, combined) else combined(given)).flattened), None)


def fabric_loaders(fabric: Any, loader: Any, adds_sampler: bool, job: Job) -> LoaderFunction:
    """Return a function that builds what ``fabric.setup_dataloaders(loader)`` would read on a rank.

    Raises:
        SettingsError: the loader is a stream, or has its own split by rank.
    """
    needs_sampler = adds_sampler and fabric._requires_distributed_sampler(loader)
    is_stream = isinstance(loader.dataset, IterableDataset)
    name = (
        "an IterableDataset" if is_stream else f"a {type(loader.sampler).__name__} that Fabric does not split"
    )
    is_unsplit = not needs_sampler and (is_stream or _plain_sampler(loader) is None)
    refuse(
        {f"{name} as Fabric's training data": is_unsplit and (is_stream or names_a_rank(loader))},
        "Let Fabric add its sampler to a map-style dataset, or pass a function (rank, world_size) to torchft_plus.prepare "
        "in a plain loop",
    )
    loaders = _FabricLoaders(fabric, loader, needs_sampler)
    if is_unsplit:
        job.unsplit = UnsplitData(loaders, loader, "pass the whole dataset, and let Fabric add its sampler")
    return loaders


class _FabricLoaders(_AsLightning):
    yields_epoch_to_script = False

    def __init__(self, fabric: Any, loader: Any, needs_sampler: bool) -> None:
        answers = [
            attribute(type(fabric), "global_rank", Identity.rank),
            attribute(type(fabric), "world_size", Identity.world_size),
        ]
        super().__init__(lambda rank, ranks: self._prepared(self._unread.copy(loader), rank, ranks), answers)
        self._fabric = fabric
        self._loader = loader
        self._needs_sampler = needs_sampler
        self._unread = Unread(loader, self.shared())

    def own(self, rank: int, ranks: int) -> Any:
        return self._prepared(self._loader, rank, ranks)

    def shared(self) -> Iterable[object]:
        return [self._fabric, *_shared_parts(self._loader)]

    def has_equal_lengths(self, loader: Any) -> bool:
        return True

    def _prepared(self, loader: Any, rank: int, ranks: int) -> Any:
        package = package_of(self._fabric)
        if self._needs_sampler:
            sampler = self._fabric._get_distributed_sampler(loader, num_replicas=ranks, rank=rank)
            loader = package.fabric("utilities.data._update_dataloader")(loader, sampler)
        else:
            loader = _moved(loader, rank, ranks)
        _seed_workers_as(package, loader, rank)
        return loader


def _is_map(loader: Any) -> bool:
    return isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset)


def _shared_parts(loader: Any) -> list[object]:
    """Return all but the samplers, generators and stream of a loader, which advance when it is read."""
    if not isinstance(loader, DataLoader):
        return []
    options: list[object] = [loader.collate_fn, loader.worker_init_fn, loader.multiprocessing_context]
    return [loader.dataset, *options] if _is_map(loader) else options


def _seed_workers_as(package: Any, loader: Any, rank: int) -> None:
    """Add Lightning's ``worker_init_fn``. A copy may have got that of another rank."""
    start = getattr(loader, "worker_init_fn", None)
    if getattr(start, "func", None) is package.fabric("utilities.seed.pl_worker_init_function"):
        loader.worker_init_fn = None
    package.fabric("utilities.data._auto_add_worker_init_fn")(loader, rank)


def _plain_sampler(loader: Any) -> Any:
    """Return torch's ``DistributedSampler`` if it alone chooses the batches, and otherwise None."""
    sampler = loader.sampler
    batches = loader.batch_sampler
    if batches is not None:
        is_plain = type(batches) is BatchSampler or type(batches).__module__.startswith("torchdata.")
        sampler = batches.sampler if is_plain else None
    is_known = isinstance(sampler, DistributedSampler) and sampler.__iter__.__qualname__ in _KNOWN_ORDERS
    return sampler if is_known else None


def _moved(loader: Any, rank: int, world_size: int) -> Any:
    """If the loader's plain ``DistributedSampler`` has another rank, return a copy of the loader that has this one."""
    sampler = _plain_sampler(loader)
    if sampler is None or (sampler.rank, sampler.num_replicas) == (rank, world_size):
        return loader
    moved = copy.copy(sampler)
    DistributedSampler.__init__(
        moved, moved.dataset, world_size, rank, moved.shuffle, moved.seed, moved.drop_last
    )
    loader = copy.copy(loader)
    parts = vars(loader)  # DataLoader does not let these be set.
    parts["_iterator"] = None
    if loader.sampler is sampler:
        parts["sampler"] = moved
    if loader.batch_sampler is not None:
        parts["batch_sampler"] = copy.copy(loader.batch_sampler)
        loader.batch_sampler.sampler = moved
    return loader
