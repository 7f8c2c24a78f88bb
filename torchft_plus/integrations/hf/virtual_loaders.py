"""The loaders that Accelerate, and with it Trainer, would give the ranks of a DDP job."""

from __future__ import annotations

import copy
import itertools
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from typing import Any

import torch
from accelerate.data_loader import IterableDatasetShard, get_sampler, prepare_data_loader
from accelerate.utils import concatenate, find_batch_size, recursively_apply, slice_tensors
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, RandomSampler, SequentialSampler

from torchft_plus.data.by_index import options_of
from torchft_plus.data.closing import keeps_workers
from torchft_plus.data.dataset_state import has_state
from torchft_plus.data.dealt import Dealt
from torchft_plus.data.epoch_source import split_of
from torchft_plus.data.function_source import LoaderFunction
from torchft_plus.integrations.common.job import Job
from torchft_plus.integrations.common.turns import FrameworkLoader
from torchft_plus.manager.settings import SettingsError
from torchft_plus.manager.training.step_data import OTHER_ORDER

_SEED = "shuffle_seed"
_SHARED_OPTIONS = ("collate_fn", "worker_init_fn", "multiprocessing_context")


class ShuffleSeed:
    """The seed that the stock job's sampler would take from rank 0, whose generators the other ranks need not share.

    It is part of the state that the groups compare, and of each checkpoint.
    """

    def __init__(self, job: Job) -> None:
        self._job = weakref.proxy(job)  # Whatever a registered function leads to counts as registered.
        self.value: int | None = None
        self._is_used = False

    def propose(self, seed: int) -> None:
        """Use ``seed`` unless a checkpoint or the other groups have another. Call on all ranks."""
        first = int(self._job.services.exchange(str(seed))[0])
        self.value, self._is_used = first if self.value is None else self.value, True
        self._job.manager.state.register_values(_SEED, lambda: str(self.value), self._set)

    def saved(self) -> dict[str, str]:
        """Return what to add to the progress of a checkpoint."""
        return {_SEED: str(self.value)} if self._is_used else {}

    def load(self, progress: Mapping[str, Any]) -> None:
        """Take the seed from the progress of a checkpoint. One that has none does not use it."""
        self._set(progress.get(_SEED, "0"))

    def _set(self, text: str) -> None:
        before, self.value = self.value, int(text)
        if before != self.value and isinstance(self._job.loader, FrameworkLoader):
            self._job.loader.close_readers()


class VirtualLoaders:
    """Builds the loader of any virtual rank. Each gets a copy of the sampler or stream, which may keep a generator.

    The script's changes to the original reach the copies with the next epoch, and never those of a stream without
    ``set_epoch``. With ``dispatch_batches``, which is the default for streams, every process reads the whole stream once. With
    ``dispatch_batches=False``, a Hugging Face stream with enough data shards is read only once.

    Args:
        job: the job that reads the loaders.
        config: the accelerator's ``DataLoaderConfiguration``.
        seed: holds the seed of the sampler, if that depends on the process.
        data_seed: the seed of Accelerate's seedable sampler, or None if it would take the process's.
        shared: returns objects that the copies must not duplicate, such as the model.
    """

    def __init__(
        self,
        job: Job,
        config: Any,
        seed: ShuffleSeed,
        data_seed: int | None,
        shared: Callable[[], Iterable[object]],
    ) -> None:
        self._job, self._config, self._seed, self._data_seed = job, config, seed, data_seed
        self._shared, self._kept = shared, dict[int, object]()
        self._originals: dict[tuple[int, int, int | None], Any] = {}
        """By rank, world size and seed, a loader that has never been iterated."""
        self._generator: torch.Generator | None = None
        """The sampler's generator, if Accelerate would make it equal on all ranks."""

    def function(self, loader: Any, build: LoaderFunction) -> LoaderFunction | None:
        """Return the function for ``Job.wrap_loader``, or None if ``loader`` must be split by its indices.

        Args:
            loader: the script's loader, before Accelerate has prepared it.
            build: builds the loader of a virtual rank, usually with ``prepare``.

        Raises:
            SettingsError: the loader's stream or batch sampler cannot be copied.
        """
        if isinstance(getattr(loader, "sampler", None), DistributedSampler) and can_split(loader):
            return None
        try:
            self.copy(loader)
        except (TypeError, RuntimeError, copy.Error) as error:
            problem = f"the training data's sampler or stream cannot be copied for each rank ({error})"
            if not can_split(loader):
                raise SettingsError(f"{problem}: open files and create iterators in its __iter__") from error
            self._job.storage.warn(
                f"{problem}, so its order differs from that of the framework's DDP", OTHER_ORDER
            )
            return None
        self._choose_seed(loader)

        def open_rank(rank: int, ranks: int) -> Any:
            if (key := (rank, ranks, self._seed.value)) not in self._originals:
                if self._generator is not None and self._generator.initial_seed() != self._seed.value:
                    self._generator.manual_seed(self._seed.value or 0)
                self._originals[key] = build(rank, ranks)
                _refuse_other_split(self._originals[key], rank, ranks)
            own = self.copy(self._originals[key])
            if hasattr(
                own, "lasts_one_epoch"
            ):  # Only now: each call of prepare() replaces the script's sampler.
                own.epoch_takers = _epoch_takers(own)
            return own

        return open_rank

    def prepare(self, loader: Any, rank: int, ranks: int, slice_fn: Callable[..., Any] | None = None) -> Any:
        """Return what Accelerate's ``prepare_data_loader`` would yield on ``rank``, without its collectives."""
        config, is_stream = self._config, isinstance(loader.dataset, IterableDataset)
        dispatches = is_stream if config.dispatch_batches is None else config.dispatch_batches
        self._keep(loader)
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
        # The script may change a sampler of its own between epochs, which only a new copy shows.
        own.lasts_one_epoch = not is_stream and not _is_standard(loader)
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
        if isinstance(loader, DataLoader):
            parts = [getattr(loader, name) for name in _SHARED_OPTIONS]
            parts += [] if isinstance(loader.dataset, IterableDataset) else [loader.dataset]
            self._kept |= {id(part): part for part in parts}

    def copy(self, loader: Any) -> Any:
        """Return ``loader`` with a sampler or stream of its own."""
        self._keep(loader)
        workers = {id(loader._iterator): None} if keeps_workers(loader) else {}  # They stay with the script.
        return copy.deepcopy(loader, self._kept | workers | {id(part): part for part in self._shared()})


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


def _is_standard(loader: Any) -> bool:
    samplers = _samplers(loader)
    return len(samplers) == 2 and isinstance(samplers[-1], RandomSampler | SequentialSampler)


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
    samplers, dataset = _samplers(loader.base_dataloader if dispatches else loader), loader.dataset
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
        loaded, self._loaded = self._loaded, None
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

    lasts_one_epoch: bool

    def __init__(self, loader: Any, ranks: int, drop_last: bool, cut: Callable[..., Any]) -> None:
        self.base_dataloader, self._ranks, self._drop_last = loader, ranks, drop_last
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
            round, size = concatenate([round, rows(padding(), 0, self._ranks)]), size + 1
        return recursively_apply(torch.clone, rows(round, rank * size, (rank + 1) * size))
