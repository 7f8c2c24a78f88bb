"""Refuses a second Manager in a process that a launcher has started."""

from __future__ import annotations

import os

from torchft_plus.core.manager.job.peers.writer_role import WriterRole
from torchft_plus.core.manager.settings import Settings, SettingsError

SECOND_TRAINING = (
    "this script creates a second Manager or Trainer after the first has trained, but a run trains one model."
    " The first has finished, and is not repeated: launch each fold or stage as a run of its own"
)
_trained: dict[tuple[str, str, str], WriterRole] = {}


def refuse_second_manager(settings: Settings) -> None:
    """Raise SettingsError if this incarnation of the group has trained in the same job before.

    The Lighthouse admits an incarnation once, and a restart would repeat the script from its first Manager.
    """
    _refuse(_identity(settings))


def refuse_second_training(job_id: str, replica_id: str) -> None:
    """Like ``refuse_second_manager``, for a caller that must know before it initialises ``torch.distributed`` again.

    torch would read the first training's addresses from the store, and might wait for them until its timeout.
    """
    _refuse((job_id, replica_id, os.environ.get("TORCHFT_PLUS_INCARNATION", "")))


def _refuse(identity: tuple[str, str, str]) -> None:
    if identity in _trained:
        raise SettingsError(SECOND_TRAINING)


def has_trained() -> bool:
    """Return whether a Manager of this process, which a launcher has started, has begun a step."""
    return bool(_trained)


def is_writer_group() -> bool:
    """Return whether this group writes the output of the training that it has begun."""
    return any(role.is_writer_group for role in _trained.values())


def note_training(settings: Settings, role: WriterRole) -> None:
    """Record that the Manager with ``settings`` has begun its first step."""
    if os.environ.get("TORCHFT_PLUS_INCARNATION"):
        _trained[_identity(settings)] = role


def _identity(settings: Settings) -> tuple[str, str, str]:
    return settings.job_id, settings.replica_id, settings.incarnation
