"""Translates stored events to the current schema.

Releases 5e2441e and bf1a26e wrote format 1, and put some facts only into messages. This is the one place that matches on
message text, and the texts here are theirs: they must not follow changes to today's wording.
"""

from __future__ import annotations

import re
from typing import Any

from lighthouse.common.reservations import Code

RENAMED_KINDS = {"level": "in_sync", "behind": "catching_up"}
"""Event kinds of release 5e2441e that have since been renamed."""

_LEFT = ("it left in good order", "the run has ended while it was busy")
_TOTAL_LOSS = ("total loss", "the last run has ended")
_LOST_STEPS = re.compile(r"(\d{1,18}) steps (?:or more )?are lost")
_FAILED_TOGETHER = "the same members failed twice"
_LEFT_OUT = re.compile(r"; (\S+) is left out for ")
_MOVED_TO_CORE = re.compile(r"^torchft_plus/(?=(manager|communicators|reduce)/)")


def from_format_1(writer: str, kind: str, fields: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    """Return the kind and fields in format 2 of an event in the log of ``writer``."""
    kind = RENAMED_KINDS.get(kind, kind)
    fields = dict(fields)
    if kind == "quorum" and "level" in fields:
        fields["in_sync"] = fields.pop("level")
    elif kind == "spawn" and "warm" in fields:
        fields["start"] = "warm" if fields.pop("warm") else "cold"
    elif kind == "skip":
        fields.setdefault("reason", "no reason was logged")
    elif kind == "lost":
        fields.setdefault("left", fields.get("reason") in _LEFT)
    elif kind == "announce" and writer == "lighthouse":
        fields = _cause(str(fields.get("text"))) | fields
    return kind, fields


def completed(kind: str, fields: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of an event of format 2, with what later releases have added to that format."""
    match kind, fields:
        case "commit", {"scalars": {"loss": int() | float()}} if "loss" not in fields:
            return fields | {"loss": _mean_loss(fields["scalars"], fields.get("contributors"))}
        case "not_saved", _ if "name" not in fields:
            # Releases up to 0.2.0 logged "saved" before an asynchronous write had ended.
            return fields | {"retracts": True}
        case "over", {"reservations": [*texts]} if not fields.get("reservation_codes"):
            # Releases up to 0.4.0 stored no codes, and did not tell the model from the time.
            return fields | {"reservation_codes": [Code.UNKNOWN.value] * len(texts)}
        case "stacks" | "host_stacks", {"stacks": list()}:
            return fields | {"stacks": list(map(_with_current_files, fields["stacks"]))}
        case _:
            return fields


def _mean_loss(scalars: dict[str, Any], contributors: object) -> float | None:
    """Releases up to 0.5.0 logged only sums: over the batches that a script counted, or else over the groups."""
    is_by_batch = "batches" in scalars and "loss_sum" not in scalars  # ConstantBatch adds each group's mean.
    count = scalars["batches"] if is_by_batch else contributors
    return scalars["loss"] / count if isinstance(count, int | float) and count > 0 else None


def _with_current_files(stack: Any) -> Any:
    """A frame's file shows whether a rank waits for the others. Releases up to 0.5.0 had no folder ``core``."""
    try:
        frames = [[_MOVED_TO_CORE.sub("torchft_plus/core/", file), *rest] for file, *rest in stack["frames"]]
    except (LookupError, TypeError, ValueError):
        return stack  # Its reader leaves it out.
    return stack | {"frames": frames}


def _cause(text: str) -> dict[str, Any]:
    if text.startswith(_TOTAL_LOSS):
        lost = _LOST_STEPS.search(text)
        return {"cause": "total_loss", "lost_steps": int(lost[1]) if lost else None}
    if text.startswith(_FAILED_TOGETHER):
        left_out = _LEFT_OUT.search(text)
        return {"cause": "failed_together", "replica_id": left_out[1] if left_out else None}
    return {}
