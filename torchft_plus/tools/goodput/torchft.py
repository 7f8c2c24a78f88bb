"""A torchft-like policy: a failure costs all groups the step (or window) and a heartbeat timeout, and all wait for a joiner.

The figures were measured with torchft 0.2.0 on CPUs with gloo.

- All groups finish computing the step in progress, and lose it. The next quorum forms when the dead group's heartbeats
  time out, after 5 s (tuned: 1 s). No replacement is admitted earlier.
- A joiner's download starts with a step, and the others wait if it outlasts that step. The joiner contributes from the
  next step on.
- No step starts while the Lighthouse is down. With the defaults, all trainers exit after 60 s and return to a
  checkpoint. Tuned, they wait, and resume 1.9 s after it returns.
- With ``--sync-every N``, all of this applies to windows of N steps. ``--window-loss any`` loses the window to a death
  at any time. ``sync`` loses it only to a death during the final reduction, which is correct if the quorum forms only
  then. We have not measured which applies.
- In torchft's favor, survivors never crash, although they often do with its DDP. The wait for the process group's
  timeout (60 s) after a silent failure inside an allreduce is not modeled either.
"""

from __future__ import annotations

from dataclasses import dataclass

from torchft_plus.tools.goodput.elastic import NEVER, Elastic
from torchft_plus.tools.goodput.failures import Failure
from torchft_plus.tools.goodput.scenario import Scenario


@dataclass(frozen=True, slots=True)
class TorchftSettings:
    """The timeouts of a torchft-like policy, in seconds."""

    heartbeat_timeout_s: float
    quorum_timeout_s: float | None
    """All trainers exit if the Lighthouse is unreachable for this long. None means that they keep retrying."""
    reconnect_s: float
    """From the return of the Lighthouse to the next quorum."""


DEFAULT = TorchftSettings(5.0, 60.0, 1.9)
TUNED = TorchftSettings(1.0, None, 1.9)


class Torchft(Elastic):
    """One run."""

    def __init__(self, scenario: Scenario, settings: TorchftSettings) -> None:
        super().__init__(scenario, scenario.sync_every)
        self._settings = settings
        self._quorum_s = 0.0
        """No quorum forms before this time, when the dead group's heartbeat times out."""
        self._changed = False
        self._expires_s: float | None = None
        self._asking: set[int] = set()
        self._healing: set[int] = set()

    def died(self, failure: Failure) -> None:
        """Survivors compute to the end of the step; it is lost, and the next quorum waits for the heartbeat timeout."""
        silent_until_s = self.now_s + self._settings.heartbeat_timeout_s
        sync_s = self.finish_s - self.reduce_s
        if self.unit_steps > 1 and self.scenario.window_loss == "sync" and self.now_s < sync_s:
            self.delay(max(sync_s, silent_until_s) + self.scenario.reconfigure_s - sync_s)
            return
        self.doomed = True
        self._changed = True
        self._quorum_s = max(self._quorum_s, silent_until_s)

    def returned(self, group: int) -> None:
        """Admit the group to the next quorum."""
        self._asking.add(group)

    def forget(self, group: int) -> None:
        """Drop a group that died while joining."""
        if group in self._healing:
            self._changed = True
            self._quorum_s = max(self._quorum_s, self.now_s + self._settings.heartbeat_timeout_s)
        self._asking.discard(group)
        self._healing.discard(group)

    def restart_s(self) -> float:
        """A replacement is not admitted before the dead one has timed out."""
        return max(self.scenario.restart_s, self._settings.heartbeat_timeout_s)

    def waits(self) -> bool:
        """A quorum changes, or there is no Lighthouse to ask."""
        return self._changed or bool(self._asking or self._healing) or self.now_s < self.lighthouse_back_s

    def boundary(self) -> None:
        """Form a new quorum. Healed groups start to contribute, and all groups wait for the joiners' download."""
        if self.now_s < self.lighthouse_back_s and self._settings.quorum_timeout_s is not None:
            self.finish_s = NEVER
            self._expires_s = self.now_s + self._settings.quorum_timeout_s
            self.at(self._expires_s, "expired", 0)
            return
        ready_s = max(self.now_s, self._quorum_s)
        if self.now_s < self.lighthouse_back_s:
            ready_s = max(ready_s, self.lighthouse_back_s + self._settings.reconnect_s)
        self.delay(ready_s - self.now_s)
        for group in sorted(self._healing):
            self.contribute(group)
        self._healing.clear()
        if self._changed or self._asking:
            download_s = self.scenario.transfer_s if self._asking else 0.0
            self.delay(self.scenario.reconfigure_s + download_s - self.compute_s)
        self._healing = self._asking
        self._asking = set()
        self._changed = False

    def happened(self, kind: str, group: int, at_s: float) -> None:
        """Kill all trainers if their quorum request has timed out."""
        if at_s == self._expires_s and self.finish_s == NEVER and self.contributors:
            self.all_die()
