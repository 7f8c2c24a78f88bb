"""Where a plain script's state goes when all its groups leave, and who finds it there.

The script has not asked for that save, so it is kept apart from its checkpoints, in ``FOLDER/.torchft_plus/left-KEY``. The
key covers the script and the newest checkpoint in ``FOLDER``. So another script never loads the save, and nobody does once
that checkpoint has been removed or followed by another. If ``FOLDER`` has no checkpoint, the save displaces nothing, so the
key leaves the script out.
"""

from __future__ import annotations

import os
import re
import sys
from enum import Enum, auto

from lighthouse.common.messages import Head
from lighthouse.common.ownership import OWN_FOLDER
from torchft_plus.core.process.command import Command, digest
from torchft_plus.migrations.checkpoint_folders import earlier_command_digest
from torchft_plus.scripting.checkpoints.folder import RankFolder

_FOR_SCRIPT = re.compile(r"left-[0-9a-f]+")


class Heir(Enum):
    """Who continues from an unrequested save."""

    SCRIPT = auto()
    """The same script with any arguments, because it resumes from this folder and saves in it."""
    COMMAND = auto()
    """Only the same command. The folder may hold a best model, or another run from which this one has branched."""


def name_for(folder: RankFolder, heir: Heir) -> str:
    """Return the place of a new save, relative to ``folder``. Raises OSError."""
    folder.storage.renew(folder.root)  # Under the key of an older checkpoint, no launch would find the save.
    name = f"{OWN_FOLDER}/{_name_for_script(folder)}"
    return name if heir is Heir.SCRIPT else f"{name}-{command_digest()}"


def heir_of(place: RankFolder) -> Heir:
    """Return for whom ``name_for`` has named a place."""
    return Heir.COMMAND if place.root.endswith((command_digest(), earlier_command_digest())) else Heir.SCRIPT


def is_in(folder: RankFolder, place: RankFolder) -> bool:
    """Return whether ``place`` is that of an unrequested save in ``folder``."""
    return place.root.startswith(f"{folder.root}/{OWN_FOLDER}/")


def find(folder: RankFolder) -> tuple[list[str], list[str]]:
    """Return the places that this command continues from, and those of this script's other commands. Raises OSError."""
    if not (names := folder.storage.names(f"{folder.root}/{OWN_FOLDER}")):
        return [], []
    of_script = _name_for_script(folder)
    own = {of_script, f"{of_script}-{command_digest()}", f"{of_script}-{earlier_command_digest()}"}
    return (
        [f"{OWN_FOLDER}/{name}" for name in names if name in own],
        [f"{OWN_FOLDER}/{name}" for name in names if name.startswith(of_script) and name not in own],
    )


def heads_in(folder: RankFolder) -> set[Head]:
    """Return the commits of all unrequested saves in ``folder``, of any script. Raises OSError."""
    names = filter(_FOR_SCRIPT.match, folder.storage.names(f"{folder.root}/{OWN_FOLDER}"))
    places = [folder.subfolder(f"{OWN_FOLDER}/{name}") for name in names]
    return {head for place in places for head in place.committed(place.listing())}


def newer_of_other_script(folder: RankFolder, step: int) -> tuple[int, str] | None:
    """Return the step and the location of the newest save after ``step`` that is for ``Heir.SCRIPT`` of another script.

    Raises OSError.
    """
    names = list(filter(_FOR_SCRIPT.fullmatch, folder.storage.names(f"{folder.root}/{OWN_FOLDER}")))
    own = _name_for_script(folder) if names else ""
    places = [folder.subfolder(f"{OWN_FOLDER}/{name}") for name in names if name != own]
    saves = [(head.step, place.name) for place in places for head in place.committed(place.listing())]
    return max((save for save in saves if save[0] > step), default=None)


def _name_for_script(folder: RankFolder) -> str:
    saved = folder.committed(folder.listing())
    newest = max((head.order for head in set(saved).difference(folder.discarded(saved))), default=None)
    script = "" if newest is None else os.path.basename(sys.argv[0])
    return f"left-{digest(repr([script, newest]))}"


def command_digest() -> str:
    """Return a digest of the script's name and its arguments, without those that ask to resume."""
    return digest(repr(Command(sys.argv).without_resume_options().with_separate_values().texts))
