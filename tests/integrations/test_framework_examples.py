"""The documented examples, with fewer steps, run alone and under the launcher."""

import json
import os
import sys
from pathlib import Path

import pytest
from support import forks
from support.event_logs import events_in

ROOT = Path(__file__).parents[2]
pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
SHORTER = {
    "hf_trainer": {"4_000": "320"},
    "accelerate_loop": {"8_000": "160", "% 200": "% 10"},
    "lightning_module": {"4_000": "80"},
    "grpo": {"max_steps=200": "max_steps=40"},
}


def shortened(example, folder):
    text = (ROOT / f"docs/examples/{example}.py").read_text()
    for old, new in SHORTER[example].items():
        assert old in text, old
        text = text.replace(old, new)
    (folder / "script.py").write_text(text)
    return "script.py"


def python(folder, *words, **variables):
    options = {"capture_output": True, "text": True, "timeout": 800, "preload": forks.FRAMEWORKS}
    ended = forks.run([sys.executable, *words], cwd=folder, env=os.environ | variables, **options)
    assert ended.returncode == 0, ended.stdout[-3000:] + ended.stderr[-3000:]
    return ended


def last_steps(file):
    return [event["step"] for event in events_in(file) if event["kind"] == "end"]


@pytest.mark.parametrize(("example", "run_file"), [("hf_trainer", "frameworks"), ("grpo", "grpo")])
@pytest.mark.variants(long=1)
def test_the_example_survives_the_kill_of_its_run_file(example, run_file, tmp_path):
    command = json.dumps(["python", shortened(example, tmp_path)])
    options = ["--launch.command", command, "--launch.folder", "run"]
    python(tmp_path, forks.LAUNCHER, "run", str(ROOT / f"configs/{run_file}.toml"), *options)
    assert json.loads((tmp_path / "run/summary.json").read_text())["failure_count"] == 1
    assert last_steps(tmp_path / "run/events/replica_1.0.jsonl") == [40]


@pytest.mark.feature("Alone under `python` or `torchrun`", "trainer", "accelerate", "lightning")
@pytest.mark.parametrize(
    ("example", "steps"), [("hf_trainer", 80), ("accelerate_loop", 40), ("lightning_module", 40)]
)
def test_the_example_runs_alone(example, steps, tmp_path):
    variables = {"TORCHFT_PLUS_EVENTS": str(tmp_path)}
    if "KUBERNETES_SERVICE_HOST" in os.environ:  # The tests may themselves run in a numbered pod.
        variables["NUM_REPLICA_GROUPS"] = "1"
    ended = python(tmp_path, shortened(example, tmp_path), **variables)
    assert ended.stderr.count("this script runs alone") == 1, ended.stderr[-3000:]
    assert last_steps(tmp_path / "only_group_0.0.jsonl") == [steps]
    assert any((tmp_path / "outputs" / example).iterdir())
