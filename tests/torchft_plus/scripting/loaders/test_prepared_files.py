"""What rank 0 prepares while its loader is built is complete when the other groups read it, as in the stock job."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
from support.data_world import FakeManager
from test_run_seed import managers
from torch import nn
from torch.utils.data import DataLoader

from torchft_plus import prepare
from torchft_plus.core.manager.job.peers.startup_barriers import STARTUP_BARRIERS, StartupBarriers
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.scripting.loaders.sources.epoch_source import Reading
from torchft_plus.scripting.loaders.sources.function_source import FunctionSource

ROWS = [float(row) for row in range(8)]


class OfThread(StartupBarriers, threading.local):
    """Each thread plays a process."""


def with_barrier(write):
    if dist.get_rank() == 0:
        write()
    dist.barrier()


def with_main_process_first(write):
    with STARTUP_BARRIERS.first_group_first():
        write()


@pytest.mark.parametrize("prepare_files", [with_barrier, with_main_process_first])
def test_the_other_groups_wait_for_rank_0(monkeypatch, tmp_path, prepare_files):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    of_thread = OfThread()
    monkeypatch.setattr(STARTUP_BARRIERS, "first_group_first", of_thread.first_group_first)
    monkeypatch.setattr(STARTUP_BARRIERS, "_barriers", of_thread._barriers)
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
        of_thread.hand_over(job_of(manager).peers._barriers)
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


def read_from_own_disk(monkeypatch, build):
    """Return the first batch of the second of two groups."""
    monkeypatch.setenv("RANK", "0")
    source = FunctionSource(FakeManager(1, {}, knows=True), build, 2, "data", 0, lambda: 0, Reading(home=1))
    return next(source.read(1, 0)).batch.tolist()


def test_a_groups_rank_0_prepares_its_own_disk_and_the_split_stays_virtual(monkeypatch, tmp_path):
    file = tmp_path / "rows"

    def build(*_):
        rank = int(os.environ["RANK"])
        if rank == 0:
            torch.save(ROWS, file)
        return DataLoader(torch.load(file)[rank::2], 4)

    assert read_from_own_disk(monkeypatch, build) == ROWS[1::2]


@pytest.mark.parametrize("reads_rank", [False, True])
def test_a_file_that_no_rank_prepares_is_still_an_error(monkeypatch, tmp_path, reads_rank):
    calls = []

    def build(*_):
        calls.append(os.environ["RANK"] if reads_rank else None)
        return DataLoader(torch.load(tmp_path / "rows"))

    with pytest.raises(FileNotFoundError) as caught:
        read_from_own_disk(monkeypatch, build)
    assert calls == (["1", "0"] if reads_rank else [None])
    assert ("LOCAL_RANK" in str(getattr(caught.value, "__notes__", ""))) == reads_rank
