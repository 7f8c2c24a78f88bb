"""``forked_torchrun.py OPTION... SCRIPT ARGUMENT...`` is torchrun with forked ranks, which start only once all exist.

torchrun's store looks up the name of each rank that connects. A rank that is forked at that moment inherits glibc's locked
resolver, and hangs.
"""

import multiprocessing
import sys

import torch.multiprocessing
from torch.distributed import run

_start_processes = torch.multiprocessing.start_processes


def start_together(fn, **options):
    all_exist = multiprocessing.get_context("fork").Event()

    def start(*arguments):
        assert all_exist.wait(300), "torchrun did not fork all ranks"
        fn(*arguments)

    context = _start_processes(start, **options)
    all_exist.set()
    return context


if __name__ == "__main__":
    torch.multiprocessing.start_processes = start_together
    run.main(["--start-method=fork", "--run-path", *sys.argv[1:]])
