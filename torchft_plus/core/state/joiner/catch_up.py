"""Catch-up: a joiner records its optimizer steps during the fetch, and replays them once the state has arrived."""

from __future__ import annotations

import copy
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NoReturn

import torch
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Placement
from torch.optim import Optimizer

from lighthouse.common.messages import Head
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.joiner.collective import may_be_collective
from torchft_plus.core.state.joiner.fetch import FetchReport
from torchft_plus.core.state.joiner.loaded import check_devices, check_loaded
from torchft_plus.core.state.model.copies import spare_bytes, written
from torchft_plus.core.state.model.load_plan import LoadPlan
from torchft_plus.core.state.model.manifest import attributes_in, head_name
from torchft_plus.core.state.model.memory import bytes_of, is_plain_memory, lies_on_host
from torchft_plus.core.state.model.registry import StateRegistry, attributes_of
from torchft_plus.core.state.model.staging import copy_through_ring

Options = dict[str, Any]
"""The entries of an optimizer's parameter group."""
LEAST_STEPS = 2
"""Minimum number of steps replayed at a boundary, regardless of the time budget."""


class CatchUp:
    """Bring a joiner in sync, bit for bit, without making the other groups wait for it.

    Call all methods on the training thread. A joiner that has adopted a quorum with base ``s`` proceeds as follows:

    1. It calls ``begin(s)``, and a background thread runs ``fetch_state``.
    2. *Plain values come first.* In ``start_step``, while the joiner's head is still ``s``, ``take_values`` waits
       for the donor's manifest and applies its plain values. Optimizer options, schedulers, data positions and
       everything else from ``register_values`` then match an in-sync replica at ``s``. From there on the joiner
       runs the same training loop as every other replica (schedulers step), so its values are correct at every
       later head. They are never loaded again, in particular not with the tensors.
    3. For each commit it calls ``record(optimizers, head)`` instead of stepping the optimizers, after the user's
       gradient clipping.
    4. Once the tensors have arrived, ``replay`` loads them at a boundary and runs the real optimizers over the
       recorded steps, with the recorded gradients and options. The current gradients and options are restored
       afterwards. It returns True when the joiner is in sync.

    Why this is correct: the options of step s+1 are a function of the values at ``s`` and of the gradients, and
    both are the same as on an in-sync replica. The same holds for all later steps. The optimizer state and the
    parameters come from one snapshot, and only optimizer steps and their hooks change them. Other registered tensors
    would stay at the fetched snapshot, and ``StateRegistry.obstacles_to_catch_up`` reports them. Code that reads
    parameters between the backward and the optimizer step sees partially fetched values. The result of a replay is
    therefore compared with another group's state before it is accepted (rule M15).

    Optimizer hooks run during the replay. They see the state, gradients, options and ``manager.current_step()`` of
    the step being replayed. Everything else in the script (its batch, its own counters, registered values,
    schedulers) is already several steps ahead, so a hook must not depend on it.

    Args:
        registry: The state to bring in sync.
        max_bytes: Memory limit for the recorded steps. Each holds a copy of the gradients.
        buffers: Returns the buffers that every committed step sets. They are recorded with the step.
        checks_load: If True, reject a snapshot after step 0 that a script's load function did not restore exactly.

    Raises:
        StateError: ``max_bytes`` is not positive.
    """

    def __init__(
        self,
        registry: StateRegistry,
        max_bytes: int,
        *,
        buffers: Callable[[], Sequence[torch.Tensor]] = tuple,
        checks_load: bool = False,
    ) -> None:
        if max_bytes < 1:
            raise StateError(f"max_bytes is {max_bytes}: it must be at least 1")
        self._registry = registry
        self.max_bytes = max_bytes
        # The options that an optimizer's own step changes, as (id of the optimizer, index of the group, key). A replay
        # finds them, and from then on does not overwrite them with recorded values.
        self._counter_options: set[tuple[int, int, str]] = set()
        # The steps that are recorded and not yet replayed, oldest first. Empty while the catch-up is abandoned.
        self._steps: deque[_Step] = deque()
        # Invariant: the sum of ``size_bytes()`` over ``_steps``, which ``record`` keeps within ``max_bytes``.
        self._size_bytes = 0
        self.buffers = buffers
        self.checks_load = checks_load
        self.replaying: Head | None = None
        """The head of the step being replayed, or None."""
        self.reset()

    def begin(self, base: Head) -> None:
        """Start or restart catching up from ``base``, discarding all recorded steps."""
        self.reset()
        self._base = base

    def reset(self) -> None:
        """Discard all catch-up state, because this replica is in sync or will join at another base."""
        self._base: Head | None = None
        # Invariant: True only if there is a base. No step is recorded and no snapshot loaded before it is True.
        self._values_taken = False
        # The head of the snapshot that ``replay`` has loaded. From then on ``_steps`` holds only later steps.
        self._loaded_head: Head | None = None
        self._abandoned = False
        # Whether any step recorded since ``begin`` may communicate with other ranks.
        self._may_be_collective = False
        self._applied_steps = 0
        self._copier = _Copier(self._registry.gradient_bytes)
        self._clear_steps()
        # Maxima since ``begin``: of one step's size, of ``_size_bytes``, and of the length of ``_steps``.
        self._largest_step_bytes = 0
        self._peak_bytes = 0
        self._most_steps = 0
        self._counter_options.clear()

    def abandon(self) -> None:
        """Discard the recorded steps and stop recording until the next ``begin``."""
        self._abandoned = True
        self._clear_steps()

    def _clear_steps(self) -> None:
        self._steps.clear()
        self._size_bytes = 0

    def take_values(self, timeout_ms: int) -> bool:
        """Apply the base's plain values as soon as a manifest has arrived. Call only while this replica is at the base.

        Args:
            timeout_ms: How long to wait for the fetch to receive the manifest. 0 only polls.

        Returns:
            True if the values are applied, by this call or an earlier one.

        Raises:
            StateError: ``begin`` was not called, or the values are malformed.
        """
        if self._base is None:
            raise StateError("take_values() was called before begin()")
        if not self._values_taken:
            manifest = self._registry.wait_for_manifest(self._base, timeout_ms)
            if manifest is None:
                return False
            self._registry.apply_values(manifest.values)
            attributes_of(self._registry).receive(attributes_in(manifest))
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
        """Record the current gradients and options instead of stepping the optimizers for a commit.

        Args:
            optimizers: The optimizers in the order in which they step. Empty for a skipped step.
            head: The head that the step was committed as. If given, ``replay`` also accepts the snapshot of that
                head. If it equals the head of the last recorded step, this call is added to that step.
            container: The object whose ``step`` steps ``optimizers``, if they are not called directly.
            averaged: Whether the step set the shared buffers although no optimizer steps, as after a gradient
                scaler's overflow.

        Raises:
            StateError: The base's values were not taken, so options and schedules would be wrong; or the queue is
                full. The latter is raised once and abandons the catch-up: call ``begin`` with another base.
        """
        if not self._values_taken:
            raise StateError(
                "a step cannot be recorded before take_values: the optimizer's options have not been received yet"
            )
        if self._abandoned:
            return
        needed_bytes = sum(map(_record_bytes, optimizers))
        if self._size_bytes + needed_bytes > self.max_bytes:
            self._abandon_as_too_large()
        parts = tuple(_save_part(optimizer, self._copier) for optimizer in optimizers)
        update = _Update(parts, container)
        self._may_be_collective = self._may_be_collective or may_be_collective(optimizers, container)

        continues_last_step = head is not None and bool(self._steps) and self._steps[-1].head == head
        if continues_last_step:
            step = self._steps[-1]
            step.updates += (update,)
        else:
            step = self._append_step(head, update, averaged=averaged)

        self._size_bytes += sum(part.size_bytes for part in parts)
        self._largest_step_bytes = max(self._largest_step_bytes, step.size_bytes())
        self._most_steps = max(self._most_steps, len(self._steps))
        self._peak_bytes = max(self._peak_bytes, self._size_bytes)

    def _append_step(self, head: Head | None, update: _Update, *, averaged: bool) -> _Step:
        """Queue a new step that begins with ``update``, and return it. An update without parts is a skipped step."""
        step = _Step(head, updates=())
        if update.parts or averaged:
            step.buffers = tuple(buffer.clone() for buffer in self.buffers())
        if update.parts:
            step.updates = (update,)
            self._applied_steps += 1
        self._steps.append(step)
        return step

    def _abandon_as_too_large(self) -> NoReturn:
        steps = len(self._steps) + 1
        self.abandon()
        raise StateError(
            f"the gradients of {steps} steps, which were committed while this replica fetched its state, take more than "
            f"{self.max_bytes / 1e6:.1f} MB: raise catch_up_max_mb, or make the transfer faster"
        )

    def replay(
        self,
        received: FetchReport | LoadPlan,
        budget_ms: float | None = None,
        on_step: Callable[[], object] = lambda: None,
    ) -> bool:
        """Load the fetched snapshot, on the first call, and replay recorded steps. Call at a step boundary.

        Args:
            received: The result of fetching the base or a recorded head.
            budget_ms: Stop after the first step that exceeds this budget; call again at the next boundary. At least
                ``LEAST_STEPS`` steps are replayed, because one more is recorded per boundary and replaying just one
                would never finish.
            on_step: Called before each replayed step.

        Returns:
            True if this replica is now in sync.

        Raises:
            StateError: The snapshot is neither the base nor a recorded head, the catch-up was abandoned, the
                snapshot's trees are malformed, or an optimizer keeps counters among its options and the snapshot is
                not the base.
        """
        started = time.monotonic()
        if self._loaded_head is None:
            self._load_snapshot(received if isinstance(received, LoadPlan) else received.plan)
        replayed_steps = 0
        while self._steps:
            on_step()
            self._replay_oldest_step()
            replayed_steps += 1
            is_out_of_time = budget_ms is not None and 1000 * (time.monotonic() - started) >= budget_ms
            if self._steps and is_out_of_time and replayed_steps >= LEAST_STEPS:
                return False
        return True

    def _load_snapshot(self, plan: LoadPlan) -> None:
        """Load the fetched tensors, and discard the recorded steps whose results they already contain."""
        fetched_head = plan.manifest.head
        if self._abandoned or not self._values_taken:
            reason = "too many steps were committed" if self._abandoned else "take_values() never succeeded"
            raise StateError(f"version {head_name(fetched_head)} cannot be caught up: {reason}")
        contained_steps = self._count_steps_up_to(fetched_head)
        self._registry.apply_tensors(plan)
        if self.checks_load and fetched_head.step:
            check_devices(self._registry, plan.manifest)
            check_loaded(self._registry, plan.manifest)
        for _ in range(contained_steps):
            self._discard_oldest_step()
        self._loaded_head = fetched_head

    def _count_steps_up_to(self, head: Head) -> int:
        """Return how many recorded steps lead from the base to ``head``. Raises StateError if they never reach it."""
        if head == self._base:
            return 0
        heads = [step.head for step in self._steps]
        if head not in heads:
            raise StateError(f"version {head_name(head)} is neither the base nor a recorded head")
        return heads.index(head) + 1

    def _replay_oldest_step(self) -> None:
        step = self._steps[0]
        self.replaying = step.head
        try:
            with torch.no_grad():
                # Not strict, because a skipped step may have recorded no buffers.
                for buffer, value in zip(self.buffers(), step.buffers, strict=False):
                    buffer.copy_(value)
            for update in step.updates:
                self._replay_update(update)
        finally:
            self.replaying = None
        self._discard_oldest_step()

    def _replay_update(self, update: _Update) -> None:
        """Run the real step with the recorded gradients and options, then restore the current ones."""
        current_gradients = [
            [parameter.grad for parameter in _parameters(part.optimizer)] for part in update.parts
        ]
        current_options = [
            [_options(group) for group in part.optimizer.param_groups] for part in update.parts
        ]
        for part in update.parts:
            for parameter, gradient in zip(_parameters(part.optimizer), part.gradients, strict=True):
                parameter.grad = None if gradient is None else gradient.restore()
            self._set_options(part.optimizer, part.options)
        update.run()
        for part, gradients, options in zip(update.parts, current_gradients, current_options, strict=True):
            self._note_counters(part)
            self._set_options(part.optimizer, options)
            for parameter, gradient in zip(_parameters(part.optimizer), gradients, strict=True):
                parameter.grad = gradient

    def _note_counters(self, part: _Part) -> None:
        """Remember the options that the replayed step has changed. Raises StateError if they cannot be right."""
        optimizer = part.optimizer
        for index, (group, recorded) in enumerate(zip(optimizer.param_groups, part.options, strict=True)):
            for key in _changed_options(group, recorded):
                # The step itself keeps this counter among the options, so it must carry over between replayed steps.
                self._counter_options.add((id(optimizer), index, key))
        # Options come from the base, so a counter would lack the steps that a later snapshot contains.
        if self._counter_options and self._loaded_head != self._base:
            name = type(optimizer).__name__
            raise StateError(
                f"{name} keeps a counter among its options, so a version later than the base cannot be "
                "caught up: fetch the base"
            )

    def _set_options(self, optimizer: Optimizer, options: Sequence[Options]) -> None:
        """Give each group exactly the wanted options, but leave its parameters and its counters alone."""
        for index, (group, wanted) in enumerate(zip(optimizer.param_groups, options, strict=True)):
            kept = {key for key in group if (id(optimizer), index, key) in self._counter_options} | {"params"}
            for key in group.keys() - kept - wanted.keys():
                del group[key]
            group.update({key: option for key, option in wanted.items() if key not in kept})

    def _discard_oldest_step(self) -> None:
        self._size_bytes -= self._steps.popleft().size_bytes()

    @property
    def base(self) -> Head | None:
        """The head at which this replica joined, or None before ``begin``."""
        return self._base

    @property
    def values_taken(self) -> bool:
        """Whether ``take_values`` has succeeded, so that steps can be recorded."""
        return self._values_taken

    @property
    def abandoned(self) -> bool:
        """Whether this catch-up was abandoned. Cleared by ``begin``."""
        return self._abandoned

    @property
    def applied_steps(self) -> int:
        """Number of steps with updates recorded since ``begin``."""
        return self._applied_steps

    @property
    def recorded_steps(self) -> int:
        """Number of steps waiting to be replayed."""
        return len(self._steps)

    @property
    def size_bytes(self) -> int:
        """Memory of the recorded gradients."""
        return self._size_bytes

    @property
    def peak(self) -> tuple[int, int]:
        """The largest number of steps queued at once since ``begin``, and their peak memory in bytes."""
        return self._most_steps, self._peak_bytes

    def is_full(self) -> bool:
        """Return whether another step as large as the largest so far would exceed ``max_bytes``."""
        return self._size_bytes + self._largest_step_bytes > self.max_bytes

    @property
    def nearly_in_sync(self) -> bool:
        """Whether no more steps are left than every boundary replays anyway.

        Always True if the steps may run collectives, because no rank can replay those ahead on its own.
        """
        return (
            len(self._steps) <= LEAST_STEPS or self._may_be_collective or self._registry.steps_are_collective
        )


