"""What rank 0 prepares while its loader is built is complete when the other groups read it, as in the stock job."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
from test_run_seed import managers
from torch import nn
from torch.utils.data import DataLoader

from torchft_plus import prepare
from torchft_plus.manager.job.peers.prelude import PRELUDE, Prelude
from torchft_plus.manager.job.services import job_of

ROWS = [float(row) for row in range(8)]


class OfThread(Prelude, threading.local):
    """Each thread plays a process."""


def with_barrier(write):
    if dist.get_rank() == 0:
        write()
    dist.barrier()


def with_main_process_first(write):
    with PRELUDE.first_group_first():
        write()


@pytest.mark.parametrize("prepare_files", [with_barrier, with_main_process_first])
def test_the_other_groups_wait_for_rank_0(monkeypatch, tmp_path, prepare_files):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    of_thread = OfThread()
    monkeypatch.setattr(PRELUDE, "first_group_first", of_thread.first_group_first)
    monkeypatch.setattr(PRELUDE, "_meetings", of_thread._meetings)
    file = tmp_path / "rows"
    is_begun = threading.Event()
    was_read = threading.Event()
    seen = []

    def write():
        if not file.exists():
            file.write_text("0 1 2 3")
            is_begun.set()
            was_read.wait(0.5)
            file.write_text("0 1 2 3 4 5 6 7")

    def make_loader(rank, world_size):
        assert rank == 0 or is_begun.wait(100)
        prepare_files(write)
        rows = [float(word) for word in file.read_text().split()]
        seen.append(rows)
        was_read.set()
        return DataLoader(torch.tensor(rows[rank::world_size]).unsqueeze(1), 2)

    def run(manager):
        of_thread.hand_over(job_of(manager)._meetings)
        net = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(net.weight)
        optimizer = torch.optim.SGD(net.parameters(), 1.0)
        model, optimizer, loader = prepare(manager, net, optimizer, make_loader, batch="constant")
        for step in loader.steps(2):
            for batch in step:
                model(-batch).sum().backward()
            optimizer.step()
        return net.weight.item()

    with managers(2) as both, ThreadPoolExecutor(2) as pool:
        monkeypatch.setenv("TORCHFT_LIGHTHOUSE", job_of(both[0]).settings.lighthouse_address)
        weights = list(pool.map(run, both))
    assert seen == [ROWS] * len(seen)
    assert weights == [sum(ROWS) / 2] * 2
