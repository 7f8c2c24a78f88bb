"""A rehearsal, the zygote and ``gpu_check`` on the eight fake devices, as a user starts them."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest
from cluster import until
from fake_cuda.build import environment
from fake_cuda.control import PRIMUS

from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.host import prctl
from torchft_plus.core.launch.host.process import ChildProcess
from torchft_plus.core.launch.host.programs import Program
from torchft_plus.core.launch.host.rank_environment import host_environment
from torchft_plus.core.launch.host.zygote_process import ZygoteProcess

pytestmark = pytest.mark.timeout(600)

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


@pytest.mark.long
def test_a_rehearsal_reports_state_on_the_wrong_device(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(LOADS_ON_THE_HOST)
    flags = ["--rehearse", "--replicas=2", "--gpus-per-rank=1", "train.py"]
    command = [sys.executable, "-m", "torchft_plus", "verify", *flags]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=500)
    assert ended.returncode == 1, ended.stdout + ended.stderr
    report = next(tmp_path.glob("outputs/*/rehearsal.txt")).read_text()
    assert re.search(r"a killed group returns +FAILED", report) and "peak GPU memory" in report
    assert "'average/weight' is on cpu here and on cuda in the other groups" in report


@pytest.mark.long
def test_a_zygote_whose_imports_wake_the_driver_forks_nothing(tmp_path: Path) -> None:
    (tmp_path / "careless.py").write_text("import torch; torch.cuda.init()")
    told = []
    zygote_owner = ZygoteProcess(
        [str(tmp_path / "x.py")], ["careless"], os.environ, tmp_path / "log", lambda *news: told.append(news)
    )
    until(lambda: zygote_owner.poll(time.monotonic(), may_start=True) or bool(told), 120, "it said nothing")
    assert told[0][1] == "unusable" and "GPU driver" in told[0][2] and zygote_owner.close()


COUNTS_AT_IMPORT = """
import torch
with_nvml = torch.cuda.is_available() and torch.cuda.device_count()
torch.version.hip = "7.2"  # Without amdsmi, a ROCm build asks the runtime.
with_runtime = torch.cuda.device_count()
torch.version.hip = None
"""
USES_ITS_GPU = """
import counts, torch
print(counts.with_nvml, counts.with_runtime, torch.cuda.get_device_name(1), torch.ones(3).cuda().sum().item())
"""


@pytest.mark.long
def test_ranks_start_warm_although_the_imports_count_gpus(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each rank has its own GPUs, and the counts from the imports are those of a cold start."""
    monkeypatch.chdir(tmp_path)
    Path("counts.py").write_text(COUNTS_AT_IMPORT)
    Path("train.py").write_text(USES_ITS_GPU)
    launch = {"command": ["python", "train.py"], "preload": ["counts"], "gpus_per_rank": 2, "replicas": 2}
    run = RunFile.from_document(tmp_path / "run.toml", {"launch": launch})
    variables = environment(tmp_path) | {"CUDA_VISIBLE_DEVICES": "1,2,3,5,7"}
    told = []
    program = Program(run, variables, tmp_path / "log", lambda *news: told.append(news))
    zygote = program.zygote
    prctl.adopt_orphans(True)
    try:
        until(lambda: zygote.poll(time.monotonic(), may_start=True) or bool(told), 240, "it said nothing")
        assert told[0][1] == "ready", told
        for slot, gpu in ((1, 5), (0, 2)):
            of_rank = host_environment(variables, run, slot)
            rank = ChildProcess(program.command, of_rank, tmp_path / "rank.log", fork=zygote.fork)
            until(rank.reap, 120, "the rank did not end")
            assert rank.forked and "".join(rank.last_lines(1)) == f"2 2 fake H100 {gpu} 3.0"
    finally:
        prctl.adopt_orphans(False)
        until(zygote.close, 30, "it did not end")


@pytest.mark.variants(long=1)
@pytest.mark.parametrize(
    ("rccl", "exported", "expected"),
    [
        ("rccl-2.30", PRIMUS, ["stopped by revoke"]),
        pytest.param(
            "rccl-2.30.7",
            {"FAKE_CUDA": "rocm=1,rccl_version=23007,revoke_misses_queued=1"},
            ["the revoke missed them", "QUEUES=2, backward while the other group is late", "0 call(s) still"],
            marks=pytest.mark.long,
        ),
        pytest.param(
            None,
            {"CUDA_VISIBLE_DEVICES": "3"},
            ["stopped by revoke", "(4 ranks share 1 GPU(s))", "- a GPU for each rank"],
            marks=pytest.mark.long,
        ),
    ],
)
def test_gpu_check_passes(
    rccl: str | None, exported: dict[str, str], expected: list[str], tmp_path: Path
) -> None:
    variables = environment(tmp_path, rocm=True, rccl=rccl) if rccl else environment(tmp_path)
    variables |= {"CUDA_VISIBLE_DEVICES": "0,1,2,3", "TORCH_NCCL_ENCRYPTION_KEY": "hidden"} | exported
    gpus = variables["CUDA_VISIBLE_DEVICES"].count(",") + 1
    command = [sys.executable, "-m", "torchft_plus.gpu_check", "--size-mb", "16", "--backend", "nccl"]
    ended = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=500)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    # Only the probe of opposite orders has collectives of this size.
    assert "VIOLATION" not in re.sub(
        r"VIOLATION: .* different orders; their sizes:( 1536)+\n", "", ended.stderr
    )
    table, _, gaps = ended.stdout.partition("gpu-check passed, but it has not tried:")
    assert "not tried" not in table and "hidden" not in ended.stdout + ended.stderr
    assert "the backend torch_nccl" in gaps and ("a GPU for each rank" in gaps) == (gpus < 4)
    rows = (
        f"interface for the state of GPU {gpus - 1}",
        f"init of {max(gpus, 2)} ranks",
        "first transfer of the state over the communicator",
        "peer dies in a collective",
        "peer dies 0% into an init",
        "reduced during the backward",
        "not held up",
        "no deadlock",
        *expected,
        'replicated ranks, reduce_after_backward = "always"',
    )
    assert all(row in ended.stdout for row in rows), ended.stdout
