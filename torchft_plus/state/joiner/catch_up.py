"""Catch-up: a joiner records what its optimizer would have done, and does it when the state has arrived."""

from __future__ import annotations

import copy
import itertools
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn

import torch
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Placement
from torch.optim import Optimizer

from lighthouse.common.messages import Head
from torchft_plus.compat.old_names import with_old_names
from torchft_plus.state.errors import StateError
from torchft_plus.state.joiner.collective import may_be_collective
from torchft_plus.state.joiner.fetch import FetchReport
from torchft_plus.state.joiner.loaded import check_loaded
from torchft_plus.state.model.load_plan import LoadPlan
from torchft_plus.state.model.manifest import head_name
from torchft_plus.state.model.memory import lies_on_host
from torchft_plus.state.model.registry import StateRegistry


@dataclass(frozen=True, slots=True)
class _Sharding:
    """How a DTensor lies on its mesh."""

    mesh: DeviceMesh
    placements: tuple[Placement, ...]
    shape: torch.Size
    stride: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class _Gradient:
    """A copy of a gradient, on the host; for a DTensor of the local shard."""

    local: torch.Tensor
    device: torch.device
    layout: _Sharding | None

    def restore(self) -> torch.Tensor:
        """The gradient where it was, on the stream that it was copied on."""
        local = self.local.to(self.device, non_blocking=True)
        layout = self.layout
        if layout is None:
            return local
        return DTensor.from_local(
            local, layout.mesh, layout.placements, run_check=False, shape=layout.shape, stride=layout.stride
        )


def _save_gradient(gradient: torch.Tensor | None) -> _Gradient | None:
    if gradient is None:
        return None
    if not isinstance(gradient, DTensor):
        return _Gradient(_to_host(gradient.detach()), gradient.device, None)
    layout = _Sharding(
        gradient.device_mesh, tuple(gradient.placements), gradient.shape, tuple(gradient.stride())
    )
    with torch.no_grad():
        local = gradient.to_local()
    return _Gradient(_to_host(local), local.device, layout)


def _to_host(tensor: torch.Tensor) -> torch.Tensor:
    """A copy on the host; an accelerator makes it when its turn comes, and nobody waits: the others would, too."""
    if lies_on_host(tensor):
        return tensor.clone()
    try:
        host = torch.empty_like(tensor, device="cpu", pin_memory=True)
    except RuntimeError:  # no pinned memory, or no more of it
        return tensor.to("cpu", copy=True)
    return host.copy_(tensor, non_blocking=True)


Options = dict[str, Any]
LEAST_STEPS = 2
"""Replayed at a boundary, however long they take."""


@dataclass(frozen=True, slots=True)
class _Part:
    """The gradients and options that one optimizer would have used."""

    optimizer: Optimizer
    gradients: tuple[_Gradient | None, ...]
    options: tuple[Options, ...]
    size_bytes: int


@dataclass(frozen=True, slots=True)
class _Update:
    """One call of the step of an optimizer, or of a container of several."""

    parts: tuple[_Part, ...]
    container: Optimizer | None

    def run(self) -> None:
        """The real step; a container's runs its own hooks, too."""
        if self.container is not None:
            self.container.step()
            return
        for part in self.parts:
            part.optimizer.step()


@dataclass(slots=True)
class _Step:
    """A committed step; without updates if it was skipped."""

    head: Head | None
    updates: tuple[_Update, ...]
    buffers: tuple[torch.Tensor, ...] = ()
    """What the reduction had set the shared buffers to: hooks of the optimizer may read them."""

    def size_bytes(self) -> int:
        return sum(part.size_bytes for update in self.updates for part in update.parts)


def _record_bytes(optimizer: Optimizer) -> int:
    """Host memory for a copy of its gradients. torch rounds pinned memory up to a power of two."""
    gradients = [parameter.grad for parameter in _parameters(optimizer) if parameter.grad is not None]
    locals_ = [one.to_local() if isinstance(one, DTensor) else one for one in gradients]
    sizes = [(one.numel() * one.element_size(), lies_on_host(one)) for one in locals_]
    return sum(size if on_host else 1 << (size - 1).bit_length() for size, on_host in sizes)


