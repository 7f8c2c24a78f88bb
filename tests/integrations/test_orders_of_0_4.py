"""A checkpoint that release 0.4.0 has written continues with the samples that it would have had there."""

import json
import os
import sys
from pathlib import Path

import pytest
from compat.stored_state import unpack
from orders_of_a_release import JOBS, SAVED, STEPS
from support import forks
from support.releases import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(500)]


def test_a_checkpoint_keeps_its_order_of_samples(tmp_path):
    whole = unpack(ROOT / "tests/compat/fixtures/0.4.0/orders.tar.xz", tmp_path)
    assert {name: len(steps) for name, steps in whole.items()} == dict.fromkeys(JOBS, STEPS)
    script = Path(__file__).with_name("orders_of_a_release.py")
    command = [sys.executable, str(script), str(tmp_path), "resumed"]
    environment = os.environ | {"PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'tests'}"}
    forks.run(command, env=environment, cwd=tmp_path, check=True, timeout=400, preload=forks.STOCK_FRAMEWORKS)
    resumed = json.loads((tmp_path / "resumed.json").read_text())
    assert resumed == {name: steps[SAVED:] for name, steps in whole.items()}
