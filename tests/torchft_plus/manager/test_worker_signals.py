"""A loader's workers outlive a scheduler's signal, and nothing else about their signals changes."""

import os
import signal
import subprocess

from torch.utils.data import DataLoader

from torchft_plus.process import worker_signals


class Signalled:
    def __len__(self):
        return 1

    def __getitem__(self, index):
        program = subprocess.Popen(["sleep", "100"])
        program.terminate()
        for number in (signal.SIGTERM, signal.SIGUSR1):
            os.kill(os.getpid(), number)
        return program.wait()


def test_only_its_rank_ends_a_worker():
    worker_signals.leave_to_parent((signal.SIGTERM, signal.SIGUSR1))
    batches = iter(DataLoader(Signalled(), None, num_workers=1, persistent_workers=True))
    assert list(batches) == [-signal.SIGTERM]
    (worker,) = batches._workers
    worker.terminate()
    worker.join(60)
    assert worker.exitcode == 0
