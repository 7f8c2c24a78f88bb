"""The launcher and TorchTitan on the eight fake devices, as a user starts them."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest
from cluster import ROOT, until
from fake_cuda.build import environment
from fake_cuda.control import PRIMUS

from torchft_plus.launch.host.zygote_keeper import ZygoteKeeper

pytestmark = pytest.mark.timeout(600)

TINY = {
    "model.flavor": "debugmodel",
    "training.dataset": "c4_test",
    "training.seq_len": 16,
    "training.global_batch_size": -1,
    "training.steps": 3,
    "lr_scheduler.warmup_steps": 1,
    "metrics.log_freq": 1,
    "compile.enable": "false",  # Triton's kernels need a real GPU.
    "fault_tolerance.process_group": "nccl",
    "fault_tolerance.group_size": 2,
    "fault_tolerance.min_replica_size": 1,
    "fault_tolerance.digest_every": 1,
    "fault_tolerance.timeout_ms": 240_000,
    "launch.backend": "local",
    "launch.replicas": 2,
    "launch.gpus_per_rank": 1,
}


def _run(config: Path, folder: Path, settings: dict[str, object], **variables: str) -> tuple[dict, str]:
    """Run the launcher, and return the summary and the logs."""
    subprocess.run(
        [sys.executable, "-m", "torchft_plus.titan.assets", "--out", folder], check=True, timeout=120
    )
    settings = settings | {
        "launch.folder": folder / "run",
        "job.dump_folder": folder / "dump",
        "model.hf_assets_path": folder / "tokenizer",
        "training.dataset_path": folder / "text",
    }
    command = [sys.executable, "-m", "torchft_plus", "run", str(config)]
    command += [f"--{name}={value}" for name, value in settings.items()]
    ended = subprocess.run(
        command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True, timeout=560
    )
    logs = "".join(path.read_text() for path in sorted(folder.glob("run/**/replica*.log")))
    assert ended.returncode == 0, ended.stdout[-3000:] + ended.stderr[-2000:] + logs[-4000:]
    summary = json.loads((folder / "run" / "summary.json").read_text())
    assert "VIOLATION" not in logs and "not finite" not in logs and "B/parameter" in logs
    assert summary["digests"]["compared"] and not summary["digests"]["unequal"] and not summary["lost_steps"]
    return summary, logs


LOADS_ON_THE_HOST = """
import time, torch, torchft_plus
torch.manual_seed(0)
model = torch.nn.Linear(4, 4).cuda()
manager, average = torchft_plus.Manager(), {"weight": torch.zeros(4, device="cuda")}
model, optimizer = torchft_plus.prepare(manager, model, torch.optim.SGD(model.parameters(), 0.01))
manager.state.register_state_dict("average", lambda: average, lambda got: average.update(weight=got["weight"].cpu()))
for step in manager.steps(100_000):
    optimizer.zero_grad()
    model(torch.randn(4, device="cuda")).sum().backward()
    optimizer.step()
    time.sleep(0.1)
"""


def test_a_rehearsal_reports_state_on_the_wrong_device(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(LOADS_ON_THE_HOST)
    flags = ["--rehearse", "--replicas=2", "--gpus-per-rank=1", "train.py"]
    command = [sys.executable, "-m", "torchft_plus", "verify", *flags]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=500)
    assert ended.returncode == 1, ended.stdout + ended.stderr
    report = next(tmp_path.glob("outputs/*/rehearsal.txt")).read_text()
    assert re.search(r"a killed group returns +FAILED", report) and "peak GPU memory" in report
    assert "'average/weight' is on cpu here and on cuda in the other groups" in report


@pytest.mark.parametrize(
    ("config", "ranks"),
    [
        ("h100", 2),
        pytest.param("mi300", 4, marks=pytest.mark.long),
        pytest.param("mi300_diloco", 2, marks=pytest.mark.long),
    ],
)
def test_a_shipped_gpu_run_takes_its_first_steps(config: str, ranks: int, tmp_path: Path) -> None:
    """Two groups of FSDP ranks, with the file's mixed precision, fused AdamW and checkpoints."""
    shape = {"launch.ranks_per_replica": ranks, "parallelism.data_parallel_shard_degree": ranks}
    if "diloco" in config:
        shape |= {"training.steps": 8, "fault_tolerance.sync_steps": 8}
    variables = {}
    if config != "h100":
        shape["fault_tolerance.process_group"] = "rccl"
        variables = environment(tmp_path, rocm=True) | PRIMUS
    summary, logs = _run(ROOT / f"configs/llama3_8b_{config}.toml", tmp_path, TINY | shape, **variables)
    assert summary["steps"] >= 3 and not summary["failures"]
    assert all(f"fake H100 {device}" in logs for device in range(2 * ranks))
    assert ("RCCL 2.27.7" in logs) == (config != "h100") and "share a hardware queue" not in logs


