"""The loaders of the virtual ranks: the script's own for this process's rank, and copies for standing in."""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import numpy as np
from torch.utils.data import BatchSampler, DistributedSampler

from torchft_plus.data.changes import Follower, ScriptChanges
from torchft_plus.data.closing import keeps_workers
from torchft_plus.data.epoch_source import epoch_takers
from torchft_plus.data.identity import Answer, Identity
from torchft_plus.data.loader_parts import contents, references_kept, walk
from torchft_plus.data.reservations import DataReservations
from torchft_plus.data.seeding import generators_kept, seed_all
from torchft_plus.manager.settings import SettingsError

LoaderFunction = Callable[[int, int], Any]
"""Returns the loader that rank ``rank`` of a DDP job of ``world_size`` ranks would build."""
EPOCH = 1 << 32
"""A position is ``epoch * EPOCH + batch``."""


class Builder:
    """A ``LoaderFunction`` that also says how the stock loop reads a loader. The defaults are those of a plain loop.

    Args:
        function: returns a loader whose sampler or stream no other loader reads.
        answers: the framework's ways to ask for the rank and the world size.
    """

    yields_epoch_to_script = True
    """A part whose ``set_epoch`` the script calls itself is told nothing else."""
    if_rank_is_unread = ""
    """The error for a loader that gives a batch without having asked for its rank. Empty if it need not ask."""

    def __init__(self, function: LoaderFunction, answers: Sequence[Answer] = ()) -> None:
        self._function = function
        self.answers = list(answers)
        self.owners: list[object] = [function]
        """The objects and functions in which building a loader may store references to its parts."""
        self._identities: dict[tuple[int, int], Identity] = {}

    def __call__(self, rank: int, ranks: int) -> Any:
        return self._function(rank, ranks)

    def own(self, rank: int, ranks: int) -> Any:
        """Return the loader of this process's rank, which consists of the script's own objects."""
        return self(rank, ranks)

    def identity(self, rank: int, ranks: int) -> Identity:
        """Return the block in which a rank's loaders are built and read."""
        if (rank, ranks) not in self._identities:
            self._identities[rank, ranks] = Identity(rank, ranks, self.answers)
        return self._identities[rank, ranks]

    def shared(self) -> Iterable[object]:
        """Return objects that all loaders are known to share, such as the model."""
        return ()

    def epoch_takers(self, loader: Any, is_older_run: bool) -> list[Any]:
        """Return the parts whose ``set_epoch`` the loop calls. A run that began in 0.4.0 or earlier keeps its order."""
        return epoch_takers(loader)

    def has_equal_lengths(self, loader: Any) -> bool:
        """Return whether the loaders of all ranks are known to be as long as ``loader``."""
        batches = getattr(loader, "batch_sampler", None)
        return type(batches) is BatchSampler and type(batches.sampler) is DistributedSampler

    def reads_ahead(self, loader: Any) -> bool:
        """Return whether the stock loop loads the next batch before it trains on one."""
        return False


class Unread:
    """Remembers the parts of the script's loader as they are before it is read, because reading changes them.

    Args:
        loader: the script's loader.
        shared: objects that a copy must not duplicate.

    Raises:
        Exception: whatever ``copy.deepcopy`` raises.
    """

    def __init__(self, loader: Any, shared: Iterable[object]) -> None:
        self._shared = {id(part): part for part in shared}
        for part in walk(loader, self._shared).values():
            self._shared |= {id(item): item for item in contents(part).values() if _is_handle(item)}
        self._kept: dict[int, Any] = self._memo(loader)
        """By the id of a part of the script's, its unread copy. It also keeps the script's parts alive."""
        self._loader = copy.deepcopy(loader, self._kept)

    def copy(self, loader: Any, shared: Iterable[object] = ()) -> Any:
        """Return a copy of ``loader``, in which the parts that it has in common with the script's loader are unread."""
        new = dict[int, Any](self._shared)
        copy.deepcopy(self._loader, new)
        unread = {key: new[id(kept)] for key, kept in self._kept.items() if id(kept) in new}
        return copy.deepcopy(loader, unread | self._memo(loader) | {id(part): part for part in shared})

    def _memo(self, loader: Any) -> dict[int, Any]:
        workers = {id(loader._iterator): None} if keeps_workers(loader) else {}  # They stay with the script.
        return self._shared | workers


