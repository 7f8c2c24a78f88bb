"""A checkpoint of state callables gives no optimizer state to the parameters that had none."""

from pathlib import Path

import pytest
from safetensors import safe_open
from stored_callables import LAST_STEP, SAVED_STEP, train
from stored_state import unpack

FIXTURES = Path(__file__).with_name("fixtures")
RELEASES = sorted(path.parent.name for path in FIXTURES.glob("*/callables.tar.xz"))


@pytest.mark.parametrize("release", RELEASES)
def test_a_script_continues_as_without_an_interruption(tmp_path, release):
    expected = unpack(FIXTURES / release / "callables.tar.xz", tmp_path)
    assert train(tmp_path / "saved", LAST_STEP) == (SAVED_STEP, pytest.approx(expected, abs=1e-10))


@pytest.mark.parametrize(("step", "version"), [(SAVED_STEP, "3"), (LAST_STEP, "1")])
def test_only_a_file_that_lists_missing_state_has_version_3(tmp_path, step, version):
    train(tmp_path, step)
    [path] = tmp_path.rglob("*.safetensors")
    with safe_open(path, "pt") as file:
        assert file.metadata()["torchft_plus"] == version
