"""The registry of planted bugs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import pytest

Patch = Callable[[pytest.MonkeyPatch], None]


@dataclass(frozen=True, slots=True)
class Mutation:
    """One planted bug."""

    name: str
    rule: str
    patch: Patch
    profile: str | None = None
    """Faults under which it shows soonest; None: those that the seed chooses."""
    schedule: Patch | None = None
    """If seeds find it too rarely: a function of ``schedules`` that fails with it."""


MUTATIONS: list[Mutation] = []


def mutation(
    rule: str, profile: str | None = None, schedule: Patch | None = None
) -> Callable[[Patch], Patch]:
    """Register a planted bug; its name is the function's."""

    def register(patch: Patch) -> Patch:
        MUTATIONS.append(Mutation(patch.__name__, rule, patch, profile, schedule))
        return patch

    return register
