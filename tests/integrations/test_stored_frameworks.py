"""The checkpoints that a release wrote under each framework load completely: training continues as in that release."""

import pytest
from compat.stored_state import unpack
from stored_frameworks import BATCH, FIRST_RELEASE, FRAMEWORKS, SAVED_STEP, STEPS, train
from support.releases import ROOT, stored_since


@pytest.mark.parametrize(
    ("name", "release"),
    [
        pytest.param(name, release, marks=[pytest.mark.long] if name == "trainer" else [])
        for name in FRAMEWORKS
        for release in stored_since(FIRST_RELEASE.get(name, "0.3.0"))
    ],
)
def test_a_framework_continues_as_in_the_release(tmp_path, monkeypatch, release, name):
    expected = unpack(ROOT / "tests/compat/fixtures" / release / "frameworks.tar.xz", tmp_path)[name]
    assert len(expected["samples"]) == (STEPS - SAVED_STEP) * BATCH
    monkeypatch.chdir(tmp_path)
    assert train(name) == {key: pytest.approx(value, abs=1e-5) for key, value in expected.items()}
