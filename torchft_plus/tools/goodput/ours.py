"""Our policy: survivors lose no step and never wait for a download. Recovery times come from the real cores.

- The step in progress at a death ends once it is computed and the new quorum exists. A reduction that had begun is repeated.
- ``--silent-share`` (10 %) of the failures are detected only by the default heartbeat limit of 5 s.
- A returning group joins at a step boundary, and fetches while the others train. They wait for its replay, which takes
  ``--apply-share`` (2 %) of a step per missed step.
- The death of a group that is still catching up costs nothing.
- With too few groups, the others wait until enough have the state, and then begin their step again.
- Steps continue while the Lighthouse is down, but membership changes wait for it. See ``--lighthouse-mtbf`` (default:
  never) and ``--lighthouse-restart-seconds`` (30).

An elastic batch lacks the micro-batches of an absent group, which contributes again right after its replay. With a constant batch:

- A step lasts as long as its busiest group computes. The reduction (``--reduce-share``, 10 %) does not grow.
- The survivors, or a hot spare, compute a dead group's micro-batches after their own.
- After its replay, a group idles for one step (two under TorchTitan), and proves itself in the next.
- Opening a virtual rank's data takes no time, and there are no audits.
"""

from __future__ import annotations

import math
from random import Random

from torchft_plus.core.manager.protocol.proof import REPEATS
from torchft_plus.tools.goodput.elastic import NEVER, Elastic
from torchft_plus.tools.goodput.failures import Failure
from torchft_plus.tools.goodput.recovery import Recovery
from torchft_plus.tools.goodput.scenario import Scenario


