"""Opens the readers of announced virtual groups in the background, so that no group waits when a virtual group changes hands.

The loader of ``prepare`` opens a virtual group after its move, while the others wait.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Mapping

import torch

from torchft_plus.core.data.sources.opening import Openings, pause_s

_QUICK_OPENING_S = 0.2
"""The wait for a group without work to open the data that it is about to get."""
MAX_LAG = 4
"""A reader that is more micro-batches than this behind when it has opened is advanced once more before it is ready."""


class BackgroundOpener:
    """Runs ``open_reader(virtual_group, position)`` on a helper thread. All methods are for the training thread.

    Args:
        open_reader: Prepares the reading of a virtual group from a position. None: virtual groups need no preparation.
        stride: How far one micro-batch advances the position of its virtual group.
        openings: Reports failures and waits. A virtual group that fails to open is not ready, and is tried again.
    """

    def __init__(
        self, open_reader: Callable[[int, int], object] | None, stride: int, openings: Openings | None = None
    ) -> None:
        self._openings = openings or Openings()
        self._open_reader = open_reader
        self._max_lag = MAX_LAG * stride
        self._thread: threading.Thread | None = None
        self._failure: Exception | None = None
        self._failures = 0
        self._start_s = 0.0
        """When the last thread has started. After a failure, when the next one may."""
        self.running: dict[int, int] = {}
        """The virtual groups that the helper thread may be using, with their positions."""
        self._advanced: set[int] = set()
        self._ready: set[int] = set()

    def advance(self, coming: Collection[int], positions: Mapping[str, int]) -> list[int]:
        """Open the readers of ``coming`` at their committed ``positions``, and return those that are ready."""
        if self._open_reader is None:
            return list(coming)
        if self._thread is not None and not self._thread.is_alive():
            finished = self.running if self._failure is None else {}
            self.wait()
            for virtual_group, position in finished.items():
                if (
                    virtual_group in self._advanced
                    or positions.get(str(virtual_group), 0) - position <= self._max_lag
                ):
                    self._ready.add(virtual_group)
                self._advanced.add(virtual_group)
        self._ready.intersection_update(coming)
        self._advanced.intersection_update(coming)
        wanted = [virtual_group for virtual_group in coming if virtual_group not in self._ready]
        if wanted and self._thread is None and time.monotonic() >= self._start_s:
            self._start_s = time.monotonic()
            self.running = {virtual_group: positions.get(str(virtual_group), 0) for virtual_group in wanted}
            device = torch.accelerator.current_device_index() if torch.cuda.is_initialized() else None
            self._thread = threading.Thread(
                target=self._run, args=(self._open_reader, self.running, device), name="open", daemon=True
            )
            self._thread.start()
        return sorted(self._ready)

    def linger(self) -> None:
        """Wait briefly for a helper thread that has just started, so that a quick opening takes no further step."""
        if self._thread is not None:
            self._thread.join(max(0.0, self._start_s + _QUICK_OPENING_S - time.monotonic()))

    def join(self) -> None:
        """Wait for the helper thread, and leave its results to the next ``advance``."""
        if self._thread is not None and self._thread.is_alive():
            with self._openings.awaited():
                self._thread.join()

    def wait(self) -> None:
        """Wait for the helper thread. ``busy_timeout`` limits the wait."""
        self.join()
        self._thread = None
        self.running = {}
        if self._failure is None:
            self._failures = 0
            return
        self._failures += 1
        self._openings.report(self._failure, self._failures)
        self._failure = None
        self._start_s = time.monotonic() + pause_s(self._failures)

    def _run(
        self, open_reader: Callable[[int, int], object], positions: Mapping[int, int], device: int | None
    ) -> None:
        try:
            if device is not None:  # A loader pins memory for the device of its thread.
                torch.accelerator.set_device_index(device)
            for virtual_group, position in positions.items():
                open_reader(virtual_group, position)
        except Exception as error:  # noqa: BLE001 - reported on the training thread
            self._failure = error
