"""Notices a loss that depends on the script's own collective, which covers one group and not the job.

A process watches its first two steps, each from its beginning to its first backward. The second shows what the first has
kept, such as a queue of negatives. Only gathers and reductions over the default process group count, and only if the
group's ranks are replicas: the parts of one model rightly talk only to each other.
"""

# torch has no public hook for the start of a backward.
# pyright: reportPrivateUsage=false

from __future__ import annotations

import logging
import math
import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack
from types import FrameType
from typing import Any, ClassVar

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor

from lighthouse.common import policy
from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.start.other_groups import ONLY_GROUP
from torchft_plus.core.manager.stepper import Stepper
from torchft_plus.core.manager.training.outcome import StepOutcome, StepPlan
from torchft_plus.core.process.patching import replaced
from torchft_plus.core.reduce.backward import untraced
from torchft_plus.core.reduce.reducer import GradientReducer
from torchft_plus.scripting.watch.collective_calls import COLLECTIVE_CALLS, tensors_in
from torchft_plus.scripting.watch.skipped_collectives import collectives_after, guarded_gather
from torchft_plus.scripting.watch.stock_size import ONE_GROUP, stock_groups
from torchft_plus.scripting.watch.tensor_inventory import Declarations
from torchft_plus.scripting.watch.value_flow import ValueFlow, divisors_in, graph_of, sources_in

logger = logging.getLogger(__name__)

_CERTAIN = Reservation(
    Code.LOSS_USES_COLLECTIVE, "the loss depends on a collective that covers only one group"
)
_POSSIBLE = Reservation(
    Code.LOSS_USES_COLLECTIVE, "the loss may depend on a collective that covers only one group", is_guess=True
)
_WATCHED_STEPS = 2
_OPERATORS = ("allreduce", "allgather", "reduce_scatter", "broadcast")
_FORWARDERS = (
    "torch.",
    "accelerate.",
    "lightning.",
    "lightning_",
    "pytorch_lightning.",
    "torchft_plus.scripting.watch.",
    "torchft_plus.integrations.accelerate",
    "torchft_plus.integrations.fabric",
)
"""These modules run collectives for their callers."""
_PARALLELISM = (
    "torch._inductor",
    "torch.distributed.fsdp",
    "torch.distributed.tensor",
    "torch.distributed.pipelining",
    "torch.nn.parallel",
    "torch.nn.modules._functions",
)
_NOT_THE_SCRIPT = ("torchft_plus.", "deepspeed.", "torchmetrics.", "transformers.trainer")


def is_whole_job(manager: Manager) -> bool:
    """Return whether the ranks of this group are all ranks of the stock job."""
    groups = stock_groups()
    return groups == 1 if groups else manager.replica_id() == ONLY_GROUP


