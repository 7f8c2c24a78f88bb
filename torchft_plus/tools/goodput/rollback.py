"""Three policies that recover by rolling all groups back to a saved state.

All times are assumptions, and none of these systems was run. In their favor, failures are detected at once, although an
NCCL watchdog takes minutes, and their coordinators never fail.

- ``elastic`` follows "torchrun (Elastic Launch)" in PyTorch's documentation. The remaining groups restart in half the
  usual time, since they need no new machine, and continue from the last checkpoint. A group that returns during a
  restart costs nothing.
- ``cloud-async`` follows PyTorch's recipe "Asynchronous Saving with Distributed Checkpoint". All groups restart at full
  size, and download the last complete save.
- ``controller`` follows "Resilient training with Pathways" in Google Cloud's documentation. Its snapshots survive any
  failure.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from torchft_plus.tools.goodput.failures import Failure
from torchft_plus.tools.goodput.ledger import Account, Ledger, whole
from torchft_plus.tools.goodput.scenario import Scenario

_SNAPSHOT_SHARE = 0.01
"""The share of its time that a single controller may spend on snapshots."""


@dataclass(frozen=True, slots=True)
class Way:
    """The parameters of a rollback policy. Times are in seconds."""

    save_steps: int
    pause_s: float
    """How long all groups pause for each save."""
    upload_s: float
    """The delay until a save is durable."""
    recover_s: float
    """From a failure to the next step."""
    rejoin_s: float | None
    """How long all groups pause when a group returns. None if they wait for the group instead."""


def _elastic(s: Scenario) -> Way:
    """Restart all workers at any membership change. They save before a planned change, which favors this policy."""
    return Way(s.checkpoint_steps, 0.0, 0.0, s.restart_s / 2 + s.transfer_s, s.restart_s / 2 + s.transfer_s)


def _cloud(s: Scenario) -> Way:
    """A save begins as soon as the last is uploaded, but its pauses take no more than a hundredth of the time."""
    upload_s = s.state_gb * 8 / (s.cloud_gbps or s.bandwidth_gbps / 4)
    steps = max(1, math.ceil(max(upload_s, s.snapshot_s / _SNAPSHOT_SHARE) / s.step_s))
    return Way(steps, s.snapshot_s, upload_s, s.restart_s + upload_s, None)


def _controller(s: Scenario) -> Way:
    """No process restarts. The mesh shrinks and grows, each time from a snapshot in host memory."""
    steps = max(1, math.ceil(s.snapshot_s / _SNAPSHOT_SHARE / s.step_s))
    return Way(steps, s.snapshot_s, 0.0, s.reconfigure_s + s.snapshot_s, s.reconfigure_s + s.transfer_s)


WAYS: dict[str, Callable[[Scenario], Way]] = {
    "elastic": _elastic,
    "cloud-async": _cloud,
    "controller": _controller,
}


def run_rollback(scenario: Scenario, way: Way, failures: Sequence[Failure]) -> Account:
    """Simulate one run. Detection is instant, which favors these policies."""
    run = _Run(scenario, way)
    for failure in failures:
        if failure.group is not None:
            run.advance(failure.at_s)
            run.fail(failure.at_s, failure.group)
    run.advance(scenario.duration_s)
    return run.ledger.account(scenario.duration_s, scenario.step_s)


class _Run:
    def __init__(self, scenario: Scenario, way: Way) -> None:
        self.ledger = Ledger(scenario.replicas, way.save_steps)
        self._scenario = scenario
        self._way = way
        self._step_s = scenario.step_s + way.pause_s / way.save_steps
        self._now_s = self._ready_s = self._begun_s = 0.0
        """``_begun_s`` is how much of the present step is computed."""
        self._saved_steps = 0
        """The step to which the last recovery rolled back. Its checkpoint is certainly uploaded."""
        self._back_s: dict[int, float] = {}

    def advance(self, until_s: float) -> None:
        while self._back_s and (back_s := min(self._back_s.values())) <= until_s:
            self._train(back_s)
            self._back_s = {group: at_s for group, at_s in self._back_s.items() if at_s > back_s}
            # A group that returns during a restart joins at no extra cost.
            if back_s >= self._ready_s:
                self._ready_s = back_s + (self._way.rejoin_s or 0.0)
        self._train(until_s)

    def fail(self, at_s: float, group: int) -> None:
        ledger = self.ledger
        way = self._way
        ledger.failures += 1
        was_there = group not in self._back_s
        if way.rejoin_s is not None:
            self._back_s[group] = at_s + self._scenario.restart_s
        if not was_there:
            return
        is_uploading = ledger.steps % way.save_steps * self._step_s + self._begun_s < way.upload_s
        ledger.lost_steps += self._begun_s / self._step_s
        ledger.roll_back()
        if is_uploading and ledger.steps > self._saved_steps:
            ledger.take_back(way.save_steps)
        self._saved_steps = ledger.steps
        self._begun_s = 0.0
        self._ready_s = at_s + way.recover_s

    def _train(self, until_s: float) -> None:
        groups = self._scenario.replicas - len(self._back_s)
        start_s = min(until_s, max(self._now_s, self._ready_s)) if groups else until_s
        paused_share = 1 - self._scenario.step_s / self._step_s
        self.ledger.stall_s += start_s - self._now_s + (until_s - start_s) * paused_share
        self.ledger.note_time(start_s, 0)
        self.ledger.note_time(until_s, groups)
        steps = whole(computed_s := self._begun_s + until_s - start_s, self._step_s)
        self.ledger.commit(steps, groups)
        self._now_s = until_s
        self._begun_s = max(0.0, computed_s - steps * self._step_s)
