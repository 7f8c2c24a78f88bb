"""Run-file keys and Manager keywords of earlier releases. They still work, and each gives one warning."""

# No `from __future__ import annotations` here: strict_table reads the types of the fields.

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any

from lighthouse.compat.deprecation import warn

ADVICE = {
    "fault_tolerance.catch_up_max_steps": (
        "use catch_up_max_mb, which limits the same gradients by their size; until then both limits apply"
    ),
    "fault_tolerance.process_group_timeout_ms": (
        "it has no effect, because the deadline of a collective follows from fault_tolerance.timeout_ms"
    ),
    "launch.warm_spares": (
        "it has no effect, because launch.zygote, which is on by default, does the imports ahead of every restart"
    ),
}
"""The advice in the warning for each deprecated key."""


def _deprecated(least: int) -> Any:
    return field(default=None, repr=False, metadata={"least": least, "above": False, "deprecated": True})


@dataclass(frozen=True, kw_only=True)
class OldOptions:
    """Deprecated settings that are both keys of ``[fault_tolerance]`` and keywords of the Manager."""

    catch_up_max_steps: int | None = _deprecated(1)


@dataclass(frozen=True, kw_only=True)
class OldFaultTolerance:
    """Deprecated keys of ``[fault_tolerance]``."""

    process_group_timeout_ms: int | None = _deprecated(1)


@dataclass(frozen=True, kw_only=True)
class OldLaunch:
    """Deprecated keys of ``[launch]``."""

    warm_spares: int | None = _deprecated(0)


def warn_of_keywords(keywords: Mapping[str, Any]) -> None:
    """Warn about deprecated keywords of the Manager. The warning points at the caller of its constructor."""
    for old in fields(OldOptions):
        if keywords.get(old.name) is not None:
            warn(f"Manager({old.name}=...)", ADVICE[f"fault_tolerance.{old.name}"], stacklevel=5)


def deprecated_keys(document: Mapping[str, Any]) -> list[str]:
    """Return a warning for each deprecated key in a run file whose tables have been checked."""
    return [
        f"{name} is deprecated: {advice}"
        for name, advice in ADVICE.items()
        if name.partition(".")[2] in document.get(name.partition(".")[0], {})
    ]
