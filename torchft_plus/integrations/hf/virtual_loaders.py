"""The loaders that Accelerate, and with it Trainer, would give the ranks of a DDP job."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.data_loader import IterableDatasetShard, get_sampler, prepare_data_loader
from accelerate.state import AcceleratorState, PartialState
from accelerate.utils import concatenate, find_batch_size, recursively_apply, slice_tensors
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
)

from torchft_plus.core.data.copies.identity import Identity, Override, attribute
from torchft_plus.core.data.copies.loader_parts import parts_near
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.training.step_data import OTHER_ORDER
from torchft_plus.integrations.common.framework_steps import FrameworkLoader
from torchft_plus.integrations.common.job import Job
from torchft_plus.scripting.loaders.copies.rank_loaders import Builder
from torchft_plus.scripting.loaders.copies.unread import Unread
from torchft_plus.scripting.loaders.indexed.by_index import options_of
from torchft_plus.scripting.loaders.sources.dealt import Dealt
from torchft_plus.scripting.loaders.sources.epoch_source import epoch_takers, split_of
from torchft_plus.scripting.loaders.sources.function_source import LoaderFunction
from torchft_plus.scripting.loaders.streams.dataset_state import has_state

_SEED = "shuffle_seed"
_PREPARED = "_is_prepared_for_virtual_rank"
_SHARED_OPTIONS = ("collate_fn", "worker_init_fn", "multiprocessing_context")


class ShuffleSeed:
    """The seed that the stock job's sampler would take from rank 0, whose generators the other ranks need not share.

    It is part of the state that the groups compare, and of each checkpoint.
    """

    def __init__(self, job: Job) -> None:
        self._job = job
        self.value: int | None = None
        self._is_used = False

    def propose(self, seed: int) -> None:
        """Use ``seed`` unless a checkpoint or the other groups have another. Call on all ranks."""
        first = int(self._job.services.group.exchange(str(seed))[0])
        self.value = first if self.value is None else self.value
        self._is_used = True
        self._job.manager.state.register_values(_SEED, lambda: str(self.value), self._set)

    def saved(self) -> dict[str, str]:
        """Return what to add to the progress of a checkpoint."""
        return {_SEED: str(self.value)} if self._is_used else {}

    def load(self, progress: Mapping[str, Any]) -> None:
        """Take the seed from the progress of a checkpoint. One that has none does not use it."""
        self._set(progress.get(_SEED, "0"))

    def _set(self, text: str) -> None:
        before = self.value
        self.value = int(text)
        if before != self.value and isinstance(self._job.loader, FrameworkLoader):
            self._job.loader.order_changed()


class VirtualLoaders(Builder):
    """Builds the loader of any virtual rank. This process's has the script's sampler or stream, and the others copies.

    With ``dispatch_batches``, which is the default for streams, every process reads the whole stream once, as rank 0. With
    ``dispatch_batches=False``, a Hugging Face stream with enough data shards is read only once.

    Args:
        job: the job that reads the loaders.
        config: the accelerator's ``DataLoaderConfiguration``.
        seed: holds the seed of the sampler, if that depends on the process.
        data_seed: the seed of Accelerate's seedable sampler, or None if it would take the process's.
        shared: returns objects that the copies must not duplicate, such as the model.
    """

    yields_epoch_to_script = False

    def __init__(
        self,
        job: Job,
        config: Any,
        seed: ShuffleSeed,
        data_seed: int | None,
        shared: Callable[[], Iterable[object]],
    ) -> None:
        super().__init__(self._copy, _overrides(shared()))
        self._job = job
        self._config = config
        self._seed = seed
        self._data_seed = data_seed
        self._shared = shared
        self._kept = dict[int, object]()
        self._build: LoaderFunction
        self._build_own: LoaderFunction
        self._unread: Unread
        """These three are set by ``function`` and ``own``."""
        self._is_dispatched = False
        self._generator: torch.Generator | None = None
        """The sampler's generator, if Accelerate would make it equal on all ranks."""

    def function(
        self, loader: Any, build: LoaderFunction, own: LoaderFunction | None = None
    ) -> LoaderFunction | None:
        """Return the function for ``Job.wrap_loader``, or None if ``loader`` must be split by its indices.

        Args:
            loader: the script's loader, before Accelerate has prepared it.
            build: builds the loader of a virtual rank, usually with ``prepare``.
            own: builds that of this process. Default: ``build``.

        Raises:
            SettingsError: the loader's stream or batch sampler cannot be copied.
        """
        if isinstance(getattr(loader, "sampler", None), DistributedSampler) and can_split(loader):
            return None
        self._keep(loader)
        try:
            Unread(loader, self.shared())
        except (TypeError, RuntimeError, copy.Error) as error:
            problem = f"the training data's sampler or stream cannot be copied for each rank ({error})"
            if not can_split(loader):
                raise SettingsError(f"{problem}: open files and create iterators in its __iter__") from error
            self._job.storage.warn(
                f"{problem}, so its order may differ from that of the framework's DDP", OTHER_ORDER
            )
            return None
        self._choose_seed(loader)
        self._build = build
        self._build_own = own or build
        return self

    def own(self, rank: int, ranks: int) -> Any:
        if self._generator is not None and self._generator.initial_seed() != self._seed.value:
            self._generator.manual_seed(self._seed.value or 0)
        loader = self._build_own(rank, ranks)
        _refuse_other_split(loader, rank, ranks)
        self._is_dispatched = isinstance(loader, _Dispatched)
        self._keep(loader)
        self._unread = Unread(loader, self.shared())
        return loader

    def identity(self, rank: int, ranks: int) -> Identity:
        return super().identity(0 if self._is_dispatched else rank, ranks)

    def shared(self) -> Iterable[object]:
        return [*self._kept.values(), *self._shared()]

    def epoch_takers(self, loader: Any, is_older_run: bool) -> list[Any]:
        if _is_prepared(loader):
            return _epoch_takers(loader)
        if is_older_run:
            return epoch_takers(loader)
        inner = getattr(getattr(loader, "batch_sampler", None), "batch_sampler", None)
        return [part for part in (loader, inner) if hasattr(part, "set_epoch")]  # Trainer tells these.

    def has_equal_lengths(self, loader: Any) -> bool:
        return _is_prepared(loader) and self._config.even_batches

    def reads_ahead(self, loader: Any) -> bool:
        return _is_prepared(loader)

    def _copy(self, rank: int, ranks: int) -> Any:
        loader = self._build(rank, ranks)
        _refuse_other_split(loader, rank, ranks)
        return self._unread.copy(loader, _shared_parts(loader))

    def prepare(self, loader: Any, rank: int, ranks: int, slice_fn: Callable[..., Any] | None = None) -> Any:
        """Return what Accelerate's ``prepare_data_loader`` would yield on ``rank``, without its collectives."""
        config = self._config
        is_stream = isinstance(loader.dataset, IterableDataset)
        dispatches = is_stream if config.dispatch_batches is None else config.dispatch_batches
        if type(getattr(loader, "batch_sampler", None)) is BatchSampler:
            # Accelerate replaces the sampler within it, and another rank may be reading it.
            loader = copy.copy(loader)
            vars(loader)["batch_sampler"] = copy.copy(loader.batch_sampler)
        if self._generator is not None and hasattr(sampler := get_sampler(loader), "generator"):
            sampler.generator = sampler.generator or self._generator  # pyright: ignore[reportOptionalMemberAccess]
        prepared: Any = prepare_data_loader(
            loader,
            num_processes=1 if dispatches else ranks,
            process_index=0 if dispatches else rank,
            dispatch_batches=False,
            even_batches=config.even_batches,
            use_seedable_sampler=config.use_seedable_sampler,
            data_seed=self._seed.value if self._data_seed is None else self._data_seed,
        )
        own = prepared.base_dataloader
        if dispatches:
            own = _Dispatched(own, ranks, loader.drop_last, slice_fn or slice_tensors)
        elif is_stream and hasattr(own.dataset, "load_state_dict"):
            own = _with_state(own, loader, config.use_stateful_dataloader)
        elif type(own.dataset) is IterableDatasetShard and _can_resume(own.dataset.dataset):
            own.dataset.__class__ = _ShardWithState
        setattr(own, _PREPARED, True)
        return own

    def _choose_seed(self, loader: Any) -> None:
        if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
            return
        sampler: Any = get_sampler(loader)
        if self._config.use_seedable_sampler:
            if isinstance(sampler, RandomSampler) and self._data_seed is None:
                self._seed.propose(torch.initial_seed())
        elif hasattr(sampler, "generator"):
            if (generator := sampler.generator) is None:  # Accelerate makes the same draw.
                generator = torch.Generator().manual_seed(int(torch.empty((), dtype=torch.int64).random_()))
            if isinstance(generator, torch.Generator):
                self._generator = generator
                self._seed.propose(generator.initial_seed())

    def _keep(self, loader: Any) -> None:
        self._kept |= {id(part): part for part in _shared_parts(loader)}