class LossCollectives(StepObserver):
    """Reports a loss that depends on the script's own collective, before the step is committed.

    Args:
        manager: this rank's Manager.
        declared: the script's declarations, which are complete at the first step.
        holds_parts: returns whether the group's ranks are known to hold parts of the plain parameters.
    """

    stage = Stage.SCRIPT

    _lock: ClassVar[threading.Lock] = threading.Lock()
    """Held while a forward is watched, because the patches apply to the whole process."""

    def __init__(self, manager: Manager, declared: Declarations, holds_parts: Callable[[], bool]) -> None:
        self._manager = manager
        self._declared = declared
        self._holds_parts = holds_parts
        self.refuses = False
        """Whether a certain finding raises at once in a run that has only just begun, unless the user accepts it."""
        self.on_collective: Callable[[FrameType, str, bool], None] = lambda frame, name, is_followed: None
        """For each collective in the watched steps, gets the script's frame, the operator, and whether it is followed."""
        self.trainer: object = None
        """An object outside the models whose methods and modules compute the loss."""
        self._steps_left = _WATCHED_STEPS
        self._flow = ValueFlow()
        self._watching = ExitStack()
        self._thread: int | None = None
        """The training thread while a forward is watched."""
        self._followed: set[str] = set()
        """Which of "gather" and "reduction" have run in a watched forward."""
        self._accepted: set[str] = set()
        """The collectives by whose result the group's gradient is weighted, which makes the loss right."""
        self._skipped: dict[str, str] = {}
        """For each of these kinds, a function that names it after learning that this group has no other rank."""
        self._finding: tuple[str, Reservation] | None = None
        """The running step's warning and reservation."""
        self._reported: set[Reservation] = set()
        self._batch_norms: list[nn.SyncBatchNorm] = []
        """They use a collective only in training mode, which a script may switch on at any time."""

    def accept(self, weight: object) -> None:
        """Say that the gradient is weighted by ``weight``, so that the loss may be divided by it."""
        if self._followed:
            self._accepted |= self._flow.sources_of([weight])

    @untraced
    def forward_ended(self, losses: Iterable[object]) -> None:
        """Judge the watched forward by its ``losses``. A backward makes this call by itself.

        Raises:
            SettingsError: see ``refuses``.
        """
        if self._thread == threading.get_ident():
            self._watching.close()
            self._judge(losses)

    def stop(self) -> None:
        """End the watch for good. Idempotent."""
        self._steps_left = 0
        self._followed.clear()
        self._watching.close()
        COLLECTIVE_CALLS.remove(self._collective_begins)

    def first_start(self) -> None:
        models = [model for model, _ in self._declared.models]
        if self._manager.windowed or is_whole_job(self._manager) or any(map(_is_tensor_parallel, models)):
            self.stop()
            return
        modules = (module for model in models for module in model.modules())
        self._batch_norms = [module for module in modules if isinstance(module, nn.SyncBatchNorm)]
        if self._steps_left and dist.is_initialized():
            COLLECTIVE_CALLS.add(self._collective_begins)
        if self._steps_left:
            require(Feature.LOSS)

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        if not self._steps_left:
            return
        self._watching.close()
        self._finding = None
        if not at_boundary or plan.catching_up or not self._lock.acquire(blocking=False):
            return
        stack = self._watching
        stack.callback(self._lock.release)
        stack.enter_context(replaced(self, _thread=threading.get_ident()))
        stack.enter_context(replaced(torch.autograd, _engine_run_backward=self._judging_backward()))
        if self._manager.ranks.size == 1:
            stack.enter_context(replaced(type(dist.group), WORLD=self._noting_questions()))
        self._flow.resume()
        stack.callback(self._flow.pause)

    def notes(self) -> Mapping[str, float]:
        """Report what the step has shown, which is the last chance to keep it from being committed."""
        if self._finding is not None and not self._holds_parts():
            self._report(*self._finding)
        self._finding = None
        if active := [norm for norm in self._batch_norms if norm.training]:
            self._batch_norms = []
            # Another process group may have the same ranks as in the stock job.
            covers_job = any(norm.process_group in (None, dist.group.WORLD) for norm in active)
            self._report("the model trains a SyncBatchNorm", _CERTAIN if covers_job else _POSSIBLE)
        return {}

    def step_finished(self, outcome: StepOutcome) -> None:
        if self._steps_left:
            self._watching.close()

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        if not (self._steps_left and outcome.contributed):
            return
        self._steps_left -= 1
        if not self._steps_left:
            self.stop()

    def close(self, wait: bool) -> None:
        self.stop()

    def _collective_begins(self, name: str, arguments: tuple[Any, ...]) -> None:
        if not any(word in name for word in _OPERATORS) or self._holds_parts():
            return
        frame = _script_frame()
        if frame is None or _counts_weight(frame) or not _is_on_default_group(arguments):
            return
        kind = "gather" if "gather" in name else "reduction"
        source = f"the {kind} in {_place(frame)}"
        if "gather" in name and self.refuses:
            room, given = (sum(tensor.numel() for tensor in tensors_in(part)) for part in arguments[:2])
            if given and room == given * self._manager.ranks.size * stock_groups():
                self.stop()
                raise SettingsError(
                    f"{source} expects a tensor from every rank of the job, because a framework's world size counts all "
                    "groups under --patch-trainers. But collectives cover one group. If its result is only logged, size "
                    f"it with torch.distributed.get_world_size(). Otherwise {ONE_GROUP}"
                )
        is_followed = self._thread == threading.get_ident()
        self.on_collective(frame, name, is_followed)
        if not is_followed or "broadcast" in name:
            return
        self._followed.add(kind)
        if name == "allgather_" and self._manager.ranks.size == 1:
            self._flow.follow_into_lists(tensors_in(arguments[1]), source)
        for tensor in tensors_in(arguments[0]):
            if tensor.requires_grad and tensor.numel() == 1:
                continue  # A loss that is reduced in place for a log keeps its gradient.
            if "gather" in name and tensor._base is not None:
                self._flow.follow(tensor._base, {source})
            self._flow.follow(tensor, {source})

    def _noting_questions(self) -> property:
        """Return a ``WORLD``, which ``is_initialized`` and ``get_world_size`` read however they were imported."""
        stock = vars(type(dist.group))["WORLD"]

        def world(owner: type) -> object:
            if not torch.compiler.is_compiling() and self._thread == threading.get_ident():
                self._skipped = _skipped_after(sys._getframe(1)) | self._skipped
            return stock.fget(owner)

        return stock.getter(world)

    def _judging_backward(self) -> Callable[..., Any]:
        stock = vars(torch.autograd)["_engine_run_backward"]

        @untraced(recursive=False)
        def run_backward(losses: Iterable[object], *args: Any, **kwargs: Any) -> Any:
            if kwargs.get("accumulate_grad"):  # autograd.grad() is part of a forward.
                self.forward_ended(losses)
            return stock(losses, *args, **kwargs)

        return run_backward

    def _judge(self, losses: Iterable[object]) -> None:
        if skipped := self._skipped_collective():
            self._finding = (
                f"{skipped} in a group of one rank, so it is unknown whether the loss needs it",
                _POSSIBLE,
            )
        if not self._followed:
            return
        nodes = graph_of(losses)
        self._accepted |= self._sources_of((weight, math.inf) for weight in self._weights() - {1.0})
        if sources := (self._flow.sources_of(losses) | sources_in(nodes)) - self._accepted:
            problem = f"the loss depends on {min(sources)}"
            is_accepted = _CERTAIN.code in job_of(self._manager).differences.accepted
            if self.refuses and not is_accepted and self._manager.current_step() < _WATCHED_STEPS:
                self.stop()
                raise SettingsError(policy.refusal(_CERTAIN.code, _explained(problem)))
            self._finding = problem, _CERTAIN
        elif sources := self._flow.compiled - self._accepted:
            self._finding = f"compiled code may use the result of {min(sources)}", _POSSIBLE
        elif self._flow.numbers and (sources := self._sources_of(divisors_in(nodes)) - self._accepted):
            self._finding = (
                f"the loss is divided by a number that equals the result of {min(sources)}",
                _POSSIBLE,
            )

    def _skipped_collective(self) -> str:
        """Describe a collective that the forward would probably have run with more ranks."""
        if self._manager.ranks.size > 1:
            return ""
        if "gather" not in self._followed:
            if place := self._skipped.get("gather"):
                return f"{place} seems to skip a gather"
            if code := guarded_gather(self._loss_owners(), frameworks_show_job=self.refuses):
                return f"{code.co_name}() in {os.path.basename(code.co_filename)} seems to skip a gather"
        if "reduction" in self._skipped and "reduction" not in self._followed and self._weights() <= {1.0}:
            return f"{self._skipped['reduction']} seems to skip a reduction"
        return ""

    def _loss_owners(self) -> list[object]:
        held = getattr(self.trainer, "__dict__", {}).values()
        roots = [model for model, _ in self._declared.models]
        roots += [value for value in held if isinstance(value, nn.Module)]
        return [self.trainer, *(module for root in roots for module in root.modules())]

    def _weights(self) -> set[float]:
        reducers = (part for part in self._manager.attached if isinstance(part, GradientReducer))
        return {
            job_of(self._manager).parts.get(Stepper).weight,
            *(reducer.contribution.unit or 1.0 for reducer in reducers),
        }

    def _sources_of(self, uses: Iterable[tuple[float, float]]) -> set[str]:
        """Return the collectives whose result, or its mean over the ranks, was known before a use of that value.

        Args:
            uses: values, each with autograd's sequence number at its use.
        """
        ranks = self._manager.ranks.size
        sizes = {1, ranks, ranks * stock_groups()}
        return {
            source
            for value, used_at in uses
            for number, known_at, sources in self._flow.numbers
            if known_at <= used_at and any(math.isclose(number, value * size, rel_tol=1e-6) for size in sizes)
            for source in sources
        }

    def _report(self, problem: str, reservation: Reservation) -> None:
        if not self._reported.isdisjoint((reservation, _CERTAIN)):
            return
        self._reported.add(reservation)
        if reservation is _CERTAIN:  # After a suspicion, the next step may still show a certain dependence.
            self.stop()
        logger.warning("%s", _explained(problem))
        job_of(self._manager).events.warn(_explained(problem), reservation)


