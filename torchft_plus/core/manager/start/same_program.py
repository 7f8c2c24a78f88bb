"""Reports which program a rank runs, and refuses a changed one if ``on_program_change`` says so."""

from __future__ import annotations

import contextlib
import json
import os
import uuid
from collections.abc import Iterator, Mapping
from pathlib import Path

from lighthouse.common import ownership, strict_paths
from lighthouse.common.events import ENVIRONMENT_VARIABLE, EventLog
from lighthouse.history.programs import changed_parts, some
from torchft_plus.core.manager.settings import Settings, SettingsError
from torchft_plus.core.process.loaded_program import fingerprint
from torchft_plus.core.process.version import FINGERPRINTS_VARIABLE

_EVENT_BYTES = 3_000
"""An event must fit into one write to a pipe, which is how it reaches the launcher when the disk is full."""
_KEY = 'on_program_change = "refuse"'


def check(settings: Settings) -> None:
    """Compare this rank's program with that of its version's first rank, if a change is to be refused.

    Raises:
        SettingsError: the program differs, or cannot be compared.
    """
    if settings.on_program_change != "refuse":
        return
    folder = os.environ.get(FINGERPRINTS_VARIABLE) or os.environ.get(ENVIRONMENT_VARIABLE)
    if not folder:
        raise SettingsError(f"{_KEY} needs a folder that all groups share: set {ENVIRONMENT_VARIABLE}")
    own = fingerprint()
    path = Path(folder, f"program.{settings.version}.json")
    try:
        first = _first_fingerprint(path, own)
    except (OSError, ValueError) as error:
        raise SettingsError(f"{_KEY} cannot keep the run's first program in {path}: {error}") from error
    if changed := changed_parts(first, own):
        raise SettingsError(
            f"this group's program differs from the run's in {some(changed)}, and {_KEY}: restore that,"
            f" or delete {path} to accept the change"
        )


def report(settings: Settings, events: EventLog) -> None:
    """Log the fingerprint, from one rank on each host of the group."""
    if settings.group_rank == 0 or os.environ.get("LOCAL_RANK") == "0":
        for parts in _pieces(fingerprint()):
            events.emit("program", parts=parts, version=settings.version)


def _first_fingerprint(path: Path, own: Mapping[str, str]) -> dict[str, str]:
    """Return the fingerprint in ``path``. The first rank that finds none writes its ``own``."""
    if not strict_paths.exists(path):
        partial = path.with_suffix(f".{uuid.uuid4().hex}.tmp")
        path.parent.mkdir(parents=True, exist_ok=True)
        partial.write_text(json.dumps(own, indent=1), encoding="utf-8")
        try:
            with contextlib.suppress(FileExistsError):  # Unlike a rename, this lets only the first rank win.
                os.link(partial, path)
        finally:
            ownership.remove_own(partial)
    return dict(json.loads(path.read_bytes()))


def _pieces(parts: Mapping[str, str]) -> Iterator[dict[str, str]]:
    """Divide a fingerprint into pieces that each fit into one event."""
    piece: dict[str, str] = {}
    size = 0
    for name, value in parts.items():
        if piece and size + len(json.dumps({name: value})) > _EVENT_BYTES:
            yield piece
            piece = {}
            size = 0
        piece[name] = value
        size += len(json.dumps({name: value}))
    yield piece
