"""Why a run must not use an autosave folder. Each function returns the reason with its remedy, or an empty string."""

from __future__ import annotations

import contextlib
import uuid

from torchft_plus.core.manager.job.saves.storage import MARKER
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.process.autosave_layout import RECORD, SUSPECT, Damaged
from torchft_plus.scripting.autosave.record import read_json, read_record, write_json
from torchft_plus.scripting.checkpoints.folder import RankFolder
from torchft_plus.scripting.checkpoints.folder_save import on_all_ranks


def unrecorded_states(folder: RankFolder) -> str:
    """Look for states whose record is lost. Raises OSError."""
    if not folder.committed(folder.listing()) or read_record(folder) is not None:
        return ""
    return (
        f"{folder.name} has autosaves, but no {RECORD}: restore that file, or remove the folder to start over"
    )


def suspect_state(folder: RankFolder) -> str:
    """Look for the note of ``mark_suspect``. Raises OSError or FormatError."""
    reason = "an error"
    with contextlib.suppress(Damaged):
        if (note := read_json(folder, SUSPECT)) is None:
            return ""
        reason = str(note.get("reason", reason))[:1000]
    return (
        f"the states in {folder.name} may be bad, because the last run ended with this: {reason}. Remove the steps"
        f" that you do not trust, and then {SUSPECT}"
    )


def mark_suspect(folder: RankFolder, reason: str) -> None:
    """Keep later runs from resuming unasked. Raises OSError."""
    write_json(folder, SUSPECT, {"reason": reason})


def unshared(folder: RankFolder, job: JobServices) -> str:
    """Check that all ranks of the group see a file that rank 0 writes. A collective, which raises OSError on all ranks."""
    is_first = job.settings.group_rank == 0

    def write_probe() -> str:
        name = f"probe-{uuid.uuid4().hex}"
        if is_first:
            write_json(folder, name, {})
        return name

    name = on_all_ranks(job.group.exchange, write_probe)[0]
    seen = on_all_ranks(job.group.exchange, lambda: folder.storage.is_file(f"{folder.root}/{name}"))
    if is_first:
        with contextlib.suppress(OSError):
            # Another group may be about to write into the folder.
            folder.storage.remove(folder.root, [name, name + MARKER], keeps_folder=True)
    if all(seen):
        return ""
    return (
        f"rank {seen.index(False)} does not see what rank 0 writes to the autosave folder {folder.name}: name a folder"
        " that all hosts share"
    )
