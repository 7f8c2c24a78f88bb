"""Turns the ranks' timings into the speed that their group puts into its control blocks. Pure.

Each group smooths its own timings, so the members need no common history: a round's blocks hold everything that the
assignment of micro-batches depends on (``balance``).

The times in the blocks also feed TorchTitan's metrics and timed DiLoCo windows.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from statistics import median_low

from torchft_plus.core.manager.protocol.group_info import GroupInfo
from torchft_plus.pb import peer_pb2 as pb

REPORT_EVERY = 10
"""Steps between two reports of all groups' speeds. Windows of inner steps report in every sync."""
HISTORY = 100
LEAST_SAMPLES = 4
_UNUSUAL_FACTOR = 1.25
_CHANGES = ((2, 1.6), (4, _UNUSUAL_FACTOR))
"""The speed has changed if this many consecutive steps differ from the usual time by this factor."""
_SETTLED = 6
"""After this many such steps, the earlier ones are forgotten."""
FIRST_RETRY_STEPS = 2
LAST_RETRY_STEPS = 256
"""An idle group asks to be measured again after this many steps. The wait doubles while the group stays slow.

An idle group is not measured, and two slow steps can make it idle. Recoveries cause such steps, so the first wait is short.
"""
_SPARE_RETRY_STEPS = 16
"""The first wait of a spare. The run loses nothing while it waits, and its trial moves all micro-batches of a group."""
_RECOVERED_STEPS = 16
"""A group that has kept micro-batches for this many steps begins with the first wait again."""
_MAX_US = 2**53


class CostEstimate:
    """The time that one group needs for a micro-batch: a median that ignores outliers, but follows a lasting change."""

    def __init__(self) -> None:
        # The samples since the last lasting change of speed, without those in ``_unusual``.
        self._history: deque[int] = deque(maxlen=HISTORY)
        # The median of ``_history`` when ``_unusual`` was last empty. 0 until there are ``LEAST_SAMPLES``.
        self._usual_us = 0
        # The lowest usual time before a lasting change, or 0 if there is none or a retry has cleared it.
        self._best_us = 0
        # The latest samples, if all are far from the usual time on the same side. Fewer than ``_SETTLED``.
        self._unusual: list[int] = []
        self._warm = False
        # The consecutive steps without and with micro-batches. At least one of the two is 0.
        self._idle_steps = 0
        self._working_steps = 0
        # After this many idle steps, the group asks to be measured again.
        self._retry_steps = FIRST_RETRY_STEPS

    def idle(self, is_spare: bool) -> None:
        """Record a step in which the group had no micro-batches. ``is_spare``: the quorum has more members than may compute."""
        if is_spare:
            self._retry_steps = max(self._retry_steps, _SPARE_RETRY_STEPS)
        self._idle_steps += 1
        self._working_steps = 0

    def add(self, cost_us: int) -> None:
        """Record a step in which a micro-batch took ``cost_us`` on average."""
        is_retry = self._idle_steps >= self._retry_steps and self._usual_us > 0
        if is_retry:
            self._retry_steps = min(2 * self._retry_steps, LAST_RETRY_STEPS)
            self._best_us = 0  # If the group is still slow, its former speed is no reason for further trials.
        self._idle_steps = 0
        self._working_steps += 1
        if self._working_steps == _RECOVERED_STEPS:
            self._retry_steps = FIRST_RETRY_STEPS
        if not self._warm:
            self._warm = True  # The first micro-batches include compilation.
            return
        usual_us = self._usual_us
        unusual = self._unusual
        is_unusual = usual_us > 0 and _factor(cost_us, usual_us) >= _UNUSUAL_FACTOR
        if unusual:
            is_on_same_side = (cost_us > usual_us) == (unusual[0] > usual_us)
            if not (is_unusual and is_on_same_side):
                # The series of unusual steps has broken off, so they were outliers and no change of speed.
                self._history.extend(unusual)
                unusual.clear()
        if is_unusual:
            unusual.append(cost_us)
        else:
            self._history.append(cost_us)
        if len(unusual) == _SETTLED:
            self._best_us = min(self._best_us or usual_us, usual_us)
            self._history = deque(unusual, HISTORY)
            unusual.clear()
        if len(self._history) >= LEAST_SAMPLES and not unusual:
            self._usual_us = median_low(self._history)

    def fill(self, work: pb.ShardWork) -> None:
        """Add the estimate to ``work``, if there is one."""
        usual_us = self._usual_us
        if not usual_us:
            return
        work.cost_us = usual_us
        work.samples = len(self._history)
        for steps, factor in _CHANGES:
            last = self._unusual[-steps:]
            if len(last) == steps and all(_factor(time_us, usual_us) >= factor for time_us in last):
                work.cost_us = median_low(self._unusual)
                work.samples = len(self._unusual)
        work.best_us = min(self._best_us or usual_us, usual_us)
        work.retry = self._idle_steps >= self._retry_steps