@pytest.mark.long
@pytest.mark.parametrize("start", ["zygote", "standby"])
def test_a_forked_rank_takes_the_inherited_gpu_of_the_group_that_it_replaces(
    tmp_path: Path, start: str
) -> None:
    settings = TINY | {"training.steps": 30, "launch.standbys": int(start == "standby")}
    summary, _ = _run(
        ROOT / "configs/llama3_debug_cpu.toml", tmp_path, settings, CUDA_VISIBLE_DEVICES="6,3,5"
    )
    assert [failure["healed"] for failure in summary["failures"]] == [True]
    starts = re.findall(r'"start": "(\w+)"', (tmp_path / "run/events/launcher.jsonl").read_text())
    second = (tmp_path / "run/logs/replica_1.0.log").read_text().rpartition("--- incarnation 2")[2]
    assert starts == ["zygote", "zygote", start] and "fake H100 3" in second and "fake H100 6" not in second


@pytest.mark.long
def test_a_rank_outlives_its_neighbour_and_builds_its_nccl_groups_again(tmp_path: Path) -> None:
    file = tmp_path / "run.toml"
    text = (ROOT / "configs/llama3_debug_cpu_fsdp.toml").read_text()
    file.write_text(text.replace('at_step = 12\nkill = "replica_1"', 'at_step = 3\nkill = "replica_1.1"'))
    summary, _ = _run(file, tmp_path, TINY | {"training.steps": 20, "launch.restart": "rank"})
    assert [failure["healed"] for failure in summary["failures"]] == [True]
    events = map(json.loads, (tmp_path / "run/events/launcher.jsonl").read_text().splitlines())
    before, after = (
        one["pids"] for one in events if (one["kind"], one.get("replica_id")) == ("spawn", "replica_1")
    )
    assert before[0] == after[0] and before[1] != after[1]


def test_a_zygote_whose_imports_wake_the_driver_forks_nothing(tmp_path: Path) -> None:
    (tmp_path / "careless.py").write_text("import torch; torch.cuda.init()")
    told = []
    keeper = ZygoteKeeper(
        [str(tmp_path / "x.py")], ["careless"], os.environ, tmp_path / "log", lambda *news: told.append(news)
    )
    until(lambda: keeper.poll(time.monotonic(), may_start=True) or bool(told), 120, "it said nothing")
    assert told[0][1] == "unusable" and "GPU driver" in told[0][2] and keeper.close()


def test_a_zygote_counts_gpus_on_rocm_without_amdsmi(tmp_path: Path) -> None:
    (tmp_path / "counts.py").write_text(
        "import torch; assert torch.version.hip and torch.cuda.device_count() == 2"
    )
    variables, told = environment(tmp_path, rocm=True) | {"CUDA_VISIBLE_DEVICES": "0,1"}, []
    keeper = ZygoteKeeper(
        [str(tmp_path / "x.py")],
        ["torchft_plus.preload", "counts"],
        variables,
        tmp_path / "log",
        lambda *news: told.append(news),
    )
    until(lambda: keeper.poll(time.monotonic(), may_start=True) or bool(told), 240, "it said nothing")
    until(keeper.close, 30, "it did not end")
    assert told[0][1] == "ready", told


@pytest.mark.parametrize(
    ("rccl", "exported", "expected"),
    [
        ("rccl-2.30", PRIMUS, ["stopped by revoke"]),
        pytest.param("rccl", PRIMUS, ["stopped by abort in"], marks=pytest.mark.long),
        pytest.param(
            "rccl-2.30.7",
            {"FAKE_CUDA": "rocm=1,rccl_version=23007,revoke_misses_queued=1"},
            ["the revoke missed them", "QUEUES=2, backward while the other group is late", "0 call(s) still"],
            marks=pytest.mark.long,
        ),
        pytest.param(None, {}, ["stopped by revoke"], marks=pytest.mark.long),
    ],
)
def test_gpu_check_passes(
    rccl: str | None, exported: dict[str, str], expected: list[str], tmp_path: Path
) -> None:
    variables = environment(tmp_path, rocm=True, rccl=rccl) if rccl else environment(tmp_path)
    variables |= exported | {
        "CUDA_VISIBLE_DEVICES": "0,1,2,3",
        "TORCH_NCCL_ENCRYPTION_KEY": "hidden",
    }
    command = [sys.executable, "-m", "torchft_plus.gpu_check", "--size-mb", "16", "--backend", "nccl"]
    ended = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=500)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    # Only the probe of opposite orders has collectives of this size.
    assert "VIOLATION" not in re.sub(
        r"VIOLATION: .* different orders; their sizes:( 1536)+\n", "", ended.stderr
    )
    assert "not tried" not in ended.stdout and "hidden" not in ended.stdout + ended.stderr
    rows = (
        "init of 4 ranks",
        "peer dies in a collective",
        "peer dies 0% into an init",
        "reduced during the backward",
        "not held up",
        "no deadlock",
        *expected,
        'replicated ranks, reduce_after_backward = "always"',
    )
    assert all(row in ended.stdout for row in rows), ended.stdout
