"""A spike that the launcher injects into one rank does not reach the model. This file is also the training script."""

import json
import os
import sys
import time
from pathlib import Path

import pytest
import torch
from support import forks
from torch import nn
from torch.utils.data import DataLoader

STEPS, INJECTED_AT, BATCH, RANKS = 24, 13, 8, 4
STOCK_BACKWARD = torch.autograd.backward
ROWS = torch.randn(STEPS * BATCH * RANKS, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


def build():
    torch.manual_seed(0)
    model = nn.Linear(4, 1).double()
    return model, torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)


def loss_of(model, rows):
    return (model(rows) - rows.sum(1, keepdim=True)).square().mean()


def train(folder: Path) -> None:
    import torchft_plus as ft

    manager = ft.Manager()
    model, optimizer, loader = ft.prepare(manager, *build(), DataLoader(ROWS, BATCH), batch="constant")
    for step in loader.steps(STEPS):
        if step.number == INJECTED_AT and not (folder / "injected").exists():
            wait_for_injection(manager.data_rank(), folder)
        for rows in step:
            loss_of(model, rows).backward()
        optimizer.step()
    if manager.is_writer():
        torch.save(model.module.weight.detach(), folder / "weight.pt")
    manager.shutdown()


def wait_for_injection(rank: int, folder: Path) -> None:
    end_s = time.monotonic() + 60
    while rank == RANKS - 1 and torch.autograd.backward is STOCK_BACKWARD:
        assert time.monotonic() < end_s
        time.sleep(0.01)
    if rank == RANKS - 1:
        (folder / "injected").touch()


@pytest.mark.e2e
@pytest.mark.long
def test_a_faulty_rank_is_found_and_the_result_is_that_of_plain_torch(tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text(f"""
[fault_tolerance]
enable = true
on_spike = "skip"
batch = "constant"
balance = false
[launch]
replicas = 2
ranks_per_replica = 2
command = {json.dumps([sys.executable, __file__, str(tmp_path)])}
folder = {json.dumps(str(tmp_path / "run"))}
[[chaos]]
at_step = {INJECTED_AT}
spike = "replica_1.1"
""")
    command = [sys.executable, forks.LAUNCHER, "run", str(tmp_path / "run.toml")]
    env = os.environ | {"OMP_NUM_THREADS": "1"}
    run = forks.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=240)
    output = run.stdout + run.stderr
    assert run.returncode == 0, output
    assert (
        f"replica_1: gradient spike in step {INJECTED_AT + 1}" in output and "this host is at fault" in output
    )
    model, optimizer = build()
    for rows in ROWS.split(BATCH * RANKS):
        optimizer.zero_grad()
        loss_of(model, rows).backward()
        optimizer.step()
    torch.testing.assert_close(torch.load(tmp_path / "weight.pt"), model.weight)


if __name__ == "__main__":
    train(Path(sys.argv[1]))
