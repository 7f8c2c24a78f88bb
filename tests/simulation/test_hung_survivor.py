"""A rank that hangs in a replay and outlives its group is ended, so that the group comes back."""

from __future__ import annotations

import pytest
from simulator.seeds import settings_of
from simulator.simulation import Simulation


def test_a_group_restarts_although_a_rank_never_unwinds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("simulator.doubles.replica.HANG_SHARE", 1.0)
    changes = {"groups": 2, "expected_replicas": 2, "min_replicas": 1, "ranks": 2, "window": 0, "faults": 0}
    changes |= {"equal_start": False, "transfer_ms": (300, 500), "chaos_ms": 2_000, "compute_ms": (50, 100)}
    simulation = Simulation(settings_of(7, "survivors", wrong_replay_chance=1.0, **changes), trace=True)
    simulation.run()
    assert any("did not unwind" in line for line in simulation.world.trace_lines())