def _shared_parts(loader: Any) -> list[object]:
    """Return the collators and map-style datasets of ``loader``, which may wrap torch's."""
    inner = [part for part in parts_near(loader, ()).values() if isinstance(part, DataLoader)]
    datasets = [one.dataset for one in inner if not isinstance(one.dataset, IterableDataset)]
    return [*datasets, *(getattr(one, name, None) for one in inner for name in _SHARED_OPTIONS)]


def _overrides(shared: Iterable[object]) -> list[Override]:
    accelerators = [type(one) for one in shared if isinstance(one, Accelerator)]
    return [
        attribute(owner, name, override)
        for owner in (PartialState, AcceleratorState, *accelerators)
        for name, override in (("process_index", Identity.rank), ("num_processes", Identity.world_size))
    ]


def _is_prepared(loader: Any) -> bool:
    return _PREPARED in getattr(loader, "__dict__", ())


def can_split(loader: Any) -> bool:
    """Return whether ``loader`` is a ``DataLoader`` that can be split by its indices, as ``DistributedSampler`` does."""
    try:
        return isinstance(loader, DataLoader) and bool(split_of(loader))
    except TypeError:
        return False


def _samplers(loader: Any) -> list[Any]:
    """Return the chain of batch samplers and samplers of ``loader``, outermost first."""
    inner = getattr(loader, "batch_sampler", None)
    inner = getattr(loader, "sampler", None) if inner is None else inner
    return [] if inner is None or inner is loader else [inner, *_samplers(inner)]


