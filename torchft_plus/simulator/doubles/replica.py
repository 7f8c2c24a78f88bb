"""The state of one rank as a hash, and the record of steps by which a joiner brings it up to date."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from lighthouse.common.messages import Head
from torchft_plus.simulator.content import TORN, WRONG, Gradient, State, next_content
from torchft_plus.simulator.network import Life
from torchft_plus.simulator.threads import Condition, sleep
from torchft_plus.state.errors import StateError
from torchft_plus.state.joiner.catch_up import LEAST_STEPS

HANG_SHARE = 0.15


@dataclass(frozen=True, slots=True)
class Fetched:
    """Stands in for ``FetchReport``."""

    state: State
    donors_flips: list[frozenset[int]]
    size_bytes = seconds = refetched_bytes = 0
    notes = ()


class Replica:
    """Stands in for ``StateRegistry``. With an ``obstacle``, recorded steps do not bring it up to date."""

    def __init__(self, life: Life, state: State, obstacle: bool) -> None:
        self.content, self.positions, self.flips = state.content, dict(state.positions), state.flips
        self.updates = 0
        """Optimizer steps that have ended here. One during a fetch tears what has arrived."""
        self.on_manifest: Callable[[], None] = lambda: None
        self._manifest: tuple[Head, State] | None = None
        self._changed = Condition(life)
        self._obstacle = obstacle

    def obstacles_to_catch_up(self) -> tuple[str, ...]:
        return ("it has an obstacle",) * self._obstacle

    def gradient_bytes(self) -> int:
        return 0

    def overwritten(self) -> list[str]:
        return []

    def wait_for_manifest(self, head: Head, timeout_ms: int) -> None:
        """Donors know of no tensors that move outside of steps."""

    def snapshot(self) -> State:
        """What this rank holds."""
        return State(self.content, tuple(sorted(self.positions.items())), self.flips)

    def first_byte(self, head: Head, state: State) -> None:
        """The manifest is here, and a fetch writes into the live tensors from now on."""
        self.content, self._manifest = TORN, (head, state)
        self._changed.notify_all()
        self.on_manifest()

    def load_positions(self, head: Head | None, timeout_ms: int) -> bool:
        """Take the data positions of ``head``, if its manifest comes in time."""
        came = self._changed.wait_for(lambda: self._manifest and self._manifest[0] == head, timeout_ms / 1000)
        if came and self._manifest:
            self.positions = dict(self._manifest[1].positions)
        return came


class CatchUp:
    """Stands in for the class of that name. The "optimizer" of a recorded step is the tuple of its gradients."""

    def __init__(self, life: Life, replica: Replica, on_hang: Callable[[], None]) -> None:
        self._life, self._replica, self._on_hang, self.max_bytes = life, replica, on_hang, 1
        self.reset()

    def reset(self) -> None:
        self.base: Head | None = None
        self.values_taken = self.abandoned = self._loaded = self._wrong = False
        self.applied_steps = 0
        self._steps: list[tuple[Gradient, ...]] = []

    def begin(self, base: Head) -> None:
        self.reset()
        self.base = base

    def abandon(self) -> None:
        self.abandoned, self._steps = True, []

    def take_values(self, timeout_ms: int) -> bool:
        self.values_taken = self.values_taken or self._replica.load_positions(self.base, timeout_ms)
        return self.values_taken

    def record(
        self, optimizers: Sequence[tuple[Gradient, ...]], head: Head, container: None, *, averaged: bool
    ) -> None:
        if not self.values_taken:
            raise StateError("a step cannot be recorded before take_values")
        limit = self._life.world.settings.max_recorded_steps
        if limit is not None and len(self._steps) + len(optimizers) > limit:
            self._life.world.hit("a record overflows")
            self.abandon()
            raise StateError("the record is full")
        self._steps += optimizers
        self.applied_steps += len(optimizers)

    @property
    def nearly_in_sync(self) -> bool:
        return len(self._steps) <= LEAST_STEPS

    def replay(self, received: Fetched, budget_ms: float | None, on_step: Callable[[], object]) -> bool:
        replica = self._replica
        if not self._loaded:
            replica.content, replica.flips, self._loaded = received.state.content, received.state.flips, True
        count = len(self._steps) if budget_ms is None else LEAST_STEPS + int(budget_ms)
        for gradients in self._steps[:count]:
            on_step()
            self._maybe_fail()
            replica.content = WRONG * self._wrong + next_content(replica.content, gradients)
        del self._steps[:count]
        return not self._steps and not self.abandoned

    def _maybe_fail(self) -> None:
        """The replay of a step gives another state than the real step did, or never ends."""
        world = self._life.world
        chance = world.settings.wrong_replay_chance
        if not chance or world.calm or not world.chance(chance):
            return
        if world.chance(HANG_SHARE):
            world.hit("a replay hangs")
            self._on_hang()
            sleep(self._life, 10**9)
        world.hit("a replay is wrong")
        self._wrong = True
