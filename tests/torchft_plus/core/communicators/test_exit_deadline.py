"""A process that parks a thread at its exit still ends if its main thread fails in a C++ destructor."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from torchft_plus.core.communicators import deadline

SCRIPT = """
import contextlib, ctypes, sys, threading
import deadline

if sys.argv[1] == "terminate":
    deadline._DESTRUCTORS_S = 1
    ctypes.CDLL(None)["__cxa_atexit"](ctypes.CDLL("libstdc++.so.6")["_ZSt9terminatev"], None, None)
with contextlib.suppress(deadline.DeadlineExceeded):
    deadline.call_within(1, threading.Event().wait, "hangs")
sys.exit(3)
"""


@pytest.mark.parametrize(("destructor", "status"), [("fine", 3), ("terminate", -signal.SIGALRM)])
def test_the_exit_has_a_deadline(destructor: str, status: int) -> None:
    command = [sys.executable, "-c", SCRIPT, destructor]
    assert subprocess.run(command, cwd=Path(deadline.__file__).parent, timeout=30).returncode == status
