"""A checkpoint that release 0.4.0 has written continues with the samples that it would have had there."""

import json
import os
import sys
from pathlib import Path

import pytest
from orders_of_a_release import JOBS, SAVED, STEPS
from support import forks
from support.releases import ALL_COMMITS, ROOT, checkout

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]


def test_a_checkpoint_keeps_its_order_of_samples(tmp_path):
    def orders(source, mode):
        command = [
            sys.executable,
            str(Path(__file__).with_name("orders_of_a_release.py")),
            str(tmp_path),
            mode,
        ]
        environment = os.environ | {"PYTHONPATH": f"{source}{os.pathsep}{ROOT / 'tests'}"}
        forks.run(
            command, env=environment, cwd=tmp_path, check=True, timeout=400, preload=forks.STOCK_FRAMEWORKS
        )
        result = json.loads((tmp_path / f"{mode}.json").read_text())
        assert Path(result["source"]).parents[1] == source
        return result["orders"]

    whole, resumed = orders(checkout(ALL_COMMITS["0.4.0"]), "whole"), orders(ROOT, "resumed")
    assert {name: len(steps) for name, steps in whole.items()} == dict.fromkeys(JOBS, STEPS)
    assert resumed == {name: steps[SAVED:] for name, steps in whole.items()}
