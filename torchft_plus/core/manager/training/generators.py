"""Carries torch's global random generators to a returning group, if the update draws from them.

This does not cover DiLoCo, or Python's and NumPy's generators. Seeding from ``manager.current_step()`` always works.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

_KEY = "generators"
_FIRST_STEPS = 8


class GlobalGenerators:
    """Makes stochastic rounding and gradient noise survive a recovery without a replay. Training thread only.

    Groups whose updates draw random numbers stay equal only because their generators are equal. A group takes a donor's
    state only for a generator that has the same seed, so groups that the script seeds differently never come to share
    their random numbers.
    """

    def __init__(self) -> None:
        self._updates = 0
        """The number of calls of ``update_begins``."""
        self._before: dict[str, tuple[int, torch.Tensor]] = {}
        """The seed and the state of each generator before a watched update."""
        self._drawn: set[str] = set()
        """The generators from which an update has drawn."""
        self._at_boundary: dict[str, tuple[int, int, torch.Tensor]] = {}
        """For those, the step, the seed and the state at the last boundary."""
        self._received: Mapping[str, Any] = {}
        """A donor's states, from ``set_values`` until ``caught_up``."""

    def update_begins(self) -> None:
        """Start watching the update of a committed step, if it is one of the first or its number is a power of two."""
        self._updates += 1
        watched = self._updates <= _FIRST_STEPS or self._updates.bit_count() == 1
        generators = _generators() if watched else {}
        self._before = {
            name: (generator.initial_seed(), generator.get_state()) for name, generator in generators.items()
        }

    def optimizer_stepped(self) -> None:
        """Note which generators were advanced since the commit. One that was seeded again needs no transfer."""
        for name, (seed, state) in self._before.items():
            generator = _generators()[name]
            if generator.initial_seed() == seed and not torch.equal(generator.get_state(), state):
                self._drawn.add(name)

    def step_begins(self, step: int) -> None:
        """Save the states as of the commit of ``step``, because the forward may advance them before a joiner asks."""
        if self._drawn:
            self._at_boundary = {
                name: (step, generator.initial_seed(), generator.get_state())
                for name, generator in _generators().items()
                if name in self._drawn
            }

    def caught_up(self, step: int) -> None:
        """Take over the received states, unless the group has replayed past them."""
        received = self._received
        self._received = {}
        for name, generator in _generators().items():
            theirs = received.get(name)
            if not theirs:
                continue
            if (theirs["step"], theirs["seed"]) == (step, str(generator.initial_seed())):
                generator.set_state(torch.tensor(list(theirs["state"]), dtype=torch.uint8))
                self._drawn.add(name)

    def get_values(self) -> dict[str, Any]:
        """Return what a joiner receives: nothing, unless the update draws random numbers."""
        states = {
            name: {"step": step, "seed": str(seed), "state": bytes(state.tolist())}
            for name, (step, seed, state) in self._at_boundary.items()
        }
        return {_KEY: states} if states else {}

    def set_values(self, values: Mapping[str, Any]) -> None:
        """Keep a donor's states until ``caught_up``: restoring a data loader may still draw from the generators."""
        self._received = values.get(_KEY, {})


def _generators() -> dict[str, torch.Generator]:
    found = {"cpu": torch.default_generator}
    if torch.cuda.is_initialized():
        found["cuda"] = torch.cuda.default_generators[torch.cuda.current_device()]
    return found
