"""One rank's state as a hash, and the log of steps that a joiner replays to catch up."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from lighthouse.common.messages import Head
from simulator.content import TORN, WRONG, Gradient, State, next_content
from simulator.network import Life
from simulator.threads import Condition, sleep
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.joiner.catch_up import LEAST_STEPS

HANG_SHARE = 0.15


@dataclass(frozen=True, slots=True)
class Fetched:
    """Test double for ``FetchReport``."""

    state: State
    donors_flips: list[frozenset[int]]
    size_bytes = seconds = refetched_bytes = sibling_bytes = 0
    notes = ()


class Replica:
    """Test double for ``StateRegistry``. With ``obstacle``, the state cannot catch up by replaying recorded steps."""

    def __init__(self, life: Life, state: State, obstacle: bool) -> None:
        self.content, self.positions, self.flips = state.content, dict(state.positions), state.flips
        self.updates = 0
        """Number of completed optimizer steps. A step during a fetch corrupts the fetched state."""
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
        """Return at once: simulated donors have no tensors that change outside of steps."""

    def snapshot(self) -> State:
        """Return this rank's current state."""
        return State(self.content, tuple(sorted(self.positions.items())), self.flips)

    def first_byte(self, head: Head, state: State) -> None:
        """Record the arrival of the manifest. From now on, the fetch writes into the live tensors."""
        self.content = TORN
        self._manifest = (head, state)
        self._changed.notify_all()
        self.on_manifest()

    def load_positions(self, head: Head | None, timeout_ms: int) -> bool:
        """Load the data positions of ``head``. Return False if its manifest does not arrive in time."""
        came = self._changed.wait_for(lambda: self._manifest and self._manifest[0] == head, timeout_ms / 1000)
        if came and self._manifest:
            self.positions = dict(self._manifest[1].positions)
        return came


class CatchUp:
    """Test double for ``CatchUp``. The "optimizer" of a recorded step is the tuple of its gradients."""

    def __init__(self, life: Life, replica: Replica, on_hang: Callable[[], None]) -> None:
        self._life = life
        self._replica = replica
        self._on_hang = on_hang
        self.max_bytes = 1
        self.reset()

    def reset(self) -> None:
        self.base: Head | None = None
        self.values_taken = self.abandoned = self._loaded = self._wrong = False
        self.applied_steps = 0
        self.peak = (0, 0)
        self._steps: list[tuple[Gradient, ...]] = []

    def begin(self, base: Head) -> None:
        self.reset()
        self.base = base

    def abandon(self) -> None:
        self.abandoned = True
        self._steps = []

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
        self.peak = max(self.peak, (len(self._steps), 0))

    def is_full(self) -> bool:
        limit = self._life.world.settings.max_recorded_steps
        return limit is not None and len(self._steps) >= max(1, limit)

    @property
    def nearly_in_sync(self) -> bool:
        return len(self._steps) <= LEAST_STEPS

    def replay(self, received: Fetched, budget_ms: float | None, on_step: Callable[[], object]) -> bool:
        replica = self._replica
        if not self._loaded:
            replica.content = received.state.content
            replica.flips = received.state.flips
            self._loaded = True
        count = len(self._steps) if budget_ms is None else LEAST_STEPS + int(budget_ms)
        for gradients in self._steps[:count]:
            on_step()
            self._maybe_fail()
            replica.content = WRONG * self._wrong + next_content(replica.content, gradients)
        del self._steps[:count]
        return not self._steps and not self.abandoned

    def _maybe_fail(self) -> None:
        """Randomly make the replay of a step hang or produce an incorrect state."""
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
