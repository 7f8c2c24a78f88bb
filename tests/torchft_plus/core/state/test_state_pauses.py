"""Processes pause in the middle of a shared download from the only holder of the state, with default timeouts."""

import contextlib
import os
import signal
import time

import pytest
import torch
from support.forks import LAUNCHER, Forked

STEPS = 30
SCRIPT = f"""
import os, signal, time
from pathlib import Path
import torch, torchft_plus as ft
from torchft_plus.core.state.joiner import donor_connection, siblings

siblings.LEAST_BYTES, siblings.BLOCK_PIECES = 1, 1
ask, restarted = donor_connection.DonorConnection.ask, Path("killed").exists()

def ask_in_the_pause(*arguments):
    while restarted and not Path("paused").exists():
        Path("downloading").touch()
        time.sleep(0.02)
    ask(*arguments)

donor_connection.DonorConnection.ask = ask_in_the_pause
torch.distributed.init_process_group("gloo")
manager, model = ft.Manager(digest_every=1), torch.nn.Linear(1024, 2048, bias=False)
name = ("joiner" if manager.replica_id() == "replica_1" else "donor") + os.environ["RANK"]
with open(name + ".pids", "a") as pids:
    print(os.getpid(), file=pids)
torch.nn.init.zeros_(model.weight)
model, optimizer = ft.prepare(manager, model, torch.optim.SGD(model.parameters(), lr=1), rank_local=[])
for step in manager.steps({STEPS}):
    if name == "joiner0" and step >= 3 and not restarted:
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    model(torch.full((1024,), -1.0 - step)).sum().backward()
    optimizer.step()
    if restarted and Path("resumed").exists() and manager.is_participating():
        Path("back").touch()
    if step >= 3 and not Path("back").exists():
        time.sleep(4)  # Leave steps for after the pause.
torch.save(next(model.parameters()).detach().unique(), name + ".pt")
manager.shutdown()
"""


@pytest.mark.variants(long=1)
@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize(("paused", "seconds"), [("donor1", 45), ("joiner?", 8)])
def test_the_donor_keeps_its_state_and_the_joiner_returns(tmp_path, monkeypatch, paused, seconds):
    def send(number):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(SCRIPT)
    command = "run --replicas 2 --ranks-per-replica 2 --launch.folder run -- python train.py"
    launcher = Forked(
        [LAUNCHER, *command.split()], os.environ | {"GLOO_SOCKET_IFNAME": "lo"}, tmp_path / "output"
    )
    try:
        while not (tmp_path / "downloading").exists():
            assert launcher.poll() is None, (tmp_path / "output").read_text()
            time.sleep(0.02)
        pids = [int(file.read_text().split()[-1]) for file in tmp_path.glob(f"{paused}.pids")]
        send(signal.SIGSTOP)
        try:
            (tmp_path / "paused").touch()
            time.sleep(seconds)
        finally:
            send(signal.SIGCONT)
        (tmp_path / "resumed").touch()
        assert launcher.wait(180) == 0, (tmp_path / "output").read_text()
    finally:
        launcher.kill()
    assert pids and len((tmp_path / "donor0.pids").read_text().split()) == 1
    weights = [torch.load(file).tolist() for file in tmp_path.glob("*.pt")]
    assert weights == 4 * [[STEPS * (STEPS + 1) / 2]]
