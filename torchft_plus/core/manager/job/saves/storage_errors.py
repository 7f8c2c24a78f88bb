"""Recognizes a failure of the storage behind the exceptions of torch, safetensors and object stores."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator

_WRITER_MESSAGES = re.compile(
    r"PytorchStreamWriter|iostream error|enforce fail at inline_container|\(os error \d+\)|cannot be opened"
)
_COLLECTIVE_MESSAGES = re.compile(r"gloo[/\\]|NCCL (error|communicator)|nccl\w+Error")
_STORAGE_PACKAGES = ("botocore", "aiobotocore", "aiohttp", "gcsfs", "azure")


class SaveDeclined(OSError):
    """The storage works, but the job must not save there. Another writer would decide the same."""


def is_failure(error: BaseException) -> bool:
    """Return whether ``error`` is a failure rather than a request to exit. ``CheckpointException`` is no ``Exception``."""
    return isinstance(error, Exception | _checkpoint_exception())


def is_storage_error(error: BaseException) -> bool:
    """Return whether ``error`` comes from the storage, as opposed to a mistake in the script or a lost rank."""
    return is_failure(error) and any(
        isinstance(link, OSError | _checkpoint_exception())
        or type(link).__module__.partition(".")[0] in _STORAGE_PACKAGES
        or _WRITER_MESSAGES.search(str(link))
        for link in _chain(error, follow_context=False)
    )


def is_collective_error(error: BaseException) -> bool:
    """Return whether a collective has failed, after which the ranks of the group cannot go on together."""
    return any(
        isinstance(link, RuntimeError) and _COLLECTIVE_MESSAGES.search(str(link))
        for link in _chain(error, follow_context=False)
    )


def cause_of(error: BaseException) -> str:
    """Describe ``error`` in one line. torch's writer hides a full disk behind its own error, so an OSError comes first."""
    chain = [
        link for link in _chain(error, follow_context=True) if not isinstance(link, _checkpoint_exception())
    ]
    outermost = chain[0] if chain else error
    cause = next((link for link in chain if isinstance(link, OSError)), outermost)
    return f"{type(cause).__name__}: {' '.join(str(cause).split())[:300]}"


def _chain(error: BaseException | None, follow_context: bool) -> Iterator[BaseException]:
    """Yield ``error`` and its causes, outermost first."""
    for _ in range(10):
        if error is None:
            return
        yield error
        if isinstance(error, _checkpoint_exception()):
            # It has an exception and a traceback for each rank that has failed.
            failures = getattr(error, "failures", {}).values()
            error = next((failure[0] for failure in failures), None)
        elif follow_context:
            error = error.__cause__ or error.__context__
        else:
            error = error.__cause__


class _Never(BaseException):
    """Stands in for a class that has not been imported, and so cannot have been raised."""


def _checkpoint_exception() -> type[BaseException]:
    """Return torch's ``CheckpointException`` without importing its package, which takes long."""
    return getattr(sys.modules.get("torch.distributed.checkpoint.api"), "CheckpointException", _Never)
