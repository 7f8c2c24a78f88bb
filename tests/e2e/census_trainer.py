"""``trainer.py``, which logs the event ``census`` with what its process holds whenever it gets SIGUSR2."""

import ctypes
import gc
import os
import signal
import sys
import threading
import time
import urllib.parse

import trainer

from lighthouse.common.events import EventLog


class MallocInfo(ctypes.Structure):
    """glibc's ``struct mallinfo2``."""

    _fields_ = [
        (name, ctypes.c_size_t)
        for name in "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost".split()  # noqa: SIM905
    ]


def sample() -> dict[str, int]:
    """The resident size is not used, because it also grows as the allocator touches free pages."""
    mallinfo = ctypes.CDLL(None).mallinfo2
    mallinfo.restype = MallocInfo
    time.sleep(0.02)
    urllib.parse.clear_cache()
    sys._clear_type_cache()
    gc.collect()
    info = mallinfo()
    return {
        "native_bytes": info.uordblks + info.hblkhd,
        "python_blocks": sys.getallocatedblocks(),
        "threads": len(os.listdir("/proc/self/task")),
        "files": len(os.listdir("/proc/self/fd")),
    }


def census() -> None:
    samples = [sample() for _ in range(20)]  # The minimum of each excludes what a running step holds.
    events = EventLog.from_environment("census", "census")
    events.emit("census", **{name: min(one[name] for one in samples) for name in samples[0]})
    events.close()


signal.signal(signal.SIGUSR2, lambda *_: threading.Thread(target=census).start())
sys.exit(trainer.main())
