"""With ``exact_sums``, a plain loop saves the same bits under any schedule of faults."""

import os
import random

import pytest
from contract_rig import ENVIRONMENT
from exact_fuzz import KEYS, digest, draw_faults
from test_same_result import Run, stock  # noqa: F401 - a fixture

__test__ = ENVIRONMENT == "own"  # The folder runs in both environments.
pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]
long = pytest.mark.long

RECIPE = {"norm": 1, "noise": 1, "tokens": 1, "ema": 1, "scaler": 1, "epochs": 3}
"""21 steps, with buffers, dropout, unequal weights and overflows."""


@pytest.fixture
def calm(shared):
    return shared("calm exact run", lambda folder: digest(Run(folder, groups=1, keys=KEYS, **RECIPE)))


@pytest.mark.feature("Bit for bit (`exact_sums`)", "plain")
def test_three_groups_with_a_kill_save_the_bits_of_one_group(tmp_path, calm):
    run = Run(tmp_path, keys=KEYS, faults=[("kill", 0, 3, 2)], **RECIPE)
    assert digest(run) == calm
    run.assert_recovered()
    assert run.results[0]["scale"] < 2**10, "the GradScaler saw no overflow"


@long
@pytest.mark.parametrize("number", range(5))
def test_random_schedules_of_kills_stragglers_and_scaling_give_one_digest(tmp_path, calm, number):
    disturbed = draw_faults(random.Random(f"{os.environ.get('TEST_SEED')} {number}"))
    assert digest(Run(tmp_path, keys=KEYS, **disturbed, **RECIPE)) == calm, disturbed


@long
@pytest.mark.parametrize("options", [{"fsdp": 1}, {"norm": 1, "tokens": 1}], ids=["fsdp2", "plain"])
def test_two_ranks_in_a_group_are_exact_and_close_to_the_stock_job(tmp_path, stock, options):  # noqa: F811
    keys, options = KEYS.replace("= 4", "= 3"), options | {"epochs": 3}
    alone = Run(tmp_path / "alone", groups=1, ranks=2, keys=keys, **options)
    killed = Run(tmp_path / "killed", groups=2, ranks=2, keys=keys, faults=[("kill", 0, 3, 2)], **options)
    assert digest(killed) == digest(alone)
    killed.assert_recovered()
    killed.assert_equals(stock, world_size=6)
