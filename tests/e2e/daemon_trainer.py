"""A plain loop for ``test_daemon_runs.py``. Files in the working folder hold it back or kill it."""

import argparse
import os
import signal
import time
from pathlib import Path

import manager_first
import torch
import torch.distributed as dist

import torchft_plus as ft
from torchft_plus.core.manager.job.services import job_of


def obey(point):
    place = f"{os.environ['REPLICA_ID']}.{os.environ['TORCHELASTIC_RESTART_COUNT']}.{point}"
    Path(f"reached.{place}").touch()
    while Path(f"hold.{place}").exists():
        time.sleep(0.05)
    if Path(f"kill.{place}").exists() and int(os.environ["RANK"]) == int(os.environ["WORLD_SIZE"]) - 1:
        os.kill(os.getpid(), signal.SIGKILL)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--replica-id")
    parser.add_argument("--lr", type=float, default=0.1)
    parser.add_argument("--note")
    parser.add_argument("--no-shutdown", action="store_true")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # A forked rank has torchrun's handler.
    dist.init_process_group("gloo")
    dist.barrier()
    obey("start")
    manager = ft.Manager(ft.ProcessGroupGloo(), min_replica_size=1)
    if job_of(manager).resuming.peers_hold_state():
        obey("skips_checkpoint")
    model = manager_first.build()
    replicated, optimizer = ft.prepare(manager, model, torch.optim.SGD(model.parameters(), lr=options.lr))
    try:
        for step in manager.steps(manager_first.STEPS):
            obey(step)
            optimizer.zero_grad()
            # All groups of a run read the same batches, so the model does not depend on which are present.
            replicated(manager_first.batch(step, dist.get_rank())).square().mean().backward()
            optimizer.step()
        if not options.no_shutdown:
            manager.shutdown()
    finally:
        if manager.is_writer():
            torch.save(model.state_dict(), "0.pt")


if __name__ == "__main__":
    main()
