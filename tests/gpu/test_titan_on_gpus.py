"""TorchTitan's jobs with default settings end with the stock job's weights, whatever fails."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from benchmarks.gpu.jobs import Job, is_titan_02, write_run_file
from benchmarks.gpu.launched import Launched
from judged_jobs import CHECKPOINT, IS_REAL, LIMIT_S, MARKS, TOKENS, disturb, job_environment

pytestmark = MARKS
SHARDED = Job(tokens=TOKENS, groups=2, ranks=2)
EXPERTS = {"model.name": "deepseek_v3", "parallelism.expert_parallel_degree": 2}


@pytest.fixture
def three_groups(gpus: int) -> Job:
    """The attention kernels of torchtitan 0.4 have no float32 on a GPU."""
    return Job(tokens=TOKENS, groups=3, dtype="float32" if is_titan_02() or not gpus else "bfloat16")


@pytest.mark.parametrize(
    "job",
    [replace(SHARDED, micro_batches=2, is_compiled=IS_REAL), replace(SHARDED, more=EXPERTS)],
    ids=["compiled_fsdp", "experts"],
)
def test_sharded_groups_survive_a_kill(
    job: Job, gpus: int, assets: Path, tmp_path: Path, record_property
) -> None:
    killed = disturb(job, [{"at_step": 5, "kill": "replica_0"}], tmp_path, assets, gpus)
    killed.check(record_property)
    assert len(killed.summary["failures"]) == 1 and not killed.summary["lost_steps"]


@pytest.mark.parametrize(
    "chaos",
    [
        [
            {"at_step": 10, "fail_communicator": "replica_0"},
            {"at_step": 20, "stop": "replica_1", "resume_after_s": 15},
        ],
        [{"at_step": 10, "terminate": "replica_2"}],
        [{"at_step": 10, "dead_link": "replica_1"}],
    ],
    ids=["failed_communicator_and_freeze", "sigterm", "dead_link"],
)
def test_three_groups_survive_faults(
    chaos: list[dict], three_groups: Job, gpus: int, assets: Path, tmp_path: Path, record_property
) -> None:
    disturb(three_groups, chaos, tmp_path, assets, gpus).check(record_property)


def test_a_flipped_bit_is_found_within_ten_steps_and_repaired(
    three_groups: Job, gpus: int, assets: Path, tmp_path: Path, record_property
) -> None:
    chaos = [{"at_step": 13, "flip": "replica_2"}]
    flipped = disturb(three_groups, chaos, tmp_path, assets, gpus, settling_steps=15)
    flipped.check(record_property)
    found = flipped.run.divergences(3)
    assert found, "it was not found"
    assert flipped.summary["unaccepted"] == ["diverged"]
    steps = found[0]["step"] - flipped.run.events("launcher", "chaos")[0]["step"]
    record_property("found after", steps)
    assert steps <= 10
    assert {one["outcome"] for one in found} == {"heal"} and found[0]["condemned"] == ["replica_2"]


def test_a_rehearsal_compares_the_steps_with_the_stock_job(gpus: int, assets: Path, tmp_path: Path) -> None:
    keys = SHARDED.keys(tmp_path, assets) | CHECKPOINT | SHARDED.launch_keys(gpus)
    with Launched(write_run_file(tmp_path, keys), job_environment(), ["--rehearse"]) as run:
        run.child.wait_or_kill(2 * LIMIT_S)
    assert (run.folder / "rehearsal.txt").exists(), run.logs()
    report = (run.folder / "rehearsal.txt").read_text()
    assert run.child.process.returncode == 0 and "The stock job has the same" in " ".join(report.split()), (
        report
    )