# --- what is recorded ---


@dataclass(slots=True)
class _Step:
    """A committed step that waits for its replay. It has no updates if it was skipped."""

    head: Head | None
    updates: tuple[_Update, ...]
    buffers: tuple[torch.Tensor, ...] = ()
    """Values of the shared buffers after the reduction, which optimizer hooks may read."""

    def size_bytes(self) -> int:
        return sum(part.size_bytes for update in self.updates for part in update.parts)


@dataclass(frozen=True, slots=True)
class _Update:
    """One call of the step of an optimizer, or of a container of several."""

    parts: tuple[_Part, ...]
    container: Optimizer | None

    def run(self) -> None:
        """Run the real step. Stepping a container also runs the container's own hooks."""
        if self.container is not None:
            self.container.step()
            return
        for part in self.parts:
            part.optimizer.step()


@dataclass(frozen=True, slots=True)
class _Part:
    """The gradients and options that one optimizer would have used."""

    optimizer: Optimizer
    gradients: tuple[_Gradient | None, ...]
    options: tuple[Options, ...]
    size_bytes: int


@dataclass(frozen=True, slots=True)
class _Gradient:
    """A copy of a gradient, or of a DTensor gradient's local shard."""

    local: torch.Tensor
    device: torch.device
    sharding: _Sharding | None
    """None for a plain tensor."""

    def restore(self) -> torch.Tensor:
        """Return the gradient on its original device. Call on the stream on which it was copied."""
        local = self.local.to(self.device, non_blocking=True)
        sharding = self.sharding
        if sharding is None:
            return local
        return DTensor.from_local(
            local,
            sharding.mesh,
            sharding.placements,
            run_check=False,
            shape=sharding.shape,
            stride=sharding.stride,
        )


