"""What goes wrong before the first step goes wrong in every life, whatever it is called in Python, unless it is the cluster's."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

from torchft_plus.strict_table import ConfigError

_WRONG_PATHS = (FileNotFoundError, NotADirectoryError, IsADirectoryError, PermissionError)
_SIGNS_OF_PEERS_AND_DEVICES = (
    "connect",
    "timed out",
    "timeout",
    "gloo",
    "nccl",
    "cuda error",
    "hip error",
    "agent thread",
)


class SetupError(ConfigError):
    """The trainer could not be built; its cause is what torchtitan raised."""


def is_passing(error: BaseException) -> bool:
    """True if another start may not meet ``error``: it comes from a network, a disk, a device or another rank."""
    import torch  # Mistakes of the run file are told before torch is imported.

    if isinstance(error, OSError):
        return not isinstance(error, _WRONG_PATHS)
    if isinstance(error, MemoryError | torch.OutOfMemoryError | torch.distributed.DistError):
        return True
    # gloo and the devices raise plain RuntimeErrors.
    return isinstance(error, RuntimeError) and any(
        sign in str(error).lower() for sign in _SIGNS_OF_PEERS_AND_DEVICES
    )


@contextmanager
def setting_up() -> Generator[None]:
    """Turn what no restart mends into a ``SetupError``."""
    try:
        yield
    except Exception as error:
        if isinstance(error, ConfigError) or is_passing(error):
            raise
        said = " ".join(str(error).split())[:400]
        raise SetupError(f"this configuration cannot be trained: {type(error).__name__}: {said}") from error
