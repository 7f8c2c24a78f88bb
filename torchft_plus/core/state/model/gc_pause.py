"""Pauses Python's garbage collector while the state is listed.

Listing creates several objects for each tensor, and none of them is garbage. With 16,000 tensors they trigger full
collections that take a third of a fetch, and that hold the GIL against the training thread.
"""

from __future__ import annotations

import gc
import threading
from collections.abc import Generator
from contextlib import contextmanager

_lock = threading.Lock()


@contextmanager
def gc_paused() -> Generator[None]:
    """Disable automatic collection within the block. If blocks overlap, it resumes when the first one ends."""
    with _lock:
        was_enabled = gc.isenabled()
        gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            with _lock:
                gc.enable()
