"""Which checkpoint a starting group resumes from: the newest that is not proven to be damaged."""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from enum import IntEnum, auto
from functools import partial
from typing import Any

from lighthouse.calls import LighthouseRefused, LighthouseUnreachable, fetch_status
from lighthouse.common.formats import FormatError
from lighthouse.common.security import Security
from torchft_plus.core.config import ConfigError
from torchft_plus.core.manager.job.saves.storage_errors import (
    OtherRankFailed,
    StorageUnavailable,
    cause_of,
    is_collective_error,
    is_failure,
    is_out_of_memory,
    is_unknown,
)
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.start import identity
from torchft_plus.core.manager.training.outcome import ManagerError
from torchft_plus.core.state.errors import StateError

logger = logging.getLogger(__name__)

type Exchange = Callable[[Any], Sequence[Any]]


class CheckpointMismatch(StateError):
    """A checkpoint is intact, but does not fit this script. The process exits with status 2.

    An older checkpoint is not tried, since it would hide the mistake.
    """


class NoUsableCheckpoint(StateError):
    """Checkpoints exist, but all are damaged."""


MISMATCHES = (CheckpointMismatch, FormatError, SettingsError, ConfigError)
_SIGNS_OF_MISMATCH = (
    "Error(s) in loading state_dict",
    "Missing key",
    "Size mismatch",
    "parameter group",
    "checkpoint contains only the model",
    "only supported when using PyTorch FSDP",
    "Number of custom checkpoints",
)
"""torch and the frameworks raise built-in exceptions for a checkpoint of another model, optimizer or script."""


@contextmanager
def recognizing_mismatch(checkpoint: object) -> Generator[None]:
    """Raise ``CheckpointMismatch`` in place of an error with which a library rejects the contents of ``checkpoint``."""
    try:
        yield
    except BaseException as error:
        if not is_failure(error) or isinstance(error, MISMATCHES):
            raise
        cause = cause_of(error)
        if not any(sign in cause for sign in _SIGNS_OF_MISMATCH):
            raise
        raise CheckpointMismatch(
            f"the checkpoint {checkpoint} does not fit this script ({cause}): resume with the model and optimizer that "
            "saved it, or load only its weights, or use another folder"
        ) from error


def alone(value: Any) -> list[Any]:
    """The ``Exchange`` of one rank."""
    return [value]


@dataclass(frozen=True, slots=True)
class Damage:
    """The proof that a checkpoint is damaged."""

    cause: str
    error: BaseException | None
    """None if only another rank has failed."""


class _Result(IntEnum):
    """What one rank has learned from a load. The highest decides for the group."""

    LOADED = auto()
    FAILED_WITH_OTHERS = auto()
    REJECTED = auto()
    """The contents seem to be wrong."""
    MISMATCH = auto()
    OUT_OF_MEMORY = auto()
    UNKNOWN = auto()


def damage_of(
    name: str,
    load: Callable[[], object],
    exchange: Exchange = alone,
    inspect: Callable[[], object] = lambda: None,
) -> Damage | None:
    """Load the checkpoint ``name``, and return None unless it is proven to be damaged. All ranks get the same answer.

    A library may turn a failed request into any exception. So the proof is that the load fails twice, although no rank
    has seen the storage fail, and ``inspect`` succeeds in between.

    Args:
        name: for messages.
        load: overwrites all that a failed call may have loaded.
        exchange: returns the value of each rank.
        inspect: raises OSError if a file cannot be read. Its JSON result must be equal on all ranks: a file that only
            some hosts lack is missing from their caches.

    Raises:
        OSError: the storage has failed, so nothing is known.
        StateError: a rank has run out of memory, or has a ``CheckpointMismatch``. That rank raises its own error, which
            may also be a ``FormatError``, ``SettingsError`` or ``ConfigError``.
    """
    if _attempt(name, load, exchange) is None:
        return None
    views: list[object] = []
    if (damage := _attempt(name, lambda: views.append(inspect()), exchange)) is not None:
        raise OSError(f"the checkpoint {name} cannot be read ({damage.cause})")
    if any(view != views[0] for view in exchange(views[0])):
        raise OSError(f"the ranks of this group see different files in the checkpoint {name}")
    return _attempt(name, load, exchange)


