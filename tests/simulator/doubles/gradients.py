"""The gradient of a simulated step, as a ``Reduction``."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from simulator.content import Gradient
from simulator.doubles.collective import Operation, Seat
from simulator.world import World
from torchft_plus.core.manager.protocol.nonfinite import is_repaired
from torchft_plus.core.reduce.reduction import Posted

SPIKE = 10_000.0


class Gradients:
    """Test double for ``GradientReducer``. During the fault phase, it sometimes posts stale or non-finite gradients."""

    def __init__(self, world: World, dropped: set[tuple[str, int]]) -> None:
        self._world = world
        self._dropped = dropped
        self._weight = 0.0
        self._flaw = ""
        self._norm = 1.0
        self._posted_on: Seat | None = None
        self.own: Gradient | None = None
        self.spikes = 0
        """The number of batches in ``own`` whose gradient is huge."""
        self.is_spoiled = False
        """With a batch that is repaired, whether ``own`` is not finite. That lasts until it is computed again."""
        self.on_spoiled: Callable[[], None] = lambda: None
        self.begun_on: Seat | None = None
        self.operation: Operation | None = None
        """The most recently posted operation."""

    def reset(self) -> None:
        """Forget what was computed."""
        self.own = None
        self.spikes = 0
        self.is_spoiled = False

    def spoil(self) -> None:
        """Make the gradient not finite."""
        if not self.is_spoiled:
            self.is_spoiled = True
            self.on_spoiled()

    def set_scale(self, exponent: int) -> None: ...

    def begin(self, communicator: Seat | None, weight: float) -> None:
        self.begun_on = communicator
        self._weight = weight
        self._posted_on = None

    def has_posted(self) -> bool:
        return self._posted_on is not None

    def post(self, communicator: Seat) -> Posted:
        if self.operation is None or communicator is not self._posted_on:
            own = self.own if self._weight else None
            draw = self._world.random.random()
            self._flaw = "" if self._world.calm or draw > 0.03 else "stale" if draw > 0.01 else "not finite"
            if own is not None and is_repaired(self._world.settings.batch):
                if self._flaw == "not finite":
                    self.spoil()
                elif self.is_spoiled and not self._flaw:
                    self._flaw = "not finite"
            self._norm = 1.0 if own is None else 1 + SPIKE * self.spikes / len(own.batches)
            if own is not None and self.spikes:
                own = replace(own, flaw="spike")
            if own is not None and self._flaw:
                own = replace(own, flaw=self._flaw)
                if self._flaw == "not finite" and not self.is_spoiled:
                    self._dropped.update(own.positions.items())
            self._posted_on, self.operation = communicator, communicator.post(own, "gradients")
        return Posted((self.operation,), self._flaw == "stale", self._flaw != "not finite", self._norm)

    def retry(self) -> None:
        self._posted_on = None

    def write_back(self, total_weight: float) -> None: ...

    def discard(self) -> None: ...
