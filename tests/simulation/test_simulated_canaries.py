"""Canaries under faults: the gradient of changed code is never committed (rule M14)."""

from __future__ import annotations

from collections import Counter

import pytest
from simulator.seeds import settings_of
from simulator.simulation import Simulation

from torchft_plus.core.manager.protocol import voting
from torchft_plus.pb import peer_pb2 as pb


def play(seeds: range) -> Counter[str]:
    hits: Counter[str] = Counter()
    for seed in seeds:
        settings = settings_of(seed, "shards", canaries=True)
        if settings.batch.wait:  # Such a run needs all its groups, so it is not updated.
            settings = settings.but(batch=pb.BatchPolicy(shards=4, top_up=True), min_replica_size=1)
        simulation = Simulation(settings)
        simulation.run()
        hits += simulation.world.hits
    return hits


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(23, 30), id="ci", marks=pytest.mark.slow),
        pytest.param(range(23), id="long", marks=[pytest.mark.long, pytest.mark.timeout(600)]),
    ],
)
def test_only_the_gradients_of_unchanged_canaries_count(seeds: range) -> None:
    hits = play(seeds)
    assert hits["an audit ends a canary"] and hits["a canary's gradient counts"]


@pytest.mark.slow
def test_the_simulator_notices_a_canary_that_is_not_audited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(voting, "canaries_of", lambda blocks: set())
    with pytest.raises(AssertionError, match="M14"):
        play(range(6))
