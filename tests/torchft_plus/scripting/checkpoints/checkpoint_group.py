"""One group of ``test_checkpoint_processes``. Arguments: FOLDER ADDRESS GROUP MODE."""

import ctypes
import os
import signal
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace

from support.checkpoint_jobs import Job, manager_of

from torchft_plus.core.manager.job.saves import backlog


def run_group(folder, address, group, mode):
    def fsync(descriptor, real=os.fsync):
        path = os.readlink(f"/proc/self/fd/{descriptor}")
        if mode == "skipped, no shutdown":
            script_ended.wait()
        elif mode != "paused" and "/step-4-" in path and path.endswith(".tmp"):
            if mode == "no shutdown":
                time.sleep(2)  # The script has ended by then.
            elif not (killed := Path(folder, "killed")).exists():
                killed.touch()
                os.kill(os.getpid(), signal.SIGKILL)
        real(descriptor)

    script_ended = threading.Event()
    if mode.startswith("skipped"):
        backlog.EARLIER_WRITE_S = 0.1
    os.fsync = fsync
    job = Job(manager_of(SimpleNamespace(address=lambda: address), group))
    if mode == "paused":
        job.manager.load_checkpoint(folder)
        job.train(4)
        if job.manager.is_writer():
            time.sleep(1)  # The other group needs this one's vote.
            ctypes.PyDLL(None).sleep(20)
        job.manager.save_checkpoint(folder)
        job.manager.shutdown()
        assert job.manager.is_writer() == (group == "0")
        return
    job.train(4, folder, keep=1, background=mode != "foreground")
    script_ended.set()
    if not mode.endswith("no shutdown"):
        job.manager.shutdown()


if __name__ == "__main__":
    run_group(*sys.argv[1:])
