"""The sum within a group of replicated ranks, on devices whose streams run late."""

import pytest
from support.sharded_job import run

pytestmark = [pytest.mark.long, pytest.mark.timeout(200)]


@pytest.mark.variants(long=1)
@pytest.mark.parametrize("gpu", ["cuda", "rocm"])
def test_sharded_gradients_give_the_result_of_ddp(gpu):
    results = run(2, gpu)
    for got, expected, sizes, *_ in results:
        assert got == pytest.approx(expected, rel=0, abs=1e-12)
        assert got == results[0][0]
        assert min(sizes) <= 1.05 * 8 * len(got) / 2
