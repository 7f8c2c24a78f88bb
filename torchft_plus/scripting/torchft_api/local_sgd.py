"""DiLoCo, Streaming DiLoCo and LocalSGD for custom training loops."""

from __future__ import annotations

import logging
from collections.abc import Generator, Sequence
from contextlib import AbstractContextManager, contextmanager
from types import TracebackType
from typing import Any

import torch
from torch import nn

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.job.exits.exits import Exits
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.core.reduce.codec import codec as codec_of
from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.core.semi_sync.fragment import Fragment
from torchft_plus.core.semi_sync.outer_loop import OuterLoop
from torchft_plus.core.semi_sync.parts import register_rest, trainable_parameters
from torchft_plus.core.semi_sync.schedule import Schedule, timed_window
from torchft_plus.core.state.formats import check_version, versioned
from torchft_plus.core.state.model.probing import following
from torchft_plus.core.state.model.registry import register_source
from torchft_plus.core.state.model.sources import StateDictSource
from torchft_plus.scripting.checkpoints.created_state import is_creating_state
from torchft_plus.scripting.checkpoints.script_checkpoints import Windows, checkpoints_of
from torchft_plus.scripting.torchft_api.manager import Manager
from torchft_plus.scripting.torchft_api.optim import Optimizer as FaultTolerantOptimizer
from torchft_plus.scripting.watch.schedulers import schedulers_of
from torchft_plus.scripting.watch.stock_titan import keep_loaded_step
from torchft_plus.scripting.windows.rate_schedule import OuterRateSchedule, RateCheck, RateSchedule, is_plain
from torchft_plus.scripting.windows.saved_optimizer import SavedOptimizer
from torchft_plus.scripting.windows.script_saves import ScriptSaves

logger = logging.getLogger(__name__)

STATE_DICT_FORMAT = 1


