"""Recognizes a failure of the storage behind the exceptions of torch, safetensors and object stores."""

from __future__ import annotations

import errno
import logging
import re
import sys
import time
from collections.abc import Callable, Iterator

from lighthouse.common.formats import FormatError
from torchft_plus.core.process import deadlines
from torchft_plus.core.process.autosave_layout import Damaged

logger = logging.getLogger(__name__)

_WRITER_MESSAGES = re.compile(
    r"PytorchStreamWriter|iostream error|enforce fail at inline_container|\(os error \d+\)|cannot be opened"
)
_COLLECTIVE_MESSAGES = re.compile(r"gloo[/\\]|NCCL (error|communicator)|nccl\w+Error")
_STORAGE_PACKAGES = ("botocore", "aiobotocore", "aiohttp", "gcsfs", "azure")
_MEMORY_MESSAGES = re.compile(
    r"out of memory|can(no|')t allocate memory|bad_alloc|(CUDA|HIP) error", re.IGNORECASE
)
_ANSWERS = (errno.EINVAL, errno.ELOOP, errno.ENAMETOOLONG)
"""These are about the request. ``torch.load`` gets EINVAL when it seeks before the start of a file that is cut short."""
_BEYOND_THE_END = re.compile(r"InvalidRange|range (is )?not satisfiable", re.IGNORECASE)
"""An object store's answer to a read of an object that is cut short."""
_WRONG_PATHS = (FileNotFoundError, NotADirectoryError, IsADirectoryError)
_FIRST_PAUSE_S = 0.25
_LAST_PAUSE_S = 8.0


class SaveDeclined(OSError):
    """The storage works, but the job must not save there. Another writer would decide the same."""


class StorageUnavailable(OSError):
    """The storage has kept failing, so nothing is known about a checkpoint. The process exits with status 75."""

    def __init__(self, problem: str) -> None:
        super().__init__(
            f"the storage keeps failing, so the run can neither resume nor start over: {problem}. No checkpoint was"
            " discarded. Start the run again when the storage answers"
        )
        self.problem = problem


class OtherRankFailed(OSError):
    """Says only that another rank of the group has had an error, which need not come from the storage."""


def is_unknown(error: BaseException) -> bool:
    """Return whether the storage has failed to answer, on any rank and behind any other exception.

    Such an error says nothing about a file. "Not found" is an answer, and so is a record that cannot be understood.
    """
    for chain in _chains(error):
        for link in chain:
            is_wrapper = isinstance(link.__cause__, FormatError | Damaged)
            if is_wrapper or isinstance(link, (*_WRONG_PATHS, Damaged, OtherRankFailed)):
                break
            if _BEYOND_THE_END.search(str(link)):
                break
            is_failed_call = isinstance(link, OSError) and link.errno not in _ANSWERS
            if is_failed_call or type(link).__module__.partition(".")[0] in _STORAGE_PACKAGES:
                return True
    return False


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether the host or the device has run out of memory, or the device has failed, on any rank."""
    return any(
        isinstance(link, MemoryError)
        or (isinstance(link, RuntimeError) and _MEMORY_MESSAGES.search(str(link)))
        for chain in _chains(error)
        for link in chain
    )


def pauses() -> Iterator[float]:
    """Yield the seconds to sleep before each new attempt. They do not depend on a clock, so all ranks try equally often."""
    left_s = deadlines.STORAGE_ERRORS_S
    pause_s = _FIRST_PAUSE_S
    while left_s > 0:
        yield min(pause_s, left_s)
        left_s -= pause_s
        pause_s = min(2 * pause_s, _LAST_PAUSE_S)


def retried[T](ask: Callable[[], T], subject: str) -> T:
    """Return the result of ``ask``, which is repeated while its error ``is_unknown``.

    It may sleep for a minute, so it is not for the thread that trains.

    Raises:
        StorageUnavailable: the errors have lasted. The message names ``subject``.
    """
    remaining = pauses()
    while True:
        try:
            return ask()
        except BaseException as error:
            if isinstance(error, StorageUnavailable) or not is_failure(error) or not is_unknown(error):
                raise
            problem = f"{subject} cannot be read ({cause_of(error)})"
            if (pause_s := next(remaining, None)) is None:
                raise StorageUnavailable(problem) from error
            logger.warning("%s: trying again", problem)
            time.sleep(pause_s)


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


def problem_of(error: BaseException) -> str:
    """Like ``cause_of``, but keep the whole text of an OSError, which may name the checkpoint."""
    return (isinstance(error, OSError) and str(error)) or cause_of(error)


def _chains(error: BaseException) -> list[Iterator[BaseException]]:
    """Return the chain of ``error``, and that of each rank that a ``CheckpointException`` in it lists."""
    of_ranks = [
        failure[0]
        for link in _chain(error, follow_context=True)
        if isinstance(link, _checkpoint_exception())
        for failure in getattr(link, "failures", {}).values()
    ]
    return [_chain(first, follow_context=True) for first in (error, *of_ranks)]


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
