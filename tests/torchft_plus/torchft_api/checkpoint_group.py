"""One group of ``test_checkpoint_processes``. Arguments: FOLDER ADDRESS GROUP MODE."""

import os
import signal
import sys
import time
from pathlib import Path
from types import SimpleNamespace

from checkpoint_jobs import Job, manager_of


def run_group(folder, address, group, mode):
    def fsync(descriptor, real=os.fsync):
        if "/step-4-" in (path := os.readlink(f"/proc/self/fd/{descriptor}")) and path.endswith(".tmp"):
            if mode == "no shutdown":
                time.sleep(2)  # The script has ended by then.
            elif not (killed := Path(folder, "killed")).exists():
                killed.touch()
                os.kill(os.getpid(), signal.SIGKILL)
        real(descriptor)

    os.fsync = fsync
    job = Job(manager_of(SimpleNamespace(address=lambda: address), group))
    job.train(4, folder, keep=1, background=mode != "foreground")
    if mode != "no shutdown":
        job.manager.shutdown()


if __name__ == "__main__":
    run_group(*sys.argv[1:])
