"""The fuzzer of the constant batch. ``EXACT_CASES=N`` sets the number of cases in each environment."""

import os

import pytest
from exact_fuzz import draw_case, play
from seeding import FIRST_SEED

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]


@pytest.mark.feature("Bit for bit (`exact_sums`)", "plain", "trainer", "accelerate", "lightning")
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + int(os.environ.get("EXACT_CASES", 6))))
def test_a_random_loop_under_random_faults_saves_the_bits_of_an_undisturbed_group(tmp_path, seed):
    case = draw_case(seed)
    calm, disturbed = play(case, tmp_path)
    assert disturbed == calm, case
