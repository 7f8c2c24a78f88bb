"""torchtitan's steps with a constant global batch.

The stock ``train_step`` reads all its batches before it computes, but here they are only known during the step. The
batches that it gets (``StepBatches``) therefore only tell the size of the step, and the micro-batches that the quorum assigns
are computed when the trainer reports the end of its backward.

The data is split among virtual groups as in the stock job. Each gives a step as many consecutive micro-batches as that job
accumulates. The quorum assigns single micro-batches, so several groups may read the data of one virtual group.

``ConstantSteps`` follows the trainer through a step. It gives core's ``ConstantBatchRunner`` the forward and the backward, and
``VirtualGroupReaders`` gives it the data.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, nullcontext
from itertools import islice

import torch
import torch.distributed as dist

from torchft_plus.core.data.checks.batch_digest import Contents, contents_of
from torchft_plus.core.data.checks.reservations import DataReservations
from torchft_plus.core.data.checks.terms import JobTerms
from torchft_plus.core.data.constant_batch import ConstantBatchRunner, MicroBatch
from torchft_plus.core.data.policy import batch_policy
from torchft_plus.core.data.randomness.run_seed import script_seed
from torchft_plus.core.data.randomness.seeding import generators_kept
from torchft_plus.core.data.sources.batch_reader import BatchReader
from torchft_plus.core.data.sources.held import held
from torchft_plus.core.manager.job.run_record import VIRTUAL_GROUPS
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.training.outcome import ManagerError, StepOutcome, StepPlan
from torchft_plus.core.manager.training.readers import ReaderState
from torchft_plus.titan.setup_errors import setting_up
from torchft_plus.titan.training.context import Context
from torchft_plus.titan.training.data import Batch, Place, VirtualGroup
from torchft_plus.titan.training.job_counts import share_of
from torchft_plus.titan.training.reader import VirtualGroupReader
from torchft_plus.titan.training.split import virtual_groups_of_new_run
from torchft_plus.titan.training.step_batches import StepBatches
from torchft_plus.titan.training.step_mode import Divisor, GradientSteps, main_count

logger = logging.getLogger(__name__)

_IDLE_READERS = 2
"""The number of further readers that stay open after their last use, because the same group often fails again."""


class ConstantSteps(GradientSteps):
    """A ``StepMode`` in which the quorum determines which micro-batches this group computes."""

    def __init__(self, context: Context, reader: VirtualGroupReader) -> None:
        super().__init__(context, reader)
        port = context.port
        if port.has_global_batch:
            self._full_micro_batches = context.accumulation.configured
            groups = context.plugin.batch_groups
        else:
            self._full_micro_batches = self._options.virtual_groups or self.virtual_groups
            groups = self._full_micro_batches
        # A checkpoint or the other groups may still replace this number: see ``follow_checkpoint`` and ``_start_step``.
        self.virtual_groups = virtual_groups_of_new_run(self._options, self._full_micro_batches, groups)
        self._expected_groups = self.virtual_groups
        self._split_among(self.virtual_groups)
        self._readers = VirtualGroupReaders(context, lambda: self.virtual_groups, reader)
        self._runner: ConstantBatchRunner[list[Batch]]
        """Built by ``_join_data``."""
        self._plan: StepPlan
        """The plan of the running attempt, set by ``_start_step``."""
        self._counts: dict[int, torch.Tensor] = {}
        """The token counts for the micro-batches that are computed next, by their ``id``: the job's, or else their own."""
        self._unprocessed: list[list[Batch]] = []
        """Those micro-batches, until the first of them is computed. Only then is their divisor known."""
        self._placeholder: tuple[Batch, Contents] | None = None
        """A copy of one real batch, with what it held. None until the first is needed."""
        self._batches = StepBatches(self._real_batch, self._get_placeholder, are_real=False)
        """Those of the running step."""
        self._read: list[Batch] = []
        """The real batches that were read for them."""
        self._taken_before_vote = 0
        self._folded = 1
        """The number of micro-batches for which each of them stands."""
        self._has_checked_divisor = False
        self._changes_are_noted = False
        """Whether the running step has recorded what the trainer has done to its dataloader."""
        self._audited: dict[VirtualGroup, list[Batch]] = {}
        """The batch of the regular audits, by the part of the data that begins with it."""
        logger.info(
            "the global batch is constant: %d micro-batches, divided among the live groups. The sizes that torchtitan"
            " has logged above may be those of one group",
            self._full_micro_batches,
        )

    # --- before the first step ----------------------------------------------------------------------------------------

    def follow_checkpoint(self, virtual_groups: int) -> None:
        """Adopt a checkpoint's number of virtual groups, unless the configuration sets one."""
        divides_step = virtual_groups != 0 and self._full_micro_batches % virtual_groups == 0
        if divides_step and not self._options.virtual_groups:
            self._split_among(virtual_groups)

    def _split_among(self, virtual_groups: int) -> None:
        if not self._context.accumulation.is_chosen:
            self._port.accumulation_steps = self._full_micro_batches // virtual_groups
        self.virtual_groups = virtual_groups

    @property
    def _groups_of_full_step(self) -> int:
        return self.virtual_groups

    @property
    def batches_per_virtual_group(self) -> int:
        """See ``StepMode``."""
        return self._full_micro_batches // self.virtual_groups * self._port.pipeline_batches

    def _join_data(self) -> None:
        """Register the readers, declare the settings that all groups must agree on, and build the runner."""
        context = self._context
        if text := self._options.unread_micro_batches(self._full_micro_batches, context.virtual_group.size):
            self._warn(text)
        context.manager.add_reader(self._readers)
        record = job_of(context.manager).record
        record.set(VIRTUAL_GROUPS, self.virtual_groups)
        record.register()  # For the terms.
        terms = JobTerms(context.manager, "torchtitan")
        terms.add({"the number of tokens in a rank's micro-batch": self._port.micro_batch_tokens})
        terms.add_end("the number of steps", self._port.total_steps)
        job_of(context.manager).parts.add(terms)
        self._warn_of_ineffective_settings()
        if self._options.audit_every:
            source = VirtualGroup(0, self.virtual_groups)
            self._audited[source] = self._read_beginning(source)
        self._runner = self._build_runner()

    def _warn_of_ineffective_settings(self) -> None:
        context = self._context
        if self._port.loader is not context.loaders.own:
            self._report_no_effect(
                "the trainer has replaced its dataloader",
                "reads the one that the config builds. Build the whole loader in config.dataloader",
            )
        if self._port.defers_reduction and job_of(context.manager).settings.exact_sums:
            self._warn(
                "parallelism.fsdp_defer_gradient_reduction has no effect, because exact_sums needs the gradient of each"
                " micro-batch: remove one of the two"
            )

    def _build_runner(self) -> ConstantBatchRunner[list[Batch]]:
        context = self._context
        # torchtitan gives different seeds to pipeline stages, and to whichever ranks the config or the trainer names.
        seeds = job_of(context.manager).group.exchange(script_seed())
        return ConstantBatchRunner(
            context.manager,
            torch.nn.ModuleList(self._port.model_parts),
            batch_policy(self._options, self._full_micro_batches),
            self._readers,
            count=self._count_tokens,
            forward_backward=self._forward_backward,
            audit_batches=lambda: [self._audit_batch()],
            stride=self._port.pipeline_batches,
            virtual_rank=context.virtual_rank,
            model_seed_rank=seeds.index(script_seed()),
            before_wait=self._count_next_tokens,
            on_start_over=lambda: self._losses.begin(self._context.step),
        )

    # --- a step begins, and the trainer takes its batches -------------------------------------------------------------

    def _start_step(self) -> StepPlan:
        """Start the Manager's step, and keep the readers of the virtual groups that it assigns to this group."""
        manager = self._context.manager
        self._changes_are_noted = False
        self._plan = manager.start_step()
        # A joiner receives the run's number with the state, and it may differ from the expected one.
        if (of_run := job_of(manager).record.get(VIRTUAL_GROUPS)) and of_run != self.virtual_groups:
            self._split_among(of_run)
        shown = [self._home] if self._batches.are_real else []
        needed = self._runner.begin_step(self._plan, self.virtual_groups, shown)
        self._readers.step_begins(needed)
        # A member of the quorum that does not train yet is about to take over micro-batches.
        self._readers.handover_expected = manager.quorum_size() > manager.num_participants()
        return self._plan

    @property
    def computes(self) -> bool:
        """Return False, because the quorum chooses the micro-batches."""
        return False

    @property
    def _home(self) -> int:
        """The virtual group whose batches a user's code gets."""
        return self._context.virtual_group.index % self.virtual_groups

    @property
    def _accumulation(self) -> int:
        """The number of micro-batches that the running step takes from each virtual group: as many as the trainer has taken."""
        taken = len(self._batches.taken) // self._port.pipeline_batches
        return taken * self._folded if taken else self._port.accumulation_steps

    def batches(self) -> Iterator[Batch]:
        """See ``StepMode``. They are read only when the trainer asks, since it may change its loader before."""
        port = self._port
        self._read = []
        if port.is_stock and port.moves_each_batch and self._folded == 1:
            self._folded = (
                port.accumulation_steps
            )  # Each further placeholder would cost copies to the device.
            port.accumulation_steps = 1
        are_real = port.overrides_step or port.wraps_backward
        self._batches = StepBatches(self._real_batch, self._get_placeholder, are_real)
        return self._batches

    def _real_batch(self, index: int) -> Batch:
        if index >= len(self._read):
            port = self._port
            micro_batches = max(port.accumulation_steps, index // port.pipeline_batches + 1)
            self._has_checked_divisor = (
                False  # Code that reads the batches may compute any divisor from them.
            )
            with self._reading():
                self._read = [one for batches in self._peek(self._home, micro_batches) for one in batches]
        return self._read[index]

    def _get_placeholder(self) -> tuple[Batch, Contents]:
        """Copy a batch that the running step needs anyway, if it needs any."""
        planned = self._runner.virtual_groups_in(self._plan)
        micro_batches = self._port.accumulation_steps * self._folded
        if self._placeholder is None:
            with self._reading():
                if planned:
                    self._keep_placeholder(self._peek(planned[0], micro_batches)[0][0])
                else:
                    self._runner.open_in_step(self.read_placeholder)
                    if job_of(self._context.manager).settings.exact_sums:
                        self._readers.retire_own()  # Its first batch was read without the seed of exact sums.
        elif planned and not (self._port.is_stock or self._batches.taken):
            # Nothing was read ahead. The stock job reads at this point too, while the device applies the last update.
            self._peek(planned[0], micro_batches)
        assert self._placeholder is not None
        return self._placeholder

    def _reading(self) -> AbstractContextManager[object]:
        """A resumed run has read its data before, so an error may pass, and a restart is worth trying."""
        is_new_run = self._context.step == 1
        return setting_up(self._port.exhausted, ManagerError) if is_new_run else nullcontext()

    def _peek(self, virtual_group: int, micro_batches: int) -> list[list[Batch]]:
        self._note_changes()
        return self._runner.peek(virtual_group, micro_batches)

    def read_placeholder(self) -> None:
        """Copy the first batch of the trainer's own dataloader. This is for a group whose first steps have no work."""
        batches = self._reader.batches
        with generators_kept():
            batches.seek(0)
            self._keep_placeholder(batches.prefetch(1)[0])

    def _keep_placeholder(self, batch: Batch) -> None:
        copy = held(batch)
        self._placeholder = (copy, contents_of(copy))

    def _note_changes(self) -> None:
        """Record what the trainer has done to its dataloader, at most once in an attempt."""
        if not self._changes_are_noted:
            self._changes_are_noted = True
            self._readers.note_changes()

    def trainer_passes(self, batches: Sequence[Batch], divisor: Divisor) -> None:
        """Report a trainer that has changed its batches or their divisor, because no other group could do the same."""
        taken = self._batches
        is_as_counted = True
        # Counting is a collective, so it comes before anything in which the ranks may differ.
        if divisor is not None and taken.taken and not self._has_checked_divisor:
            self._has_checked_divisor = True
            is_as_counted = main_count(divisor) == float(self._counter.count([taken.taken])[0, 0])
        if not taken.are_next(batches):
            self._report_no_effect(
                "the trainer's step has changed its batches",
                "reads them from the loader. Change them in microbatch_generator or in the loader",
            )
            return
        taken.passed += len(batches)
        if not is_as_counted:
            self._report_no_effect(
                "the trainer's step has changed the divisor of the loss",
                "divides by the batches' valid tokens. Set their labels or loss_token_counts in the loader",
            )

    def engine_passes(self, batches: Sequence[Batch], has_same_counts: bool) -> None:
        """Report an engine that does not pass on what it has got."""
        self._batches.passed = 0
        if not (has_same_counts and self._batches.are_next(batches)):
            self._report_no_effect(
                "the engine's forward_backward has changed its batches or their token counts",
                "reads them from the loader. Change them in microbatch_generator or in the loader",
            )
            return
        self._batches.passed = len(batches)

    def job_counts(self, own: Callable[[], torch.Tensor]) -> torch.Tensor | None:
        """See ``StepMode``. ``own`` may be the placeholders', so the batches are counted again."""
        return self._exchange_counts()

    def _exchange_counts(self) -> torch.Tensor | None:
        if not self._job_counts.are_due:
            return None
        accumulation = self._accumulation

        def at_hand() -> dict[int, torch.Tensor]:
            shown = [self._home] if self._batches.are_real else []
            groups = sorted({*self._runner.virtual_groups_in(self._plan), *shown})
            steps = [[one for some in self._peek(group, accumulation) for one in some] for group in groups]
            return dict(zip(groups, self._counter.count(steps), strict=True)) if steps else {}

        batches = accumulation * self._port.pipeline_batches
        return self._job_counts.of_step(self.virtual_groups, batches, at_hand, is_alone=self._catching_up)

    # --- the real micro-batches are computed --------------------------------------------------------------------------

    def compute_and_vote(self) -> None:
        """Run the forward and the backward of this group's micro-batches, vote, and record the outcome."""
        taken = self._batches
        if taken.passed not in (0, len(taken.taken)):
            self._report_no_effect(
                "the trainer's step has left out some of its batches",
                "computes all. Leave them out in microbatch_generator or in the loader",
            )
        accumulation = self._context.accumulation
        if (
            accumulation.is_chosen
            and accumulation.was_read_early
            and self.virtual_groups != self._expected_groups
        ):
            self._report_unfollowed(
                "the trainer's constructor has read gradient_accumulation_steps for another number of groups",
                f"and the trainer changes it. Set fault_tolerance.virtual_groups = {self.virtual_groups}, as in the checkpoint",
            )
        self._taken_before_vote = len(taken.taken)
        self._note_changes()
        if self._plan.shards:  # A group without work needs the counts only for a top-up or a comparison.
            self._exchange_counts()
        outcome = self._runner.compute_and_vote(
            self._plan, lambda _: self._scalars(self._counted_batches()), self._accumulation
        )
        if outcome.contributed:
            self._readers.reservations.contributed()
        self._record_outcome(outcome)

    def _count_tokens(self, micro_batches: Sequence[list[Batch]]) -> float:
        """Return the group's valid tokens in ``micro_batches``, and keep the ratios of the counts for ``_forward_backward``."""
        counts = self._counter.count(micro_batches, list(map(self._readers.place_of, micro_batches)))
        whole = self._exchange_counts()
        ratios = counts if whole is None else whole.expand_as(counts)
        self._counts = dict(zip(map(id, micro_batches), ratios, strict=True))
        self._unprocessed = list(micro_batches)
        if whole is not None and self._port.counts_repair_loss:
            return float(whole[0]) * share_of(counts, whole)
        valid_tokens = counts[:, 0]
        return float(valid_tokens.sum())

    def _forward_backward(self, micro_batch: MicroBatch[list[Batch]]) -> torch.Tensor:
        """Accumulate the gradient of one micro-batch, and return this rank's part of its loss."""
        batches = micro_batch.data
        virtual_group = micro_batch.virtual_group
        counts = self._counts[id(batches)]
        with self._context.computing():
            if self._unprocessed:
                self._port.preprocess(self._unprocessed, list(self._counts.values()), micro_batch.divisor)
                self._unprocessed = []
            loss = self._port.accumulate(batches, counts, micro_batch.divisor, micro_batch.more_follow)
        self._losses.add_loss(virtual_group, loss, micro_batch.divisor)
        if virtual_group is not None:  # Otherwise the micro-batch does not count in the step.
            self._losses.add_batches(virtual_group, batches)
        return loss * self._port.layout.loss_share

    def _count_next_tokens(self) -> None:
        self._counter.count_ahead(self._readers.next_micro_batches())

    def _counted_batches(self) -> list[Batch]:
        return [batch for micro_batch in self._runner.counted for batch in micro_batch]

    def _audit_batch(self) -> list[Batch]:
        """Return the micro-batch that an audit computes: the first one of virtual group 0.

        Without regular audits, only an update needs one. It is then read within that step, and not kept.
        """
        source = VirtualGroup(0, self.virtual_groups)
        if source in self._audited:
            return self._audited[source]
        batches = self._runner.open_in_step(lambda: self._read_beginning(source))
        if self._options.audit_every:  # The run has another split than this group expected.
            self._audited = {source: batches}
        return batches

    def _read_beginning(self, virtual_group: VirtualGroup) -> list[Batch]:
        """Return the first micro-batch of a new dataloader, which has none of the trainer's changes."""
        context = self._context
        with generators_kept():
            reader = VirtualGroupReader(context, context.loaders.further(virtual_group), virtual_group)
            with closing(reader):
                reader.batches.seek(0)
                return reader.batches.prefetch(self._port.pipeline_batches)

    # --- after the vote -----------------------------------------------------------------------------------------------

    def mean_loss(self, own: float) -> float:
        """Return the mean over all tokens of the step, or NaN if it was skipped."""
        outcome = self._outcome
        return math.nan if outcome is None or not outcome.applied else self._mean_of(outcome)

    def _mean_of(self, outcome: StepOutcome) -> float:
        return outcome.scalars["loss_sum"] / outcome.total_weight

    @property
    def _is_in_one_part(self) -> bool:
        return self.virtual_groups * self._accumulation == 1

    @property
    def _has_taken_late(self) -> bool:
        return len(self._batches.taken) > self._taken_before_vote

    def end(self) -> None:
        """See ``StepMode``."""
        if self._folded > 1:
            self._port.accumulation_steps = self._folded
            self._folded = 1
        super().end()

    def close(self) -> None:
        """See ``StepMode``."""
        self._readers.close()

    # --- warnings -----------------------------------------------------------------------------------------------------

    def _warn(self, text: str) -> None:
        if dist.get_rank() == 0:
            logger.warning("%s", text)
            self._context.warn(text)

    def _report_no_effect(self, cause: str, effect: str) -> None:
        """Report once that the trainer does something which a constant batch does not follow."""
        self._report_unfollowed(
            cause,
            f'but a constant batch {effect}, or set fault_tolerance.batch to "wait", which gives the stock job\'s model,'
            ' or to "elastic"',
        )


class VirtualGroupReaders(BatchReader[list[Batch]]):
    """One of torchtitan's dataloaders for each virtual group that this group reads.

    It is also a ``Reader`` of the Manager. A micro-batch is a list of batches: several with a pipeline.

    Args:
        context: The rank's context.
        virtual_groups: Returns the number of virtual groups.
        own: The reader of the trainer's own dataloader, which stays open until the trainer closes it.
    """

    opens_ahead = True
    prepares = True

    def __init__(self, context: Context, virtual_groups: Callable[[], int], own: VirtualGroupReader) -> None:
        self._context = context
        self._virtual_groups = virtual_groups
        self._own = own
        self._own_is_retired = False
        """Set for good once the trainer's loader must not be read. A further loader then reads its virtual group."""
        self.reservations = DataReservations(lambda: job_of(context.manager).differences, context.port.loader)
        self._open: dict[int, VirtualGroupReader] = {}
        """The open readers by virtual group, the newest last. The helper thread changes it too, in ``open_ahead``."""
        self._used: dict[int, VirtualGroupReader] = {}
        """The readers that the running step has read from. Their states travel with its commit."""
        self._loaded: dict[int, tuple[Place, list[Batch]]] = {}
        """The micro-batches that the running step has read, by their ``id``."""
        self._ahead: dict[Place, list[Batch]] = {}
        """Those of the next step that it has read. One that could not be read is short."""
        self._opening: tuple[int, ...] = ()
        """The virtual group that the helper thread is opening, if any."""
        self.handover_expected = False
        """If True, each step carries the readers' states, so that a group that takes over a virtual group rereads nothing."""

    # --- a step -------------------------------------------------------------------------------------------------------

    def step_begins(self, virtual_groups: Collection[int]) -> None:
        """Close the readers of the virtual groups that are not in ``virtual_groups``, except for the newest few without workers."""
        self._close_others(virtual_groups, _IDLE_READERS)
        self._loaded = {}
        self._ahead = {}

    def note_changes(self) -> None:
        """Record what the trainer has done to its dataloader since the last step. Call before a step reads."""
        changes = self._context.loaders.changes
        assert changes is not None
        positions = self._context.all_positions
        position = min(
            positions.get(str(virtual_group), 0) for virtual_group in range(self._virtual_groups())
        )
        with changes:
            changes.assign_positions(position)
        changes.batch_read(position - 1)

    def needs_seed(self, virtual_group: int) -> bool:
        """Return False for the trainer's own dataloader, which sees the global generators as it does in the stock job."""
        return not self._is_own(virtual_group)

    def prepare(self, virtual_group: int, position: int, may_be_own: bool = True) -> None:
        """Bring the reader of ``virtual_group`` to ``position``. After an error, the next call begins with a new loader."""
        reader = self._reader(virtual_group, may_be_own)
        reader.batches.commit_up_to(position)
        if reader.is_at(position):
            return
        try:
            reader.prepare(position)
        except Exception:
            del self._open[virtual_group]
            if reader is self._own:
                self.retire_own()
            else:
                reader.close()
            raise

    def load(self, virtual_group: int, position: int, micro_batches: int) -> list[list[Batch]]:
        """Read ``micro_batches`` micro-batches of ``virtual_group``, from ``position`` on."""
        reader = self._reader(virtual_group)
        self._used[virtual_group] = reader
        reader.batches.commit_up_to(position)
        reader.seek(position)
        loaded = self._by_place(virtual_group, position, micro_batches, reader.batches.step())
        self._loaded |= {id(batches): (place, batches) for place, batches in loaded.items()}
        return list(loaded.values())

    @property
    def reads_ahead(self) -> bool:
        """See ``BatchReader``."""
        return self._context.reads_ahead

    def read_ahead(self, virtual_group: int, micro_batches: int) -> None:
        """See ``BatchReader``."""
        batches = self._used[virtual_group].batches
        ahead = batches.read_ahead(micro_batches * self._context.port.pipeline_batches)
        self._ahead |= self._by_place(virtual_group, batches.position, micro_batches, iter(ahead))

    def _by_place(
        self, virtual_group: int, position: int, micro_batches: int, batches: Iterator[Batch]
    ) -> dict[Place, list[Batch]]:
        size = self._context.port.pipeline_batches
        positions = range(position, position + micro_batches * size, size)
        return {(virtual_group, start): list(islice(batches, size)) for start in positions}

    def next_micro_batches(self) -> Mapping[Place, list[Batch]]:
        """Return what the running step has read ahead. All ranks of the group have the same places."""
        return self._ahead

    def place_of(self, micro_batch: list[Batch]) -> Place | None:
        """Return where in the data the running step has read ``micro_batch``, or None for a copy or an audit's."""
        place, _ = self._loaded.get(id(micro_batch), (None, None))
        return place

    def is_repeatable(self) -> bool:
        """See ``BatchReader``."""
        return self.reservations.is_repeatable

    def states(self) -> Mapping[str, ReaderState]:
        """See ``Reader``."""
        return dict(
            item for reader in self._used.values() for item in reader.states(self.handover_expected).items()
        )

    def plan_seek(self) -> Callable[[], None] | None:
        """Return None, because a joiner does not know its virtual groups before it is in sync."""

    # --- opening and closing ------------------------------------------------------------------------------------------

    def open_ahead(self, virtual_group: int, position: int) -> None:
        """Open a further loader at ``position``, before a step needs it. Called on a helper thread."""
        self._opening = (virtual_group,)
        try:
            # The trainer may change its own loader at any time, so this thread never reads that.
            if self._open.get(virtual_group) is self._own:
                del self._open[virtual_group]
            self.prepare(virtual_group, position, may_be_own=False)
        finally:
            self._opening = ()

    def _reader(self, virtual_group: int, may_be_own: bool = True) -> VirtualGroupReader:
        """Return the reader of ``virtual_group``, and open it if necessary."""
        if virtual_group not in self._open:
            uses_own = may_be_own and self._is_own(virtual_group)
            reader = self._own if uses_own else self._further_reader(virtual_group)
            reader.reservations = self.reservations
            self._open[virtual_group] = reader
        return self._open[virtual_group]

    def _further_reader(self, index: int) -> VirtualGroupReader:
        virtual_group = VirtualGroup(index, self._virtual_groups())
        return VirtualGroupReader(
            self._context, self._context.loaders.further(virtual_group), virtual_group, follows=True
        )

    def _is_own(self, virtual_group: int) -> bool:
        """Return whether ``virtual_group`` is read from the trainer's own dataloader."""
        if virtual_group in self._open:
            return self._open[virtual_group] is self._own
        # The trainer's loader was built for the expected number of virtual groups, which may not be the run's.
        is_same_part = (
            VirtualGroup(virtual_group, self._virtual_groups()) == self._context.loaders.virtual_group
        )
        return is_same_part and not self._own_is_retired

    def retire_own(self) -> None:
        """Use a further dataloader instead of the trainer's own, which must not be open."""
        self._own_is_retired = True

    def close(self) -> None:
        """Close all readers, except one that the helper thread is opening."""
        self._close_others(self._opening, kept=0)

    def _close_others(self, virtual_groups: Collection[int], kept: int) -> None:
        """Close the further readers outside ``virtual_groups``, except for the newest ``kept`` without workers."""
        readers = self._open.copy()  # The helper thread may add one.
        idle = [
            virtual_group
            for virtual_group in reversed(readers)
            if virtual_group not in virtual_groups and readers[virtual_group] is not self._own
        ]
        staying = [virtual_group for virtual_group in idle if not readers[virtual_group].has_workers][:kept]
        for virtual_group in set(idle).difference(staying):
            self._open.pop(virtual_group).close()
        self._used = {}
