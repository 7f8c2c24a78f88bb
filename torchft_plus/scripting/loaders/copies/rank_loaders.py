"""The loaders of the virtual ranks: the script's own for this process's rank, and copies for standing in."""

from __future__ import annotations

import copy
import logging
import sys
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from torchft_plus.core.data.checks.reservations import DataReservations
from torchft_plus.core.data.copies.changes import ChangeReplayer, ScriptChanges
from torchft_plus.core.data.copies.identity import Identity, Override
from torchft_plus.core.data.copies.loader_parts import Path, find, parts_near
from torchft_plus.core.data.randomness.seeding import generators_kept, seed_all
from torchft_plus.core.manager.job.services import RunsJob, job_of
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.scripting.loaders.copies.references import References
from torchft_plus.scripting.loaders.copies.unread import Unread
from torchft_plus.scripting.loaders.positions.place import rank_in_group
from torchft_plus.scripting.loaders.sources.epoch_source import Reading, epoch_takers
from torchft_plus.scripting.watch.loader_variables import watch_variables

logger = logging.getLogger(__name__)

LoaderFunction = Callable[[int, int], Any]
"""Returns the loader that rank ``rank`` of a DDP job of ``world_size`` ranks would build."""
EPOCH = 1 << 32
"""A position is ``epoch * EPOCH + batch``."""
_ONE_RANK_0 = (
    "While a loader is built, only one process of the whole job has rank 0. If each group needs files on its own disk, "
    "prepare them where LOCAL_RANK is 0, or before the launch"
)


class Builder:
    """A ``LoaderFunction`` that also says how the stock loop reads a loader. The defaults are those of a plain loop.

    Args:
        function: builds a loader.
        answers: the framework's ways to ask for the rank and the world size.
    """

    yields_epoch_to_script = True
    """If True, the loop does not call ``set_epoch`` on a sampler or dataset on which the script calls it."""
    begins_early = False
    """If True, the stock loop begins its first pass over a stream as soon as it has the loader, before any hook runs."""
    if_rank_is_unread = ""
    """The error for a loader that gives a batch without having asked for its rank. Empty if it need not ask."""

    def __init__(self, function: LoaderFunction, overrides: Sequence[Override] = ()) -> None:
        self._function = function
        self.overrides = list(overrides)
        self.owners: list[object] = [] if getattr(function, "__self__", None) is self else [function]
        """The objects and functions in which building a loader may store references to its parts."""
        self._identities: dict[tuple[int, int], Identity] = {}
        self._made_elsewhere: dict[int, Unread] = {}

    def __call__(self, rank: int, ranks: int) -> Any:
        loader = self._function(rank, ranks)
        stream = stream_of(loader)
        if id(stream) not in self._made_elsewhere:
            return loader
        unread = self._made_elsewhere[id(stream)].copy(stream)
        if loader is stream:
            return unread
        loader = copy.copy(loader)
        vars(loader).update(dataset=unread, _iterator=None)  # DataLoader does not let its dataset be set.
        return loader

    def own(self, rank: int, ranks: int) -> Any:
        """Return the loader of this process's rank, which consists of the script's own objects."""
        before = References(self.owners)
        loader = self._function(rank, ranks)
        self.keep_unread(loader, before)
        return loader

    def keep_unread(self, loader: Any, before: References) -> None:
        """If the stream of ``loader`` existed ``before`` that was built, other ranks would share it: give them copies."""
        if (stream := stream_of(loader)) is not None and stream in before:
            with suppress(Exception):  # Standing in is then a reservation.
                self._made_elsewhere[id(stream)] = Unread(stream, self.shared())

    def identity(self, rank: int, ranks: int) -> Identity:
        """Return the block in which a rank's loaders are built and read."""
        if (rank, ranks) not in self._identities:
            self._identities[rank, ranks] = Identity(rank, ranks, self.overrides)
        return self._identities[rank, ranks]

    def has_read_any_rank(self) -> bool:
        """Return whether the loader of any virtual rank has asked for its rank."""
        return any(identity.rank_is_read for identity in self._identities.values())

    def with_files[T](self, rank: int, ranks: int, build: Callable[[], T]) -> T:
        """Return this process's first ``build()``, which runs as virtual rank ``rank``.

        A script may rely on each group's rank 0 to prepare the group's own disk. So if a file is missing, ``build`` runs
        once with the rank within the group. That result is dropped, because it may split the data by that rank.
        """
        identity = self.identity(rank, ranks)
        try:
            with identity:
                return build()
        except OSError as error:
            if not identity.rank_is_read or rank == rank_in_group(None, None)[0]:
                raise
            logger.warning(
                "building the loader as rank %d has failed (%s), so it is first built with the rank within the group. %s",
                rank,
                error,
                _ONE_RANK_0,
            )
            try:
                build()
            except Exception as second:  # noqa: BLE001 - The first error is the one that the stock job would have.
                error.add_note(
                    f"{_ONE_RANK_0}. With the rank within the group, it has failed with {second!r}"
                )
                raise error from None
        with identity:
            return build()

    def shared(self) -> Iterable[object]:
        """Return objects that all loaders are known to share, such as the model."""
        return ()

    def epoch_takers(self, loader: Any, is_older_run: bool) -> list[Any]:
        """Return the parts whose ``set_epoch`` the loop calls. For ``is_older_run``, see ``RankLoaders``."""
        return epoch_takers(loader)

    def has_equal_lengths(self, loader: Any) -> bool:
        """Return whether the loaders of all ranks are known to be as long as ``loader``."""
        batches = getattr(loader, "batch_sampler", None)
        return type(batches) is BatchSampler and type(batches.sampler) is DistributedSampler

    def reads_ahead(self, loader: Any) -> bool:
        """Return whether the stock loop loads the next batch before it trains on one."""
        return False


