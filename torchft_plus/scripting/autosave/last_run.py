"""``owner.json`` in an autosave folder: which run has used the folder last.

A run removes its autosaves after it has released its claim, and another run may have come since. The *epoch* in a run's
quorum ids tells them apart, because all its groups and its launcher know it. It grants no right to write.
"""

from __future__ import annotations

from torchft_plus.core.process.autosave_layout import OWNER, Damaged
from torchft_plus.scripting.autosave.record import read_json, write_json
from torchft_plus.scripting.checkpoints.folder import RankFolder


def read_epoch(folder: RankFolder) -> int | None:
    """Return the last run's epoch, or None if it is unknown. Raises OSError or FormatError."""
    try:
        epoch = (read_json(folder, OWNER) or {}).get("epoch")
    except Damaged:
        return None
    return epoch if isinstance(epoch, int) else None


def write_epoch(folder: RankFolder, epoch: int | None) -> None:
    """Record the epoch of the run that owns the folder, or None before its first quorum. Raises OSError."""
    write_json(folder, OWNER, {"epoch": epoch})
