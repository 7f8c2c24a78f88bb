"""The documented examples run under plain python, as one group."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
STEPS = {"hf_trainer": 1000, "accelerate_loop": 2000, "lightning_module": 2000}


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.feature("Alone under `python` or `torchrun`", "trainer", "accelerate", "lightning")
@pytest.mark.parametrize("example", STEPS)
def test_the_example_runs_alone(example, tmp_path):
    variables = {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1", "TORCHFT_PLUS_EVENTS": str(tmp_path)}
    if "KUBERNETES_SERVICE_HOST" in os.environ:  # The tests may themselves run in a numbered pod.
        variables["NUM_REPLICA_GROUPS"] = "1"
    command = [sys.executable, str(ROOT / f"docs/examples/{example}.py")]
    ended = subprocess.run(command, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True)
    assert ended.returncode == 0 and ended.stderr.count("this script runs alone") == 1, ended.stderr[-3000:]
    events = map(json.loads, (tmp_path / "only_group_0.0.jsonl").read_text().splitlines())
    assert [one["step"] for one in events if one["kind"] == "end"] == [STEPS[example]]
    assert any((tmp_path / "outputs" / example).iterdir())
