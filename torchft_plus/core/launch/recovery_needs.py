"""Estimates the memory and the download rate that a recovery in the background needs, for ``check``. Pure."""

from __future__ import annotations

_STATE_BYTES = 12
_GRADIENT_BYTES = 4
"""Per parameter, for float32 and AdamW."""


def describe_recovery(parameters: int, catch_up_max_mb: float | None) -> str:
    """Return the estimate for a rank that holds ``parameters`` parameters, as a few sentences."""
    state_mb = _STATE_BYTES * parameters / 1e6
    step_mb = _GRADIENT_BYTES * parameters / 1e6
    memory = (
        f"Recovery, for {parameters:,} parameters on a rank (float32, AdamW): a donor copies up to {state_mb:,.1f} MB,"
        f" and a joiner records at least {step_mb:,.1f} MB per step."
    )
    if catch_up_max_mb is None:
        return f"{memory} Set fault_tolerance.catch_up_max_mb to see the download rate that it needs."
    if not (steps := int(catch_up_max_mb // step_mb)):
        return f"{memory} No step fits in catch_up_max_mb, so all groups wait for the whole download."
    return (
        f"{memory} Steps that fit in catch_up_max_mb: {steps:,}. The other groups wait unless each rank downloads"
        f" {state_mb / steps:,.1f} MB in the time of a step."
    )
