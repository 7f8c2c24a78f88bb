"""With --patch-trainers, a script that never mentions torchft_plus gets our classes. tests/differential trains with them."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
ENVIRONMENT = os.environ | {"PYTHONPATH": str(HERE.parents[1]), "OMP_NUM_THREADS": "1"}
pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.feature("No changed line (`--patch-trainers`)", "trainer", "lightning")
@pytest.mark.long
def test_every_trainer_gets_the_mixin_first_and_every_strategy_is_replaced_or_refused(tmp_path):
    """The rank is a new interpreter, so that the frameworks are patched while they are imported."""
    options = ["--patch-trainers", "--launch.folder=run", "--launch.zygote=false"]
    command = [sys.executable, "-m", "torchft_plus", "run", *options, HERE / "patched_classes.py"]
    ended = subprocess.run(
        command, cwd=tmp_path, env=ENVIRONMENT, capture_output=True, text=True, timeout=800
    )
    log = (tmp_path / "run/logs/replica_0.0.log").read_text()
    assert "\nchecked\n" in log and "SFTTrainer is made fault tolerant" in log, log
    assert ended.returncode == 2 and "num_nodes=1 and devices=2" in ended.stdout