def _refuse_other_split(loader: Any, rank: int, ranks: int) -> None:
    for sampler in _samplers(loader):
        if hasattr(sampler, "num_replicas") and (sampler.num_replicas, getattr(sampler, "rank", rank)) != (
            ranks,
            rank,
        ):
            raise SettingsError(
                f"the training data's {type(sampler).__name__} splits by the rank of this process, but a group reads the "
                "batches of other ranks too: use a sampler of the whole dataset, and let accelerator.prepare() split it"
            )


def _epoch_takers(loader: Any) -> list[Any]:
    """Return the parts that learn the epoch. As under Accelerate, a sampler that does so hides the dataset."""
    dispatches = isinstance(loader, _Dispatched)
    samplers = _samplers(loader.base_dataloader if dispatches else loader)
    dataset = loader.dataset
    takers = [sampler for sampler in samplers if hasattr(sampler, "set_epoch")]
    if any(hasattr(sampler, "set_epoch") for sampler in samplers[1 if dispatches else 2 :]):
        return takers
    if isinstance(dataset, IterableDatasetShard):
        is_seeded = isinstance(getattr(dataset.dataset, "generator", None), torch.Generator)
        return [dataset] if is_seeded or hasattr(dataset.dataset, "set_epoch") else []
    return [*takers, dataset] if hasattr(dataset, "set_epoch") else takers


def _can_resume(stream: Any) -> bool:
    """Return whether a stream has a state, and no generator that Accelerate seeds when a pass begins."""
    return has_state(stream) and (hasattr(stream, "set_epoch") or not hasattr(stream, "generator"))


def _with_state(loader: Any, original: Any, wanted: bool) -> Any:
    """Return a ``StatefulDataLoader`` if the script uses one, so that another group need not read the epoch again."""
    if not wanted and type(original).__name__ != "StatefulDataLoader":
        return loader
    from torchdata.stateful_dataloader import StatefulDataLoader  # pyright: ignore[reportMissingImports]

    options = options_of(loader) | {"drop_last": loader.drop_last, "generator": loader.generator}
    return StatefulDataLoader(loader.dataset, loader.batch_size, **options)


class _ShardWithState(IterableDatasetShard):
    """Accelerate's part of a stream for one rank, with the state of that stream."""

    _loaded: list[Any] | None = None

    def state_dict(self) -> Any:
        return self._stream.state_dict()

    def load_state_dict(self, state: Any) -> None:
        self._loaded = [state]

    def __iter__(self) -> Generator[Any]:
        loaded = self._loaded
        self._loaded = None
        if loaded is None:
            yield from super().__iter__()
            return
        # Accelerate pads the last batch with the first that it has seen, so it is given that one again.
        first = list(itertools.islice(self._stream, self.batch_size * self.num_processes))
        self._stream.load_state_dict(loaded[0])
        resumed: Any = copy.copy(self)
        resumed.dataset = itertools.chain(first, self._stream)
        yield from itertools.islice(resumed, self.batch_size, None)

    @property
    def _stream(self) -> Any:
        return self.dataset


class _Dispatched(Dealt):
    """The batches of all ranks under ``dispatch_batches``, where rank 0 reads for all."""

    def __init__(self, loader: Any, ranks: int, drop_last: bool, cut: Callable[..., Any]) -> None:
        self.base_dataloader = loader
        self._ranks = ranks
        self._drop_last = drop_last
        self._cut, self.dataset, self.batch_size = cut, loader.dataset, loader.batch_size

    def __len__(self) -> int:
        return (len(self.base_dataloader) + (0 if self._drop_last else self._ranks - 1)) // self._ranks

    def rounds(self, batches: Iterator[Any]) -> Iterator[Any]:
        while some := list(itertools.islice(batches, self._ranks)):
            if len(some) < self._ranks and self._drop_last:
                return
            try:
                joined = concatenate(some)
            except RuntimeError as error:
                raise SettingsError(
                    "the batches of a stream must have equal shapes to be dealt to the ranks: pad them to one length, "
                    "or set dispatch_batches=False"
                ) from error
            yield joined

    def part(self, round: Any, rank: int, padding: Callable[[], Any] | None) -> Any:
        def rows(batch: Any, start: int, stop: int) -> Any:
            return self._cut(batch, slice(start, stop), process_index=rank, num_processes=self._ranks)

        size, rest = divmod(find_batch_size(round) or 0, self._ranks)
        if rest and padding is not None and not self._drop_last:
            round = concatenate([round, rows(padding(), 0, self._ranks)])
            size = size + 1
        return recursively_apply(torch.clone, rows(round, rank * size, (rank + 1) * size))
