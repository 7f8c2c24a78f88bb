"""The data behind a ``StepLoader``: the source that fits the run's layout and seed, and its open readers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import nullcontext
from typing import Any, Protocol

import torch

from lighthouse.common.policy import refusal
from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.config.batch import BatchMode
from torchft_plus.core.data.copies.identity import preload_for_workers
from torchft_plus.core.data.sources.opening import Openings
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.record_encoding import loader_fields
from torchft_plus.scripting.autosave.autosave import autosave_of
from torchft_plus.scripting.loaders.epochs import DataLoopError
from torchft_plus.scripting.loaders.positions.across_epochs import AcrossEpochs
from torchft_plus.scripting.loaders.positions.entry import Entry
from torchft_plus.scripting.loaders.positions.layout import Layout
from torchft_plus.scripting.loaders.positions.virtual_ranks import VirtualRanks
from torchft_plus.scripting.loaders.randomness.first_generators import FirstGenerators
from torchft_plus.scripting.loaders.randomness.loader_seed import LoaderSeed
from torchft_plus.scripting.loaders.randomness.private_generators import private_generators_of
from torchft_plus.scripting.loaders.sources.epoch_source import (
    ALL_GROUPS,
    EpochSource,
    Reading,
    Split,
    SplitSource,
)
from torchft_plus.scripting.loaders.sources.function_source import FunctionSource, LoaderFunction
from torchft_plus.scripting.loaders.sources.source import Cursors


class _Loader(Protocol):
    batch: BatchMode
    accumulate: int


class LoaderData:
    """Until the first step, a checkpoint may change the number of virtual groups and the kind of the source.

    Args:
        loader: has the mode and the accumulation.
        name: the loader's name.
        given: the script's data.
        place: this process's virtual ranks.
        seed: the loader's seed.
        expected: returns the positions of a checkpoint that a framework has not passed to the Manager yet.
        as_split: returns what to read in place of a function if the run has the position of an ``EpochDataLoader``.
        has_default_mode: nothing names the mode, so a flat loop may still change it to "wait".
    """

    def __init__(
        self,
        loader: _Loader,
        name: str,
        given: LoaderFunction | Split,
        place: VirtualRanks,
        seed: LoaderSeed,
        expected: Callable[[], Mapping[str, int]],
        as_split: Callable[[LoaderFunction], Split],
        has_default_mode: bool,
    ) -> None:
        preload_for_workers(__name__)
        self.has_default_mode = has_default_mode
        self._loader = loader
        self._manager = place.manager
        self._job = job_of(place.manager)
        self._name = name
        self._given = given
        self.place = place
        self.seed = seed
        self._expected = expected
        self._as_split = as_split
        self._is_across_epochs = False
        self._has_begun_early = False
        self._first_generators: FirstGenerators | None = None
        """Set in a new run whose stream is dealt out, until its first step is committed."""
        self.is_settled = False
        """The first step has begun, so ``source`` is final."""
        self.may_adopt_groups = False
        """Whether a checkpoint decides the number of virtual groups."""
        self.source = self._new_source()
        """Before the first step, use ``fitting_source`` for anything that depends on the layout."""
        self.cursors = Cursors(self.source)
        self.filler: list[Any] = []
        """The batch for a step without work, once it has been read. See ``IdleReading``."""

    @property
    def is_split(self) -> bool:
        """Whether the data is split by its indices. If not, each virtual rank has the script's or the framework's loader."""
        return isinstance(self._given, Split)

    @property
    def own(self) -> Any:
        """The loader of this process's own virtual rank, or None if the source has none."""
        return getattr(self.source, "own", None)

    @property
    def carries_changes(self) -> bool:
        """Whether a restarted process must receive what the script has done to its loader."""
        may_wait = self._loader.batch == "wait" or self.has_default_mode
        return may_wait or autosave_of(self._manager) is not None

    @property
    def accepts_other_layout(self) -> bool:
        """Whether the job may resume with other steps than its checkpoint had."""
        return (
            self._loader.batch == "elastic" or Code.RESUMED_WITH_OTHER_BATCH in self._job.differences.accepted
        )

    # --- the layout ---

    def fitting_source(self) -> EpochSource:
        """Return the source for the layout of the run, or of the checkpoint that it will resume from."""
        if not self.is_settled:
            self._adopt_checkpoint()
        return self.source

    def settle(self) -> None:
        """Fix the layout. Call just before the first step.

        Raises:
            DataLoopError: the checkpoint has another layout, and the user has not accepted that.
        """
        self._adopt_checkpoint()
        self.is_settled = True
        if not (change := self.layout_change()):
            return
        if not self.accepts_other_layout:
            cause = (
                f"{change}, so its steps and schedule would differ. Resume with the checkpoint's settings, which work with "
                "any number of groups in a loop over loader.steps(), or pass another name= to start the data over"
            )
            raise DataLoopError(refusal(Code.RESUMED_WITH_OTHER_BATCH, cause))
        self._job.events.warn(
            f"{change}: the samples continue, but in other steps than they would have had",
            Reservation(
                Code.RESUMED_WITH_OTHER_BATCH, "the job resumed with another batch or number of groups"
            ),
        )

    def layout_change(self) -> str:
        """Return how the layout differs from that of the loaded checkpoint, or an empty string."""
        stored = Layout.stored(self._stored_positions(), self._name)
        own = self._layout()
        if stored is None or stored == own:
            return ""
        ranks = self.place.ranks
        return (
            f"the checkpoint was saved with {stored.describe(ranks)}, but this run has {own.describe(ranks)}"
        )

    def uncommitted_layout(self) -> dict[str, int]:
        """Return the positions that store the layout, unless the run has committed them."""
        layout = self._layout()
        if Layout.stored(self._job.step.data.positions, self._name) == layout:
            return {}
        positions = layout.as_positions(self._name)
        if self._began_without_layout():  # With a layout, only this mark still shows that.
            positions |= loader_fields(self._name).began_without_layout.entries()
        return positions

    def follows_entry(self) -> bool:
        """Return whether the batches come from the framework's own loaders, which is what an ``Entry`` describes."""
        return isinstance(self.fitting_source(), FunctionSource)

    def positions_at(self, entry: Entry) -> dict[str, int]:
        """Return the positions of a run that begins at ``entry``. For a stream without a length, this reads that far."""
        source = self.fitting_source()
        start = entry.epoch * source.period
        ends_epoch = False
        if source.batches is None and entry.first_read:
            ends_epoch = not self.cursors.take(0, start + entry.first_read, 1)
            self.close_readers()
        positions = source.positions_after(start, entry.batches, ends_epoch)
        return positions | self._layout().as_positions(self._name) | entry.as_positions(self._name)

    def accumulate_across_epochs(self) -> None:
        """Call before the first step. See ``AcrossEpochs``."""
        self._is_across_epochs = True
        self.replace_source()

    def begin_early(self) -> None:
        """Call on all ranks where the stock loop of a new run begins its first pass. See ``Builder.begins_early``."""
        source = self.fitting_source()
        if not (isinstance(source, FunctionSource) and source.is_stream) or self._stored_positions():
            return
        if not self._job.group.from_leader(self._job.resuming.peers_hold_state):
            self._has_begun_early = source.begin_early()

    def replace_source(self) -> None:
        """Build the source and its loaders again."""
        self.close_readers()
        self.source = self._new_source()
        self.cursors = Cursors(self.source)

    def _layout(self) -> Layout:
        source = self.fitting_source()
        return Layout(source.ranks, self._loader.accumulate, source.batches or 0)

    def _stored_positions(self) -> Mapping[str, int]:
        return self._manager.positions or self._expected() or self._job.resuming.expected_positions

    def _adopt_checkpoint(self) -> None:
        positions = self._stored_positions()
        given = self._given
        groups = self.place.groups
        if self.may_adopt_groups and (stored := Layout.stored(positions, self._name)):
            groups = max(1, stored.virtual_ranks // self.place.ranks)
        if not isinstance(given, Split) and self._has_split_position(positions):
            given = self._as_split(given)
        if given is not self._given or groups != self.place.groups:
            self._given = given
            self.place.groups = groups
            self.replace_source()

    def _has_split_position(self, positions: Mapping[str, int]) -> bool:
        return any(position.startswith(f"{self._name}: {ALL_GROUPS},") for position in positions)

    def _began_without_layout(self) -> bool:
        """Return whether the run began without a stored layout. Such a run never calls the dataset's ``set_epoch``."""
        positions = self._stored_positions()
        if loader_fields(self._name).began_without_layout.read(positions):
            return True
        return self._has_split_position(positions) and Layout.stored(positions, self._name) is None

    def _new_source(self) -> EpochSource:
        manager = self._manager
        place = self.place
        seed = self.seed
        ranks = place.groups * place.ranks
        is_exact = self._job.step.calls.exact is not None
        reading = Reading(
            home=place.home,
            shows_identity=place.ranks == manager.ranks.size,
            seeds_streams=is_exact or not seed.follows_script,
            seeds_private=is_exact,
            carries_changes=self.carries_changes,
            openings=Openings(manager),
        )
        if isinstance(self._given, Split):
            seeds_batches = self._loader.batch != "elastic"
            source = SplitSource(
                self._given,
                ranks,
                self._name,
                lambda: seed.value,
                seeds_batches,
                lambda: not self._began_without_layout(),
                reading,
                self._job.differences,
            )
        else:
            source = FunctionSource(
                manager, self._given, ranks, self._name, seed.given, lambda: seed.value, reading
            )
        return AcrossEpochs(source, self._loader.accumulate) if self._is_across_epochs else source

    # --- the seed ---

    def choose_seed(self) -> None:
        """Call on all ranks, just before the first step."""
        if not self.seed.follows_script:
            return
        if self._loader.batch != "elastic":
            has_positions = bool(self._stored_positions())
            self.seed.propose(has_positions)
            if self.source.is_read_once and not has_positions:
                self._first_generators = FirstGenerators(self._manager, self._name)
        elif self.is_split and self.place.ranks == self._manager.ranks.size:
            # No other process reads this rank's batches, and to agree on a seed would cost the groups some.
            self.seed.use_own()

    def follow_seed(self, committed: Callable[[], int]) -> None:
        """Take the run's seed and first generators, and forget what was read under others.

        ``committed`` returns the position that the run has committed.
        """
        # A pass that has begun early does not depend on the seed.
        if self.seed.update() and (not self._has_begun_early or committed()):
            self.close_readers()
        if (proposal := self._first_generators) is None:
            return
        if committed():  # The groups now share the generators with which an epoch has begun.
            self._first_generators = None
        elif first := proposal.take_news():
            assert isinstance(self.source, FunctionSource)
            self.close_readers()
            self.source.borrow_generators(proposal.own, first)

    def initial_digest(self) -> str:
        """See ``StepObserver``."""
        return "" if self._first_generators is None else self._first_generators.digest

    def may_vary(self) -> bool:
        """Return whether a job that resumes may read other batches at a position than this one.

        Reading a batch again does not show a private generator in a worker, because new workers all begin alike.
        """
        if self._loader.batch == "elastic" or self.source.reservations.has_doubts:
            return True
        if isinstance(self._given, Split):
            parts: dict[str, object] = {**self._given.options, "sampler": self._given.sampler}
        else:
            parts = {
                name: getattr(self.own, name, None) for name in ("collate_fn", "sampler", "batch_sampler")
            }
        if private_generators_of(dataset=self.source.dataset, collate=parts.get("collate_fn")):
            return True
        # The samplers of torch and Accelerate keep a generator that follows the seed.
        of_order = private_generators_of(sampler=parts["sampler"], batches=parts.get("batch_sampler"))
        return not all(isinstance(generator, torch.Generator) for generator in of_order)

    # --- the readers ---

    def open(self, virtual_rank: int, position: int) -> None:
        """Seek within a phase, so that a group which reads a stream again or starts further workers is not taken to hang."""
        if self.cursors.is_at(virtual_rank, position):
            return
        source = self.fitting_source()
        is_within_epoch = source.batches_before(position) > 0
        # The stock job also starts its own rank's workers at the start of an epoch.
        is_slow = source.is_stream or (
            self._has_workers and (is_within_epoch or virtual_rank != self.place.home)
        )
        with Openings(self._manager).awaited() if is_slow else nullcontext():
            self.cursors.seek(virtual_rank, position)

    def keep(self, virtual_ranks: list[int]) -> None:
        """Close the readers of all virtual ranks but ``virtual_ranks``."""
        self.cursors.keep(virtual_ranks)
        self.source.keep(virtual_ranks)

    def close_readers(self) -> None:
        """Close all readers, and forget what they have read."""
        self.cursors.keep()
        self.source.close()
        self.filler = []

    def no_batch(self, virtual_group: int, position: int) -> DataLoopError:
        """Return the error for a virtual group that must have a batch at ``position``, but has none."""
        source = self.fitting_source()
        return DataLoopError(
            f"the loader of rank {self.place.of(virtual_group)} of {source.ranks} has no batch "
            f"{source.batches_before(position)} in epoch {position // source.period}: give every rank "
            "data, and return a loader that can be iterated in every epoch"
        )

    @property
    def _has_workers(self) -> bool:
        if isinstance(self._given, Split):
            return bool(self._given.options.get("num_workers"))
        return bool(getattr(self.own, "num_workers", 0))
