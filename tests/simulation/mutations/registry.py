"""The registry of planted bugs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
from simulator.seeds import settings_of
from simulator.simulation import Simulation

SEEDS_FILE = Path(__file__).with_name("seeds.json")
"""The seed that finds each bug without a schedule. A change of the simulator or of Python may shift them."""
Patch = Callable[[pytest.MonkeyPatch], None]


@dataclass(frozen=True, slots=True)
class Mutation:
    """One planted bug."""

    name: str
    rule: str
    patch: Patch
    profile: str | None = None
    """The fault profile that exposes it soonest. With None, the seed chooses the faults."""
    schedule: Patch | None = None
    """A function of ``schedules`` that exposes it, for bugs that random seeds find too rarely."""

    def fails(self, seed: int) -> bool:
        """Return whether this seed breaks a promise, with the code as it is patched now."""
        try:
            Simulation(settings_of(seed, self.profile)).run()
        except AssertionError:
            return True
        return False


MUTATIONS: list[Mutation] = []


def mutation(
    rule: str, profile: str | None = None, schedule: Patch | None = None
) -> Callable[[Patch], Patch]:
    """Register a planted bug; its name is the function's."""

    def register(patch: Patch) -> Patch:
        MUTATIONS.append(Mutation(patch.__name__, rule, patch, profile, schedule))
        return patch

    return register
