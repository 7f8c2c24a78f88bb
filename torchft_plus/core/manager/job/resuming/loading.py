"""Which checkpoint a starting group resumes from: the newest that all its ranks can load."""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from typing import Any

from lighthouse.calls import LighthouseRefused, LighthouseUnreachable, fetch_status
from lighthouse.common.formats import FormatError
from lighthouse.common.security import Security
from torchft_plus.core.config import ConfigError
from torchft_plus.core.manager.job.saves.storage_errors import cause_of, is_failure
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.start import identity
from torchft_plus.core.state.errors import StateError

logger = logging.getLogger(__name__)


class CheckpointMismatch(StateError):
    """A checkpoint is intact, but does not fit this script. The process exits with status 2.

    An older checkpoint is not tried, since it would hide the mistake.
    """


class NoUsableCheckpoint(StateError):
    """Checkpoints exist, but all are damaged."""


_MISMATCHES = (CheckpointMismatch, FormatError, SettingsError, ConfigError)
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
        if not is_failure(error) or isinstance(error, _MISMATCHES):
            raise
        cause = cause_of(error)
        if not any(sign in cause for sign in _SIGNS_OF_MISMATCH):
            raise
        raise CheckpointMismatch(
            f"the checkpoint {checkpoint} does not fit this script ({cause}): resume with the model and optimizer that "
            "saved it, or load only its weights, or use another folder"
        ) from error


def newest_usable[T](
    candidates: Iterable[T],
    load: Callable[[T], object],
    warn: Callable[[str], None],
    exchange: Callable[[Any], Sequence[Any]] = lambda value: [value],
    describe: Callable[[T], str] = str,
    note_unusable: Callable[[str], object] = lambda checkpoint: None,
) -> T | None:
    """Load the first of ``candidates`` that is not damaged, and return it. Return None if there are no candidates.

    Args:
        candidates: the checkpoints, newest first, and the same on all ranks. To load a checkpoint that the user has
            named, pass only that one.
        load: loads a checkpoint, and overwrites all that a failed call may have loaded. Any exception means damage,
            except ``CheckpointMismatch``, ``FormatError``, ``SettingsError``, ``ConfigError`` and those that
            ``recognizing_mismatch`` knows.
        warn: called with a message for each skipped checkpoint.
        exchange: returns the value of each rank. Not needed if ``load`` fails on all ranks alike.
        describe: names a checkpoint in messages.
        note_unusable: called with the description of each damaged checkpoint, also of the last.

    Raises:
        NoUsableCheckpoint: all candidates are damaged.
    """
    damage = ""
    failure = None
    for candidate in candidates:
        if damage:
            logger.error("%s: trying an older one", damage)
            warn(damage)
        failure = None
        try:
            with recognizing_mismatch(describe(candidate)):
                load(candidate)
        except BaseException as error:
            if not is_failure(error):
                raise
            failure = error
        own = None if failure is None else [isinstance(failure, _MISMATCHES), cause_of(failure)]
        # A mismatch on any rank sorts first, because it rules out an older checkpoint.
        problems = sorted((problem for problem in exchange(own) if problem is not None), reverse=True)
        if not problems:
            return candidate
        is_mismatch, cause = problems[0]
        if isinstance(failure, _MISMATCHES):
            raise failure
        if is_mismatch:
            raise CheckpointMismatch(f"another rank cannot resume from {describe(candidate)} ({cause})")
        note_unusable(describe(candidate))
        damage = f"the checkpoint {describe(candidate)} is damaged ({cause})"
    if damage:
        raise NoUsableCheckpoint(f"{damage}, and no other checkpoint is usable") from failure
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
