"""Our recovery times, as the production code takes them in the simulator (docs/contributing.md).

The simulated network takes 0 to 2 ms per message, and builds a communicator in 10 ms. Real ones take longer, so
``Scenario.reconfigure_s`` is added to every new quorum. Two failures in one round are counted in sequence, and a
smaller quorum is charged the delays of the full one.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Recovery:
    """Recovery times in seconds, one per trial."""

    death_s: tuple[float, ...]
    """From a death that breaks connections to the survivors' first commit without that group."""
    silent_s: tuple[float, ...]
    """The same for a death that only the heartbeat timeout detects."""
    join_s: tuple[float, ...]
    """Longest gap between two commits while a group joins, fetches and gets in sync. One for each death, in their order."""


TRIALS = 6
"""The deaths of each kind in a row of ``MEASURED``."""

# `PYTHONPATH=tests python -m simulator.recovery_trials` prints this table.
MEASURED = {
    1: Recovery((), (), ()),
    2: Recovery(
        death_s=(0.017, 0.021, 0.019, 0.019, 0.013, 0.011),
        silent_s=(4.86, 4.907, 4.889, 4.925, 4.899, 4.902),
        join_s=(0.027, 0.026, 0.028, 0.027, 0.027, 0.028, 0.03, 0.028, 0.03, 0.029, 0.028, 0.028),
    ),
    3: Recovery(
        death_s=(0.02, 0.022, 0.015, 0.021, 0.017, 0.014),
        silent_s=(4.875, 4.887, 4.863, 4.905, 4.936, 4.927),
        join_s=(0.03, 0.029, 0.031, 0.029, 0.029, 0.03, 0.027, 0.028, 0.031, 0.029, 0.03, 0.034),
    ),
    4: Recovery(
        death_s=(0.025, 0.021, 0.029, 0.02, 0.024, 0.022),
        silent_s=(4.919, 4.895, 4.906, 4.904, 4.884, 4.9),
        join_s=(0.036, 0.03, 0.03, 0.031, 0.03, 0.032, 0.032, 0.03, 0.031, 0.03, 0.031, 0.03),
    ),
    8: Recovery(
        death_s=(0.026, 0.029, 0.03, 0.027, 0.026, 0.026),
        silent_s=(4.907, 4.861, 4.928, 4.887, 4.863, 4.911),
        join_s=(0.032, 0.035, 0.03, 0.032, 0.028, 0.031, 0.031, 0.033, 0.03, 0.031, 0.032, 0.031),
    ),
    16: Recovery(
        death_s=(0.042, 0.037, 0.037, 0.04, 0.035, 0.037),
        silent_s=(4.849, 4.918, 4.847, 4.871, 4.859, 4.825),
        join_s=(0.041, 0.044, 0.041, 0.045, 0.04, 0.044, 0.045, 0.042, 0.041, 0.042, 0.043, 0.04),
    ),
    32: Recovery(
        death_s=(0.04, 0.043, 0.053, 0.045, 0.048, 0.043),
        silent_s=(4.789, 4.867, 4.807, 4.844, 4.881, 4.835),
        join_s=(0.045, 0.05, 0.052, 0.048, 0.045, 0.049, 0.049, 0.045, 0.047, 0.051, 0.05, 0.049),
    ),
    64: Recovery(
        death_s=(0.047, 0.05, 0.051, 0.049, 0.048, 0.046),
        silent_s=(4.852, 4.826, 4.875, 4.823, 4.813, 4.878),
        join_s=(0.051, 0.054, 0.053, 0.055, 0.057, 0.055, 0.054, 0.053, 0.057, 0.052, 0.057, 0.054),
    ),
}
"""The times by the number of groups. Those of neighbouring rows differ by milliseconds."""


def recovery_of(replicas: int, trials: int = TRIALS) -> Recovery:
    """Return at most ``trials`` deaths of each kind, and their returns, from the row nearest to ``replicas`` groups."""
    row = MEASURED[min(MEASURED, key=lambda groups: abs(groups - replicas))]
    joins_s = row.join_s[:TRIALS][:trials] + row.join_s[TRIALS:][:trials]
    return Recovery(row.death_s[:trials], row.silent_s[:trials], joins_s)
