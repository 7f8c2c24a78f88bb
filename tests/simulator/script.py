"""A low-level training script that reduces its gradient in parts and may read each result before the vote."""

from __future__ import annotations

from collections.abc import Callable

import torch

from simulator.content import Gradient, number_of
from simulator.network import Life
from simulator.threads import Event, sleep
from torchft_plus.core.reduce.recorded import RecordedOperations
from torchft_plus.core.reduce.recorded_work import RecordedWork


class Script:
    """One rank's script within one step."""

    def __init__(self, life: Life, recorded: RecordedOperations) -> None:
        self._life = life
        self._recorded = recorded
        self._works: list[RecordedWork] = []
        self._tensors: list[torch.Tensor] = []
        self._shown: list[tuple[int, float, bool]] = []
        """For each read: the index of the part, the value seen, and whether it was reported as the final result."""

    def run(self, gradient: Gradient | None, barrier: Callable[[str], None]) -> None:
        """Reduce the gradient part by part; ``barrier`` is a collective of the group's ranks."""
        world = self._life.world
        for index in range(world.settings.operations):
            sleep(self._life, world.between((0, 6)))
            number = 1 if gradient is None else number_of(gradient)
            self._start(torch.full((index + 1,), number, dtype=torch.float64))
            if world.chance(0.6):
                self._wait(world.between((0, index)), world.between((1, 30)) if world.chance(0.1) else 0)
            barrier(f"after part {index}")
        if self._works and world.chance(0.5):
            for index in range(len(self._works)):
                self._wait(index, 0)

    def seen(self) -> set[float]:
        """Return all values that the script read during the step or that its tensors hold after it."""
        return {value for _, value, _ in self._shown} | {float(tensor[0]) for tensor in self._tensors}

    def _start(self, tensor: torch.Tensor) -> None:
        work = self._recorded.start(tensor)
        settled = Event(self._life)
        # Replace the work's only threading primitive. Waiting on a real event would block the whole simulation.
        if vars(work)["_settled"].is_set():
            settled.set()
        vars(work)["_settled"] = settled
        self._tensors.append(tensor)
        self._works.append(work)

    def _wait(self, index: int, limit_ms: int) -> None:
        if limit_ms:
            sleep(self._life, limit_ms)
        found = bool(self._works[index].try_wait(late=True)) if limit_ms else self._works[index].wait()
        if found:  # A successful wait supersedes earlier waits that timed out.
            self._shown = [entry for entry in self._shown if entry[0] != index or entry[2]]
        self._shown.append((index, float(self._tensors[index][0]), found))