class Ours(Elastic):
    """One run. Its ``contributors`` include the hot spares.

    Args:
        recovery: measured times, from which each failure and each return draws.
        seed: the random seed for those draws.
    """

    def __init__(self, scenario: Scenario, recovery: Recovery, seed: int) -> None:
        super().__init__(scenario, unit_steps=1)
        self._recovery = recovery
        self._random = Random(f"ours {seed}")
        self._sharing = scenario.sharing
        self._micro_batch_s = self.compute_s / self._sharing.load(scenario.replicas)
        self._spares = set(range(self._sharing.active, scenario.replicas))
        self._asking: set[int] = set()
        self._joined_s: dict[int, float] = {}
        """When each joiner began to download the state. It contributes zeros meanwhile."""
        self._fetched: set[int] = set()
        self._unproven: dict[int, int] = {}
        """The groups that have replayed, each with the number of steps after which its proof begins."""
        self._skipped_share = 0.0
        """The part of the current step's batch that has died with its group."""

    def died(self, failure: Failure) -> None:
        """Finish the current step among the survivors, once their new quorum has formed."""
        pool = self._recovery.silent_s if failure.silent else self._recovery.death_s
        begin_s = max(self.now_s, self.lighthouse_back_s)
        quorum_s = begin_s + self._draw(pool) + self.scenario.reconfigure_s
        self.delay(quorum_s - (self.finish_s - self.reduce_s))
        if self._sharing.batch == "constant" and failure.group not in self._spares:
            self._stand_in()
        self._share_out()
        if len(self.contributors) < self._sharing.needed:
            self._wait_for_groups()

    def returned(self, group: int) -> None:
        """Request a quorum for the group, which joins at the next step boundary."""
        self._asking.add(group)
        if self.finish_s == NEVER:
            self._wait_for_groups()

    def forget(self, group: int) -> None:
        """Drop a joiner. It contributes nothing, and the quorum change overlaps with compute, so its death is free."""
        self._asking.discard(group)
        self._joined_s.pop(group, None)
        self._fetched.discard(group)
        self._unproven.pop(group, None)

    def waits(self) -> bool:
        """Return True if a joiner can advance, or the next step differs from this one."""
        return bool(self._asking or self._fetched or self._unproven or self._skipped_share)

    def boundary(self) -> None:
        """Move each joiner on by one stage: from asking to downloading, to the replay, and to the proof."""
        scenario = self.scenario
        self._skipped_share = 0.0
        if due := {group for group, steps in self._unproven.items() if steps <= self.ledger.steps}:
            self._prove(due)
        replays = [self.now_s - self._joined_s.pop(group) for group in self._fetched]
        if replays:
            self.delay(max(replays) * scenario.apply_share * scenario.step_s / self.unit_s)
        for group in self._fetched:
            if self._sharing.batch == "constant":
                self._unproven[group] = self.ledger.steps + scenario.idle_steps
            else:
                self.contribute(group)
        self._fetched.clear()
        if self._asking and self.now_s >= self.lighthouse_back_s:
            self.delay(
                self._draw(self._recovery.join_s) + scenario.reconfigure_s - (self.unit_s - self.reduce_s)
            )
            self._start_downloads()

    def happened(self, kind: str, group: int, at_s: float) -> None:
        """Mark a download as finished, unless it belongs to an earlier incarnation."""
        if group in self._joined_s and at_s == self._joined_s[group] + self.scenario.transfer_s:
            self._fetched.add(group)
            if self.finish_s == NEVER:
                self._wait_for_groups()

    def batches(self) -> float:
        """See ``Elastic``. A hot spare adds nothing to a step."""
        if self._sharing.batch != "constant":
            return super().batches()
        sharing = self._sharing
        busy: float = sharing.active
        if sharing.spares:  # Leaving them idle may make the others share a step unevenly.
            busy = min(busy, sharing.num_microbatches / sharing.load(sharing.groups))
        return busy * min(sharing.batch_kept(len(self.contributors)), 1 - self._skipped_share)

    def resumed(self) -> None:
        """Begin a step, if there are enough groups."""
        self._skipped_share = 0.0
        self._share_out()
        has_enough = len(self.contributors) >= self._sharing.needed
        self.finish_s = self.now_s + self.unit_s if has_enough else NEVER

    def _stand_in(self) -> None:
        """Have the micro-batches of a group that has just died computed in the current step, or skipped."""
        sharing = self._sharing
        survivors = len(self.contributors)
        share = 1 / min(survivors + 1, sharing.active)
        if not self.scenario.recomputes:
            self._skipped_share += share * (1 - self._skipped_share)
        elif self._spares:
            self.delay(sharing.load(survivors) * self._micro_batch_s)
        elif sharing.batch_kept(survivors) < 1:
            self.delay((sharing.load(survivors) - sharing.load(survivors + 1)) * self._micro_batch_s)
        else:
            self.delay(math.ceil(sharing.load(survivors + 1) / survivors) * self._micro_batch_s)

    def _prove(self, joiners: set[int]) -> None:
        """Begin a proof's step. A joiner repeats one micro-batch, which a witness computes in its place."""
        for group in sorted(joiners):
            del self._unproven[group]
            if len(self.contributors) >= self._sharing.active:
                self._spares.add(group)
            self.contribute(group)
        self._share_out()
        load = self._sharing.load(len(self.contributors))
        own = self._sharing.num_microbatches // (len(self.contributors) - len(self._spares))
        computed = REPEATS if joiners <= self._spares else min(own, load) - 1 + REPEATS
        self.finish_s = self.now_s + self.unit_s
        self.delay((computed - load) * self._micro_batch_s)

    def _share_out(self) -> None:
        """Set the spares, and the length of the steps after the current one."""
        sharing = self._sharing
        present = len(self.contributors)
        spares_last = sorted(self.contributors, key=lambda group: (group in self._spares, group))
        self._spares = set(spares_last[sharing.active :])
        further = sharing.load(present) - sharing.load(sharing.groups)
        self.unit_s = self.scenario.step_s + further * self._micro_batch_s

    def _wait_for_groups(self) -> None:
        """Let joiners advance without step boundaries, since there are too few groups for a step."""
        self._start_downloads()
        for group in self._fetched.union(self._unproven):
            self.forget(group)
            self.contribute(group)
        self.resumed()
        self.delay(self.scenario.reconfigure_s)

    def _start_downloads(self) -> None:
        begin_s = max(self.now_s, self.lighthouse_back_s)
        for group in sorted(self._asking):
            self._joined_s[group] = begin_s
            self.at(begin_s + self.scenario.transfer_s, "fetched", group)
        self._asking.clear()

    def _draw(self, pool: tuple[float, ...]) -> float:
        return pool[int(self._random.random() * len(pool))]
