"""What follows when another launch has got the checkpoint folder: the run stops, and saves beside that launch's history."""

from __future__ import annotations

import weakref
from collections.abc import Callable

from lighthouse.common import exit_status
from lighthouse.common.event_schema import Refusal
from lighthouse.common.ownership import OWN_FOLDER
from torchft_plus.core.manager.settings import Settings

type Stop = Callable[[str, Refusal], bool]

_stops: dict[tuple[str, str, str], weakref.WeakMethod[Stop]] = {}
"""By group. A claim may be older than its group's Manager."""


def subfolder_for(token: str) -> str:
    """Return where the launch with this token saves within a folder that it has lost. No load looks there unasked."""
    return f"{OWN_FOLDER}/ousted-{token}"


def stop_with(settings: Settings, stop: Stop) -> None:
    """Let a lost claim of this group call the method ``stop``, which returns False if the group has no step to save."""
    _stops[_group(settings)] = weakref.WeakMethod(stop)


def end(settings: Settings, reason: str, cause: Refusal, place: str) -> None:
    """Have the run save in ``place`` and exit with status 2, or else end this process at once. Any thread may call this."""
    reference = _stops.get(_group(settings))
    stop = None if reference is None else reference()
    if stop is None or not stop(f"{reason}. This launch saves its last step in {place}", cause):
        exit_status.end_now(reason, exit_status.REFUSED)


def _group(settings: Settings) -> tuple[str, str, str]:
    return settings.lighthouse_address, settings.job_id, settings.replica_id
