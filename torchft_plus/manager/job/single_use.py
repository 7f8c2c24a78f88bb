"""Refuses a second Manager in a process that a launcher has started."""

from __future__ import annotations

import os

from torchft_plus.manager.settings import Settings, SettingsError

_trained: set[tuple[str, str, str]] = set()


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
        raise SettingsError(
            "this script creates a second Manager or Trainer after the first has trained, but a run trains one model."
            " The first has finished, and is not repeated: launch each fold or stage as a run of its own"
        )


def note_training(settings: Settings) -> None:
    """Record that the Manager with ``settings`` has begun its first step."""
    if os.environ.get("TORCHFT_PLUS_INCARNATION"):
        _trained.add(_identity(settings))


def _identity(settings: Settings) -> tuple[str, str, str]:
    return settings.job_id, settings.replica_id, settings.incarnation
