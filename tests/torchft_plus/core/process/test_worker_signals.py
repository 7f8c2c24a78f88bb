"""A loader's workers outlive a scheduler's signal, and nothing else about their signals changes."""

import contextlib
import functools
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from support import forks
from torch.utils.data import DataLoader
from torch.utils.data._utils import worker as torchs_worker

from torchft_plus.core.process import worker_signals


class Signalled:
    def __len__(self):
        return 1

    def __getitem__(self, index):
        program = subprocess.Popen(["sleep", "100"])
        program.terminate()
        for number in (signal.SIGTERM, signal.SIGUSR1):
            os.kill(os.getpid(), number)
        return program.wait()


@contextlib.contextmanager
def pending_sigterm(worker):
    """Stop the worker with another process's SIGTERM pending. The kernel merges one that is sent in the block with it."""
    os.kill(worker.pid, signal.SIGSTOP)
    try:
        # A thread that has not stopped yet could still take the signal.
        threads = Path(f"/proc/{worker.pid}/task")
        end_s = time.monotonic() + 60
        while not all("State:\tT" in thread.read_text() for thread in threads.glob("*/status")):
            assert time.monotonic() < end_s
            time.sleep(0.01)
        subprocess.run(["sh", "-c", f"kill -TERM {worker.pid}"], check=True)
        yield
    finally:
        os.kill(worker.pid, signal.SIGCONT)


def status_of(process):
    """Return the status with which the process ends, or None if it has to be killed."""
    process.join(60)
    status = process.exitcode
    process.kill()
    return status


def test_only_its_rank_ends_a_worker():
    worker_signals.leave_to_parent((signal.SIGTERM, signal.SIGUSR1))
    loader = DataLoader(
        Signalled(), None, num_workers=1, persistent_workers=True, multiprocessing_context="fork"
    )
    batches = iter(loader)
    assert list(batches) == [-signal.SIGTERM]
    (worker,) = batches._workers
    worker.terminate()
    assert status_of(worker) == 0


@pytest.mark.parametrize("is_wrapped", [False, True], ids=["torch's loop", "a library's loop"])
def test_a_worker_ends_although_its_ranks_signal_is_merged_with_another(is_wrapped, monkeypatch):
    worker_signals.leave_to_parent((signal.SIGTERM, signal.SIGUSR1))
    if is_wrapped:
        monkeypatch.setattr(torchs_worker, "_worker_loop", functools.partial(torchs_worker._worker_loop))
    loader = DataLoader(
        range(4), None, num_workers=2, persistent_workers=True, multiprocessing_context="fork"
    )
    batches = iter(loader)
    assert list(batches) == [0, 1, 2, 3]
    ended, spared = batches._workers
    with pending_sigterm(ended), pending_sigterm(spared):
        ended.terminate()
    assert status_of(ended) == 0
    spared.join(0.2)
    assert spared.is_alive()
    spared.terminate()
    assert status_of(spared) == 0


def signal_the_whole_job(method):
    """The signals come while the worker starts, and again when it runs. They also reach a fork server.

    In the end this process is killed, and leaves a worker behind.
    """

    def signal_all():
        subprocess.run(["sh", "-c", "trap '' TERM USR1; kill -TERM 0; kill -USR1 0"], check=True)

    assert os.getsid(0) == os.getpid()
    numbers = (signal.SIGTERM, signal.SIGUSR1)
    for number in numbers:
        signal.signal(number, lambda *_: None)
    if method == "forkserver":
        early = multiprocessing.get_context(method).Process(target=int)
        early.start()
        early.join()
    worker_signals.leave_to_parent(numbers)
    loader = DataLoader(
        range(9), None, num_workers=1, persistent_workers=True, multiprocessing_context=method
    )
    batches = iter(loader)
    signal_all()
    assert next(batches) == 0
    signal_all()
    assert list(batches) == list(range(1, 9))
    other = multiprocessing.get_context(method).Process(target=time.sleep, args=[100], daemon=True)
    other.start()
    (worker,) = batches._workers
    with pending_sigterm(worker):
        worker.terminate()
    assert status_of(worker) == 0
    other.terminate()
    assert status_of(other) == -signal.SIGTERM
    if method == "forkserver":
        batches = iter(DataLoader(range(9), None, num_workers=1, multiprocessing_context=method))
        assert next(batches) == 0
    os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.variants(ci=1)
@pytest.mark.slow
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_workers_that_are_not_forked_outlive_a_signal_to_all_processes(method):
    command = [sys.executable, __file__, method]
    with forks.Popen(command, preload=forks.TORCH, stderr=subprocess.PIPE, text=True) as rank:
        try:
            # The pipe stays open if a worker outlives its rank.
            errors = rank.communicate(timeout=100)[1]
            assert rank.returncode == -signal.SIGKILL, errors
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(rank.pid, signal.SIGKILL)


if __name__ == "__main__":
    signal_the_whole_job(sys.argv[1])
