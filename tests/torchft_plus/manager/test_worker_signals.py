"""A loader's workers outlive a scheduler's signal, and nothing else about their signals changes."""

import multiprocessing
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from torch.utils.data import DataLoader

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


def await_no_pending_signal(process):
    """The kernel would merge the rank's SIGTERM with one that the worker has not taken yet."""
    end_s = time.monotonic() + 60
    while f"ShdPnd:\t{0:016}" not in Path(f"/proc/{process.pid}/status").read_text():
        assert time.monotonic() < end_s
        time.sleep(0.01)


def test_only_its_rank_ends_a_worker():
    worker_signals.leave_to_parent((signal.SIGTERM, signal.SIGUSR1))
    batches = iter(DataLoader(Signalled(), None, num_workers=1, persistent_workers=True))
    assert list(batches) == [-signal.SIGTERM]
    (worker,) = batches._workers
    await_no_pending_signal(worker)
    worker.terminate()
    worker.join(60)
    assert worker.exitcode == 0


def signal_the_whole_job(method):
    """The signals come while the worker starts, and again when it runs. They also reach a fork server."""

    def signal_all():
        subprocess.run(["sh", "-c", "trap '' TERM USR1; kill -TERM 0; kill -USR1 0"], check=True)

    assert os.getsid(0) == os.getpid()
    numbers = (signal.SIGTERM, signal.SIGUSR1)
    for number in numbers:
        signal.signal(number, lambda *_: None)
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
    await_no_pending_signal(batches._workers[0])
    for process, status in ((batches._workers[0], 0), (other, -signal.SIGTERM)):
        process.terminate()
        process.join(60)
        assert process.exitcode == status


@pytest.mark.slow
@pytest.mark.parametrize("method", ["spawn", pytest.param("forkserver", marks=pytest.mark.long)])
def test_workers_that_are_not_forked_outlive_a_signal_to_all_processes(method):
    subprocess.run([sys.executable, __file__, method], start_new_session=True, check=True, timeout=200)


if __name__ == "__main__":
    signal_the_whole_job(sys.argv[1])