def _factor(a: int, b: int) -> float:
    return max(a, b) / min(a, b)


class SpeedEstimator:
    """The speed of one group. A group is as slow as its slowest rank."""

    def __init__(self, group: GroupInfo) -> None:
        self._group = group
        self._cost = CostEstimate()
        # The step that was measured last.
        self._step = 0
        # The measured steps with work since the last report, and their sums. A unit is a micro-batch or an inner
        # step, or else a whole step.
        self._steps = 0
        self._own_us = 0
        self._units = 0
        self._tokens = 0.0
        # The report that is due in the running step, if any. Every block of that step carries it.
        self._report: pb.GroupSpeed | None = None
        # The measurements of the running step, for its commit event.
        self.fields: dict[str, float] = {}

    def fill(self, block: pb.ControlBlock, reports: Sequence[pb.RankPosted], members: int) -> None:
        """Add the group's speed to its ``block``, in a quorum of ``members``. Only the first attempt at a step is measured."""
        if block.step != self._step:
            self._step = block.step
            self._report = None
            self.fields = {}
            self._measure(block, reports, members)
        if self._report is not None:
            block.speeds.append(self._report)
        if self._group.batch.balance:
            block.balances = True
            for work in block.work:
                self._cost.fill(work)
                work.opens_ahead = self._group.batch.opens_ahead
                # A micro-batch can move here only once every rank has opened its reader.
                if opened := reports[0].opened:
                    on_all_ranks = set(opened).intersection(*(report.opened for report in reports))
                    work.opened.extend(sorted(on_all_ranks))

    def _measure(self, block: pb.ControlBlock, reports: Sequence[pb.RankPosted], members: int) -> None:
        """Add the ranks' timings of a step to the estimate and to the sums, and make the report if it is due."""
        group = self._group
        first = reports[0]
        if not first.own_us:
            return
        own_us = max([report.own_us for report in reports])
        units = 1
        self.fields["own_s"] = own_us / 1e6
        if group.batch.shards or group.windowed:
            units = first.inner_steps or len(first.shards)
            self.fields["units"] = units
        if group.batch.balance:
            if not units:
                self._cost.idle(is_spare=members > (group.batch.active_groups or group.batch.shards))
            elif compute_us := max(report.compute_us for report in reports):
                self._cost.add(max(1, compute_us // units))
        if units:
            scalars = block.scalars
            self._steps += 1
            self._own_us += own_us
            self._units += units
            self._tokens += scalars.get("data_tokens") or scalars.get("tokens") or 0.0
        steps = self._steps
        is_due = group.windowed or block.step % REPORT_EVERY == 0
        if steps and is_due:
            self._report = pb.GroupSpeed(
                replica_id=group.process.replica_id,
                own_us=min(self._own_us // steps, _MAX_US),
                units=self._units / steps,
                tokens=self._tokens / steps,
            )
            self._steps = 0
            self._own_us = 0
            self._units = 0
            self._tokens = 0.0