def _explained(problem: str) -> str:
    return (
        f"{problem}. Collectives cover one group here, so a loss that uses one differs from the stock job's. Compute the "
        f"loss without it, or {ONE_GROUP}"
    )


def _is_tensor_parallel(model: nn.Module) -> bool:
    meshes = {parameter.device_mesh for parameter in model.parameters() if isinstance(parameter, DTensor)}
    fsdp = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
    if any(isinstance(module, fsdp) for module in model.modules()):
        return False  # Any other parallelism then has a process group of its own.
    return any(mesh.size() > 1 for mesh in meshes)


def _is_on_default_group(arguments: tuple[Any, ...]) -> bool:
    boxed = next(value for value in arguments if isinstance(value, torch.ScriptObject))
    return dist.ProcessGroup.unbox(boxed) is dist.group.WORLD


def _frames(frame: FrameType | None) -> Iterator[tuple[str, FrameType]]:
    while frame is not None:
        yield str(frame.f_globals.get("__name__")), frame
        frame = frame.f_back


def _script_frame() -> FrameType | None:
    """Return the frame that has asked for the running collective, unless a library needs it for itself."""
    for module, frame in _frames(sys._getframe()):
        if module.startswith(_PARALLELISM) or ".logger_connector." in module:
            return None
        if not module.startswith(_FORWARDERS):
            return None if module.startswith(_NOT_THE_SCRIPT) else frame
    return None


def _counts_weight(frame: FrameType) -> bool:
    """Return whether ``frame`` runs within ``ConstantBatch``'s ``count``, whose result is the gradient's weight."""
    callers = ((module, caller.f_code.co_name) for module, caller in _frames(frame))
    return ("torchft_plus.core.data.constant_batch", "weigh_ahead") in callers


def _skipped_after(reader: FrameType) -> dict[str, str]:
    """Return the collectives that a function names after it has asked for the size, directly or through helpers."""
    frames = list(_frames(reader))
    callers = [(module, frame) for module, frame in frames if module != dist.distributed_c10d.__name__]
    asks_for_rank = any(frame.f_code.co_name == "get_rank" for _, frame in frames[:5])
    if asks_for_rank or _counts_weight(reader):
        return {}
    skipped: dict[str, str] = {}
    for module, frame in callers[:3]:
        if module.startswith(_FORWARDERS + _NOT_THE_SCRIPT):
            break
        skipped = dict.fromkeys(collectives_after(frame.f_code, frame.f_lasti), _place(frame)) | skipped
    return skipped


def _place(frame: FrameType) -> str:
    return f"{frame.f_code.co_name}() at {os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
