"""The checkpoints that a release wrote under each framework load completely: training continues as in that release."""

import pytest
from compat.stored_state import unpack
from releases import ROOT, stored_since
from stored_frameworks import BATCH, FRAMEWORKS, SAVED_STEP, STEPS, train


@pytest.mark.parametrize("release", stored_since("0.3.0"))
@pytest.mark.parametrize(
    "name", [pytest.param(one, marks=[pytest.mark.long] if one == "trainer" else []) for one in FRAMEWORKS]
)
def test_a_framework_continues_as_in_the_release(tmp_path, monkeypatch, release, name):
    expected = unpack(ROOT / "tests/compat/fixtures" / release / "frameworks.tar.xz", tmp_path)[name]
    assert len(expected["samples"]) == (STEPS - SAVED_STEP) * BATCH
    monkeypatch.chdir(tmp_path)
    assert train(name) == {key: pytest.approx(value, abs=1e-5) for key, value in expected.items()}
