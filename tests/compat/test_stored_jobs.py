"""What a release saved for each kind of loop loads completely: training continues as it did in that release."""

import json
from pathlib import Path

import pytest
from stored_jobs import JOBS, SAVED_STEP, SINCE_0_5, train
from stored_state import lone_manager, unpack
from support.releases import stored_since

from lighthouse.common.formats import FormatError

FIXTURES = Path(__file__).with_name("fixtures")


@pytest.mark.parametrize(
    ("name", "release"),
    [(name, one) for name in JOBS for one in stored_since("0.5.0" if name in SINCE_0_5 else "0.3.0")],
)
def test_a_job_continues_as_in_the_release(tmp_path, release, name):
    expected = unpack(FIXTURES / release / "jobs.tar.xz", tmp_path)[name]
    assert expected["first_step"] == SAVED_STEP
    assert train(name, tmp_path) == {key: pytest.approx(value, abs=1e-10) for key, value in expected.items()}


@pytest.mark.parametrize("release", stored_since("0.3.0"))
def test_every_entry_of_the_progress_is_restored_and_a_newer_format_is_refused(tmp_path, release):
    unpack(FIXTURES / release / "jobs.tar.xz", tmp_path)
    stored = json.loads((tmp_path / "progress/progress.json").read_text())
    with lone_manager() as manager:
        with pytest.raises(FormatError, match="format version 99"):
            manager.load_progress(stored | {"format_version": 99})
        manager.load_progress(stored)
        restored = json.loads(json.dumps(manager.progress()))
    del stored["format_version"]
    assert stored.items() <= restored.items()
