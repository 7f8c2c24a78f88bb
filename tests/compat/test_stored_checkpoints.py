"""The files that a release's ``save_checkpoint`` wrote load completely: training continues as it did in that release."""

from pathlib import Path

import pytest
from stored_checkpoints import SAVED_STEP, run_job
from stored_state import unpack
from support.forks import Forked
from support.releases import stored_since
from support.stored_forms import one_of_each_form

FIXTURES = Path(__file__).with_name("fixtures")


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize(
    "release", ["0.2.0", *one_of_each_form(stored_since("0.3.0"), "checkpoints.tar.xz", "")]
)
def test_a_job_continues_as_in_the_release(tmp_path, release, ranks):
    def start(command, env):
        return Forked(command[1:], env, tmp_path / "log")

    expected = unpack(FIXTURES / release / "checkpoints.tar.xz", tmp_path)[f"ranks_{ranks}"]
    assert [one["first_step"] for one in expected] == [SAVED_STEP] * ranks
    assert run_job(tmp_path / f"ranks_{ranks}", ranks, start) == [
        {name: pytest.approx(value, abs=1e-6) for name, value in one.items()} for one in expected
    ]