@dataclass(frozen=True, slots=True)
class _Sharding:
    """The sharding of a DTensor over its mesh."""

    mesh: DeviceMesh
    placements: tuple[Placement, ...]
    shape: torch.Size
    stride: tuple[int, ...]


# --- copying gradients and options ---


def _save_part(optimizer: Optimizer, copier: _Copier) -> _Part:
    """Copy the gradients and options that ``optimizer`` would step with."""
    # A scheduler warns if it steps before optimizer.step() was called. That call is only deferred here.
    vars(optimizer)["_opt_called"] = True
    gradients = tuple(_save_gradient(parameter.grad, copier) for parameter in _parameters(optimizer))
    copier.finish()
    return _Part(
        optimizer,
        gradients,
        tuple(_copy_options(group) for group in optimizer.param_groups),
        _record_bytes(optimizer),
    )


def _save_gradient(gradient: torch.Tensor | None, copier: _Copier) -> _Gradient | None:
    if gradient is None:
        return None
    if not isinstance(gradient, DTensor):
        return _Gradient(copier.copy(gradient.detach()), gradient.device, None)
    sharding = _Sharding(
        gradient.device_mesh, tuple(gradient.placements), gradient.shape, tuple(gradient.stride())
    )
    with torch.no_grad():
        local = gradient.to_local()
    return _Gradient(copier.copy(local), local.device, sharding)


