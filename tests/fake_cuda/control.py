"""Settings and counters of a fake library; README.md lists them."""

from __future__ import annotations

import ctypes
import time
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from pathlib import Path

PRIMUS = {"GPU_MAX_HW_QUEUES": "2", "CUDA_DEVICE_MAX_CONNECTIONS": "1", "TORCH_NCCL_HIGH_PRIORITY": "1"}
"""What AMD's Primus exports by default (runner/helpers/envs/base_env.sh), as far as it concerns streams."""
APPEARANCES = ("culprit", "neighbour", "everywhere", "build", "silence")
"""How a lasting fault can show."""
ALL_GPUS = range(8)


class Fake:
    """By default the runtime under torch's CUDA build."""

    def __init__(self, path: str = "libcudart.so.13") -> None:
        self.library = ctypes.CDLL(path)
        self.library.fake_get.restype = ctypes.c_long

    def __getitem__(self, name: str) -> int:
        return self.library.fake_get(name.encode())

    def __setitem__(self, name: str, value: int) -> None:
        self.library.fake_set(name.encode(), ctypes.c_long(value))

    @contextmanager
    def holding(self, stream: int) -> Generator[None]:
        """Within the block a kernel occupies ``stream``."""
        self["hold"] = 1
        self.library.fake_hold(ctypes.c_void_p(stream))
        try:
            yield
        finally:
            self["hold"] = 0


@contextmanager
def broken_links(
    folder: Path, shows: str, gpus: Iterable[int] = ALL_GPUS, peers: Iterable[int] = ALL_GPUS, pid: int = 0
) -> Generator[None]:
    """Within the block, the links from ``gpus`` to ``peers`` are broken. See "Faults that last" in README.md.

    Args:
        folder: the processes' ``FAKE_NCCL_FOLDER``.
        shows: one of ``APPEARANCES``.
        pid: the process with which the fault ends. By default it stays with the GPUs.
    """
    assert shows in APPEARANCES, shows
    masks = [sum(1 << gpu for gpu in set(end)) for end in (gpus, peers)]
    file = folder / "faults" / "-".join(map(str, [shows, *masks, pid]))
    file.parent.mkdir(exist_ok=True)
    file.touch(exist_ok=False)
    try:
        yield
    finally:
        file.unlink()


def act_as_rocm() -> None:
    """Switch a process on the rig to ROCm 7.2, before its first use of a device."""
    import torch

    Fake()["rocm"], torch.version.hip = 1, "7.2"


def eventually(condition: Callable[[], object], timeout_s: float = 20) -> None:
    """Poll for a condition that the fake cannot signal."""
    end_s = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < end_s, f"not within {timeout_s} s"
        time.sleep(0.002)
