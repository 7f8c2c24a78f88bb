"""Generated training loops under kills must match plain torch, or end with a known error."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest
from seeding import FIRST_SEED

from fuzz.campaign import Campaign
from fuzz.draw import conflict, draw
from fuzz.features import Loop
from fuzz.loop_source import FLAVOURS, source

JOBS = 3


@pytest.mark.e2e
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(6), id="ci"),
        pytest.param(range(6, 15), id="fixed", marks=pytest.mark.long),
        pytest.param(range(FIRST_SEED + 15, FIRST_SEED + 75), id="long", marks=pytest.mark.long),
    ],
)
def test_loops_compute_what_torch_computes_or_are_refused(tmp_path: Path, seeds: range) -> None:
    with Campaign(tmp_path, JOBS, minimise_s=60) as campaign:
        report = campaign.play([draw(seed) for seed in seeds], tell=lambda line: print(line, flush=True))
    outcomes = [outcome for _, outcome in report.outcomes]
    assert not report.deviations, report.summary()
    assert sum(one.returned for one in outcomes) >= len(seeds) // 3, "too few groups came back"
    assert sum(one.kind == "right" for one in outcomes) >= len(seeds) * 2 // 3, (
        "too few loops ran to their end"
    )


def test_a_seed_gives_the_same_loop_always() -> None:
    for seed in range(300):
        loop = draw(seed)
        assert draw(seed) == loop == Loop.from_json(loop.to_json())
        assert conflict(loop) is None, loop.describe()


@pytest.mark.slow
def test_scripts_are_python_in_all_flavours() -> None:
    for seed in range(300):
        for flavour in FLAVOURS:
            ast.parse(source(draw(seed), flavour))


@pytest.mark.slow
def test_every_feature_is_drawn() -> None:
    drawn = {name for seed in range(1_500) for name in draw(seed).names()}
    fields = {name.partition("=")[0] for name in drawn}
    assert fields == set(Loop(0).features()) - {"seed", "faults"}
