"""The fuzzer finds bugs that are planted in the product, within the first few seeds that can show them."""

from __future__ import annotations

import itertools
import random
from pathlib import Path

import pytest
from support.seeding import FIRST_SEED

from fuzz.campaign import Campaign
from fuzz.draw import draw
from fuzz.planted import BUGS, VARIABLE

FEW = 5
CHOSEN = random.Random(FIRST_SEED).sample(sorted(BUGS), 2)
"""Each bug costs up to ``FEW`` real runs, so the seed chooses two."""


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("bug", CHOSEN)
def test_a_planted_bug_is_found(bug: str, tmp_path: Path) -> None:
    _, shows = BUGS[bug]
    loops = list(itertools.islice(filter(shows, map(draw, itertools.count(3_000))), FEW))
    with Campaign(tmp_path, jobs=2, environment={VARIABLE: bug}) as campaign:
        for loop in loops:
            report = campaign.play([loop])
            print(report.summary())
            if any("THE FUZZER" not in outcome.detail for _, outcome in report.deviations):
                return
    pytest.fail(f"{bug}: {FEW} loops found nothing")
