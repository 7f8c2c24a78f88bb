"""torchtitan's steps with a constant global batch.

The stock ``train_step`` reads all its batches before it computes, but here they are only known during the step. It
therefore gets a placeholder batch, and the real micro-batches are computed when the trainer reports the end
of its backward.

The data is split among virtual groups as in the stock job. Each gives a step as many consecutive micro-batches as that job
accumulates. The quorum assigns single micro-batches, so several groups may read the data of one virtual group.

``ConstantSteps`` follows the trainer through a step. It gives core's ``ConstantBatchRunner`` the forward and the backward, and
``VirtualGroupReaders`` gives it the data.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing, nullcontext
from itertools import islice, repeat

import torch
import torch.distributed as dist

from lighthouse.common.reservations import Code, Reservation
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
from torchft_plus.core.manager.training.outcome import ManagerError, StepPlan
from torchft_plus.core.manager.training.readers import ReaderState
from torchft_plus.titan.setup_errors import setting_up
from torchft_plus.titan.training.context import Context
from torchft_plus.titan.training.data import Batch, Place, VirtualGroup
from torchft_plus.titan.training.reader import VirtualGroupReader
from torchft_plus.titan.training.split import virtual_groups_of_new_run
from torchft_plus.titan.training.step_mode import GradientSteps, main_count

logger = logging.getLogger(__name__)

_IDLE_READERS = 2
"""The number of further readers that stay open after their last use, because the same group often fails again."""


class ConstantSteps(GradientSteps):
    """A ``StepMode`` in which the quorum determines which micro-batches this group computes."""

    def __init__(self, context: Context, reader: VirtualGroupReader) -> None:
        super().__init__(context, reader)
        port = context.port
        if port.has_global_batch:
            self._full_micro_batches = port.accumulation_steps
            groups = context.plugin.batch_groups
        else:
            self._full_micro_batches = self._options.virtual_groups or self.virtual_groups
            groups = self._full_micro_batches
        port.accumulation_steps = 1  # The stock step only gets placeholders, and the runner accumulates.
        # A checkpoint or the other groups may still replace this number: see ``follow_checkpoint`` and ``_start_step``.
        self.virtual_groups = virtual_groups_of_new_run(self._options, self._full_micro_batches, groups)
        self._readers = VirtualGroupReaders(context, lambda: self.virtual_groups, reader)
        self._runner: ConstantBatchRunner[list[Batch]]
        """Built by ``_join_data``."""
        self._plan: StepPlan
        """The plan of the running attempt, set by ``_start_step``."""
        self._counts: dict[int, torch.Tensor] = {}
        """The token counts of the micro-batches that are computed next, by their ``id``."""
        self._unprocessed: list[list[Batch]] = []
        """Those micro-batches, until the first of them is computed. Only then is their divisor known."""
        self._placeholder: Batch | None = None
        """A copy of one real batch, which the stock step gets in every step. None until the first is needed."""
        self._placeholder_contents: Contents | None = None
        """What the placeholder held when it was copied."""
        self._has_checked_divisor = False
        self._reported: set[str] = set()
        """What the trainer does that has no effect."""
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
            self.virtual_groups = virtual_groups

    @property
    def batches_per_virtual_group(self) -> int:
        """See ``StepMode``."""
        return self._full_micro_batches // self.virtual_groups * self._context.batches_per_step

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
            self._report_unfollowed(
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
            stride=context.batches_per_step,
            model_seed_rank=seeds.index(script_seed()),
            before_wait=self._count_next_tokens,
            on_start_over=lambda: self._losses.begin(self._context.step),
        )

    # --- a step begins, and the trainer gets placeholders -------------------------------------------------------------

    def _start_step(self) -> StepPlan:
        """Start the Manager's step, and keep the readers of the virtual groups that it assigns to this group."""
        manager = self._context.manager
        self._changes_are_noted = False
        self._plan = manager.start_step()
        # A joiner receives the run's number with the state, and it may differ from the expected one.
        self.virtual_groups = job_of(manager).record.get(VIRTUAL_GROUPS) or self.virtual_groups
        needed = self._runner.begin_step(self._plan, self.virtual_groups)
        self._readers.step_begins(needed)
        # A member of the quorum that does not train yet is about to take over micro-batches.
        self._readers.handover_expected = manager.quorum_size() > manager.num_participants()
        return self._plan

    def placeholders(self) -> Iterator[Batch]:
        """Yield the placeholder. It is read only when the trainer first asks, since it may change its loader before."""
        if self._port.accumulation_steps != 1:
            self._port.accumulation_steps = 1
            self._report_other_size()
        if self._placeholder is None:
            # A resumed run has read its data before, so an error may pass, and a restart is worth trying.
            is_new_run = self._context.step == 1
            with setting_up(self._port.exhausted, ManagerError) if is_new_run else nullcontext():
                self._find_placeholder()
        elif self._plan.shards and not self._port.is_stock:
            # Nothing was read ahead. The stock job reads at this point too, while the device applies the last update.
            self._note_changes()
            self._runner.peek(self._plan)
        for _ in range(self._context.batches_per_step):
            yield self._placeholder
        self._report_other_size()
        yield from repeat(self._placeholder)

    def _report_other_size(self) -> None:
        self._report_unfollowed(
            "the trainer reads more batches than its config asks for",
            "has a fixed size. Set the size in the config",
        )

    def _find_placeholder(self) -> None:
        """Copy a batch that the running step needs anyway, if it needs any."""
        if self._plan.shards:
            self._note_changes()
            self._keep_placeholder(self._runner.peek(self._plan)[0])
        else:
            self._runner.open_in_step(self.read_placeholder)
            if job_of(self._context.manager).settings.exact_sums:
                self._readers.retire_own()  # Its first batch was read without the seed that exact sums give it.

    def read_placeholder(self) -> None:
        """Copy the first batch of the trainer's own dataloader. This is for a group whose first steps have no work."""
        batches = self._reader.batches
        with generators_kept():
            batches.seek(0)
            self._keep_placeholder(batches.prefetch(1)[0])

    def _keep_placeholder(self, batch: Batch) -> None:
        self._placeholder = held(batch)
        self._placeholder_contents = contents_of(self._placeholder)

    def _note_changes(self) -> None:
        """Record what the trainer has done to its dataloader, at most once in an attempt."""
        if not self._changes_are_noted:
            self._changes_are_noted = True
            self._readers.note_changes()

    def trainer_passes(self, batches: Sequence[Batch], divisor: float | torch.Tensor | None) -> None:
        """Report a ``train_step`` that has changed its placeholders or their divisor, because that has no effect."""
        is_whole = len(batches) == self._context.batches_per_step
        if not is_whole or any(contents_of(batch) != self._placeholder_contents for batch in batches):
            self._report_unfollowed(
                "the trainer's train_step has changed its batches",
                "only gives it placeholders. Change them in microbatch_generator or in the loader",
            )
            return
        if divisor is None or self._has_checked_divisor:
            return
        self._has_checked_divisor = True
        placeholders = [self._placeholder] * self._context.batches_per_step
        if main_count(divisor) != float(self._counter.count([placeholders])[0, 0]):
            self._report_unfollowed(
                "the trainer's train_step has changed the divisor of the loss",
                "divides by the batches' valid tokens. Set their labels or loss_token_counts in the loader",
            )

    # --- the real micro-batches are computed --------------------------------------------------------------------------

    def compute_and_vote(self) -> None:
        """Run the forward and the backward of this group's micro-batches, vote, and record the outcome."""
        self._refuse_second_vote()
        self._note_changes()
        outcome = self._runner.compute_and_vote(self._plan, lambda _: self._scalars(self._counted_batches()))
        if outcome.contributed:
            self._readers.reservations.contributed()
        self._record_outcome(outcome)

    def _count_tokens(self, micro_batches: Sequence[list[Batch]]) -> float:
        """Return the group's valid tokens in ``micro_batches``, and keep each one's counts for ``_forward_backward``."""
        counts = self._counter.count(micro_batches, list(map(self._readers.place_of, micro_batches)))
        self._counts = dict(zip(map(id, micro_batches), counts, strict=True))
        self._unprocessed = list(micro_batches)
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
                return reader.batches.prefetch(context.batches_per_step)

    # --- after the vote -----------------------------------------------------------------------------------------------

    def mean_loss(self, own: float) -> float:
        """Return the mean over all tokens of the step, or NaN if it was skipped. ``own`` is only the placeholder's zero."""
        outcome = self._outcome
        if outcome is None or not outcome.applied:
            return math.nan
        return outcome.scalars["loss_sum"] / outcome.total_weight

    def close(self) -> None:
        """See ``StepMode``."""
        self._readers.close()

    # --- warnings -----------------------------------------------------------------------------------------------------

    def _warn(self, text: str) -> None:
        if dist.get_rank() == 0:
            logger.warning("%s", text)
            self._context.warn(text)

    def _report_unfollowed(self, cause: str, effect: str) -> None:
        """Report once that the trainer does something which a constant batch does not follow."""
        if cause in self._reported:
            return
        self._reported.add(cause)
        self._context.report(
            Reservation(Code.TRAINER_NOT_FOLLOWED, f"{cause}, which a constant batch does not follow"),
            f'{cause}, but a constant batch {effect}, or set fault_tolerance.batch to "wait", which gives the stock'
            ' job\'s model, or to "elastic"',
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
        if reader.batches.is_at(position):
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
        ahead = batches.read_ahead(micro_batches * self._context.batches_per_step)
        self._ahead |= self._by_place(virtual_group, batches.position, micro_batches, iter(ahead))

    def _by_place(
        self, virtual_group: int, position: int, micro_batches: int, batches: Iterator[Batch]
    ) -> dict[Place, list[Batch]]:
        size = self._context.batches_per_step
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
