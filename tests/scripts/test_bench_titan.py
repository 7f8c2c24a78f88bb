"""``bench titan``: its check that all jobs do the same work, and its summary rows."""

from __future__ import annotations

import pytest
from benchmarks.titan import page
from benchmarks.titan.bench import CONSTANT, ELASTIC, STOCK, check_same_work

BLOCK = {"tokens": 32.0, "distance": 1.5}


@pytest.mark.parametrize(
    ("change", "message"), [({"tokens": 64}, "64 tokens"), ({"distance": 1.6}, "moved by 1.6")]
)
def test_a_job_that_does_other_work_fails(change: dict[str, float], message: str) -> None:
    check_same_work({STOCK: [BLOCK], CONSTANT: [BLOCK]}, 32)
    with pytest.raises(RuntimeError, match=message):
        check_same_work({STOCK: [BLOCK], CONSTANT: [BLOCK | change]}, 32)


def test_the_summary_has_a_row_for_each_kind_of_batch() -> None:
    rows = [
        {"job": job, "wall_ratio": dict.fromkeys(("median", "median_low", "median_high"), ratio)}
        for job, ratio in {STOCK: 1.0, ELASTIC: 0.9, CONSTANT: 1.1}.items()
    ]
    constant, elastic = page.lines({"rows": rows})
    assert "constant" in constant.what and str(constant.here) == "1.10"
    assert "elastic" in elastic.what and str(elastic.here) == "0.900"