def _attempt(name: str, load: Callable[[], object], exchange: Exchange) -> Damage | None:
    failure = None
    try:
        with recognizing_mismatch(name):
            load()
    except BaseException as error:
        # After these, the other ranks may be anywhere.
        is_final = isinstance(error, StorageUnavailable | ManagerError) or is_collective_error(error)
        if is_final or not is_failure(error):
            raise
        failure = error
    own = _result_of(failure)
    result, cause = max(exchange([int(own), "" if failure is None else cause_of(failure)]))
    if result == _Result.LOADED:
        return None
    if result == _Result.UNKNOWN:
        raise OSError(f"the checkpoint {name} cannot be read ({cause})") from failure
    if result <= _Result.REJECTED:
        return Damage(cause, failure)
    if failure is not None and own == result:
        raise failure
    kind = CheckpointMismatch if result == _Result.MISMATCH else StateError
    raise kind(f"another rank cannot resume from {name} ({cause})")


def _result_of(failure: BaseException | None) -> _Result:
    if failure is None:
        return _Result.LOADED
    if is_unknown(failure):
        return _Result.UNKNOWN
    if is_out_of_memory(failure):
        return _Result.OUT_OF_MEMORY
    if isinstance(failure, MISMATCHES):
        return _Result.MISMATCH
    return _Result.FAILED_WITH_OTHERS if isinstance(failure, OtherRankFailed) else _Result.REJECTED


def newest_usable[T](
    candidates: Iterable[T],
    load: Callable[[T], object],
    warn: Callable[[str], None],
    exchange: Exchange = alone,
    describe: Callable[[T], str] = str,
    note_unusable: Callable[[T], object] = lambda candidate: None,
    inspect: Callable[[T], object] = lambda candidate: None,
) -> T | None:
    """Load the first of ``candidates`` that is not proven damaged, and return it. Return None if there are no candidates.

    Args:
        candidates: the checkpoints, newest first, and the same on all ranks. To load a checkpoint that the user has
            named, pass only that one.
        load, exchange, inspect: see ``damage_of``, whose errors end the search.
        warn: called with a message for each skipped checkpoint.
        describe: names a checkpoint in messages.
        note_unusable: called with each damaged checkpoint, also with the last.

    Raises:
        NoUsableCheckpoint: all candidates are damaged.
    """
    problem = ""
    failure = None
    for candidate in candidates:
        if problem:
            logger.error("%s: trying an older one", problem)
            warn(problem)
        name = describe(candidate)
        damage = damage_of(name, partial(load, candidate), exchange, partial(inspect, candidate))
        if damage is None:
            return candidate
        note_unusable(candidate)
        problem = f"the checkpoint {name} is damaged ({damage.cause})"
        failure = damage.error
    if problem:
        raise NoUsableCheckpoint(f"{problem}, and no other checkpoint is usable") from failure
    return None


def peers_hold_state(address: str, job_id: str, replica_id: str, security: Security | None) -> bool:
    """Return whether the Lighthouse knows another connected group that holds the state of a committed step.

    This is also True for a group that has missed the end of the run. It is dismissed at its first step (rule L15), and
    must not fail before that on a final checkpoint that holds only weights.
    """
    try:
        reply = fetch_status(address, job_id, security=security, wait=False)
    except (LighthouseUnreachable, LighthouseRefused):
        return False
    if any(identity.is_among(job.late, replica_id) for job in reply.jobs):
        return True
    for job in reply.jobs:
        contributors = [member.process for member in job.quorum.members if member.contributor]
        for peer in job.peers:
            is_other_group = peer.process.replica_id != replica_id
            has_committed = max(job.quorum.base.step, peer.position.progress.step) > 0
            if peer.connected and is_other_group and has_committed and peer.process in contributors:
                return True
    return False
