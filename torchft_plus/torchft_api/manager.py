"""The Manager that scripts hold: the native one, with torchft's arguments and methods."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from datetime import timedelta
from enum import Enum
from typing import Any

import torch
from torch import nn
from torch.distributed import ReduceOp

from lighthouse.common.messages import Head
from lighthouse.common.security import Security
from torchft_plus.communicators.works import InnerWork, SwallowingWork
from torchft_plus.compat.old_names import with_old_names
from torchft_plus.heap import instances_of
from torchft_plus.manager.manager import Manager as NativeManager
from torchft_plus.manager.settings import Settings, SettingsError
from torchft_plus.manager.training.outcome import ManagerError, StepOutcome, StepPlan
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.reduce.codec import Int8Codec
from torchft_plus.reduce.reducer import GradientReducer
from torchft_plus.reduce.reduction import AttachedReduction
from torchft_plus.state.formats import check_version, versioned
from torchft_plus.state.joiner.fetch import FetchReport
from torchft_plus.torchft_api.futures import future_timeout
from torchft_plus.torchft_api.group_ranks import GroupRanks
from torchft_plus.torchft_api.loop_checks import OutsideReductions, SameData
from torchft_plus.torchft_api.process_group.wrappers import ProcessGroup
from torchft_plus.torchft_api.script_state import LoadState, SaveState, ScriptState
from torchft_plus.torchft_api.step_notes import split_notes, with_notes
from torchft_plus.torchft_api.step_votes import OpenedBy
from torchft_plus.torchft_api.training_loop import TrainingLoop

logger = logging.getLogger(__name__)

TIMEOUT_SEC_ENV = "TORCHFT_TIMEOUT_SEC"
STATE_DICT_FORMAT = 1


class WorldSizeMode(Enum):
    """How the number of contributors follows from the quorum.

    DYNAMIC: whoever is there contributes. FIXED_WITH_SPARES: at most ``min_replica_size`` do, and the others are hot
    spares, whose gradients have no weight until they take a lost group's place.
    """

    DYNAMIC = 0
    FIXED_WITH_SPARES = 1


@with_old_names
class Manager(NativeManager):
    """Runs one rank of a replica group through steps that commit in a quorum.

    The names are torchft's where it has them. One step is::

        manager.start_quorum()            # Optimizer.zero_grad asks for it, or the first forward does it
        loss = model(batch).sum()
        loss.backward()                   # DistributedDataParallel(manager, model) posts gradients meanwhile
        if manager.should_commit():       # Optimizer.step does it
            optimizer.step()

    A peer's death costs no computed gradient: ``should_commit`` reduces it again among those who are left. A group that
    lacks the state takes part with zeros until it has fetched it from the others and replayed what they did meanwhile.

    Args:
        pg: process group between replicas, for example ``ProcessGroupGloo()``.
        load_state_dict, state_dict: torchft's callables for user state (tensors and plain values, nested); state can
            also be registered at ``manager.state``.
        min_replica_size: fewest replica groups that may train.
        use_async_quorum: accepted for torchft's sake; a running quorum is never asked again, so there is nothing to wait for.
        timeout: the one knob: how long a healthy group may keep the others waiting. Default 60 s.
            ``TORCHFT_TIMEOUT_SEC`` goes before it, and the Lighthouse's ``timeout_ms`` before both, each with a warning.
        quorum_timeout, connect_timeout, heartbeat_interval, quorum_retries: accepted for torchft's sake; all follows from
            ``timeout``.
        rank, world_size: inside the group; default ``RANK`` and ``WORLD_SIZE``.
        world_size_mode: see ``WorldSizeMode``.
        store_addr, store_port: the group's store; default ``MASTER_ADDR`` and ``MASTER_PORT``.
        lighthouse_addr: "host:port"; default ``TORCHFT_LIGHTHOUSE``.
        replica_id: stable name of this group; default ``REPLICA_ID``, else a random one.
        port: accepted for torchft's sake; free ports are taken.
        hostname: address to bind and to advertise; default the interface that leads to the Lighthouse.
        checkpoint_transport: accepted for torchft's sake; state goes over the Manager's own server.
        init_sync: accepted for torchft's sake; groups that begin with equal state copy nothing, others do.
        max_retries: so many steps in a row may be refused, or skipped as ``replaced``, before ``should_commit`` raises.
        outage_limit: how long training goes on without a message from the Lighthouse. Default 1 h; the Lighthouse's holds.
        busy_timeout: a group that is ``busy``, or hangs, for so long while it is waited for ends (status 75). Default 30 min.
        handle_sigterm: SIGTERM and SIGHUP finish the step, or end a wait, and raise ``Left``.
        security: token and TLS of the run; default ``TORCHFT_PLUS_TOKEN``, ``TORCHFT_PLUS_TLS_CERT`` and so on.
        options: any field of ``torchft_plus.options.Options`` (``job_id``, ``digest_every``, ``catch_up_max_mb``, ...);
            docs/configuration.md explains them as keys of ``[fault_tolerance]``.

    Raises:
        SettingsError: an argument or a variable is missing or wrong.
    """

    def __init__(
        self,
        pg: ProcessGroup,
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
            **options,
        )
        try:
            backend = pg.backend()
        except ValueError as error:
            raise SettingsError(str(error)) from error
        self._pg = pg
        self._managed_group = False
        self._told: set[str] = set()
        self._error: Exception | None = None
        self._early_abstention: str | None = None
        """Why this group abstains from the step that ``zero_grad`` has asked for."""
        self.script_state = ScriptState(self)
        super().__init__(backend, settings, handle_sigterm)
        self.training_loop = TrainingLoop(self, self._open_step, self._runtime.recorded, max_retries)
        self.ranks = GroupRanks(self, self._runtime)
        self._same_data = SameData(self, settings.group_rank, settings.group_world_size)
        self._outside = OutsideReductions(self, settings.group_rank)
        if world_size_mode is WorldSizeMode.FIXED_WITH_SPARES:
            # Such a script computes one batch in a step, so no group can take over a second one.
            self.use_shards(pb.BatchPolicy(shards=min_replica_size, max_micro_batches=1))
        if state_dict is not None and load_state_dict is not None:
            self.set_state_dict_fns(load_state_dict, state_dict)

    # --- the step --------------------------------------------------------------------------------------------------

    def start_quorum(
        self, allow_heal: bool = True, shrink_only: bool = False, timeout: timedelta | None = None
    ) -> None:
        """torchft's name of ``start_step``.

        Args:
            allow_heal, shrink_only: accepted for torchft's sake: who joins and heals is up to the Lighthouse.
            timeout: for the first quorum, the only one that is waited for.

        Raises:
            TimeoutError: there was no first quorum within ``timeout``.
        """
        del allow_heal, shrink_only
        self._early_abstention = None
        self._open_step(OpenedBy.CALL, None if timeout is None else timeout.total_seconds())

    def wait_quorum(self) -> None:
        """Nothing to wait for after ``start_quorum``: the quorum is known, its communicator is waited for where it is used.

        Raises:
            ManagerError: ``start_quorum`` was not called before.
        """
        if self._loop.core.quorum is None:
            raise ManagerError("wait_quorum() before start_quorum()")

    def allreduce(
        self,
        tensor: torch.Tensor,
        should_quantize: bool = False,
        reduce_op: ReduceOp.RedOpType = ReduceOp.AVG,
    ) -> InnerWork:
        """Reduce ``tensor`` in place over the contributors of the quorum. Failures are repeated, then left to the vote.

        A result that the script has looked at (``wait`` has returned, the future is complete) is what is committed, or the
        step is committed by nobody: if a peer dies meanwhile, ``wait`` goes on under the next quorum; if a result had
        to be replaced that some script had been shown already, ``should_commit`` is False on every group.

        Each rank is reduced with the same rank of the other groups, and without weights.

        Outside a step (before ``start_quorum``, or after ``should_commit`` or the backward of a wrapped model) nothing is
        exchanged and the tensor stays as it is: groups that come and go do not agree on what is reduced there.

        Args:
            tensor: dense.
            should_quantize: send int8 with a scale per 256 values, in both directions (torchft: fp8, which takes the
                same bytes and errs more). For sums and averages of floating tensors.
            reduce_op: SUM, AVG, PRODUCT, MIN, MAX, BAND, BOR or BXOR.

        Raises:
            UnsupportedLoopError: the first step has not begun.
        """
        self.training_loop.open_wanted_step()
        if not self.in_step:
            if self.started or not self._managed_group:
                self._outside.reduced(tensor, before_update=self._unapplied)
            return SwallowingWork((), [tensor], self.report_error)
        work = self._runtime.recorded.start(tensor, reduce_op, Int8Codec() if should_quantize else None)
        self.training_loop.coverage.reduced_by_hand(tensor)
        return work

    def should_commit(self, timeout: timedelta | None = None) -> bool:
        """Finish the step; True if its results are to be applied.

        False is rare: this group has fallen behind (the batch is to be used again), nobody contributed finite
        gradients, or results that some script had been shown had to be replaced. The last two are the same on every group,
        and their batches are lost.

        Args:
            timeout: accepted for torchft's sake: the deadlines of a step follow from the Manager's ``timeout``.

        Raises:
            RuntimeError: more than ``max_retries`` steps in a row were not committed.
        """
        del timeout
        return self.training_loop.finish().applied

    @property
    def committed(self) -> bool | None:
        """How the last finished step ended: None before there is one.

        True: it was committed, and its gradients are averages that the optimizer applies (while this group is catching up: that
        it records). False: it was refused or skipped, and no optimizer moves. With a ``DistributedDataParallel`` a step is
        finished when its backward returns.
        """
        return None if self.last_outcome is None else self.last_outcome.applied

    def report_error(self, e: Exception) -> None:
        """Something failed locally in this step: this group contributes nothing to it.

        After ``zero_grad``, which asks for a step, that is the step to come. A ``FloatingPointError`` within a step
        counts as gradients that are not finite: the batch is dropped, and not given again.
        """
        self._error = self._error or e
        if self.training_loop.votes.wanted and not self.in_step:
            self._early_abstention = self._early_abstention or str(e)
        else:
            super().report_error(e)

    def errored(self) -> Exception | None:
        """What ``report_error`` was told in this step."""
        reason = self._loop.core.abstention
        return None if reason is None else self._error or ManagerError(reason)

    def wrap_future(self, fut: Any, default: Any, timeout: timedelta | None = None) -> Any:
        """A future with the outcome of ``fut``; after an error or ``timeout`` it has ``default``, and the error is reported.

        Args:
            fut: a ``torch.futures.Future``.
            default: what stands for the result of a failure.
            timeout: default: the Manager's.
        """
        limit = timeout or timedelta(milliseconds=self._runtime.settings.timeouts.timeout_ms)

        def take(done: Any) -> Any:
            try:
                return done.value()
            except Exception as error:  # noqa: BLE001 - whatever it is, the step is refused at the vote
                self.report_error(error)
                return default

        return future_timeout(fut, limit).then(take)

    # --- state -----------------------------------------------------------------------------------------------------

    def set_state_dict_fns(self, load_state_dict: LoadState, state_dict: SaveState) -> None:
        """The pair of callables for user state; before the first step. See ``register_state_dict_fn``."""
        self.register_state_dict_fn("user", load_state_dict, state_dict)

    def register_state_dict_fn(self, key: str, load_state_dict: LoadState, state_dict: SaveState) -> None:
        """A pair of callables for state that a joiner must receive (tensors and plain values, nested).

        They are called on the training thread at step boundaries only, and not before the first step.

        Raises:
            ManagerError: after the first step.
        """
        if self.started:
            raise ManagerError("state is registered after the first step: do it before training starts")
        self.script_state.callables[key] = (load_state_dict, state_dict)

    def set_rank_local(self, parts: Iterable[nn.Module | torch.Tensor]) -> None:
        """Declare the modules, parameters and buffers that differ between the ranks of this group on purpose.

        They are averaged only with the same rank of the other groups. All other plain tensors of the wrapped models then
        count as replicated: they start from rank 0's values, and are averaged within the group too. Call it on every rank,
        before the first step; ``[]`` declares that everything is replicated. Without a call the layout is detected.

        Raises:
            ManagerError: after the first step.
            TypeError: a part is neither a module nor a tensor.
        """
        if self.started:
            raise ManagerError("set_rank_local() after the first step: call it before training starts")
        self.ranks.set_local(parts)

    def state_dict(self) -> dict[str, int]:
        """Where this group stands, for a checkpoint on disk."""
        head = self._loop.core.head
        state = {"step": head.step, "batches_committed": self._data.batches, "quorum_id": head.quorum_id}
        return versioned(state, STATE_DICT_FORMAT, self.started)

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        """Inverse of ``state_dict``, before the first step; also takes torchft's, without ``quorum_id``."""
        check_version(state_dict, STATE_DICT_FORMAT, "the Manager's state dict")
        self.restore_head(Head(state_dict["step"], state_dict.get("quorum_id", 0)))
        self._data.batches = state_dict["batches_committed"]

    def allow_state_dict_read(self) -> None:
        """Accepted for torchft's sake: state is only read at step boundaries, on the training thread."""

    def disallow_state_dict_read(self) -> None:
        """As ``allow_state_dict_read``."""

    def batches_committed(self) -> int:
        """Sum of contributors over all committed steps of the run."""
        return self._data.batches

    # --- gradients that nobody reduced -------------------------------------------------------------------------------

    def expect_reductions(self) -> None:
        """Gradients are reduced by hooks through a ``ManagedProcessGroup``: see ``average_unreduced``."""
        self._managed_group = True

    def average_unreduced(self, parameters: Iterable[torch.Tensor]) -> None:
        """At the end of a step: average ``.grad`` if hooks were to do it and none did.

        torchtitan 0.2.2 hooks into FSDP, which it leaves out with one rank per group: its groups would part ways.
        """
        if (
            not self._managed_group
            or self.attached
            or not self._runtime.recorded.is_empty()
            or not self.in_step
        ):
            return
        self._say_once(
            "no hook has reduced a gradient in this step: they are averaged now, after any clipping"
        )
        for parameter in parameters:
            if parameter.grad is not None:
                self.allreduce(parameter.grad)

    def _say_once(self, sentence: str) -> None:
        if sentence not in self._told:
            self._told.add(sentence)
            logger.warning("%s (said once)", sentence)

    # --- what is added to the native Manager's methods -----------------------------------------------------------------

    def attach(self, reduction: AttachedReduction) -> None:
        super().attach(reduction)
        self.training_loop.coverage.attach(parameter for _, parameter in reduction.held_parameters())
        if isinstance(reduction, GradientReducer) and reduction.module is not None:
            self.ranks.add_model(reduction.module, "averaged")

    def start_step(self) -> StepPlan:
        return self._open_step(OpenedBy.CALL)

    def finish_step(
        self, scalars: Mapping[str, float] | None = None, positions: Mapping[str, int] | None = None
    ) -> StepOutcome:
        notes = self.ranks.notes() | self._same_data.notes() | self._outside.notes()
        outcome = super().finish_step(with_notes(scalars or {}, notes), positions)
        if outcome.top_up:
            return outcome
        self.training_loop.votes.finished()
        sums, notes = split_notes(outcome.scalars)
        if notes:
            outcome = self.last_outcome = replace(outcome, scalars=sums)
        if outcome.applied:
            self._outside.step_committed(notes)
            self.ranks.step_committed(outcome, notes)
            self._same_data.step_committed(outcome, notes, self.ranks.averages_everything)
        return outcome

    def record_or_step(
        self,
        optimizers: list[torch.optim.Optimizer],
        step: Callable[[], Any],
        container: torch.optim.Optimizer | None = None,
    ) -> Any:
        self._outside.before_update()
        return super().record_or_step(optimizers, step, container)

    def shutdown(self, wait: bool = True) -> None:
        if not self._shut:
            super().shutdown(wait)
            self.ranks.close(wait)
            self._pg.shutdown()

    def end(self, reason: str | None) -> None:
        if not self._shut:
            super().end(reason)
            self.ranks.close(wait=False)
            self._pg.shutdown()

    def _open_step(self, opened_by: OpenedBy, first_quorum_timeout_s: float | None = None) -> StepPlan:
        plan = self._start_step(opened_by is OpenedBy.GRADIENT, first_quorum_timeout_s)
        self.training_loop.step_began(opened_by)
        self.ranks.step_begins(opened_by is not OpenedBy.GRADIENT, plan.catching_up or plan.caught_up)
        # A step fails by what was reported since it was asked for, and by nothing else.
        early, self._early_abstention = self._early_abstention, None
        if early is None:
            self._error = None
        else:
            self._loop.core.abstain(early)
        communicator = self._runtime.communicators.current()
        if communicator is not None and self._pg.communicator is not communicator:
            self._pg.install(communicator)
        return plan

    def _first_start(self) -> None:
        self.script_state.register()
        if self.training_loop.models and any(
            scaler.is_enabled() for scaler in instances_of(torch.amp.GradScaler)
        ):
            for model in self.training_loop.models:
                model.leave_overflows_to_scaler()
        for model in self.training_loop.models:
            model.training_starts()
        self.ranks.start()
        super()._first_start()

    def _caught_up(self, report: FetchReport) -> None:
        steps, _ = self._runtime.catch_up.peak
        if self.script_state.callables and steps == 0:
            # The callables may load options that were saved at the start (TorchTitan caches them): those of now count.
            values = report.plan.manifest.values
            self.state.apply_values(
                {name: values[name] for name in self.script_state.optimizers if name in values}
            )
        super()._caught_up(report)

    def _compare_last_state(self) -> None:
        # While a wrapped optimizer still owes its update, the state is not that of the head.
        if not (self._unapplied and self.script_state.optimizers):
            super()._compare_last_state()


def _timeout_of(argument: timedelta | None) -> timedelta | None:
    """``TORCHFT_TIMEOUT_SEC``, which goes before the argument, as in torchft.

    Raises:
        SettingsError: it is not a positive number.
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
            "%s=%s in the environment goes before the timeout of %s", TIMEOUT_SEC_ENV, text, argument
        )
    return timedelta(seconds=seconds)