def _record_bytes(optimizer: Optimizer) -> int:
    """Return the memory needed to copy an optimizer's gradients."""
    gradients = [parameter.grad for parameter in _parameters(optimizer) if parameter.grad is not None]
    locals_ = [gradient.to_local() if isinstance(gradient, DTensor) else gradient for gradient in gradients]
    return sum(tensor.numel() * tensor.element_size() for tensor in locals_)


class _Copier:
    """Copies the gradients of one recovery: on their GPU while it has room, and then to the host.

    The room is measured once, at the first copy. By then the optimizer's state is allocated, and a script that computes
    while it catches up has run a backward pass.

    Args:
        step_bytes: Returns the size of one step's gradients, which is left free for the replay.
    """

    def __init__(self, step_bytes: Callable[[], int]) -> None:
        self._step_bytes = step_bytes
        # The bytes that copies may still take on each GPU. Replayed steps do not give theirs back.
        self._room: dict[torch.device, int] = {}
        # The (target, source) bytes that ``finish`` copies to the host.
        self._pending: list[tuple[torch.Tensor, torch.Tensor]] = []

    def copy(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return a copy, which is valid after ``finish``."""
        if tensor.is_cuda and tensor.layout is torch.strided:
            if tensor.device not in self._room:
                self._room[tensor.device] = spare_bytes(tensor.device) - self._step_bytes()
            if tensor.nbytes <= self._room[tensor.device]:
                self._room[tensor.device] -= tensor.nbytes
                with suppress(torch.OutOfMemoryError):
                    return tensor.clone()
        if lies_on_host(tensor):
            return tensor.clone()
        is_dense = type(tensor) is torch.Tensor and tensor.layout is torch.strided
        can_copy_as_bytes = tensor.is_cuda and is_dense and is_plain_memory(tensor)
        if not can_copy_as_bytes:
            return tensor.to("cpu", copy=True)
        host = torch.empty_like(tensor, device="cpu")
        self._pending.append((bytes_of(host), bytes_of(tensor)))
        return host

    def finish(self) -> None:
        """Complete the copies to the host."""
        pending = self._pending
        self._pending = []
        if pending:
            targets, sources = zip(*pending, strict=True)
            copy_through_ring(targets, sources, written(sources))


def _parameters(optimizer: Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _options(group: Options) -> Options:
    return {key: option for key, option in group.items() if key != "params"}


def _copy_options(group: Options) -> Options:
    """Copy a group's options, including tensors (``lr``), which schedulers modify in place."""
    return {
        key: option.detach().clone() if isinstance(option, torch.Tensor) else copy.deepcopy(option)
        for key, option in _options(group).items()
    }


def _changed_options(group: Options, recorded: Options) -> list[str]:
    """Return the names of the options that the step changed. Tensors are compared by identity."""
    return [
        key
        for key, option in _options(group).items()
        if option is not recorded.get(key)
        and (isinstance(option, torch.Tensor) or bool(option != recorded.get(key)))
    ]
