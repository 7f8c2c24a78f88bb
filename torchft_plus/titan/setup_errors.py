"""Classifies errors before the first step. Unless the cluster caused it, such an error recurs after every restart."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

from torchft_plus.core.config import ConfigError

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
    """The trainer could not be built. ``__cause__`` is the exception that torchtitan raised."""


def is_transient(error: BaseException) -> bool:
    """Return whether ``error`` may be transient, because it comes from the network, a disk, a device or another rank."""
    import torch  # Imported late, so that run file errors are reported first.

    if isinstance(error, OSError):
        return not isinstance(error, _WRONG_PATHS)
    if isinstance(error, MemoryError | torch.OutOfMemoryError | torch.distributed.DistError):
        return True
    # gloo and the devices raise plain RuntimeErrors.
    return isinstance(error, RuntimeError) and any(
        sign in str(error).lower() for sign in _SIGNS_OF_PEERS_AND_DEVICES
    )


@contextmanager
def setting_up(*expected: type[Exception]) -> Generator[None]:
    """Convert errors that a restart would not fix into ``SetupError``, except those of the ``expected`` classes."""
    try:
        yield
    except expected:
        raise
    except Exception as error:
        if isinstance(error, ConfigError) or is_transient(error):
            raise
        message = " ".join(str(error).split())[:400]
        raise SetupError(
            f"this configuration cannot be trained: {type(error).__name__}: {message}"
        ) from error
