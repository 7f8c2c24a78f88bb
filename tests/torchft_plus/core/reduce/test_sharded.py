"""Two groups of replicated ranks send one gradient between them, and compute what torch's DDP computes on all those ranks."""

import pytest
from support.sharded_job import BROKEN_STEP, STEPS, run

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(200)]


@pytest.fixture(scope="module")
def results():
    return run(2)


def test_the_result_is_that_of_ddp_despite_a_failure_a_nan_and_an_unfrozen_parameter(results):
    for got, expected, *_ in results:
        assert got == pytest.approx(expected, rel=0, abs=1e-12)
        assert got == results[0][0]


def test_a_failed_reduction_is_repeated_without_computing_again(results):
    for *_, forwards, quorums in results:
        assert forwards == STEPS
        assert quorums[BROKEN_STEP] > quorums[0]


def test_a_group_sends_one_gradient_to_the_other_groups(results):
    gradient_bytes = 8 * len(results[0][0])
    sent = sum(min(sizes) for _, _, sizes, *_ in results[: len(results) // 2])
    assert 0.99 <= sent / gradient_bytes <= 1.05
