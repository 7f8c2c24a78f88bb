"""The public Manager: the native Manager with torchft's arguments and methods."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable
from datetime import timedelta
from enum import Enum
from typing import Any

import torch
from torch import nn
from torch.distributed import ReduceOp

from lighthouse.common.security import Security
from torchft_plus.core.communicators.works import InnerWork, SwallowingWork
from torchft_plus.core.manager.job.own_timeout import OwnTimeout
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager as NativeManager
from torchft_plus.core.manager.settings import Settings, SettingsError
from torchft_plus.core.manager.stepper import Stepper
from torchft_plus.core.manager.training.outcome import (
    Left,
    ManagerError,
)
from torchft_plus.core.reduce.codec import Int8Codec
from torchft_plus.migrations.pickles import SAFE_GLOBALS
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.scripting.autosave.autosave import make_autosave
from torchft_plus.scripting.checkpoints.created_state import CreatedState
from torchft_plus.scripting.checkpoints.script_checkpoints import ScriptCheckpoints
from torchft_plus.scripting.torchft_api.alone import with_own_lighthouse
from torchft_plus.scripting.torchft_api.futures import future_timeout
from torchft_plus.scripting.torchft_api.process_group.choice import ChosenGroup
from torchft_plus.scripting.torchft_api.process_group.wrappers import ProcessGroup
from torchft_plus.scripting.watch.forward_changes import ForwardChanges
from torchft_plus.scripting.watch.loop_checks import OutsideReductions, SameData
from torchft_plus.scripting.watch.loss_collectives import LossCollectives
from torchft_plus.scripting.watch.objects import ScriptState
from torchft_plus.scripting.watch.ranks import ScriptRanks
from torchft_plus.scripting.watch.state_callables import LoadState, SaveState
from torchft_plus.scripting.watch.training_loop import TrainingLoop
from torchft_plus.scripting.watch.transient_buffers import TransientBuffers

logger = logging.getLogger(__name__)
torch.serialization.add_safe_globals([*SAFE_GLOBALS])

TIMEOUT_SEC_ENV = "TORCHFT_TIMEOUT_SEC"
GracefulExit = Left
"""The standard spelling of ``Left``."""


class WorldSizeMode(Enum):
    """How many groups of the quorum contribute to a step.

    DYNAMIC: every group that is in sync contributes. FIXED_WITH_SPARES: at most ``min_replica_size`` groups contribute.
    The others are hot spares, whose gradients have zero weight until they replace a lost group.
    """

    DYNAMIC = 0
    FIXED_WITH_SPARES = 1


class Manager(NativeManager):
    """Run one rank of a replica group through training steps that a quorum of groups commits.

    Method and argument names follow torchft. If a peer dies, no computed gradient is lost: ``should_commit`` reduces it
    again among the survivors. A group without the current state contributes zeros until it has fetched the state from
    its peers and replayed the steps that they took meanwhile.

    Example::

        manager = Manager(min_replica_size=2)
        model = DistributedDataParallel(manager, model)
        optimizer = Optimizer(manager, torch.optim.AdamW(model.parameters()))
        for batch in loader:
            optimizer.zero_grad()           # requests a step, as start_quorum() does
            model(batch).sum().backward()   # averages the gradients over the groups
            optimizer.step()                # updates the model only if should_commit() is True
        manager.shutdown()

    Args:
        pg: process group between replicas, for example ``ProcessGroupGloo()``. Default: NCCL if the wrapped model
            is on a GPU, and otherwise gloo. The backend and its GPU are chosen when the first step begins. One of torch's
            groups with ``enable_reconfigure=True`` only selects the backend, and stays unconnected.
        load_state_dict, state_dict: callables that load and save user state (nested tensors and plain values), as in
            torchft. State can also be registered with ``manager.state``.
        min_replica_size: minimum number of replica groups needed to train.
        use_async_quorum: ignored (torchft compatibility). Steps reuse the running quorum, so there is no request to
            wait for.
        timeout: how long a healthy group may keep the others waiting. Default: 60 s. ``TORCHFT_TIMEOUT_SEC`` overrides
            it, and the Lighthouse's ``timeout_ms`` overrides both, each with a warning.
        quorum_timeout, connect_timeout, heartbeat_interval, quorum_retries: ignored (torchft compatibility). These
            limits are derived from ``timeout``.
        rank, world_size: rank within the group, and size of the group. Default: ``RANK`` and ``WORLD_SIZE``.
        world_size_mode: see ``WorldSizeMode``.
        store_addr, store_port: address of the group's store. Default: ``MASTER_ADDR`` and ``MASTER_PORT``.
        lighthouse_addr: "host:port" of the Lighthouse. Default: ``TORCHFT_LIGHTHOUSE``. Without either, a job of one
            group runs alone.
        replica_id: name of this group, stable across restarts. Default: ``REPLICA_ID``, or else a random name. Under
            the launcher, ``REPLICA_ID`` overrides it.
        port: ignored (torchft compatibility). The Manager picks free ports.
        hostname: address to bind and advertise. Default: the interface that routes to the Lighthouse.
        checkpoint_transport: ignored (torchft compatibility). The Manager's own server transfers state.
        init_sync: ignored (torchft compatibility). Initial state is copied only if it differs between the groups.
        max_retries: how many consecutive steps may be refused, or skipped as ``replaced``, before ``should_commit``
            raises. Default: no limit.
        outage_limit: how long training continues without a message from the Lighthouse. Default: 1 h. The Lighthouse's
            value overrides it.
        busy_timeout: how long a group may be ``busy``, or hang, while others wait for it. The group then exits with
            status 75. Default: 30 min.
        handle_sigterm: on SIGTERM, SIGUSR1 or SIGHUP, finish the step or interrupt the wait, and raise ``GracefulExit``.
        security: token and TLS settings of the run. Default: ``TORCHFT_PLUS_TOKEN``, ``TORCHFT_PLUS_TLS_CERT`` and so
            on.
        options: any field of ``torchft_plus.core.config.options.Options`` (``job_id``, ``digest_every``, ``catch_up_max_mb``, ...).
            docs/configuration.md describes them as keys of ``[fault_tolerance]``.

    Raises:
        SettingsError: an argument or environment variable is missing or invalid.
    """

    def __init__(
        self,
        pg: ProcessGroup | None = None,
        load_state_dict: Callable[[Any], None] | None = None,
        state_dict: Callable[[], Any] | None = None,
        min_replica_size: int = 1,
        use_async_quorum: bool = True,
        timeout: timedelta | None = None,
        quorum_timeout: timedelta | None = None,
        connect_timeout: timedelta | None = None,
        rank: int | None = None,
        world_size: int | None = None,
        world_size_mode: WorldSizeMode = WorldSizeMode.DYNAMIC,
        store_addr: str | None = None,
        store_port: int | None = None,
        lighthouse_addr: str | None = None,
        replica_id: str | None = None,
        port: int | None = None,
        hostname: str | None = None,
        heartbeat_interval: timedelta | None = None,
        checkpoint_transport: object = None,
        init_sync: bool = True,
        max_retries: int | None = None,
        quorum_retries: int = 0,
        *,
        outage_limit: timedelta | None = None,
        busy_timeout: timedelta | None = None,
        handle_sigterm: bool = True,
        security: Security | None = None,
        **options: Any,
    ) -> None:
        del use_async_quorum, quorum_timeout, connect_timeout, port, heartbeat_interval
        del checkpoint_transport, init_sync, quorum_retries
        times = {
            "timeout_ms": _timeout_of(timeout),
            "outage_limit_ms": outage_limit,
            "busy_timeout_ms": busy_timeout,
        }
        options |= {key: int(time.total_seconds() * 1000) for key, time in times.items() if time is not None}
        settings = Settings.resolve(
            min_replica_size=min_replica_size,
            replica_id=replica_id,
            lighthouse_address=lighthouse_addr,
            group_rank=rank,
            group_world_size=world_size,
            store_host=store_addr,
            store_port=store_port,
            bind_host=hostname,
            security=security,
            may_run_alone=True,
            **options,
        )
        if not settings.lighthouse_address:
            settings = with_own_lighthouse(settings)
        chosen = ChosenGroup(
            pg, lambda: self.script_state.parameters(), lambda: job_of(self).step.current_communicator()
        )
        self._managed_group = False
        self._warned: set[str] = set()
        super().__init__(chosen, settings, handle_sigterm)
        job = job_of(self)
        if (autosave := make_autosave(job)) is not None:
            job.parts.add(autosave)
        self.training_loop = TrainingLoop(
            self, job.parts.get(Stepper).start_step, job.step.recorded, max_retries
        )
        self.script_state = ScriptState(self, self.training_loop.models)
        self._outside = OutsideReductions(self, settings.group_rank)
        ranks = ScriptRanks(self, self.script_state.declared)
        self._checkpoints = ScriptCheckpoints(job)
        job.parts.add(
            chosen,
            self._checkpoints,
            CreatedState(job),
            self.script_state,
            self.training_loop,
            self._outside,
            ranks,
            ForwardChanges(self, self.script_state.declared),
            TransientBuffers(self, self.script_state.declared, ranks.averages_everything),
            SameData(self, ranks.averages_everything),
            LossCollectives(self, self.script_state.declared, ranks.holds_parts),
            OwnTimeout(job.settings, job.events),
        )
        if world_size_mode is WorldSizeMode.FIXED_WITH_SPARES:
            # Such a script computes one batch in a step, so no group can take over a second one.
            self.use_shards(pb.BatchPolicy(shards=min_replica_size, max_micro_batches=1))
        if state_dict is not None and load_state_dict is not None:
            self.set_state_dict_fns(load_state_dict, state_dict)

    # --- the step --------------------------------------------------------------------------------------------------

    def start_quorum(
        self, allow_heal: bool = True, shrink_only: bool = False, timeout: timedelta | None = None
    ) -> None:
        """Start a step. This is torchft's name for ``start_step``.

        Args:
            allow_heal, shrink_only: ignored (torchft compatibility). The Lighthouse decides which groups join and heal.
            timeout: how long to wait for the first quorum. Later steps do not wait for a quorum here.

        Raises:
            TimeoutError: the first quorum did not form within ``timeout``.
        """
        del allow_heal, shrink_only
        stepper = job_of(self).parts.get(Stepper)
        stepper.forget_early_error()
        stepper.start_step(False, None if timeout is None else timeout.total_seconds())

    def wait_quorum(self) -> None:
        """Check that there is a quorum, and return at once.

        ``start_quorum`` already waits for the quorum, and each collective waits for the quorum's communicator.

        Raises:
            ManagerError: ``start_quorum`` was not called before.
        """
        if job_of(self).status.quorum is None:
            raise ManagerError("wait_quorum() was called before start_quorum(): call start_quorum() first")

    def allreduce(
        self,
        tensor: torch.Tensor,
        should_quantize: bool = False,
        reduce_op: ReduceOp.RedOpType = ReduceOp.AVG,
    ) -> InnerWork:
        """Reduce ``tensor`` in place over the quorum's contributors, and return a work handle.

        A failed reduction is retried; if it still fails, the step's vote decides the outcome. Each rank is reduced with
        the same rank of the other groups, without weights.

        Once the script has seen a result (``wait`` has returned, or the future is complete), either that result is
        committed or no group commits the step. If a peer dies during the reduction, ``wait`` continues under the next
        quorum. If a result that any group has seen must be replaced, ``should_commit`` returns False on every group.

        Outside a step (before ``start_quorum``, or after ``should_commit`` or the backward of a wrapped model) nothing
        is exchanged and the tensor is unchanged, because groups that join and leave cannot agree on what to reduce
        there. Such a call is refused if its result scales the gradients, and otherwise warns once.

        Args:
            tensor: a dense tensor.
            should_quantize: send int8 with one scale per 256 values, in both directions. torchft sends fp8, which has
                the same size and a larger error. Applies to sums and averages of floating-point tensors.
            reduce_op: SUM, AVG, PRODUCT, MIN, MAX, BAND, BOR or BXOR.

        Raises:
            UnsupportedLoopError: the first step has not begun.
        """
        self.training_loop.open_wanted_step()
        if not self.in_step:
            if self.started or not self._managed_group:
                self._outside.reduced(tensor, before_update=job_of(self).status.is_unapplied)
            return SwallowingWork((), [tensor], self.report_error)
        work = job_of(self).step.recorded.start(tensor, reduce_op, Int8Codec() if should_quantize else None)
        self.training_loop.coverage.reduced_by_hand(tensor)
        return work

    def should_commit(self, timeout: timedelta | None = None) -> bool:
        """Finish the step, and return whether to apply its results.

        False is rare, and has three causes: this group has fallen behind, no group contributed finite gradients, or a
        result that some group had already seen had to be replaced. In the first case the batch should be used again.
        The other two cases apply to every group, and the batches are lost.

        Args:
            timeout: ignored (torchft compatibility). The deadlines of a step are derived from the Manager's
                ``timeout``.

        Raises:
            RuntimeError: more than ``max_retries`` consecutive steps were not committed.
        """
        del timeout
        return self.training_loop.finish().applied

    @property
    def _timeout(self) -> timedelta:
        """torchft's private attribute, which torchtitan 0.4 reads."""
        return timedelta(milliseconds=self.timeout_ms())

    def wrap_future(self, fut: Any, default: Any, timeout: timedelta | None = None) -> Any:
        """Wrap ``fut`` in a future that, on an error or timeout, reports the error and completes with ``default``.

        Args:
            fut: a ``torch.futures.Future``.
            default: the result to use on failure.
            timeout: how long to wait for ``fut``. Default: the Manager's timeout.
        """
        limit = timeout or timedelta(milliseconds=self.timeout_ms())

        def take(done: Any) -> Any:
            try:
                return done.value()
            except Exception as error:  # noqa: BLE001 - any failure makes this group abstain from the step
                self.report_error(error)
                return default

        return future_timeout(fut, limit).then(take)

    # --- checkpoints of the whole job ---

    def save_checkpoint(
        self,
        folder: str | os.PathLike[str],
        *,
        keep: int | None = None,
        every_group: bool = False,
        strict: bool = False,
        background: bool = False,
    ) -> None:
        """Save all registered state, the step and the data positions. Call it on every rank; only the writer group writes.

        Call it after the optimizers and schedulers have stepped. If the step's update is still outstanding, the state is
        saved when the next step begins, or in ``shutdown``. Under DiLoCo and LocalSGD it is the state of the last sync.

        A failed write is reported, and training continues. If no step follows, ``shutdown`` waits until the checkpoint is
        complete, and another group writes it if the writer dies or fails. ``shutdown`` waits for a write in the background
        for at most ``busy_timeout``.

        A checkpoint is a folder ``step-STEP-QUORUM``, and includes checksums.

        Args:
            folder: a path or an fsspec URL, where the checkpoints are kept as one safetensors file per rank.
            keep: how many checkpoints to keep. By default all are kept. Older ones are removed once the new one is complete.
                Those that a run has discarded by going back are neither counted nor removed.
            every_group: let every group that holds the state write, for local disks. If their paths differ, the groups need
                the launcher or a job ID.
            strict: raise if the write fails.
            background: copy the state, and write it while training continues. If the last such write still runs, the
                call waits for it first, so there is at most one copy. If that takes too long, a periodic save is
                skipped and reported.

        Raises:
            OSError: the write failed with ``strict``, or it is the job's first and ``folder`` seems to be wrong.
            SettingsError: ``folder`` is not valid, or the library for its protocol is not installed.
            ManagerError: another rank of this group did not make the call.
        """
        self._checkpoints.request(folder, keep, every_group, strict, background)
        if not job_of(self).status.is_unapplied:
            self._checkpoints.between_steps()

    def load_checkpoint(self, folder: str | os.PathLike[str], *, read_only: bool = False) -> bool:
        """Resume from the newest intact checkpoint of ``save_checkpoint``, and return whether the job resumes.

        Call it on every rank at every start, once the model, optimizers, schedulers and loaders exist, and before the first step.
        If other groups are further ahead, this group then catches up with them. If they hold the state, a checkpoint that
        cannot be loaded gives only a warning. So does a folder that does not answer: the result is then True, but the state
        and the step arrive only when the first step begins.

        Args:
            folder: a path or an fsspec URL. If it names one checkpoint's folder or file, that one is loaded and never removed.
                Under the launcher, a restart of all groups loads the newest checkpoint that the run has saved since.
            read_only: the job saves no checkpoints in ``folder``, as a branch of another run. Otherwise it claims the
                folder before its first step, and the process exits with status 2 if another live launch has it.
                The claim ends if the first save goes to another folder.

        Raises:
            StateError: all checkpoints are damaged, or were saved with other state or another number of ranks per group.
            OSError: ``folder`` cannot be read.
            SettingsError: ``folder`` is not valid, or the library for its protocol is not installed.
            ManagerError: the first step has already begun.
        """
        if self.started:
            raise ManagerError(
                "load_checkpoint() was called after the first step: call it before training starts"
                + (", and before `with DiLoCo`" if self.windowed else "")
            )
        return self._checkpoints.load(
            folder,
            self.script_state.register_found,
            lambda head: self.restore_commit(head, self.positions, self.reader_states),
            read_only,
        )

    # --- state -----------------------------------------------------------------------------------------------------

    def set_state_dict_fns(self, load_state_dict: LoadState, state_dict: SaveState) -> None:
        """Register callables for user state under the key "user". See ``register_state_dict_fn``."""
        self.register_state_dict_fn("user", load_state_dict, state_dict)

    def register_state_dict_fn(self, key: str, load_state_dict: LoadState, state_dict: SaveState) -> None:
        """Register callables that load and save state which a joining group needs (nested tensors and plain values).

        They are called on the training thread at step boundaries only, and not before the first step.

        Raises:
            ManagerError: the first step has already begun.
        """
        if self.started:
            raise ManagerError(
                "state was registered after the first step: register it before training starts"
            )
        self.script_state.callables[key] = (load_state_dict, state_dict)

    def set_rank_local(self, parts: Iterable[nn.Module | torch.Tensor]) -> None:
        """Declare the modules, parameters and buffers that differ between the ranks of this group on purpose.

        They are averaged only with the same rank of the other groups. All other plain tensors of the wrapped models then
        count as replicated: they start from rank 0's values, and are averaged within the group too. Call it on every rank,
        before the first step; ``[]`` declares that everything is replicated. Without a call the layout is detected.

        The gradients of rank-local parts are not divided by the number of ranks. Replicated parameters are compared
        between ranks after steps 1, 2 and 8, and then according to ``digest_every``. If they differ in every group, the run
        ends and names them. Ranks whose first gradients are identical get a warning, because they may share their data.

        Raises:
            ManagerError: after the first step.
            TypeError: a part is neither a module nor a tensor.
        """
        if self.started:
            raise ManagerError(
                "set_rank_local() was called after the first step: call it before training starts"
            )
        self.script_state.declared.set_local(parts)

    def allow_state_dict_read(self) -> None:
        """Do nothing (torchft compatibility). State is read only at step boundaries, on the training thread."""

    def disallow_state_dict_read(self) -> None:
        """Do nothing. See ``allow_state_dict_read``."""

    # --- unreduced gradients -----------------------------------------------------------------------------------------

    def expect_reductions(self) -> None:
        """Note that hooks should reduce the gradients through a ``ManagedProcessGroup``. See ``average_unreduced``."""
        self._managed_group = True

    def average_unreduced(self, parameters: Iterable[torch.Tensor]) -> None:
        """Average ``.grad`` at the end of a step if hooks were expected to do so and none did.

        torchtitan 0.2.2 installs its hooks in FSDP, but skips FSDP with one rank per group, so its groups would
        diverge.
        """
        if (
            not self._managed_group
            or self.attached
            or not job_of(self).step.recorded.is_empty()
            or not self.in_step
        ):
            return
        self._warn_once(
            "no hook has reduced a gradient in this step, so optimizer.step() averages the gradients, after any clipping"
        )
        for parameter in parameters:
            if parameter.grad is not None:
                self.allreduce(parameter.grad)

    def _warn_once(self, message: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            logger.warning("%s (logged once)", message)

    def digest_after_sync(self) -> None:
        """Log a digest of the shared state, for the run's summary. DiLoCo calls this when it stops right after a sync.

        ``shutdown`` cannot do so, because the next window is already open by then.
        """
        job_of(self).parts.get(Stepper).compare_in_open_step()


def _timeout_of(argument: timedelta | None) -> timedelta | None:
    """Return ``TORCHFT_TIMEOUT_SEC`` if it is set, else ``argument``. torchft has the same precedence.

    Raises:
        SettingsError: the variable is not a positive number.
    """
    text = os.environ.get(TIMEOUT_SEC_ENV)
    if not text:
        return argument
    try:
        seconds = float(text)
    except ValueError:
        seconds = 0.0
    if not 0 < seconds < 1e9:
        raise SettingsError(f"{TIMEOUT_SEC_ENV} is {text!r}: it must be a number of seconds above 0")
    if argument not in (None, timedelta(seconds=seconds)):
        logger.warning(
            "%s=%s in the environment overrides the timeout of %s", TIMEOUT_SEC_ENV, text, argument
        )
    return timedelta(seconds=seconds)