def _is_handle(value: object) -> bool:
    """Return whether ``value`` refers to a file or to memory that processes share."""
    return type(value) is np.memmap or str(type(value).__module__).startswith("multiprocessing.")


class RankLoaders:
    """Hands out the loaders of one process.

    Args:
        builder: builds them.
        home: the virtual rank of this process.
        ranks: the number of virtual ranks.
        build_seed: ``builder`` runs under this seed, because it is called before the groups have met.
        shows_identity: False if a virtual rank is not a rank of the stock job, as with tensor parallelism.
        is_older_run: returns whether the run began in 0.4.0 or earlier.
        manager: writes the events.
    """

    def __init__(
        self,
        builder: Builder,
        home: int,
        ranks: int,
        build_seed: int,
        shows_identity: bool,
        is_older_run: Callable[[], bool],
        manager: Any,
    ) -> None:
        self.builder = builder
        self.home = home
        self.is_older_run = is_older_run
        self._ranks = ranks
        self._build_seed = build_seed
        self._shows_identity = shows_identity
        self.own = self._build(builder.own, home)
        self._own_is_taken = False
        self._own_epoch: int | None = None
        """The epoch that the parts of ``own`` were told last. Copies may share some of them."""
        self._own_told: set[int] = set()
        self.changes = ScriptChanges(self.own, [manager, *builder.shared()], self._identity(home))
        self.reservations = DataReservations(manager.events.emit, getattr(self.own, "dataset", self.own))

    def open(self, share: int) -> RankLoader:
        """Return an unread loader. It is the script's own if that belongs to ``share``, and was not handed out yet."""
        if share != self.home or self._own_is_taken:
            return self.copy(share)
        self._own_is_taken = True
        return RankLoader(self, self.own, None)

    def adopt(self, shared: list[Any], position: int) -> None:
        """See ``ScriptChanges.adopt``. Only a copy can then be read as it was before those changes."""
        self._own_is_taken |= self.changes.adopt(shared, position, starts_epoch=not position % EPOCH)

    def copy(self, share: int) -> RankLoader:
        """Return a new loader, which follows the script's own."""
        loader = self._build_copy(share)
        return RankLoader(self, loader, Follower(self.changes, loader))

    def with_unread_copy(self, share: int, read: Callable[[RankLoader], list[Any]]) -> list[Any]:
        """Call ``read`` with a copy that is the same in all groups, unless it works only after the script's changes."""
        try:
            return read(_Unfollowed(self, self._build_copy(share), None))
        except Exception:
            if not self.changes.all:
                raise
        loader = self._build_copy(share)
        Follower(self.changes, loader).advance(sys.maxsize)
        return read(_Unfollowed(self, loader, None))

    @contextmanager
    def using(self, share: int) -> Generator[None]:
        """The block for any use of a loader of ``share``."""
        with self.changes, self._identity(share):
            yield

    def check_split(self, share: int) -> None:
        """Call when a loader has given a batch.

        Raises:
            SettingsError: nothing shows that the data is split by rank.
        """
        builder = self.builder
        if (
            builder.if_rank_is_unread
            and self._ranks > 1
            and not builder.identity(share, self._ranks).rank_is_read
        ):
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
        if epoch != self._own_epoch:
            self._own_epoch = epoch
            self._own_told = set()
        for taker in takers:
            if id(taker) not in self._own_told:
                taker.set_epoch(epoch)
            if not self.unshared([taker]):
                self._own_told.add(id(taker))

    def _identity(self, share: int) -> AbstractContextManager[object]:
        return self.builder.identity(share, self._ranks) if self._shows_identity else nullcontext()

    def _build_copy(self, share: int) -> Any:
        with references_kept(self.builder.owners, walk(self.own, self.changes.shared).values()):
            return self._build(self.builder, share)

    def _build(self, function: LoaderFunction, share: int) -> Any:
        with generators_kept(), self._identity(share):
            seed_all(self._build_seed)
            return function(share, self._ranks)


class RankLoader:
    """One loader of a virtual rank."""

    def __init__(self, loaders: RankLoaders, given: Any, follower: Follower | None) -> None:
        self.given = given
        self.is_own = given is loaders.own
        self.compared_to = 0
        """The batches before this position are compared with those that the rank has really read."""
        self._loaders = loaders
        self._follower = follower

    def follow(self, position: int) -> None:
        """Repeat what the script did to its own loader before the batch at ``position``."""
        for name, made_at in self._follower.advance(position).items() if self._follower else ():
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
