"""Times a rank's steps: its own work for the leader (``StepMeter``), and its spare time for a replay (``Pace``)."""

from __future__ import annotations

from collections.abc import Callable

from torchft_plus.pb import peer_pb2 as pb


class StepMeter:
    """Measures a rank's own time in each step, which its leader combines (``protocol/speeds.py``). Training thread only.

    That is the time since the last commit, without ``busy`` blocks and waits for other groups. The clock is the host's.
    Kernels that are still queued when a script waits for an ``allreduce`` count as waiting. So does the time until a
    result arrives for which the script polls or holds a future.

    Args:
        now_s: Returns monotonic seconds.
    """

    def __init__(self, now_s: Callable[[], float]) -> None:
        self.now_s = now_s
        self.waited_s = 0.0
        """Time since the last commit that was not this rank's own work."""
        self.compute_s = 0.0
        """With a constant batch, the time spent on this step's micro-batches."""
        self.inner_steps = 0
        self._since_s: float | None = None
        """The time of the last commit, minus the script's total wait until then. None if this step is not measured.

        ``fill`` subtracts the script's new total, which leaves only the wait within this step.
        """
        self._paused_s: float | None = None
        """The start of the running pause, or the last commit if that is later. None outside a pause."""

    def restart(self, script_waited_s: float) -> None:
        """Start measuring at a commit. ``script_waited_s`` is the script's total wait for ``allreduce`` results."""
        now_s = self.now_s()
        self._since_s = now_s - script_waited_s
        if self._paused_s is not None:
            self._paused_s = now_s
        self.waited_s = 0.0
        self.compute_s = 0.0
        self.inner_steps = 0

    def discard(self) -> None:
        """Do not report the running step, because it includes a recovery."""
        self._since_s = None

    def pause(self, paused: bool) -> None:
        """Stop or resume the clock around an activity other than training."""
        now_s = self.now_s()
        if self._paused_s is not None:
            self.waited_s += now_s - self._paused_s
        self._paused_s = now_s if paused else None

    def fill(self, report: pb.RankPosted, script_waited_s: float) -> None:
        """Add the measurements to ``report``. Call after posting, which has waited for the device."""
        if self._since_s is None or self._paused_s is not None:
            return
        own_s = self.now_s() - self._since_s - self.waited_s - script_waited_s
        report.own_us = max(1, round(1e6 * own_s))  # 0 stands for no measurement.
        if self.compute_s:
            report.compute_us = max(1, round(1e6 * self.compute_s))
        if self.inner_steps:
            report.inner_steps = self.inner_steps


class Pace:
    """Measures how much of the last step was spare. All ``now`` arguments are seconds on the same clock.

    A trainer that skips forward and backward while catching up, as TorchTitan's does, has nearly the whole step to
    spare. One that computes anyway has only the time that it waits for the other groups.
    """

    def __init__(self) -> None:
        self.spare_ms = 0.0
        """The time not spent computing in the last complete step; 0 before the first."""
        self._began: float | None = None
        self._compute_began: float | None = None
        self._computed_s = 0.0

    def step_begins(self, now: float) -> None:
        """Record a call of ``start_step``."""
        if self._began is not None:
            self.spare_ms = 1000 * max(0.0, now - self._began - self._computed_s)
        self._began = now
        self._computed_s = 0.0

    def compute_begins(self, now: float) -> None:
        """Record the start of forward and backward."""
        self._compute_began = now

    def compute_ends(self, now: float) -> None:
        """Record a call of ``finish_step``."""
        if self._compute_began is not None:
            self._computed_s += now - self._compute_began
            self._compute_began = None
