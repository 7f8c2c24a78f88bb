"""Keeps the worker threads of torch's own gloo groups from aborting a process that exits normally.

A worker frees the tensors of a collective after the caller's wait has returned, and needs the GIL for that. If Python has
begun to finalize meanwhile, it unwinds the thread, and the C++ runtime aborts the process. torch cannot be asked whether its
workers are idle, so this module asks Linux.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import re
import time
from pathlib import Path

from torchft_plus.core.process import deadlines

_NAME = "pt_gloo_runloop"
_LOOK_S = 0.005


@functools.cache
def await_idle_at_exit() -> None:
    """Call ``await_idle`` when the process exits. Further calls do nothing."""
    atexit.register(await_idle)


def await_idle() -> None:
    """Wait until all workers have slept through a pause in which the GIL was free, so that none of them wants it."""
    end_s = time.monotonic() + deadlines.GLOO_EXIT_S
    before = _workers()
    while before and time.monotonic() < end_s:
        time.sleep(_LOOK_S)
        after = _workers()
        if after == before and None not in after.values():
            return
        before = after


def _workers() -> dict[str, str | None]:
    """Return how often each worker has gone to sleep, or None for one that is awake."""
    workers: dict[str, str | None] = {}
    for task in Path("/proc/self/task").glob("*"):
        with contextlib.suppress(OSError):  # The thread has ended.
            status = (task / "status").read_text(errors="replace")
            fields = dict(re.findall(r"^(\w+):\t(.*)", status, re.MULTILINE))
            if fields.get("Name") == _NAME:
                is_asleep = fields["State"].startswith("S")
                workers[task.name] = fields.get("voluntary_ctxt_switches", "") if is_asleep else None
    return workers
