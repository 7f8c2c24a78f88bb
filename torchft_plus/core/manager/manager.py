"""The native Manager, which runs one rank through steps that a quorum commits.

It is the public face of its parts: ``Stepper`` runs the steps, ``Runtime`` owns the threads and connections,
``JobServices`` has the job around the steps, and ``RankEnd`` takes the rank out of the run.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from types import FrameType
from typing import Any

import torch

from lighthouse.common.events import EventLog
from lighthouse.common.messages import Head
from torchft_plus.core.communicators.base import Backend
from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.manager.control.leader import LeaderControlThread
from torchft_plus.core.manager.end import process_end
from torchft_plus.core.manager.end.rank_end import RankEnd
from torchft_plus.core.manager.injected import faults, verify_observer
from torchft_plus.core.manager.job import single_use
from torchft_plus.core.manager.job.exits.exits import Exits
from torchft_plus.core.manager.job.group.ranks import GroupRanks
from torchft_plus.core.manager.job.inherited import InheritedDifferences
from torchft_plus.core.manager.job.launch_notes import LaunchNotes
from torchft_plus.core.manager.job.peers.group_index import group_in_run
from torchft_plus.core.manager.job.resuming.named_start import NamedStart
from torchft_plus.core.manager.job.resuming.rehearsal_guard import RehearsalGuard
from torchft_plus.core.manager.job.run_record import SavedProgress
from torchft_plus.core.manager.job.saves.calls import Save
from torchft_plus.core.manager.job.saves.last_copy import LastCopy
from torchft_plus.core.manager.job.services import JobServices, job_of
from torchft_plus.core.manager.job.skipped_data import SkippedData
from torchft_plus.core.manager.job.status import RankStatus
from torchft_plus.core.manager.job.steps import iterate_steps
from torchft_plus.core.manager.record_encoding import decode_positions, encode_positions, public_positions
from torchft_plus.core.manager.runtime import Runtime
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.manager.start import fixed_settings
from torchft_plus.core.manager.start.readiness import report_ready
from torchft_plus.core.manager.stepper import Stepper
from torchft_plus.core.manager.training.exact_step import ExactStep
from torchft_plus.core.manager.training.generators import GlobalGenerators
from torchft_plus.core.manager.training.outcome import (
    ManagerError,
    StepOutcome,
    StepPlan,
)
from torchft_plus.core.manager.training.publishing import Publishing
from torchft_plus.core.manager.training.readers import Reader
from torchft_plus.core.manager.training.shard_step import ShardStep
from torchft_plus.core.manager.training.step_data import DataOfSteps
from torchft_plus.core.manager.training.warm_up import without_trace
from torchft_plus.core.process import standby
from torchft_plus.core.reduce.codec import Codec
from torchft_plus.core.reduce.codec import codec as codec_named
from torchft_plus.core.reduce.layout import MEBIBYTE
from torchft_plus.core.reduce.reducer import GradientReducer, WireOptions
from torchft_plus.core.reduce.reduction import AttachedReduction
from torchft_plus.core.state.formats import VERSION_KEY, check_version, versioned
from torchft_plus.core.state.model.registry import StateRegistry, attributes_of
from torchft_plus.core.weights.publisher import Publisher
from torchft_plus.core.weights.tensors import Tensors
from torchft_plus.pb import peer_pb2 as pb

logger = logging.getLogger(__name__)

STATE_DICT_FORMAT = 1
_WINDOW_POLL_S = 0.01


class Manager:
    """Run one rank of a replica group.

    A step consists of ``start_step``, the computation, ``finish_step`` and, if the outcome is ``applied``,
    ``record_or_step``.

    Args:
        backend: creates the communicators between the groups.
        settings: this rank's settings.
        handle_sigterm: on SIGTERM, SIGUSR1 or SIGHUP, finish the step or interrupt the wait, and raise ``Left``.

    Raises:
        SettingsError: a setting cannot be used on this host.
    """

    def __init__(self, backend: Backend, settings: Settings, handle_sigterm: bool = True) -> None:
        require(Feature.MANAGER)
        standby.wait_before_building()
        single_use.refuse_second_manager(settings)
        if settings.version:  # The launcher can update this run.
            fixed_settings.watch_loads()

        self.in_step = False
        """True from ``start_step`` until ``finish_step`` returns an outcome other than a top-up."""
        self.attached: list[AttachedReduction] = []
        """The arguments of ``attach``. Other parts share this list, which is complete at the first step."""
        self.warming_up = False
        """True within ``warm_up``."""
        self.scalar_averages: dict[str, float] = {}
        """The results of ``average_scalars`` in the last finished step. Empty if that step was not committed."""
        self.state = StateRegistry(
            shard=f"rank {settings.group_rank} of {settings.group_world_size}",
            kept_buffers=lambda: [buffer for part in self.attached for buffer in part.kept_buffers()],
            kept_at_boundary=lambda: [pair for part in self.attached for pair in part.buffers_at_boundary()],
        )
        """Registry of all state that a joining group must receive."""
        self._attributes = attributes_of(self.state)

        faults.listen()
        self._runtime = Runtime(
            faults.exposed(backend),
            settings,
            self.state,
            reduced_buffers=lambda: [buffer for part in self.attached for buffer in part.reduced_buffers()],
        )
        if standby.was_one():
            self._runtime.rely_on_peers()
        self._loop = self._runtime.loop
        self._control_thread = self._runtime.control_thread
        if settings.exact_sums:
            self._loop.exact = ExactStep(self.attached, settings.group_world_size)
        self.events: EventLog = self._runtime.events
        """This rank's event log."""

        status = RankStatus(self._runtime, self.attached)
        self._status = status
        job = JobServices(status, self._runtime, self)
        self._job = job
        self._data = job.step.data
        self.ranks = GroupRanks(self._runtime, job.group.exchange)
        self._generators = GlobalGenerators()
        self._publishing = Publishing(
            self._runtime, lambda: self.state.holds_state and not status.is_unapplied
        )
        self._exits = Exits(job, self._runtime, self._generators, lambda: self.in_step)
        named_start = NamedStart(job.resuming.run_checkpoints, job.writer, job.events, self.state)
        guard = RehearsalGuard(settings, status, job.events, job.resuming.peers_hold_state)
        job.parts.add(self.ranks, named_start, guard, self._publishing, self._exits)
        job.parts.add(
            InheritedDifferences(job, self._runtime), LastCopy(job, self._runtime), LaunchNotes(job)
        )
        job.parts.add(SkippedData(job))
        self._stepper = Stepper(self, job, self._runtime, self._generators, self._first_start)
        job.parts.add(self._stepper)
        self._end = RankEnd(job, self._runtime)

        verify_observer.attach(self, job)
        faults.attach(job, self._runtime.phase_listeners)
        self.state.register_values("torchft_plus", self._get_values, self._set_values)
        process_end.end_with_process(self)
        if handle_sigterm and threading.current_thread() is threading.main_thread():
            process_end.handle_sigterm(self._on_sigterm)

    # --- set-up ----------------------------------------------------------------------------------------------------

    def attach(self, reduction: AttachedReduction) -> None:
        """Make ``reduction`` part of every step. Call before the first step."""
        if self.started:
            raise ManagerError(
                "attach() was called after the first step: wrap the model before training starts"
            )
        if self.attached:
            reduction.follow(self.attached[-1])
        self._runtime.recorded.follow(reduction)
        self.attached.append(reduction)
        self._loop.reductions.append(reduction)
        for observer in self._job.parts.observers:
            observer.attached(reduction)

    def wire_options(self, bucket_cap_mb: float | None = None, codec: Codec | None = None) -> WireOptions:
        """Return the ``GradientReducer`` arguments that the settings ask for. Arguments that are given override them."""
        settings = self._runtime.settings
        size_mb = settings.bucket_cap_mb if bucket_cap_mb is None else bucket_cap_mb
        if size_mb <= 0:
            raise ValueError(f"bucket_cap_mb is {size_mb}: it must be above 0")
        if codec is None and settings.gradient_codec != "none":
            codec = codec_named(settings.gradient_codec)
        return WireOptions(
            bucket_bytes=max(1, round(size_mb * MEBIBYTE)),
            codec=codec,
            after_backward=settings.reduce_after_backward,
            exact=settings.exact_sums,
        )

    @contextmanager
    def warm_up(self, *models: torch.nn.Module) -> Generator[None]:
        """Run a forward and backward pass before this group joins, so that no other group waits for it to compile.

        Nothing in the block is sent to other groups. Afterwards the gradients and buffers of ``models``, and torch's
        random generators, are restored. Call it on all ranks of the group, and do not use the optimizer in the block.
        Python attributes are not restored. Use an example batch of the real shape that does not come from the loader. With
        torch's own DDP, warm up the inner module.

        Args:
            models: the modules that the block runs, wrapped or not.

        Raises:
            ManagerError: the first step has already begun, or the block starts a step.

        Example::

            with manager.warm_up(model):
                loss_fn(model(example_inputs), example_labels).backward()
        """
        if self.started or self.warming_up:
            raise ManagerError(
                "warm_up() was called after the first step, or inside itself: call it before training starts"
            )
        if not models:
            raise TypeError(
                "warm_up() needs the model whose gradients and buffers it restores: call warm_up(model)"
            )
        reducers = [attachment for attachment in self.attached if isinstance(attachment, GradientReducer)]
        self.warming_up = True
        for reducer in reducers:
            reducer.contribution.pause()
        try:
            with without_trace(models):
                yield
        finally:
            self.warming_up = False
            for reducer in reducers:
                reducer.contribution.resume()

    def follow(self, data: DataOfSteps) -> None:
        """Commit the positions of ``data`` with every step.

        Raises:
            ManagerError: the first step has already begun.
        """
        if self.started:
            raise ManagerError(
                "the data loader was created after the first step: create it before training starts"
            )
        self._data.add(data)

    def publish(
        self, name: str, source: Tensors, every: int | None = 1, dtype: torch.dtype | None = None
    ) -> Publisher:
        """Offer committed versions of some weights to ``WeightReader``s. Call it on every rank of every group.

        A version is copied to host memory when a step begins. No learner ever waits for a reader. A recovering group
        publishes nothing until its state is verified.

        Of a module, the parameters and persistent buffers are published, without the prefixes of DDP, ``torch.compile``
        and activation checkpointing. ``state_dict`` hooks are not run. Each rank publishes its shards of DTensors without a
        collective, and readers get whole tensors. Plain tensors come from rank 0. Readers reject plain parameters that
        differ between the ranks, as with manual tensor parallelism, and different parameters that two pipeline stages
        publish under one name.

        Args:
            name: the name that readers ask for.
            source: a module, a mapping of tensors and modules, or a function that returns either.
            every: publish when ``current_step()`` is a multiple of this, and at the first step of a new or resumed
                run. With None, only ``Publisher.publish`` publishes.
            dtype: cast floating-point tensors to this dtype, except the buffers of modules.

        Raises:
            ManagerError: the script uses DiLoCo or LocalSGD.
            UnsupportedStateError: a tensor cannot be published.
        """
        publisher = self._publishing.add(name, source, every, dtype)
        self._publishing.refuse_windows(self.windowed)
        return publisher

    def add_reader(self, reader: Reader) -> None:
        """Replicate the state of ``reader`` to the other groups. Call before the first step.

        After a restart, this group is in sync only once the reader's state is restored.
        """
        readers = self._runtime.readers
        if not readers.all:
            self.state.register_values(
                "torchft_plus_readers", readers.get_values, readers.set_values, shared=False
            )
        readers.all.append(reader)

    def use_shards(self, policy: pb.BatchPolicy) -> ShardStep:
        """Let the quorum assign micro-batches to this group (see ``ConstantBatch``). Call before the first step."""
        has_constant_batch = self._loop.core.batch.shards > 0
        if self.started or has_constant_batch:
            raise ManagerError(
                "ConstantBatch was set up twice, or after the first step: create it once, before training starts"
            )
        self._loop.core.use_constant_batch(policy)
        return ShardStep(self._loop, self._runtime.touch)

    # --- the step --------------------------------------------------------------------------------------------------

    def start_step(self) -> StepPlan:
        """Start a step, before the forward. Blocks only for the first quorum, and in lock-step while catching up."""
        return self._stepper.start_step()

    def finish_step(
        self, scalars: Mapping[str, float] | None = None, positions: Mapping[str, int] | None = None
    ) -> StepOutcome:
        """Average the gradients over the quorum, vote, and return the outcome. Call once all gradients are computed.

        Args:
            scalars: plain numbers to be summed over the ranks of all contributing groups (a loss, token counts).
            positions: this group's data positions after this step, keyed by a name that is unique to its data.

        Raises:
            ManagerError: this group cannot continue.
        """
        return self._stepper.finish_step(scalars, positions)

    def record_or_step(
        self,
        optimizers: list[torch.optim.Optimizer],
        step: Callable[[], Any],
        container: torch.optim.Optimizer | None = None,
    ) -> Any:
        """Run ``step``, or record it for replay if this group is catching up and has no state to update yet.

        Args:
            optimizers: the optimizers that ``step`` runs, in order.
            step: applies the update.
            container: an optimizer whose ``step`` calls those of ``optimizers`` and which may have its own hooks, or
                None.

        Raises:
            BaseException: any exception from ``step``. The state is then partly updated, so it is neither served to
                peers nor digested, and training cannot continue.
        """
        return self._stepper.record_or_step(optimizers, step, container)

    def ensure_step(self) -> None:
        """Start a step unless one is running. A restarted group then knows the run's step and data position."""
        if not self.in_step:
            self.start_step()

    def steps(self, stop: int | None = None, *, start: int = 0, reseed: bool = True) -> Iterator[int]:
        """Yield the number of committed steps, in place of ``range(stop)``. Each iteration begins a step and must finish it.

        The numbers are the same in all groups, and a restarted group continues at the run's current one.

        Example::

            for step in manager.steps(10_000):
                optimizer.zero_grad()
                loss_fn(model(random_batch())).backward()
                optimizer.step()

        Args:
            stop: the number of steps of the whole run, or None for no end.
            start: the first step, if the script has loaded a checkpoint of its own without ``load_progress``.
            reseed: in each step, seed the global generators of torch, NumPy and Python from their current seeds, the
                group's name and the step. Groups then draw different batches, and a restarted group does not repeat its
                earlier ones. Pass False if all groups must draw the same numbers, as for stochastic rounding.

        Raises:
            UnsupportedLoopError: an iteration did not finish its step, or the script uses DiLoCo or LocalSGD.
        """
        self._attributes.training_begins(after_set_up=True)
        return iterate_steps(self, stop, start, reseed, self._data.iteration, self._job.end.is_cut_off)

    def set_weight(self, weight: float) -> None:
        """Set the weight of this rank's gradients in the averages (default 1). It holds until it is set again.

        It counts for the running step until that has its first gradient, and otherwise from the next step on. A group's
        weight is the mean of its ranks', which may differ except under FSDP2, TP or torch's DDP.
        """
        self._stepper.set_weight(weight)

    def average_scalars(self, scalars: Mapping[str, float | torch.Tensor]) -> None:
        """Average numbers over all ranks of the contributing groups, together with the running or else the next step.

        When that step has finished, ``scalar_averages`` holds the same results in every group, including one that is
        catching up. Ranks may pass different names, or none, and a name that is passed several times counts each time.
        With a wrapped model the backward finishes the step, so pass a training loss before it.

        Example::

            manager.average_scalars({"loss": loss})
            loss.backward()
            print(manager.scalar_averages.get("loss"))
        """
        for name, value in scalars.items():
            self._job.step.notes.average(name, value)

    def report_error(self, e: Exception) -> None:
        """Report a local failure, so that this group contributes nothing to the current step.

        After ``zero_grad``, the error applies to the step that ``zero_grad`` requested. A ``FloatingPointError`` within
        a step is treated as non-finite gradients: a constant batch is computed again, and an elastic one is dropped.
        """
        self._stepper.report_error(e)

    def errored(self) -> Exception | None:
        """Return the error reported for this step, or None."""
        return self._stepper.errored()

    @contextmanager
    def busy(self, activity: str = "busy") -> Generator[None]:
        """Mark this rank as busy within the block, to save a checkpoint or validate, for up to ``busy_timeout``.

        The rank takes no steps, keeps its state, and is not treated as hung. Other groups that reach the end of their
        step continue without this group if they can. This group's next step is then refused, and it catches up as after
        a restart. Any subset of a group's ranks may call this.

        Args:
            activity: label for logs and the summary, for example "saving".
        """
        with self._status.busy(activity):
            yield

    @contextmanager
    def phase(self, name: str) -> Generator[None]:
        """Mark long work that belongs to the step, such as collecting rollouts. The other groups wait for it.

        The block may take up to ``busy_timeout``, and the run's summary does not count it as a stall. A group that dies
        in it is noticed as quickly as ever. Any subset of the groups, and of a group's ranks, may call this. Begin the
        step first, so that joining groups can download the state meanwhile.

        Args:
            name: label for logs, for example "collecting".

        Raises:
            ValueError: ``name`` is not 1 to 100 printable characters.

        Example::

            manager.ensure_step()
            if manager.is_participating():
                with manager.phase("collecting"):
                    batch = rollout(policy)
        """
        is_valid = isinstance(name, str) and name.isprintable() and 0 < len(name) <= 100  # pyright: ignore[reportUnnecessaryIsInstance]
        if not is_valid:
            raise ValueError(
                f'the name of a phase is {name!r}: give 1 to 100 printable characters, such as "collecting"'
            )
        with self._stepper.phase(name):
            yield

    # --- windows of inner steps (DiLoCo, LocalSGD) -----------------------------------------------------------------

    def use_windows(self) -> None:
        """Make each step a window of many inner steps. Call before the first step.

        Membership changes then take effect immediately instead of at the end of the window. A group that is catching up
        waits for its state between two syncs, and takes part in a sync only if the other groups have reached it.
        """
        if self.started:
            raise ManagerError(
                "use_windows() was called after the first step: call it before training starts"
            )
        self._publishing.refuse_windows(True)
        self._status.windowed = True
        self._runtime.sentinel.digest_each_commit_by_default()

    def inner_step_done(self) -> None:
        """Report progress to hang detection, and let joining groups read the state of the last sync."""
        self._runtime.touch("compute")
        self._loop.meter.inner_steps += 1
        if not self._loop.core.catching_up:
            self._runtime.server.publish(self._loop.core.head)

    def window_is_due(
        self, inner_steps: int, ready: bool = False, least_peers: int = 1, grace_ms: int = 0
    ) -> bool:
        """Return whether the window ends now, because a rank is ``ready`` or other groups are waiting at their sync.

        This is a collective over the ranks of this group. It costs one round trip within the group, and none to other
        groups.

        Args:
            inner_steps: inner steps taken in this window so far. Must be equal on all ranks.
            ready: whether this rank wants to end the window.
            least_peers: how many other groups must be waiting to end the window.
            grace_ms: how long those groups must have waited, in milliseconds.

        Raises:
            ManagerError: another rank of this group did not make this call within ``busy_timeout_ms``.
        """
        poll = pb.RankPoll(count=inner_steps, ready=ready, least_peers=least_peers, grace_ms=grace_ms)
        return self._exits.poll(poll)

    def wait_for_window(self, inner_steps: int, seconds: float, least_peers: int = 1) -> None:
        """Wait until ``least_peers`` other groups have reached their sync, for at most ``seconds``.

        A group that has no time for another inner step calls this, because its arrival at the sync would end the other
        groups' windows. Like ``window_is_due``, this is a collective over the ranks of the group.
        """
        meter = self._loop.meter
        end_s = time.monotonic() + seconds
        meter.pause(True)
        try:
            while not self.window_is_due(inner_steps, time.monotonic() >= end_s, least_peers):
                self._runtime.touch("compute")
                time.sleep(max(0.0, min(end_s - time.monotonic(), _WINDOW_POLL_S)))
        finally:
            # Within a ``busy`` block the meter stays paused.
            meter.pause(bool(self._status.activity))

    def exit_if_requested(self) -> None:
        """Raise ``GracefulExit`` if this group was asked to leave (SIGTERM), without waiting for the sync.

        Call between two inner steps. Like ``window_is_due``, this is a collective over the ranks of the group.
        """
        self._exits.exit_if_requested()

    def launch_step(self, weight: float) -> None:
        """Start reducing the window's inputs, which must be complete. ``finish_step`` waits for the result.

        Args:
            weight: weight of this group's contribution. With 0 the group contributes nothing.
        """
        if not self.in_step:
            raise ManagerError("launch_step() was called without start_step()")
        self._loop.launch(weight)

    # --- the job around the steps ------------------------------------------------------------------------------------

    def data_rank(self) -> int:
        """Return this process's rank among the ranks of all groups, for seeding and sharding. A restart keeps it.

        Raises:
            ValueError: ``NUM_REPLICA_GROUPS`` is not set, or the replica id does not end in the group's index.
        """
        settings = self._runtime.settings
        group, _ = group_in_run(None, None, settings.replica_id)
        return group * settings.group_world_size + settings.group_rank

    def data_world_size(self) -> int:
        """Return the number of ranks of all groups, including groups that are down. Raises like ``data_rank``."""
        _, groups = group_in_run(0, None, self.replica_id())
        return groups * self._runtime.settings.group_world_size

    def is_writer(self) -> bool:
        """Return whether this process should write logs and checkpoints: it is rank 0 of the writer group.

        The role moves when that group dies, so ask each time. See ``is_writer_group``.
        """
        return self._runtime.settings.group_rank == 0 and self.is_writer_group()

    def is_writer_group(self) -> bool:
        """Return whether this group is the writer. The answer is the same on all its ranks, as a sharded save needs.

        Each committed step elects one group that holds the state. The answer holds until the next step finishes or a
        last save is taken over, and permanently after ``shutdown``.
        Before the first step, the writer is the group whose replica id ends in the index 0.
        """
        return self._job.writer.is_writer_group

    def saving(self, name: str = "", *, last: bool = False) -> AbstractContextManager[Save]:
        """Run a block that writes a checkpoint or model in your own format. Call it on every rank of every group.

        The block counts as ``busy``. If the storage fails on any rank, that is reported and training continues. Write
        under a temporary name and rename, so that a reader never finds half a file.

        Args:
            name: tells the saves of one step apart, and appears in the events. The same in all groups.
            last: no step follows. The other groups then hold the final state until the block has ended on the writer,
                and one of them runs it as the writer if that group dies or fails. Use it before ``shutdown``.

        Raises:
            OSError: a last save failed in every group.
            ManagerError: another rank of this group did not make the call.

        Example::

            with manager.saving(last=True) as save:
                if save.is_writer:
                    torch.save({"model": model.state_dict(), "progress": save.progress}, "final.tmp")
                    os.replace("final.tmp", "final.pt")
        """
        return self._saving(name, last)

    @contextmanager
    def _saving(self, name: str, last: bool) -> Generator[Save]:
        misuse = "Call saving() on every rank, not only where is_writer() is True"
        with self._job.saves.saving(name, last=last, misuse=misuse) as save:
            yield save
        if save.is_writer and save.written:
            for observer in self._job.parts.observers:
                observer.script_has_saved()

    def progress(self) -> dict[str, Any]:
        """Return the committed step, data positions and changed module attributes as JSON, for a checkpoint of your own."""
        return self.state_dict() | progress_of(self).as_json() | {VERSION_KEY: STATE_DICT_FORMAT}

    def load_progress(self, progress: Mapping[str, Any]) -> None:
        """Load the result of ``progress`` before the first step, together with the state that was saved with it."""
        self.load_state_dict(dict(progress))
        restore_progress(self, self.last_commit(), SavedProgress.from_json(progress))

    def state_dict(self) -> dict[str, int]:
        """Return this group's step, batch count and quorum id, for a checkpoint on disk."""
        head = self._loop.core.head
        state = {"step": head.step, "batches_committed": self._data.batches, "quorum_id": head.quorum_id}
        return versioned(state, STATE_DICT_FORMAT, self.started)

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        """Load the output of ``state_dict`` before the first step. Also accepts torchft's, which has no ``quorum_id``."""
        check_version(state_dict, STATE_DICT_FORMAT, "the Manager's state dict")
        self.restore_commit(Head(state_dict["step"], state_dict.get("quorum_id", 0)))
        self._data.batches = state_dict["batches_committed"]

    # --- status ------------------------------------------------------------------------------------------------------

    @property
    def started(self) -> bool:
        """Whether the first step has begun."""
        return self._status.started

    @property
    def windowed(self) -> bool:
        """Whether a commit covers a window of inner steps, as with DiLoCo."""
        return self._status.windowed

    @property
    def last_outcome(self) -> StepOutcome | None:
        """The outcome of the last finished step, or None before the first has finished."""
        return self._status.last_outcome

    def current_step(self) -> int:
        """Return the number of committed steps. In an optimizer hook during replay, return the step being replayed."""
        head = self._runtime.catch_up.replaying or self._loop.core.head
        return head.step

    def batches_committed(self) -> int:
        """Return the number of contributors, summed over all committed steps of the run."""
        return self._data.batches

    @property
    def committed(self) -> bool | None:
        """Whether the last finished step was committed; None before the first step has finished.

        If True, the gradients are averages, which the optimizer applies (or records, while this group is catching up).
        If False, the step was refused or skipped, and no optimizer updates. With ``DistributedDataParallel``, a step is
        finished when its backward returns.
        """
        return None if self.last_outcome is None else self.last_outcome.applied

    def num_participants(self) -> int:
        """Return the number of groups whose gradients count, as of the last step or else the quorum's formation."""
        quorum = self._loop.core.quorum
        if self.last_outcome is not None and self.last_outcome.contributors:
            return self.last_outcome.contributors
        return 0 if quorum is None else quorum.contributors

    def participating_rank(self) -> int | None:
        """Return this group's replica rank, or None before the first quorum and while catching up."""
        quorum = self._loop.core.quorum
        return None if quorum is None or self._loop.core.catching_up else quorum.replica_rank

    def is_participating(self) -> bool:
        """Return whether this group is in a quorum and not catching up."""
        return self._loop.core.quorum is not None and not self._loop.core.catching_up

    def replica_id(self) -> str:
        """Return the stable name of this group."""
        return self._runtime.settings.replica_id

    @property
    def positions(self) -> dict[str, int]:
        """Data positions of all groups that ever contributed, as of the last committed step."""
        return public_positions(self._data.positions, self._job.record.values)

    @property
    def reader_states(self) -> dict[str, list[Any]]:
        """The last committed states of this rank's readers in all groups, as ``{name: [position, JSON]}``, for a checkpoint."""
        return self._runtime.readers.get_values()

    def quorum_id(self) -> int:
        """Return the id of the current quorum, or 0 before the first quorum."""
        return 0 if self._loop.core.quorum is None else self._loop.core.quorum.quorum_id

    def quorum_size(self) -> int:
        """Return the number of groups in the current quorum, including joiners and hot spares."""
        return 0 if self._loop.core.quorum is None else self._loop.core.quorum.replica_world_size

    def timeout_ms(self) -> int:
        """Return how long a group may keep the others waiting, in milliseconds."""
        return self._runtime.timeouts.current.timeout_ms

    def uncommitted_steps(self) -> int:
        """Return how many steps of this process were not committed."""
        return self._stepper.refusals

    def last_commit(self) -> Head:
        """Return this group's last committed step, with the id of the quorum that committed it."""
        return self._loop.core.head

    # --- checkpoints and diagnosis -------------------------------------------------------------------------------------

    def restore_commit(
        self,
        commit: Head,
        positions: Mapping[str, int] | None = None,
        reader_states: Mapping[str, Sequence[Any]] | None = None,
    ) -> None:
        """Declare that the state of ``commit`` was loaded from disk. Call before the first step.

        Args:
            commit: the step and quorum id of the checkpoint.
            positions: the checkpoint's data positions, by name.
            reader_states: this rank's ``reader_states`` from the checkpoint.
        """
        if self.started:
            raise ManagerError(
                "restore_commit() was called after the first step: load the checkpoint before training starts"
            )
        self._loop.core.restore(commit)
        data_positions, run_values = decode_positions(positions or {})
        self._data.positions.update(data_positions)
        self._job.record.values.update(run_values)
        self._runtime.readers.set_values(reader_states or {})
        if isinstance(self._control_thread, LeaderControlThread):
            self._control_thread.set_head(commit, commit)

    def require_state_from_peers(self) -> None:
        """Declare that no state was loaded or initialised, because other groups hold it. Call before the first step.

        Training never continues from this process's current state. If the other groups are lost before the state
        arrives, the process exits so that it can be restarted.
        """
        self._runtime.rely_on_peers()

    def disk_saved(self, head: Head) -> None:
        """Report that a checkpoint of ``head`` is complete on disk, so that the run can resume from it if all groups are lost."""
        self._status.disk_saved(head)

    def decision_log(self) -> list[str]:
        """Return the recent decisions of this group's rank 0, one message each, for debugging. Empty on other ranks."""
        if isinstance(self._control_thread, LeaderControlThread):
            return self._control_thread.decision_log()
        return []

    # --- the end -------------------------------------------------------------------------------------------------------

    def shutdown(self, wait: bool = True) -> None:
        """Leave the quorum gracefully, and stop everything that this Manager started.

        The other groups continue at once. The ranks of a group may call this at different times. If one does so early, for
        example in a ``finally`` after an error, the others end at their next wait for it. A wait in the script's own NCCL
        collective ends only with its timeout.

        With ``wait``, this first waits for saves in the background. After a ``save_checkpoint`` of the last step it also
        waits until the writer has completed it, and writes it if the writer dies or fails.

        Raises:
            OSError: that checkpoint could not be written by any group.
        """
        self._end.shutdown(wait)

    def end(self, reason: str | None) -> None:
        """Abandon the group when the process exits without ``shutdown``, so that the other groups continue at once.

        The leader notifies the group's ranks. Other groups and the Lighthouse see this rank's connections close. The
        Lighthouse also receives a message, so that it does not wait for this process to reconnect.

        Args:
            reason: description of the exception that ends the process, or None.
        """
        self._end.end(reason)

    # --- internals ---------------------------------------------------------------------------------------------------

    def __job__(self) -> JobServices:
        """See ``job_of``."""
        return self._job

    def _get_values(self) -> dict[str, Any]:
        """Return the Manager's own part of the state that a joiner receives."""
        positions = encode_positions(self._data.positions, self._job.record.values)
        data = {"batches": self._data.batches, "positions": dict(sorted(positions.items()))}
        return data | self._generators.get_values() | self._loop.norms.get_values()

    def _set_values(self, values: dict[str, Any]) -> None:
        """Load a donor's result of ``_get_values``."""
        self._data.batches = int(values["batches"])
        positions = {str(name): int(position) for name, position in values["positions"].items()}
        data_positions, run_values = decode_positions(positions)
        self._data.positions = data_positions
        self._job.record.values = run_values
        self._generators.set_values(values)
        self._loop.norms.set_values(values)

    def _first_start(self) -> bool:
        """Report that this rank is ready. Return whether an observer has replaced its state."""
        for observer in self._job.parts.observers:
            observer.first_start()
        self._attributes.training_begins(after_set_up=False)
        heads = [observer.load_state() for observer in self._job.parts.observers]
        loaded = [head for head in heads if head is not None]
        for head in loaded:
            self.restore_commit(head, self.positions, self.reader_states)
            self._generators.caught_up(head.step)
        self._job.parts.get(RehearsalGuard).before_first_step()
        report_ready(self._job, self._runtime)
        return bool(loaded)

    def _on_sigterm(self, signum: int, frame: FrameType | None) -> None:
        del frame
        self._exits.on_signal(signum)


def progress_of(manager: Manager) -> SavedProgress:
    """Return what a checkpoint of any format must hold of this rank, beside the step and the registered state."""
    job = job_of(manager)
    return SavedProgress(
        positions=dict(job.step.data.positions),
        reader_states=manager.reader_states,
        attributes=attributes_of(manager.state).capture(),
        norms=job.step.norms.get_values(),
        epochs=dict(job.record.epochs),
        run_values=dict(job.record.values),
    )


def restore_progress(manager: Manager, head: Head, progress: SavedProgress) -> None:
    """Load the result of ``progress_of`` from a checkpoint of ``head``. Call before the first step."""
    job = job_of(manager)
    manager.restore_commit(head, progress.positions, progress.reader_states)
    job.step.norms.set_values(progress.norms)
    job.record.values.update(progress.run_values)
    job.record.epochs.update(progress.epochs)
    attributes_of(manager.state).receive(progress.attributes, from_checkpoint=True)
