"""Each planted bug is found: the simulator would notice if the cores lost one of their rules."""

from __future__ import annotations

import json

import pytest
from mutations import MUTATIONS, Mutation
from mutations.registry import SEEDS_FILE

KNOWN_SEEDS = json.loads(SEEDS_FILE.read_text())
RECORD_SEED = "PYTHONPATH=tests:tests/simulation:tests/lighthouse python -m mutations"


@pytest.mark.long
@pytest.mark.parametrize("mutation", [pytest.param(m, id=m.name) for m in MUTATIONS if not m.schedule])
def test_planted_bug_is_found_by_its_seed(mutation: Mutation, monkeypatch: pytest.MonkeyPatch) -> None:
    seed = KNOWN_SEEDS[mutation.name]
    assert not mutation.fails(seed), f"seed {seed} fails without the planted bug"
    mutation.patch(monkeypatch)
    assert mutation.fails(seed), f"run: {RECORD_SEED} {mutation.name}"


@pytest.mark.long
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


def test_every_bug_has_a_seed_or_a_schedule() -> None:
    assert set(KNOWN_SEEDS) == {m.name for m in MUTATIONS if not m.schedule}