def stream_of(loader: Any) -> object:
    """Return the ``IterableDataset`` that ``loader`` is or reads, or None."""
    data = loader.dataset if issubclass(type(loader), DataLoader) else loader
    return data if issubclass(type(data), IterableDataset) else None


class RankLoaders:
    """Hands out the loaders of one process.

    Args:
        builder: builds them.
        reading: how this process reads.
        ranks: the number of virtual ranks.
        build_seed: ``builder`` runs under this seed, because it is called before the groups have met.
        is_older_run: returns whether the run lacks the mark ``reads_scripts_objects``, and so keeps the order that it began with.
        manager: takes what is found about the data.
    """

    def __init__(
        self,
        builder: Builder,
        reading: Reading,
        ranks: int,
        build_seed: int,
        is_older_run: Callable[[], bool],
        manager: RunsJob,
    ) -> None:
        self.builder = builder
        self.home = reading.home
        self.openings = reading.openings
        self.is_older_run = is_older_run
        self._ranks = ranks
        self._build_seed = build_seed
        self._shows_identity = reading.shows_identity
        self.own = self._build_own()
        self.stock_reads_ahead = builder.reads_ahead(self.own)
        self._own_is_taken = False
        self._built_ahead: dict[int, Any] = {}
        self.has_exact_length = _has_exact_length(self.own)
        """Whether the loaders are streams whose end is known without reading ahead."""
        is_stream = not issubclass(type(self.own), DataLoader) or stream_of(self.own) is not None
        self._may_hide_identity = is_stream and not builder.if_rank_is_unread
        self._own_epoch: int | None = None
        """The epoch that the parts of ``own`` were told last. Copies may share some of them."""
        self.told_epochs: dict[int, int] = {}
        """See ``EpochSource``."""
        self._own_told: set[int] = set()
        self._rebound: set[Path] = set()
        """The parts of ``own`` that have lost a reference while a copy was built. It may now lead to the last copy."""
        carried = (
            (id(self.own.dataset), id(self.own.collate_fn))
            if reading.carries_changes and not is_stream
            else ()
        )
        unwatched = [part for part in (manager, *builder.shared()) if id(part) not in carried]
        self.changes = ScriptChanges(self.own, unwatched, self._identity(self.home))
        stock_is_ahead = self.stock_reads_ahead or getattr(self.own, "num_workers", 0)
        self.is_ahead_of_stock = is_stream and not (self.has_exact_length or stock_is_ahead)
        """Whether a batch is read earlier than in the stock job, so that it misses the script's next change."""
        if self.is_ahead_of_stock:
            watch_variables(self.changes)
        self.reservations = DataReservations(
            lambda: job_of(manager).differences, getattr(self.own, "dataset", self.own)
        )

    def open(self, virtual_rank: int, may_be_own: bool = True) -> RankLoader:
        """Return an unread loader. It is the script's own if that belongs to ``virtual_rank``, and was not handed out yet."""
        if virtual_rank != self.home or self._own_is_taken or not may_be_own:
            source = self.copy(virtual_rank)
            if virtual_rank != self.home and stream_of(source.given) is stream_of(self.own) is not None:
                self.reservations.is_shared()
            return source
        self._own_is_taken = True
        return RankLoader(self, self.own, None)

    def adopt(self, shared: list[Any], position: int) -> None:
        """See ``ScriptChanges.adopt``. Only a copy can then be read as it was before those changes."""
        starts_epoch = not position % EPOCH
        is_ahead = not (starts_epoch or self.has_exact_length)
        self._own_is_taken |= self.changes.adopt(shared, position, starts_epoch, is_ahead)

    def copy(self, virtual_rank: int) -> RankLoader:
        """Return a new loader, which follows the script's own."""
        loader = self._build_copy(virtual_rank)
        return RankLoader(self, loader, ChangeReplayer(self.changes, loader))

    def build_ahead(self, virtual_rank: int) -> None:
        """Build the copy for the next call of ``with_unread_copy``."""
        with self.using(virtual_rank):
            self._built_ahead[virtual_rank] = self._build_copy(virtual_rank)

    def with_unread_copy(self, virtual_rank: int, read: Callable[[RankLoader], list[Any]]) -> list[Any]:
        """Call ``read`` with a copy that is the same in all groups, unless it works only after the script's changes."""
        loader = (
            self._built_ahead.pop(virtual_rank)
            if virtual_rank in self._built_ahead
            else self._build_copy(virtual_rank)
        )
        try:
            return read(_Unfollowed(self, loader, None))
        except Exception:
            if not self.changes.all:
                raise
        loader = self._build_copy(virtual_rank)
        ChangeReplayer(self.changes, loader).advance(sys.maxsize)
        return read(_Unfollowed(self, loader, None))

    @contextmanager
    def using(self, virtual_rank: int) -> Generator[None]:
        """The block for any use of a loader of ``virtual_rank``."""
        # A stream of an older run has seen the group's ranks while it was read.
        is_hidden = self._may_hide_identity and self.is_older_run()
        with self.changes, nullcontext() if is_hidden else self._identity(virtual_rank):
            yield

    def check_split(self, virtual_rank: int) -> None:
        """Call when a loader has given a batch.

        Raises:
            SettingsError: nothing shows that the data is split by rank.
        """
        builder = self.builder
        if not builder.if_rank_is_unread or self._ranks == 1:
            return
        if not builder.identity(virtual_rank, self._ranks).rank_is_read:
            raise SettingsError(builder.if_rank_is_unread)

    def takers(self, loader: Any) -> list[Any]:
        """Return the parts of ``loader`` that the loop tells the epoch."""
        takers = self.builder.epoch_takers(loader, self.is_older_run())
        if not (self.builder.yields_epoch_to_script and self.changes.tells_epoch()):
            return takers
        own = self.builder.epoch_takers(self.own, self.is_older_run())
        told = {type(part) for part in own if self.changes.tells_epoch(part)}
        return [taker for taker in takers if type(taker) not in told]

    def unshared(self, parts: Iterable[Any]) -> list[Any]:
        """Return those of ``parts`` that the script's own loader does not tell the epoch or use too."""
        own = {id(part) for part in (*epoch_takers(self.own), *self.takers(self.own))}
        return [part for part in parts if id(part) not in own]

    def tell_epoch(self, takers: Iterable[Any], epoch: int) -> None:
        """Call ``set_epoch``. A part of the script's own loader gets each epoch once, however many loaders share it."""
        epoch = self.told_epochs.get(epoch, epoch)
        if epoch != self._own_epoch:
            self._own_epoch = epoch
            self._own_told = set()
        for taker in takers:
            if id(taker) not in self._own_told:
                taker.set_epoch(epoch)
            if not self.unshared([taker]):
                self._own_told.add(id(taker))

    def forget_told(self, takers: Iterable[Any]) -> None:
        """Let ``tell_epoch`` call these parts again with the same epoch."""
        self._own_told.difference_update(map(id, takers))

    def _identity(self, virtual_rank: int) -> AbstractContextManager[object]:
        return self.builder.identity(virtual_rank, self._ranks) if self._shows_identity else nullcontext()

    def _build_copy(self, virtual_rank: int) -> Any:
        with self.openings.awaited():
            return self.openings.retried(lambda: self._try_to_build_copy(virtual_rank))

    def _try_to_build_copy(self, virtual_rank: int) -> Any:
        own = parts_near(self.own, self.changes.shared)
        before = _reference_counts(own)
        with (
            References(self.builder.owners).kept([*own.values(), *self.changes.shared.values()]),
            self._identity(virtual_rank),
        ):
            loader = self._build(self.builder, virtual_rank)
        self._rebound |= {path for path, count in _reference_counts(own).items() if count < before[path]}
        if self._rebound and self.builder.owners:
            parts = [find(loader, path) for path in self._rebound]
            self.changes.watch_copy(parts, self.reservations.copy_was_changed)
        return loader

    def _build_own(self) -> Any:
        def build() -> Any:
            return self._build(self.builder.own, self.home)

        return self.builder.with_files(self.home, self._ranks, build) if self._shows_identity else build()

    def _build(self, function: LoaderFunction, virtual_rank: int) -> Any:
        with generators_kept():
            seed_all(self._build_seed)
            return function(virtual_rank, self._ranks)


