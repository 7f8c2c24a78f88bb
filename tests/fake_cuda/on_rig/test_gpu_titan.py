"""The shipped run files with a tiny model on two groups of fake GPUs, and the GPUs of restarted ranks."""

from __future__ import annotations

from pathlib import Path

import pytest
from gpu_titan import SHARES_IMPORTS, TWO_RANKS, launch, run_python, spawns
from support.event_logs import events_in
from support.forks import ROOT

pytestmark = [SHARES_IMPORTS, pytest.mark.timeout(600)]
UNTIL_HEALED = {"training.steps": 30, "fault_tolerance.min_replica_size": 2}
"""The survivor waits for the restart, however fast its steps are."""

AFTER_THE_PRELOAD = """
from unittest import mock
from fake_cuda.control import Fake
from torch._inductor.codecache import torch_key
assert not Fake()["nvml_inits"], "NVML's thread would make every start cold"
with mock.patch("builtins.open", side_effect=AssertionError("every rank would hash torch's sources")):
    torch_key()
"""


def test_the_preload_starts_no_nvml_and_hashes_torch(tmp_path: Path) -> None:
    """The zygotes of the other tests are forks, so they would not see a thread that these imports have started."""
    (tmp_path / "look.py").write_text(AFTER_THE_PRELOAD)
    run_python([str(tmp_path / "look.py")], tmp_path, rocm=True)


@pytest.mark.variants(long=1)
@pytest.mark.long
@pytest.mark.parametrize("name", ["mi300_slurm", "mi355_kubernetes"])
def test_a_reference_run_survives_its_communicator_failure(name: str, tmp_path: Path) -> None:
    text = (ROOT / f"configs/reference_{name}.toml").read_text()
    assert "every_s = 180," in text
    text = "".join(line for line in text.splitlines(keepends=True) if "kill =" not in line)
    # The fault is due at once, and so is injected after the first sync.
    (tmp_path / "run.toml").write_text(text.replace("every_s = 180,", "every_s = 0.1, times = 1,"))
    settings = TWO_RANKS | {"fault_tolerance.sync_steps": 2, "training.steps": 12}
    summary, logs = launch(tmp_path / "run.toml", tmp_path, settings, rocm=True)
    assert all(f"fake H100 {device}" in logs for device in range(4))
    assert summary["steps"] == 6 and not summary["failures"] and not summary["missed_faults"]
    events = events_in(tmp_path / "run/events/lighthouse.jsonl")
    quorums = [one for one in events if one["kind"] == "formed" and len(one["members"]) == 2]
    # The Lighthouse's reason is that of the first message, which may be the other group's request for a new quorum.
    of_groups = [one for log in tmp_path.glob("run/events/replica_*.0.jsonl") for one in events_in(log)]
    faults = [one for one in of_groups if one["kind"] == "fault"]
    ended = {one["quorum_id"] for one in faults if "injected communicator failure" in one["reason"]}
    assert len(quorums) >= 2 and ended == {quorums[0]["quorum_id"]}


def _with_kill(config: str, victim: str, folder: Path) -> Path:
    """Copy a shipped run file, with an earlier kill."""
    text = (ROOT / f"configs/{config}.toml").read_text()
    shipped_kill = 'at_step = 12\nkill = "replica_1"'
    assert shipped_kill in text
    (folder / "run.toml").write_text(text.replace(shipped_kill, f'at_step = 6\nkill = "{victim}"'))
    return folder / "run.toml"


@pytest.mark.long
def test_a_standby_takes_the_inherited_gpu_of_the_group_that_it_replaces(tmp_path: Path) -> None:
    file = _with_kill("llama3_debug_cpu", "replica_1", tmp_path)
    settings = UNTIL_HEALED | {"launch.standbys": 1}
    summary, _ = launch(file, tmp_path, settings, CUDA_VISIBLE_DEVICES="6,3,5")
    assert [failure["healed"] for failure in summary["failures"]] == [True]
    assert [one["start"] for one in spawns(tmp_path)] == ["zygote", "zygote", "standby"]
    second = (tmp_path / "run/logs/replica_1.0.log").read_text().rpartition("--- incarnation 2")[2]
    assert "fake H100 3" in second and "fake H100 6" not in second


@pytest.mark.long
def test_a_rank_outlives_its_neighbour_and_builds_its_nccl_groups_again(tmp_path: Path) -> None:
    file = _with_kill("llama3_debug_cpu_fsdp", "replica_1.1", tmp_path)
    summary, _ = launch(file, tmp_path, UNTIL_HEALED | {"launch.restart": "rank"})
    assert [failure["healed"] for failure in summary["failures"]] == [True]
    before, after = (one["pids"] for one in spawns(tmp_path) if one["replica_id"] == "replica_1")
    assert before[0] == after[0] and before[1] != after[1]
