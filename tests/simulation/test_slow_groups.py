"""Whole runs in virtual time in which a group computes slowly, and the others take over its micro-batches (rule M13)."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

import pytest
from simulator.simulation import Simulation
from simulator.world import Settings

from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.protocol.effects import Outbox
from torchft_plus.core.manager.protocol.topology import DEFAULT_SHAPE, TreeShape
from torchft_plus.pb import peer_pb2 as pb


def run(monkeypatch: pytest.MonkeyPatch, **changes: Any) -> dict[int, list[dict[str, Any]]]:
    """Return the commit events of each step, with the virtual time."""
    calm = {"faults": 0, "slow_message_chance": 0, "delay_ms": (0, 1), "apply_ms": (0, 0)}
    settings = Settings(1).but(timeouts=Timeouts(5_000, 60_000), expected_replicas=3, **calm, **changes)
    simulation, commits, emit = Simulation(settings), defaultdict(list), Outbox.emit

    def noting(self: Outbox, kind: str, **fields: Any) -> None:
        if kind == "commit":
            commits[fields["step"]].append(fields | {"ms": simulation.world.now_ms})
        emit(self, kind, **fields)

    monkeypatch.setattr(Outbox, "emit", noting)
    assert simulation.run().quorums == 1
    return commits


@pytest.mark.parametrize(("tree", "ranks"), [(DEFAULT_SHAPE, 2), (TreeShape(2, 1), 1)], ids=["mesh", "chain"])
def test_the_others_take_over_from_a_slow_group_until_it_recovers(
    monkeypatch: pytest.MonkeyPatch, tree: TreeShape, ranks: int
) -> None:
    batch = pb.BatchPolicy(shards=21, top_up=True, balance=True)
    slow = {"slowdowns": (("replica_0", 11, 30, 3.0),), "compute_ms": (19, 21), "chaos_ms": 9_000}
    commits = run(monkeypatch, batch=batch, tree=tree, ranks=ranks, **slow)
    shares = {step: sorted(one["units"] for one in commits[step]) for step in (10, 30, 42)}
    assert shares == {10: [7, 7, 7], 30: [3, 9, 9], 42: [7, 7, 7]}
    calm_ms, slow_ms = (commits[last][0]["ms"] - commits[last - 8][0]["ms"] for last in (10, 30))
    assert calm_ms / slow_ms > 0.72


@pytest.mark.parametrize("shape", [{}, {"window": 2}], ids=str)
def test_a_groups_own_time_excludes_its_wait(monkeypatch: pytest.MonkeyPatch, shape: dict[str, int]) -> None:
    slow = {"slowdowns": (("replica_1", 1, 99, 3.0),), "compute_ms": (100, 100), "chaos_ms": 1_000}
    own_s = sorted(one["own_s"] / one.get("units", 1) for one in run(monkeypatch, **slow, **shape)[3])
    assert own_s == pytest.approx([0.1, 0.1, 0.3], abs=0.01)
