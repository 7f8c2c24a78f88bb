"""The documented examples run under the launcher, and under torchrun with a Lighthouse of their own."""

import json
import os
import subprocess
import sys
from pathlib import Path

import forks
import pytest
from event_logs import events_in
from ports import free_port

from lighthouse.server.threaded import LighthouseServer

ROOT = Path(__file__).parents[2]
EXAMPLES = {"hf_trainer": 500, "accelerate_loop": 1000, "lightning_module": 1000, "grpo": 200}
pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.parametrize("example", EXAMPLES)]


def events(folder, group, kind):
    return [event for event in events_in(folder / f"replica_{group}.0.jsonl") if event["kind"] == kind]


def test_the_example_survives_a_kill_under_the_launcher(example, tmp_path):
    command = [sys.executable, forks.LAUNCHER, "run"]
    if example == "grpo":
        command += ["configs/grpo.toml"]
    else:
        script = json.dumps(["python", f"docs/examples/{example}.py"])
        command += ["configs/frameworks.toml", "--launch.command", script]
    command += ["--launch.folder", str(tmp_path / "run")]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "CHECKPOINTS": str(tmp_path / "checkpoints")}
    done = forks.run(
        command,
        cwd=ROOT,
        env=environment,
        capture_output=True,
        text=True,
        timeout=800,
        preload=forks.FRAMEWORKS,
    )
    print(done.stdout[-1500:])
    assert done.returncode == 0, done.stderr[-3000:]
    assert events(tmp_path / "run/events", 1, "end")[-1]["step"] == EXAMPLES[example]


def test_the_example_runs_under_torchrun(example, tmp_path):
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=2, expected_replicas=2) as lighthouse:
        environment = os.environ | {
            "PYTHONPATH": str(ROOT),
            "CHECKPOINTS": str(tmp_path / "checkpoints"),
            "TORCHFT_LIGHTHOUSE": lighthouse.address(),
            "TORCHFT_PLUS_EVENTS": str(tmp_path),
            "NUM_REPLICA_GROUPS": "2",
            "OMP_NUM_THREADS": "1",
        }
        processes = []
        for group in range(2):
            port = str(free_port())
            command = [sys.executable, "-m", "torch.distributed.run", "--master-addr", "127.0.0.1"]
            command += ["--master-port", port, f"docs/examples/{example}.py"]
            own = environment | {"REPLICA_ID": f"replica_{group}"}
            processes.append(subprocess.Popen(command, cwd=ROOT, env=own))
        try:
            assert [one.wait(800) for one in processes] == [0, 0]
        finally:
            for process in processes:
                process.terminate()
    assert [events(tmp_path, group, "end")[-1]["step"] for group in range(2)] == [EXAMPLES[example]] * 2