def _has_exact_length(loader: Any) -> bool:
    """Many streams overstate their length, so only litdata's is trusted. With workers, the stock job reads ahead too."""
    litdata: Any = sys.modules.get("litdata")
    if litdata is None or type(loader) is not litdata.StreamingDataLoader or loader.num_workers:
        return False
    return type(loader.dataset) is litdata.StreamingDataset and bool(loader.dataset.drop_last)


def _reference_counts(parts: Mapping[Path, Any]) -> dict[Path, int]:
    return {path: sys.getrefcount(part) for path, part in parts.items() if type(part) is not tuple}


class RankLoader:
    """One loader of a virtual rank."""

    def __init__(self, loaders: RankLoaders, given: Any, replayer: ChangeReplayer | None) -> None:
        self.given = given
        self.is_own = given is loaders.own
        self.compared_to = 0
        """The batches before this position are compared with those that the rank has really read."""
        self._loaders = loaders
        self._replayer = replayer

    def follow(self, position: int) -> None:
        """Repeat what the script did to its own loader before the batch at ``position``."""
        for name, made_at in self._replayer.advance(position).items() if self._replayer else ():
            if made_at >= self.compared_to:
                self._loaders.reservations.cannot_follow(name)

    def before_batch(self, position: int) -> None:
        """Call before the loader is asked for the batch at ``position``."""
        self.follow(position)
        self._loaders.changes.batch_read(position)


class _Unfollowed(RankLoader):
    """A loader whose batches are not trained on."""

    def before_batch(self, position: int) -> None:
        """Do nothing."""
