"""Dry runs of the two reference experiments: a tiny model on two groups of fake GPUs, with the file's communicator failure."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from cluster import ROOT
from fake_cuda.build import environment
from fake_cuda.control import PRIMUS
from test_gpu_runs import TINY, _run

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.mark.parametrize(
    ("name", "library"), [("mi300_slurm", "rccl"), ("mi355_kubernetes", "rccl"), ("mi300_slurm", "nccl")]
)
def test_a_reference_run_survives_its_communicator_failure(name: str, library: str, tmp_path: Path) -> None:
    text = (ROOT / f"configs/reference_{name}.toml").read_text()
    assert "every_s = 180," in text
    text = "".join(line for line in text.splitlines(keepends=True) if "kill =" not in line)
    # The fault is due at once, and so is injected after the first sync.
    (tmp_path / "run.toml").write_text(text.replace("every_s = 180,", "every_s = 0.1, times = 1,"))
    settings = TINY | {
        "launch.backend": "local",
        "launch.ranks_per_replica": 2,
        "parallelism.data_parallel_shard_degree": 2,
        "fault_tolerance.process_group": library,
        "fault_tolerance.sync_steps": 2,
        "training.steps": 12,
    }
    variables = environment(tmp_path, rocm=True) | PRIMUS if library == "rccl" else {}
    summary, logs = _run(tmp_path / "run.toml", tmp_path, settings, **variables)
    assert summary["steps"] == 6 and not summary["failures"] and not summary["missed_faults"]
    assert ("RCCL 2." in logs) == (library == "rccl")
    events = map(json.loads, (tmp_path / "run/events/lighthouse.jsonl").read_text().splitlines())
    quorums = [one for one in events if one["kind"] == "formed" and len(one["members"]) == 2]
    # The Lighthouse's reason is that of the first message, which may be the other group's request for a new quorum.
    lines = [
        line for log in tmp_path.glob("run/events/replica_*.0.jsonl") for line in log.read_text().splitlines()
    ]
    faults = [one for one in map(json.loads, lines) if one["kind"] == "fault"]
    ended = {one["quorum_id"] for one in faults if "injected communicator failure" in one["reason"]}
    assert len(quorums) >= 2 and ended == {quorums[0]["quorum_id"]}
