"""Each planted bug is found: the simulator would notice if the cores lost one of their rules."""

from __future__ import annotations

import json
import warnings
from pathlib import Path

import pytest
from mutations import MUTATIONS, Mutation

from torchft_plus.simulator.seeds import settings_of
from torchft_plus.simulator.simulation import Simulation

SEEDS = 500
KNOWN_SEEDS = json.loads(Path(__file__).with_name("mutations").joinpath("seeds.json").read_text())
"""The seed that has last found each bug. A change of the simulator shifts them, and the test then searches again."""


def _fails(mutation: Mutation, seed: int) -> bool:
    try:
        Simulation(settings_of(seed, mutation.profile)).run()
    except AssertionError:
        return True
    return False


@pytest.mark.long
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("mutation", [pytest.param(m, id=m.name) for m in MUTATIONS if not m.schedule])
def test_planted_bug_is_found(mutation: Mutation, monkeypatch: pytest.MonkeyPatch) -> None:
    mutation.patch(monkeypatch)
    known = KNOWN_SEEDS.get(mutation.name, 0)
    seed = next((seed for seed in (known, *range(SEEDS)) if _fails(mutation, seed)), None)
    assert seed is not None, mutation.rule
    monkeypatch.undo()
    assert not _fails(mutation, seed), f"seed {seed} fails without the planted bug"
    if seed != known:
        warnings.warn(f'write "{mutation.name}": {seed} into mutations/seeds.json', stacklevel=1)


@pytest.mark.parametrize("mutation", [pytest.param(m, id=m.name) for m in MUTATIONS if m.schedule])
def test_rare_planted_bug_is_found_by_its_schedule(
    mutation: Mutation, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert mutation.schedule is not None
    mutation.schedule(monkeypatch)
    monkeypatch.undo()
    mutation.patch(monkeypatch)
    with pytest.raises(AssertionError):
        mutation.schedule(monkeypatch)


def test_every_known_seed_has_its_mutation() -> None:
    assert set(KNOWN_SEEDS) <= {m.name for m in MUTATIONS}
