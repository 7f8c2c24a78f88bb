"""From a release's DeepSpeed and sharded FSDP2 checkpoints, training reaches the result of the uninterrupted job."""

import pytest
from compat.stored_state import unpack
from stored_sharded import ARCHIVES, BATCH, RANKS, SAVED_STEP, STEPS, train
from support.releases import ROOT, stored_since
from support.stored_forms import one_of_each_form

IN_CI = ("trainer-zero3", "accelerate-fsdp", "lightning-fsdp")
"""Each framework and each kind of sharding."""


@pytest.mark.e2e
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("release", "archive", "job"),
    [
        case if job in IN_CI else pytest.param(*case.values, marks=pytest.mark.long)
        for archive, jobs in ARCHIVES.items()
        for job in jobs
        for case in one_of_each_form(stored_since("0.3.0"), f"{archive}.tar.xz", job, archive, job)
    ],
)
def test_a_sharded_job_continues_as_if_uninterrupted(tmp_path, release, archive, job):
    expected = unpack(ROOT / "tests/compat/fixtures" / release / f"{archive}.tar.xz", tmp_path)[job]
    assert [len(rank["samples"]) for rank in expected] == [(STEPS - SAVED_STEP) * BATCH] * RANKS
    assert train(tmp_path, job) == [
        {key: pytest.approx(value, abs=1e-5) for key, value in rank.items()} for rank in expected
    ]