class DiLoCo:
    """Train locally, and synchronise the groups every ``sync_every`` inner steps. Accepts torchft's arguments.

    Example::

        with DiLoCo(manager, [model], inner_optimizer, outer_optimizer, sync_every=20):
            while manager.current_step() < syncs:
                inner_optimizer.zero_grad()
                loss_of(model, batch).backward()
                inner_optimizer.step()          # every 20th ends in a sync

    In a sync, each group sends its pseudo-gradient (global minus local parameters). The outer optimizer applies the
    average to the global copy (arXiv 2311.08105), and the model loads the result. Several fragments take turns, and
    communication may overlap with inner steps (arXiv 2501.18512).

    Replicas share the global copy and the outer optimizers' state. Inner optimizers stay local: a restarted group
    begins at the global parameters with a fresh inner optimizer. It trains until the other groups' next sync, and
    contributes from the first window that it has trained in full. Its inner and outer learning-rate schedulers are
    advanced to match the other groups'.

    Args:
        manager: this rank's Manager, before its first step.
        model_fragments: parts of the model, synchronised in turn. Pass a single fragment for plain DiLoCo.
        inner_optimizer: any ``torch.optim`` optimizer of the model, but not ``torchft_plus.Optimizer``.
        outer_optimizer: one optimizer per fragment, created from the fragment's parameters; usually SGD with Nesterov
            momentum. It is redirected to the global copy.
        sync_every: inner steps between two syncs of the same fragment. Must be a multiple of the number of fragments.
        backup_device: device of the global copy. Only the parameters' device type is supported.
        pin_memory, use_bucketization: ignored (torchft compatibility). The global copy stays on the parameters' device,
            and pseudo-gradients are always sent in buckets.
        bucket_cap_mb: bucket size in MiB. Default: the Manager's setting.
        should_quantize: send pseudo-gradients in 8 bits. Same as ``codec="int8"``.
        fragment_sync_delay: inner steps between sending a pseudo-gradient and applying the result.
        fragment_update_alpha: fraction of the local parameters that a sync keeps. With 0 they are replaced entirely.
        sync_seconds: also end a window after this many seconds, or when faster groups reach their sync.
            Pseudo-gradients are then weighted by tokens (``step_tokens``). Use it when groups differ in speed: any
            value above the length of a window will do.
        sync_min_groups: how many groups must be waiting before a slower group ends its window early.
        sync_grace_seconds: how long those groups wait, in seconds, before the slower group ends its window early.
        codec: name of the codec that compresses pseudo-gradients ("bf16", "int8", "fp8").
        error_feedback: add the codec's rounding error to the fragment's next pseudo-gradient.

    Raises:
        ValueError: the arguments are inconsistent. The message names the argument.
    """

    def __init__(
        self,
        manager: Manager,
        model_fragments: Sequence[nn.Module],
        inner_optimizer: torch.optim.Optimizer,
        outer_optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
        sync_every: int,
        backup_device: torch.device | None = None,
        pin_memory: bool = True,
        use_bucketization: bool = False,
        bucket_cap_mb: int | None = None,
        should_quantize: bool = False,
        fragment_sync_delay: int = 0,
        fragment_update_alpha: float = 0.0,
        *,
        sync_seconds: float | None = None,
        sync_min_groups: int = 1,
        sync_grace_seconds: float = 0.0,
        codec: str | None = None,
        error_feedback: bool = False,
    ) -> None:
        del pin_memory, use_bucketization
        if isinstance(inner_optimizer, FaultTolerantOptimizer):
            raise ValueError(
                "inner_optimizer is a torchft_plus.Optimizer, which would vote on every inner step: pass the plain optimizer"
            )
        outers = (
            [outer_optimizer] if isinstance(outer_optimizer, torch.optim.Optimizer) else list(outer_optimizer)
        )
        schedule = Schedule(sync_every, len(model_fragments), fragment_sync_delay)
        if len(outers) != len(model_fragments):
            raise ValueError(
                f"there are {len(outers)} outer optimizers for {len(model_fragments)} fragments: pass one per fragment"
            )
        named = trainable_parameters(model_fragments)
        _check_backup(backup_device, named[0][0][1].device)
        self._fragments = [
            Fragment(
                own, outer, fragment_update_alpha, [p for them in named if them is not own for _, p in them]
            )
            for own, outer in zip(named, outers, strict=True)
        ]
        chosen = codec or ("int8" if should_quantize else None)
        self._manager = manager
        manager.events.emit("plan", steps_per_commit=schedule.window)
        self._inner_schedule = RateSchedule("inner_schedule", [inner_optimizer], manager.state)
        self._outer_schedule = OuterRateSchedule("outer_schedule", outers, manager.state)
        self._schedules = (self._inner_schedule, self._outer_schedule)
        self._unscheduled = list(self._schedules)
        self._rate_check = RateCheck(self._inner_schedule)
        self._compares_rates = sync_seconds is None  # Otherwise the groups take different numbers of steps.
        wire = manager.wire_options(bucket_cap_mb, None if chosen is None else codec_of(chosen))
        self._loop = OuterLoop(
            manager,
            self._fragments,
            schedule,
            timed=timed_window(sync_seconds, sync_min_groups, sync_grace_seconds),
            bucket_bytes=wire["bucket_bytes"],
            codec=wire["codec"],
            after_backward=wire["after_backward"],
            error_feedback=error_feedback,
            on_commit=self._committed,
            before_step=self._outer_schedule.before_outer_step,
            before_leaving=job_of(manager).parts.get(Exits).leave,
        )
        register_rest(manager.state, model_fragments)
        for module, fragment in zip(model_fragments, self._fragments, strict=True):
            manager.script_state.declared.add_model(
                module, "copied", zip(fragment.local, fragment.shared, strict=True)
            )
            manager.script_state.originals |= zip(fragment.shared, fragment.local, strict=True)
        self._inner_optimizer = inner_optimizer
        self._parameters = [parameter for own in named for _, parameter in own]
        self._waits_for_callables = bool(manager.script_state.callables)
        self._hooks: list[Any] = []
        self.step_tokens = 1.0
        """Tokens per inner step. Must be equal on all ranks of the group, and may be set before each inner step."""
        self._loaded = self._opened = False
        self._dropped_gradient = False
        """Whether the running inner step has lost its gradient, because the group joined the run in it."""
        self._saved_optimizer = SavedOptimizer("torchft_plus_inner_optimizer", inner_optimizer)
        register_source(manager.state, self._saved_optimizer)
        self._script_saves = ScriptSaves(manager, self._loop)
        job_of(manager).parts.add(self._script_saves)
        checkpoints_of(manager).windows = Windows(self._as_of_last_sync, self._resume)

    def __enter__(self) -> DiLoCo:
        """Initialise the global copy from the model, and join the run. Blocks like the first ``start_quorum``.

        If the Manager has callables for user state, joining is deferred to the first inner step, because the callables
        may refer to the object that this method returns. A group that then receives other weights drops that step's
        gradient, so it has not trained that window in full.
        """
        keep_loaded_step(self._manager)
        if not self._loaded:
            for fragment in self._fragments:
                fragment.copy_from_model()
        if not self._waits_for_callables:
            self._open()
        self._hooks.append(self._inner_optimizer.register_step_pre_hook(self._before_inner_step))
        self._hooks.append(self._inner_optimizer.register_step_post_hook(self._after_inner_step))
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Stop synchronising. The model keeps its local parameters, unless the group has left the run."""
        for hook in self._hooks:
            hook.remove()
        self._hooks = []
        if kind is None and self._opened and not self._loop.inner_steps:
            self._loop.exit_if_left()
            with self._outer_schedule.shared_options():
                self._manager.digest_after_sync()

    def _open(self) -> bool:
        """Join the run, once. Return True if the model was replaced by that of the other groups."""
        if self._opened:
            return False
        self._opened = True
        for schedule in self._schedules:
            self._follow_schedulers(schedule)
        loaded_sync = self._manager.current_step()
        with self._outer_schedule.shared_options():
            joined = self._loop.open()
        if self._manager.current_step() != loaded_sync:
            self._saved_optimizer.unload()  # It belongs to an older model.
        if joined:
            self._continue_schedules(in_step=False)
        return joined

    def _follow_schedulers(self, schedule: RateSchedule) -> None:
        """Find the schedulers. One whose state cannot be sent is left to the script if that registers it."""
        declared = [
            StateDictSource(name, save, load, changes_in_forward=True, shared=False, local=tuple)
            for name, (load, save) in self._manager.script_state.callables.items()
        ]
        schedule.follow(
            [
                scheduler
                for scheduler in schedulers_of(schedule.optimizers)
                if is_plain(scheduler.state_dict())
                or not (self._manager.state.holds(scheduler) or following(declared, [vars(scheduler)]))
            ]
        )

    def _continue_schedules(self, in_step: bool) -> None:
        for schedule in self._schedules:
            schedule.take_over(in_step)
        if self._compares_rates and self._manager.current_step():
            self._rate_check.returned()

    def _before_inner_step(self, *arguments: Any) -> None:
        del arguments
        if is_creating_state():  # As in torch's get_state_dict. That is no step of the window.
            return
        self._loop.exit_if_left()
        self._dropped_gradient = self._open()
        if self._dropped_gradient:
            for parameter in self._parameters:
                parameter.grad = None  # computed for the parameters that were just replaced
        # The search is slow, so it is repeated only once, when torch shows that the script has made a scheduler.
        for schedule in [
            pending for pending in self._unscheduled if any(map(_is_scheduled, pending.optimizers))
        ]:
            self._unscheduled.remove(schedule)
            if not schedule.schedulers:
                self._follow_schedulers(schedule)
        if not self._loop.inner_steps:
            for schedule in self._schedules:
                schedule.window_begins()

    def _after_inner_step(self, *arguments: Any) -> None:
        del arguments
        if is_creating_state():
            return
        self._inner_schedule.step_done()
        with self._outer_schedule.shared_options():
            outcome = self._loop.inner_step_done(
                self._scalars, tokens=self.step_tokens, has_trained=not self._dropped_gradient
            )
        if outcome is not None and self._loop.joined:
            self._continue_schedules(in_step=True)
        if self._loop.dropped_progress:
            self._inner_optimizer.state.clear()
        if outcome is None:
            job_of(self._manager).parts.get(Exits).between_inner_steps(self._loop.rest_s)

    def _scalars(self) -> dict[str, float]:
        self._outer_schedule.step_done()
        return self._inner_schedule.scalars() | self._outer_schedule.scalars() | self._rate_check.scalars()

    def _committed(self, outcome: StepOutcome) -> None:
        self._inner_schedule.committed(outcome)
        if text := self._rate_check.committed(outcome):
            logger.warning("%s", text)
            # The groups may have different rates on purpose.
            suspicion = Reservation(
                Code.STATE_NOT_RESTORED, "a restarted group had another inner learning rate", is_guess=True
            )
            job_of(self._manager).differences.report(suspicion, f"{self._manager.replica_id()}: {text}")

    @contextmanager
    def _as_of_last_sync(self) -> Generator[None]:
        between_windows = not self._loop.inner_steps
        with (
            self._inner_schedule.for_checkpoint(between_windows),
            self._outer_schedule.for_checkpoint(between_windows),
            self._outer_schedule.shared_options(),
            self._local_state_for_checkpoint(),
        ):
            yield

    def _local_state_for_checkpoint(self) -> AbstractContextManager[None]:
        """A script with torchft's callables saves the model and the inner optimizer through them."""
        if self._manager.script_state.callables:
            return self._loop.global_in_model()
        return self._saved_optimizer.included()

    def _resume(self) -> None:
        self._loop.reset()
        self._loaded = True
        for schedule in self._schedules:
            schedule.resume()

    @property
    def inner_steps(self) -> int:
        """Inner steps since the last sync."""
        return self._loop.inner_steps

    def global_parameters(self) -> AbstractContextManager[None]:
        """Give the model the global parameters within a block, to save it. The local ones wait in host memory.

        Example::

            with manager.saving() as save, diloco.global_parameters():
                if save.is_writer:
                    torch.save(model.state_dict(), "model.pt")
        """
        self._script_saves.needs_advice = False
        return self._loop.global_in_model()

    def state_dict(self) -> dict[str, Any]:
        """Return the global copy and the outer optimizers' state, for a checkpoint on disk."""
        self._script_saves.needs_advice = False
        state = {
            "fragments": [
                {
                    "parameters": {name: shared.detach() for name, shared in fragment.named_shared()},
                    "outer_optimizer": fragment.outer_optimizer.state_dict(),
                }
                for fragment in self._fragments
            ]
        }
        return versioned(state, STATE_DICT_FORMAT, self._manager.started)

    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the output of ``state_dict``, and set the model to the global parameters. Call before entering ``with``.

        Raises:
            ValueError: ``state`` was saved with different fragments, or in a newer format.
        """
        check_version(state, STATE_DICT_FORMAT, f"the state dict of {type(self).__name__}")
        saved = state["fragments"]
        names = [set(fragment.names) for fragment in self._fragments]
        if [set(fragment_state["parameters"]) for fragment_state in saved] != names:
            raise ValueError("the checkpoint was saved with other fragments: use the same model_fragments")
        for fragment, fragment_state in zip(self._fragments, saved, strict=True):
            for name, shared in fragment.named_shared():
                shared.copy_(fragment_state["parameters"][name])
            fragment.outer_optimizer.load_state_dict(fragment_state["outer_optimizer"])
            fragment.reset()
        self._loaded = True


def _is_scheduled(optimizer: torch.optim.Optimizer) -> bool:
    return any("initial_lr" in group for group in optimizer.param_groups)


def _check_backup(backup: torch.device | None, device: torch.device) -> None:
    if backup is not None and torch.device(backup).type != device.type:
        raise ValueError(
            f"backup_device is {backup}, and the parameters are on {device}: the global copy stays where the parameters are, "
            "omit backup_device"
        )


class LocalSGD(DiLoCo):
    """Train locally, and average the parameters every ``sync_every`` inner steps (arXiv 1805.09767).

    This is DiLoCo whose outer optimizer is SGD with learning rate 1 and no momentum. It accepts torchft's arguments.

    Example::

        with LocalSGD(manager, model, optimizer, sync_every=20):
            for batch in loader:
                optimizer.zero_grad()
                model(batch).sum().backward()
                optimizer.step()

    Args:
        manager: this rank's Manager, before its first step.
        model: the model whose trainable parameters are averaged.
        optimizer: the model's optimizer, but not ``torchft_plus.Optimizer``.
        sync_every: inner steps between two averages.

    Raises:
        ValueError: see ``DiLoCo``.
    """

    def __init__(
        self, manager: Manager, model: nn.Module, optimizer: torch.optim.Optimizer, sync_every: int
    ) -> None:
        outer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=1.0)
        super().__init__(manager, [model], optimizer, outer, sync_every)


def extract_local_tensor(t: torch.Tensor) -> torch.Tensor:
    """Return a detached copy of ``t``, or of its local shard if it is a DTensor."""
    return local_part(t.detach()).clone()
