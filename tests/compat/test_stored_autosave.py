"""A job resumes from the autosave that a release has written."""

import json
from pathlib import Path

import pytest
from releases import stored_since
from stored_autosave import SAVED_STEP, STEPS, run_job
from stored_state import unpack


@pytest.mark.slow
@pytest.mark.parametrize("release", stored_since("0.4.0"))
def test_a_job_continues_from_the_autosave(tmp_path, release):
    expected = unpack(Path(__file__).with_name("fixtures") / release / "autosave.tar.xz", tmp_path)
    run_job(tmp_path)
    observed = json.loads((tmp_path / "observed.json").read_text())
    assert observed["steps"] == list(range(SAVED_STEP, STEPS))
    assert observed["weights"] == pytest.approx(expected["weights"], abs=1e-10)
