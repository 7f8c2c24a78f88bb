"""Translates events of format 1, which releases 5e2441e and bf1a26e wrote, to the current schema.

Those releases put some facts only into messages. This is the one place that matches on message text, and the texts here
are theirs: they must not follow changes to today's wording.
"""

from __future__ import annotations

import re
from typing import Any

RENAMED_KINDS = {"level": "in_sync", "behind": "catching_up"}
"""Event kinds of release 5e2441e that have since been renamed."""

_LEFT = ("it left in good order", "the run has ended while it was busy")
_TOTAL_LOSS = ("total loss", "the last run has ended")
_LOST_STEPS = re.compile(r"(\d{1,18}) steps (?:or more )?are lost")
_FAILED_TOGETHER = "the same members failed twice"
_LEFT_OUT = re.compile(r"; (\S+) is left out for ")


def upgrade(writer: str, kind: str, fields: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    """Return the current kind and fields of an event in the log of ``writer``."""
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


def _cause(text: str) -> dict[str, Any]:
    if text.startswith(_TOTAL_LOSS):
        lost = _LOST_STEPS.search(text)
        return {"cause": "total_loss", "lost_steps": int(lost[1]) if lost else None}
    if text.startswith(_FAILED_TOGETHER):
        left_out = _LEFT_OUT.search(text)
        return {"cause": "failed_together", "replica_id": left_out[1] if left_out else None}
    return {}
