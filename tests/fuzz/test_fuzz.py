"""Generated training loops under kills must match plain torch, or end with a known error."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest
from support.seeding import FIRST_SEED

from fuzz.campaign import Campaign
from fuzz.draw import conflict, draw
from fuzz.features import Loop, LoopOutcome
from fuzz.loop_source import FLAVOURS, source

JOBS = 2


def play(folder: Path, seeds: range) -> list[LoopOutcome]:
    with Campaign(folder, JOBS) as campaign:
        report = campaign.play([draw(seed) for seed in seeds], tell=lambda line: print(line, flush=True))
    assert not report.deviations, report.summary()
    return [outcome for _, outcome in report.outcomes]


@pytest.mark.e2e
@pytest.mark.timeout(600)
def test_loops_compute_what_torch_computes_or_are_refused(tmp_path: Path) -> None:
    outcomes = play(tmp_path, range(4))
    assert sum(one.returned for one in outcomes) >= 1, "too few groups came back"
    assert sum(one.kind == "right" for one in outcomes) >= 2, "too few loops ran to their end"


@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_loops_of_further_seeds_do_not_deviate(tmp_path: Path) -> None:
    outcomes = play(tmp_path, range(FIRST_SEED + 4, FIRST_SEED + 9))
    assert any(one.kind == "right" for one in outcomes), "no loop ran to its end"


def test_a_seed_gives_the_same_loop_always() -> None:
    for seed in range(100):
        loop = draw(seed)
        assert draw(seed) == loop == Loop.from_json(loop.to_json())
        assert conflict(loop) is None, loop.describe()


@pytest.mark.slow
def test_scripts_are_python_in_all_flavours() -> None:
    for seed in range(100):
        for flavour in FLAVOURS:
            ast.parse(source(draw(seed), flavour))


@pytest.mark.slow
def test_every_feature_is_drawn() -> None:
    drawn = {name for seed in range(1_500) for name in draw(seed).names()}
    fields = {name.partition("=")[0] for name in drawn}
    assert fields == set(Loop(0).features()) - {"seed", "faults"}
