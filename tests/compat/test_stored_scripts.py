"""The programs that a release's batch scripts start still exist. ``tests/clusters`` runs such scripts on SLURM."""

import importlib.util
import re
from pathlib import Path

import pytest

FIXTURES = Path(__file__).with_name("fixtures")


@pytest.mark.parametrize(
    "script", sorted(str(path.relative_to(FIXTURES)) for path in FIXTURES.glob("*/slurm_*.sh"))
)
def test_the_modules_of_a_batch_script_exist(script):
    modules = re.findall(r"-m (torchft_plus[\w.]*)", (FIXTURES / script).read_text())
    assert modules
    assert [module for module in modules if importlib.util.find_spec(module) is None] == []
