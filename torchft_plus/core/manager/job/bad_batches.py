"""Says on which batch a rank has failed, and decides from the failures of one step whether the data is at fault (rule E11).

The barrier service keeps a line for each process that has failed on a batch, so the decision needs no launcher.
"""

from __future__ import annotations

import os
import re
import tarfile
import traceback
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

_PLACE = "torchft_plus_batch"
_VERDICT = "torchft_plus_bad_data"
_NETWORK_PACKAGES = (
    "(aiobotocore|aiohttp|azure|botocore|gcsfs|grpc|http|httpcore|httpx|huggingface_hub|requests|s3fs|socket"
    "|ssl|urllib3?)"
)
_IN_NETWORK_CODE = re.compile(
    rf'(?m)^\s*File ".*(-packages|/python3\.\w+)/{_NETWORK_PACKAGES}[/.]|^{_NETWORK_PACKAGES}\.[\w.]+:'
)
"""Finds them in a traceback. torch passes on a worker's error as the text of one, often with another class."""
_OF_HOSTS = re.compile(
    r"out of memory|allocate memory|bad_alloc|(CUDA|HIP|cuDNN) error|\[(CUDA|HIP)\]|CUBLAS_STATUS|ECC error|NCCL|gloo"
    r"|illegal memory|no space left|DataLoader worker \(pid|shared memory|is locked|connection|timed out|timeout"
    r"|unavailable",
    re.IGNORECASE,
)
_BAD_INDEX = "device-side assert"
"""What a GPU reports for a token or a label that is out of range."""
_MISSING_FILE = re.compile(r"No such file[\w ]*: '(.+)'")
"""An error from a worker has no ``filename``."""
_LINE = re.compile(r"(.+) batch (\d+) (\d+) of step (\d+) with (\S+) held (\d+)")


class BatchPlace(NamedTuple):
    """A batch of the running step."""

    virtual_group: int
    virtual_rank: int
    position: int
    """How many batches of the virtual rank precede it, within ``epoch`` if there is one."""
    epoch: int | None = None

    def __str__(self) -> str:
        within = "" if self.epoch is None else f" of epoch {self.epoch}"
        return f"virtual rank {self.virtual_rank} at position {self.position}{within}"


class BatchFailure(NamedTuple):
    """A process has raised on a batch."""

    replica_id: str
    virtual_group: int
    position: int
    data_step: int
    """Differs between launches that skip other data."""
    error_type: str
    held: int
    """One of the micro-batch indices of that process's group. Exactly one other group takes it over."""

    def as_mark(self) -> str:
        """Return what the process reports. The barrier service puts its ``replica_id`` in front."""
        batch = f"batch {self.virtual_group} {self.position} of step {self.data_step}"
        return f"{batch} with {self.error_type} held {self.held}"

    @classmethod
    def from_line(cls, line: object) -> BatchFailure | None:
        """Parse a line of the barrier service, or return None for one that this release does not know."""
        if (match := _LINE.fullmatch(str(line))) is None:
            return None
        name, virtual_group, position, data_step, error_type, held = match.groups()
        return cls(name, int(virtual_group), int(position), int(data_step), error_type, int(held))


def failures_in(lines: Iterable[object]) -> list[BatchFailure]:
    """Parse an answer of the barrier service."""
    return [failure for failure in map(BatchFailure.from_line, lines) if failure is not None]


def type_of(error: BaseException) -> str:
    """Return ``BatchFailure.error_type``."""
    return re.sub(r"\W", "_", type(error).__name__[:40])


def repeats_of(own: BatchFailure, failures: Sequence[BatchFailure]) -> list[str]:
    """Return the group of each process that has failed like ``own``, which is one of the step's ``failures``.

    The result is empty if several virtual groups have failed in the step, as they do for a bug or an outage.
    """
    of_step = [one for one in failures if one.data_step == own.data_step]
    if any(one.virtual_group != own.virtual_group for one in of_step):
        return []
    return [
        one.replica_id for one in of_step if (one.position, one.error_type) == (own.position, own.error_type)
    ]


def is_fault_of_data(repeats: Sequence[str], has_stand_in: bool) -> bool:
    """Return whether the data is at fault. A group's own repeat counts only if no other group can try the batch."""
    return len(set(repeats) if has_stand_in else repeats) > 1


def may_pass(error: BaseException) -> bool:
    """Return whether ``error`` looks like one of a host, a device, the storage or the network, and so not like a row's."""
    return any(map(_may_pass, _chain(error)))


def _may_pass(error: BaseException) -> bool:
    if isinstance(error, MemoryError | ConnectionError | TimeoutError | EOFError | tarfile.ReadError):
        return True  # The last two are what a download gives if it is cut short.
    text = "".join(traceback.format_exception(error, chain=False))
    if _IN_NETWORK_CODE.search(text):
        return True
    # The lines of code in a worker's traceback may have any word.
    message = re.sub(r"(?m)^ .*", "", str(error))
    if isinstance(error, FileNotFoundError):
        missing = _MISSING_FILE.search(message)
        return missing is None or not _has_files(os.path.dirname(missing[1]) or os.curdir)
    if isinstance(error, OSError):
        return "/PIL/" not in text  # One sample's image may be damaged.
    may_quote_row = isinstance(error, ValueError | TypeError | LookupError | AssertionError)
    return not may_quote_row and _BAD_INDEX not in message and bool(_OF_HOSTS.search(message))


def _has_files(folder: str) -> bool:
    """Return False if the folder is missing or empty, as it is while its file system is not mounted."""
    try:
        with os.scandir(folder) as entries:
            return next(entries, None) is not None
    except OSError:
        return False


@contextmanager
def on_batch(place: Callable[[], BatchPlace | None]) -> Generator[None]:
    """Attach ``place()`` to an error of the block, unless an inner block has. It stays if the error is raised again later."""
    try:
        yield
    except Exception as error:
        if _PLACE not in vars(error):
            vars(error)[_PLACE] = place()
        raise


def place_of(error: BaseException) -> BatchPlace | None:
    """Return what ``on_batch`` has attached to ``error`` or to one of its causes."""
    return next(filter(None, (vars(link).get(_PLACE) for link in _chain(error))), None)


def blame_data(error: BaseException) -> None:
    """Record that the data has caused ``error``, so that the process exits with ``BAD_DATA``."""
    vars(error)[_VERDICT] = True


def is_blamed_on_data(error: BaseException) -> bool:
    """Return whether ``blame_data`` was called for ``error`` or for one of its causes."""
    return any(_VERDICT in vars(link) for link in _chain(error))


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    for _ in range(10):  # Causes may form a cycle.
        if error is None:
            return
        yield error
        error = error.__cause__ or (None if error.__suppress_context__ else error.__context__)
