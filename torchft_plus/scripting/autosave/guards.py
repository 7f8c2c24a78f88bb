"""Why a run must not use an autosave folder. Each function returns the reason with its remedy, or an empty string."""

from __future__ import annotations

import contextlib
import uuid
from typing import Any

from lighthouse.calls import LighthouseRefused, LighthouseUnreachable, fetch_status
from torchft_plus.core.manager.job.saves.storage import MARKER
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.process.autosave_layout import OWNER, RECORD, SUSPECT, Damaged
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


def read_owner(folder: RankFolder) -> dict[str, Any]:
    """Return what ``claim`` has written, or nothing if that is missing or damaged. Raises OSError or FormatError."""
    try:
        return read_json(folder, OWNER) or {}
    except Damaged:
        return {}


def other_owner(folder: RankFolder, settings: Settings) -> str:
    """Ask the Lighthouse of the run that has last claimed the folder whether that run lives. Raises OSError."""
    owner = read_owner(folder)
    try:
        address, job_id = str(owner["lighthouse"]), str(owner["job_id"])
        # Different addresses can reach the same Lighthouse, so compare the processes of the two runs instead.
        theirs = _processes(address, job_id, settings)
    except LighthouseRefused:
        return _in_use(folder)
    except (LighthouseUnreachable, ValueError, LookupError, TypeError):
        return ""
    with contextlib.suppress(LighthouseUnreachable, LighthouseRefused):
        if theirs and theirs.isdisjoint(_processes(settings.lighthouse_address, settings.job_id, settings)):
            return _in_use(folder)
    return ""


def claim(folder: RankFolder, settings: Settings, epoch: int | None = None) -> None:
    """Record that this run uses the folder. See ``claim.py`` for ``epoch``. Raises OSError."""
    owner = {"lighthouse": settings.lighthouse_address, "job_id": settings.job_id, "epoch": epoch}
    write_json(folder, OWNER, owner)


def _processes(address: str, job_id: str, settings: Settings) -> set[str]:
    reply = fetch_status(address, job_id, security=settings.security, wait=False)
    return {peer.process.incarnation for job in reply.jobs for peer in job.peers if peer.connected}


def _in_use(folder: RankFolder) -> str:
    return f"another run is using the autosave folder {folder.name}: stop it, or name another folder"


def unshared(folder: RankFolder, job: JobServices) -> str:
    """Check that all ranks of the group see a file that rank 0 writes. A collective, which raises OSError on all ranks."""
    is_first = job.settings.group_rank == 0

    def write_probe() -> str:
        name = f"probe-{uuid.uuid4().hex}"
        if is_first:
            write_json(folder, name, {})
        return name

    name = on_all_ranks(job.exchange, write_probe)[0]
    seen = on_all_ranks(job.exchange, lambda: folder.storage.is_file(f"{folder.root}/{name}"))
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
