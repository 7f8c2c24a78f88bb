"""Lets a zygote's imports count the GPUs, while the zygote itself never enters a library of the GPU driver.

Each of torch's ways to count spoils a process for forks. The runtime initializes the driver, which reads the visible
devices only once. NVML starts a thread that even ``nvmlShutdown`` does not end. amdsmi keeps the devices' files open.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager

from torchft_plus.core.device.environment import VISIBLE, driver_is_initialised
from torchft_plus.core.process.after_import import AfterImport
from torchft_plus.core.process.patching import replaced

_COUNTERS = {
    "torch.cuda": ("_device_count_amdsmi", "_device_count_nvml"),
    "torch._C": ("_cuda_getDeviceCount",),
}
_OFFSET = 1
"""A child's exit status is its count plus this, because -1 means that a library is missing."""
_FAILED = 255
_counts: dict[tuple[str | None, ...], int] = {}
"""By the counter's name and the values of ``VISIBLE``."""


@contextmanager
def counting_in_children() -> Generator[None]:
    """Within the block, a short-lived child runs torch's counters of GPUs. The block may be the first to import torch."""
    with ExitStack() as patches:

        def patch() -> None:
            for module, names in _COUNTERS.items():
                for name in names:
                    if counter := getattr(sys.modules[module], name, None):
                        patches.enter_context(replaced(sys.modules[module], **{name: _in_child(counter)}))

        if "torch.cuda" in sys.modules:
            patch()
        else:
            finder = AfterImport("torch.cuda", patch)
            sys.meta_path.insert(0, finder)
            patches.callback(sys.meta_path.remove, finder)
        yield


def _in_child(counter: Callable[[], int]) -> Callable[[], int]:
    zygote = os.getpid()

    def count() -> int:
        # A module may have kept this function, and call it in a rank. A child cannot use an initialized driver.
        if os.getpid() != zygote or driver_is_initialised():
            return counter()
        key = (counter.__name__, *map(os.environ.get, VISIBLE))
        if key not in _counts:
            _counts[key] = _ask_child(counter)
        return _counts[key]

    return count


def _ask_child(counter: Callable[[], int]) -> int:
    """Return the result of ``counter``. If the child fails, call it here, so that the host does not seem to have no GPUs."""
    if (pid := os.fork()) == 0:
        try:
            os._exit(min(counter() + _OFFSET, _FAILED))
        finally:
            os._exit(_FAILED)
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return status - _OFFSET if 0 <= status < _FAILED else counter()
