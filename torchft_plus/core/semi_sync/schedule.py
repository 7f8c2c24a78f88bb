"""Decides when each fragment is synchronised. Pure arithmetic on the numbers of committed syncs and inner steps.

This module keeps no count of syncs. It uses the Manager's step, which all groups share, so a restarted group is at the
same fragment as the others (F36).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

_SLOWER = 1.2
"""A group ends its window by a forecast only if its inner steps take this many times as long as the fast groups'."""


@dataclass(frozen=True, slots=True)
class TimedWindow:
    """Windows that end by time, for groups of different speed (Decoupled DiLoCo, arXiv 2604.21428).

    Pseudo-gradients are then weighted by the number of tokens that they were trained on.

    Without a grace period, a group that is at least 1.2 times slower also predicts when the others will arrive, and stops
    when another inner step is not worth their wait.

    Args:
        seconds: a group ends its window after this time, unless it has completed all inner steps earlier.
        least_groups: the minimum quorum: how many groups must be waiting at the sync before the others end their
            windows early.
        grace_seconds: how long those groups wait before the others end their windows early.

    Raises:
        ValueError: an argument is out of range.
    """

    seconds: float
    least_groups: int = 1
    grace_seconds: float = 0.0

    def __post_init__(self) -> None:
        if not self.seconds > 0:
            raise ValueError(f"sync_seconds is {self.seconds}: it must be above 0")
        if self.least_groups < 1:
            raise ValueError(f"sync_min_groups is {self.least_groups}: it must be at least 1")
        if self.grace_seconds < 0:
            raise ValueError(f"sync_grace_seconds is {self.grace_seconds}: it must be at least 0")


@dataclass(frozen=True, slots=True)
class Forecast:
    """When the faster groups will reach their next sync, in ``seconds`` after the last, and their total ``inner_steps``."""

    seconds: float
    inner_steps: float

    def has_time(self, elapsed_s: float, done: int, step_s: float) -> bool:
        """Return whether another inner step of ``step_s``, after ``done`` steps, adds more than the others lose by waiting."""
        # The wait that it causes must be shorter than the time in which all groups together complete one inner step.
        return (elapsed_s + step_s - self.seconds) * (self.inner_steps + done) < self.seconds


def forecast(timed: TimedWindow, window: int, own_s: float, others_s: Sequence[float]) -> Forecast | None:
    """Predict the next sync for a slow group, from the time of an inner step in this group and in each other one.

    Returns None if this group is not slow, or if the others are meant to wait for it for a grace time.
    """
    if timed.grace_seconds or len(others_s) < timed.least_groups:
        return None
    arrivals = sorted(
        (math.ceil(min(window, timed.seconds / other_s)) * other_s, other_s) for other_s in others_s
    )
    seconds, step_s = arrivals[timed.least_groups - 1]
    if own_s < _SLOWER * step_s:
        return None
    return Forecast(seconds, sum(min(window, seconds / other_s) for other_s in others_s))


def timed_window(
    seconds: float | None, least_groups: int = 1, grace_seconds: float = 0.0
) -> TimedWindow | None:
    """Return a ``TimedWindow``, or None if ``seconds`` is None.

    Raises:
        ValueError: an argument is out of range, or is set without ``seconds``.
    """
    if seconds is not None:
        return TimedWindow(seconds, least_groups, grace_seconds)
    if least_groups != 1 or grace_seconds != 0:
        raise ValueError(
            "sync_min_groups and sync_grace_seconds apply only with sync_seconds, which is not set"
        )
    return None


@dataclass(frozen=True, slots=True)
class Schedule:
    """Windows of inner steps, each of which ends with the sync of one fragment.

    Streaming DiLoCo (arXiv 2501.18512) synchronises each of its fragments every ``sync_every`` inner steps, one after
    the other; DiLoCo (arXiv 2311.08105) and LocalSGD (arXiv 1805.09767) are the case of a single fragment.

    Args:
        sync_every: inner steps between two syncs of the same fragment.
        fragments: number of fragments.
        delay: inner steps between sending a pseudo-gradient and using the average (``fragment_sync_delay``).

    Raises:
        ValueError: the arguments are inconsistent.
    """

    sync_every: int
    fragments: int = 1
    delay: int = 0

    def __post_init__(self) -> None:
        if self.fragments < 1:
            raise ValueError("model_fragments is empty: pass at least one module")
        if self.sync_every < 1 or self.sync_every % self.fragments != 0:
            raise ValueError(
                f"sync_every is {self.sync_every}: it must be a positive multiple of the number of fragments "
                f"({self.fragments}), which are synchronised one after the other"
            )
        if not 0 <= self.delay < self.window:
            raise ValueError(
                f"fragment_sync_delay is {self.delay}: it must be at least 0 and below the {self.window} inner steps between "
                "two syncs (sync_every / number of fragments)"
            )

    @property
    def window(self) -> int:
        """Inner steps between two syncs."""
        return self.sync_every // self.fragments

    @property
    def launch_after(self) -> int:
        """Inner steps of a window after which its pseudo-gradient is sent."""
        return self.window - self.delay

    def fragment(self, committed_syncs: int) -> int:
        """Return the index of the fragment that is synchronised after ``committed_syncs`` syncs."""
        return committed_syncs % self.fragments

    def is_full(self, committed_syncs: int, inner_steps: int) -> bool:
        """Return whether a group has trained all the inner steps that are due before the next sync.

        Args:
            committed_syncs: syncs committed since the run began, or resumed from a checkpoint.
            inner_steps: inner steps since the group last loaded this fragment, or the whole model, from the global
                copy.
        """
        # In the first round, a fragment's turn comes early.
        windows = min(committed_syncs + 1, self.fragments)
        return inner_steps >= windows * self.window - self.delay
