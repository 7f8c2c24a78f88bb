"""``manager=`` takes a Manager that was created before the framework chose a device and started torch.distributed."""

import json
import sys

import given_manager
import pytest
import torch
from support import forks

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(400)]


@pytest.mark.parametrize("framework", ["lightning", "accelerate", "transformers"])
@pytest.mark.variants(ci=1, long=1)
def test_groups_of_two_ranks_train_like_one_process(framework, tmp_path):
    """On the fake CUDA, or with GPUs, this uses NCCL."""
    gpu = torch.cuda.device_count() >= 4
    command = json.dumps(["python", given_manager.__file__, str(tmp_path), "2", framework, *["--gpu"] * gpu])
    (tmp_path / "run.toml").write_text(
        "[fault_tolerance]\nenable = true\n"
        f"[launch]\nreplicas = 2\nranks_per_replica = 2\ngpus_per_rank = {int(gpu)}\nmax_restarts = 0\n"
        f'preload = ["torchft_plus.integrations.{framework}"]\nfolder = "{tmp_path / "run"}"\ncommand = {command}\n'
    )
    ended = forks.run(
        [sys.executable, forks.LAUNCHER, "run", "run.toml"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=380,
        preload=forks.FRAMEWORKS,
    )
    logs = "".join(path.read_text()[-3000:] for path in sorted(tmp_path.glob("run/**/replica*.log")))
    assert ended.returncode == 0, ended.stdout[-3000:] + ended.stderr[-2000:] + logs
    for rank in range(4):
        torch.testing.assert_close(torch.load(tmp_path / f"{rank}.pt"), given_manager.expected())
