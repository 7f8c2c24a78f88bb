"""Our policy: survivors lose no step and never wait for a download. Recovery times come from the real cores.

- The step in progress at a death ends once it is computed and the new quorum exists, without the dead group's share. A
  reduction that had begun is repeated.
- ``--silent-share`` (10 %) of the failures are detected only by the default heartbeat limit of 5 s.
- A returning group joins at a step boundary, and fetches while the others train. They wait for its replay, which takes
  ``--apply-share`` (2 %) of a step per missed step. It contributes from the next gradient on.
- The death of a group that is still catching up costs nothing.
- Steps continue while the Lighthouse is down, but membership changes wait for it. See ``--lighthouse-mtbf`` (default:
  never) and ``--lighthouse-restart-seconds`` (30).
"""

from __future__ import annotations

from random import Random

from torchft_plus.goodput.elastic import Elastic
from torchft_plus.goodput.failures import Failure
from torchft_plus.goodput.rounds import Recovery
from torchft_plus.goodput.scenario import Scenario


class Ours(Elastic):
    """One run.

    Args:
        recovery: measured times, from which each failure and each return draws.
        seed: the random seed for those draws.
    """

    def __init__(self, scenario: Scenario, recovery: Recovery, seed: int) -> None:
        super().__init__(scenario, unit_steps=1)
        self._recovery = recovery
        self._random = Random(f"ours {seed}")
        self._asking: set[int] = set()
        self._joined_s: dict[int, float] = {}
        """When each joiner began to download the state. It contributes zeros meanwhile."""
        self._fetched: set[int] = set()

    def died(self, failure: Failure) -> None:
        """Retry the current step's reduction among the survivors, once their new quorum has formed."""
        pool = self._recovery.silent_s if failure.silent else self._recovery.death_s
        begin_s = max(self.now_s, self.lighthouse_back_s)
        quorum_s = begin_s + self._draw(pool) + self.scenario.reconfigure_s
        self.delay(quorum_s - (self.finish_s - self.reduce_s))

    def returned(self, group: int) -> None:
        """Request a quorum for the group, which joins at the next step boundary."""
        self._asking.add(group)

    def forget(self, group: int) -> None:
        """Drop a joiner. It contributes nothing, and the quorum change overlaps with compute, so its death is free."""
        self._asking.discard(group)
        self._joined_s.pop(group, None)
        self._fetched.discard(group)

    def waits(self) -> bool:
        """Return True if a group wants to join or has finished its download."""
        return bool(self._asking or self._fetched)

    def boundary(self) -> None:
        """Let groups that have finished downloading replay and contribute, and admit the groups that want to join."""
        scenario = self.scenario
        replays = [self.now_s - self._joined_s.pop(group) for group in self._fetched]
        if replays:
            self.delay(max(replays) * scenario.apply_share)
        for group in self._fetched:
            self.contribute(group)
        self._fetched.clear()
        if self._asking and self.now_s >= self.lighthouse_back_s:
            self.delay(self._draw(self._recovery.join_s) + scenario.reconfigure_s - self.compute_s)
            for group in sorted(self._asking):
                self._joined_s[group] = self.now_s
                self.at(self.now_s + scenario.transfer_s, "fetched", group)
            self._asking.clear()

    def happened(self, kind: str, group: int, at_s: float) -> None:
        """Mark a download as finished, unless it belongs to an earlier incarnation."""
        if group in self._joined_s and at_s == self._joined_s[group] + self.scenario.transfer_s:
            self._fetched.add(group)

    def _draw(self, pool: tuple[float, ...]) -> float:
        return pool[int(self._random.random() * len(pool))]
