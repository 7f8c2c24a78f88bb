"""Notes the stop signals that a launch ignores, because they arrive after its verdict, while it ends its jobs."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable, Generator


@contextlib.contextmanager
def noting_stop_signals() -> Generator[Callable[[], set[int]]]:
    """Yield a function that returns the stop signals since its last call, whichever handler has taken them."""
    stops: set[int] = {signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP}
    reader, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    with open(reader, "rb", buffering=0) as numbers, open(writer, "wb"):
        previous = signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        try:
            yield lambda: stops.intersection(numbers.read() or b"")
        finally:
            signal.set_wakeup_fd(previous)