def _save_part(optimizer: Optimizer) -> _Part:
    # A scheduler warns when it sees no call of step() before its own; the call is only put off.
    vars(optimizer)["_opt_called"] = True
    return _Part(
        optimizer,
        tuple(_save_gradient(parameter.grad) for parameter in _parameters(optimizer)),
        tuple(_copy_options(group) for group in optimizer.param_groups),
        _record_bytes(optimizer),
    )


@with_old_names
class CatchUp:
    """Brings a joiner in sync without anybody waiting for it; bit for bit what an in-sync replica has.

    All of it on the training thread. The protocol, for a joiner that has adopted a quorum with base ``s``:

    1. ``begin(s)``; a background thread runs ``fetch_state``.
    2. *Plain values come first.* In ``start_step``, while this replica's head still is ``s``, ``take_values``
       waits for the donor's manifest and applies its plain values: optimizer options, schedulers, positions
       and all else that was registered with ``register_values`` are those of an in-sync replica at ``s``. From
       there on the joiner runs the same code of the training loop in each step as everybody (schedulers
       step), so its values are right at every later head. They are never loaded again, and in particular not
       with the tensors.
    3. ``record(optimizers, head)`` in place of the optimizers' steps of a commit, after the user's clipping.
    4. When the tensors have arrived, ``replay`` loads them at a boundary, and runs the real optimizers over
       the recorded steps, with the recorded gradients and options; gradients and options of the moment are
       put back. True means in sync.

    Why it is sound: with the values of ``s`` and the gradients that all replicas have in common, the options
    of step s+1 are a function of what an in-sync replica has, too; so are all later ones. The optimizer's state
    and the parameters come from one version, and are changed by nothing but optimizer steps and their hooks: other
    registered tensors would stay at the version, and ``StateRegistry.obstacles_to_catch_up`` names them. Code between
    backward and optimizer step that reads parameters sees a mixture. So the result of a replay is compared with another
    group's state before it counts (rule M15).

    Hooks of the optimizers run in the replay, and see the state, gradients and options of the step that is replayed, and its
    ``manager.current_step()``. Anything else that a script keeps (its batch, a counter of its own, a registered value, a
    scheduler) is already where the joiner's loop is, some steps later: a hook may not depend on it.

    Args:
        registry: the state.
        max_bytes: the record takes no more; each step holds a copy of the gradients on the host.

    Raises:
        StateError: ``max_bytes`` is not positive.
    """

    def __init__(self, registry: StateRegistry, max_bytes: int) -> None:
        if max_bytes < 1:
            raise StateError(f"max_bytes is {max_bytes}: it must be at least 1")
        self._registry = registry
        self.max_bytes = max_bytes
        self._advanced: set[tuple[int, int, str]] = set()
        self._steps: deque[_Step] = deque()
        self._size_bytes = self._peak_bytes = self._most_steps = 0
        self.buffers: Callable[[], Sequence[torch.Tensor]] = tuple
        """Gives the buffers that every committed step sets; they are recorded with it."""
        self.checks_load = False
        """Refuse a version after step 0 that a script's callable has not loaded exactly."""
        self.replaying: Head | None = None
        """The step that is being replayed at this moment."""
        self.reset()

    def begin(self, base: Head) -> None:
        """This replica joins at ``base``, again or for the first time: forget everything recorded."""
        self.reset()
        self._base = base

    def reset(self) -> None:
        """Forget everything: this replica is in sync, or will join somewhere else."""
        self._base: Head | None = None
        self._values_taken = False
        self._loaded: Head | None = None
        self._overflown = self._collective = False
        self._applied = 0
        self._clear()
        self._peak_bytes = self._most_steps = 0
        self._advanced.clear()

    def _clear(self) -> None:
        self._steps.clear()
        self._size_bytes = 0

    @property
    def values_taken(self) -> bool:
        """True once ``take_values`` was successful: steps can be recorded."""
        return self._values_taken

    @property
    def base(self) -> Head | None:
        """Where this replica has joined; None before ``begin``."""
        return self._base

    @property
    def applied_steps(self) -> int:
        """Steps since ``begin`` that were recorded with updates."""
        return self._applied

    @property
    def abandoned(self) -> bool:
        """The queue is of no use any more, until ``begin``."""
        return self._overflown

    def abandon(self) -> None:
        """What was recorded since ``begin`` is of no use: the next ``begin`` starts over."""
        self._overflown = True
        self._clear()

    @property
    def recorded_steps(self) -> int:
        """Steps that wait for the replay."""
        return len(self._steps)

    @property
    def size_bytes(self) -> int:
        """Memory of the recorded gradients."""
        return self._size_bytes

    @property
    def peak(self) -> tuple[int, int]:
        """Most steps that waited at once since ``begin``, and the most memory that they took, in bytes."""
        return self._most_steps, self._peak_bytes

    def take_values(self, timeout_ms: int) -> bool:
        """Apply the plain values of the base as soon as a manifest is there. Only while at the base.

        Args:
            timeout_ms: how long to wait for the fetch to receive it; 0 only looks.

        Returns:
            True if they are applied (also if they had been before).

        Raises:
            StateError: ``begin`` was not called, or the values are not well formed.
        """
        if self._base is None:
            raise StateError("catch-up has not begun: there is no base whose values could be taken")
        if not self._values_taken:
            manifest = self._registry.wait_for_manifest(self._base, timeout_ms)
            if manifest is None:
                return False
            self._registry.apply_values(manifest.values)
            self._values_taken = True
        return True

    def record(
        self,
        optimizers: Sequence[Optimizer],
        head: Head | None = None,
        container: Optimizer | None = None,
        *,
        averaged: bool = False,
    ) -> None:
        """In place of the optimizers' steps of a commit: keep the gradients and options that they would use
        now.

        Args:
            optimizers: in the order of their steps; none for a step that was skipped.
            head: as which the step was committed; if it is given, ``replay`` also takes the version of that
                head. With that of the last recorded step this is one more call in the same step.
            container: whose ``step`` steps the ``optimizers``, if it is not they who are called.
            averaged: the step has set the shared buffers although no optimizer steps, as after a scaler's overflow.

        Raises:
            StateError: the values of the base were not taken, so that options and schedules are not right; or
                the queue is full, which is said once: the queue is of no use any more, ``begin`` at another
                base.
        """
        if not self._values_taken:
            raise StateError(
                "a step cannot be recorded before take_values: the optimizer's options are not right yet"
            )
        if self._overflown:
            return
        if self._size_bytes + sum(map(_record_bytes, optimizers)) > self.max_bytes:
            self._overflow()
        update = _Update(tuple(_save_part(optimizer) for optimizer in optimizers), container)
        self._collective = self._collective or may_be_collective(optimizers, container)
        last = self._steps[-1] if self._steps else None
        if last is not None and head is not None and last.head == head:
            before = last.size_bytes()
            last.updates += (update,)
        else:
            before = 0
            buffers = tuple(buffer.clone() for buffer in self.buffers()) if optimizers or averaged else ()
            last = _Step(head, (update,) if optimizers else (), buffers)
            self._steps.append(last)
            self._applied += 1 if optimizers else 0
        self._size_bytes += last.size_bytes() - before
        self._most_steps = max(self._most_steps, len(self._steps))
        self._peak_bytes = max(self._peak_bytes, self._size_bytes)

    def _overflow(self) -> NoReturn:
        steps = len(self._steps) + 1
        self.abandon()
        raise StateError(
            f"the gradients of {steps} steps, which were committed while this replica fetched its state, take more than "
            f"{self.max_bytes / 1e6:.1f} MB: raise catch_up_max_mb, or make the transfer faster"
        )

    @property
    def nearly_in_sync(self) -> bool:
        """What is left to replay takes no longer than the steps that are replayed at a boundary in any case.

        Always so with steps that may be collective, which no rank can replay ahead by itself.
        """
        return len(self._steps) <= LEAST_STEPS or self._collective or self._registry.steps_are_collective

    def replay(
        self,
        received: FetchReport | LoadPlan,
        budget_ms: float | None = None,
        on_step: Callable[[], object] = lambda: None,
    ) -> bool:
        """Load the version if it was not yet, and run recorded steps, at a boundary.

        Args:
            received: result of the fetch, of the base or of a head that was recorded.
            budget_ms: stop after the first step that ends later than this, but not before ``LEAST_STEPS``; call again at the
                next boundary. At each one a step is recorded, so that a single one would come to no end.
            on_step: called before each recorded step.

        Returns:
            True if this replica is in sync now.

        Raises:
            StateError: it is another version, the queue is of no use, the version's trees are not well
                formed, or an optimizer keeps counters among its options and the version is not that of the
                base.
        """
        started = time.monotonic()
        if self._loaded is None:
            self._load(received if isinstance(received, LoadPlan) else received.plan)
        for done in itertools.count(1):
            if not self._steps:
                break
            on_step()
            step = self._steps[0]
            self.replaying = step.head
            try:
                with torch.no_grad():
                    for buffer, value in zip(self.buffers(), step.buffers, strict=False):
                        buffer.copy_(value)
                for update in step.updates:
                    self._run(update)
            finally:
                self.replaying = None
            self._forget_first()
            spent = budget_ms is not None and 1000 * (time.monotonic() - started) >= budget_ms
            if self._steps and spent and done >= LEAST_STEPS:
                return False
        return True

    def _load(self, plan: LoadPlan) -> None:
        version = plan.manifest.head
        if self._overflown or not self._values_taken:
            raise StateError(
                f"version {head_name(version)} cannot be caught up: "
                + (
                    "too many steps were committed"
                    if self._overflown
                    else "its plain values were never taken"
                )
            )
        contained = 0
        if version != self._base:
            heads = [step.head for step in self._steps]
            if version not in heads:
                raise StateError(f"version {head_name(version)} is neither the base nor a recorded head")
            contained = heads.index(version) + 1
        self._registry.apply_tensors(plan)
        if self.checks_load and version.step:
            check_loaded(self._registry, plan.manifest)
        for _ in range(contained):
            self._forget_first()
        self._loaded = version

    def _forget_first(self) -> None:
        self._size_bytes -= self._steps.popleft().size_bytes()

    def _run(self, update: _Update) -> None:
        """The real step with recorded gradients and options; those of the moment are put back."""
        kept = [
            (
                [parameter.grad for parameter in _parameters(part.optimizer)],
                [_options(group) for group in part.optimizer.param_groups],
            )
            for part in update.parts
        ]
        for part in update.parts:
            for parameter, gradient in zip(_parameters(part.optimizer), part.gradients, strict=True):
                parameter.grad = None if gradient is None else gradient.restore()
            self._set_options(part.optimizer, part.options)
        update.run()
        for part, (gradients, options) in zip(update.parts, kept, strict=True):
            self._note_counters(part)
            self._set_options(part.optimizer, options)
            for parameter, gradient in zip(_parameters(part.optimizer), gradients, strict=True):
                parameter.grad = gradient

    def _note_counters(self, part: _Part) -> None:
        optimizer = part.optimizer
        for index, (group, recorded) in enumerate(zip(optimizer.param_groups, part.options, strict=True)):
            for key in _changed_options(group, recorded):
                # A counter that the step itself keeps among the options: it goes on from step to step.
                self._advanced.add((id(optimizer), index, key))
        if self._advanced and self._loaded != self._base:
            name = type(optimizer).__name__
            raise StateError(
                f"{name} keeps a counter among its options, so a version later than the base cannot be "
                "caught up: fetch the base"
            )

    def _set_options(self, optimizer: Optimizer, options: Sequence[Options]) -> None:
        for index, (group, wanted) in enumerate(zip(optimizer.param_groups, options, strict=True)):
            kept = {key for key in group if (id(optimizer), index, key) in self._advanced} | {"params"}
            for key in group.keys() - kept - wanted.keys():
                del group[key]
            group.update({key: option for key, option in wanted.items() if key not in kept})


def _parameters(optimizer: Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _options(group: Options) -> Options:
    return {key: option for key, option in group.items() if key != "params"}


def _copy_options(group: Options) -> Options:
    """A tensor option (``lr``) is changed in place by schedulers, so it is copied like all others."""
    return {
        key: option.detach().clone() if isinstance(option, torch.Tensor) else copy.deepcopy(option)
        for key, option in _options(group).items()
    }


def _changed_options(group: Options, recorded: Options) -> list[str]:
    """Names of options that are not what was set before the step; a tensor that is the same object counts as
    the same."""
    return [
        key
        for key, option in _options(group).items()
        if option is not recorded.get(key)
        and (isinstance(option, torch.Tensor) or bool(option != recorded.get(key)))
    ]
