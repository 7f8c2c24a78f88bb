"""Keeps a host from the restart policy until it has passed ``launch.host_check``.

The check does not run before a restart on the same host. A failed check is repeated after 30 s, then at intervals that
double up to 10 minutes. The summary lists each failure with the command's last line.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable
from dataclasses import dataclass

from lighthouse.common.events import EventLog
from torchft_plus.core.config.restarts import RestartOptions
from torchft_plus.core.launch.cluster.fleet import Fleet
from torchft_plus.core.launch.cluster.incarnations import Incarnations
from torchft_plus.core.launch.policy.interface import HostLost, HostUp
from torchft_plus.pb import host_pb2 as pb

_HOST_CHECK_ANSWER_S = 30.0
"""The wait for an agent's answer to a check."""
FIRST_BACKOFF_S = 30.0
LONGEST_BACKOFF_S = 600.0


@dataclass(slots=True)
class _Check:
    due_s: float
    """When to repeat an unanswered order, or after a failure, when to try again."""
    id: str = ""
    """Empty while no command is running."""
    retry_s: float = FIRST_BACKOFF_S


class HostChecks:
    """Sits between ``HostWatch`` and the policy. A host that fails counts as lost, and is checked again later.

    Args:
        options: the run file's settings.
        fleet: the hosts.
        incarnations: the groups' incarnations. A host that is running one is not checked.
        log: the launcher's event log.
        decide: passes an event and the time to the policy.
    """

    def __init__(
        self,
        options: RestartOptions,
        fleet: Fleet,
        incarnations: Incarnations,
        log: EventLog,
        decide: Callable[[HostUp | HostLost, float], None],
    ) -> None:
        self._options = options
        self._fleet = fleet
        self._incarnations = incarnations
        self._log = log
        self._decide = decide
        self._checks: dict[str, _Check] = {}

    def take(self, event: HostUp | HostLost, now_s: float) -> None:
        """Pass a change of a host's state on, or begin a check if the host has connected."""
        self.forget(event.host)
        if isinstance(event, HostUp) and self._options.host_check and not self._is_in_use(event.host):
            self.begin(event.host, now_s)
        else:
            self._decide(event, now_s)

    def begin(self, host: str, now_s: float) -> None:
        """Run the command on ``host``."""
        check = self._checks.setdefault(host, _Check(now_s))
        check.id = uuid.uuid4().hex
        check.due_s = now_s + _HOST_CHECK_ANSWER_S
        self.repeat(host)

    def repeat(self, host: str) -> None:
        """Resend an unanswered order, which may have been lost with the agent's connection."""
        check = self._checks.get(host)
        if check is not None and check.id:
            order = pb.CheckHost(check=check.id, host=host, slot=self._fleet.slot_of(host))
            self._fleet.send(host, pb.HostOrder(check=order))

    def forget(self, host: str) -> None:
        """Stop checking ``host``."""
        self._checks.pop(host, None)

    def finish(self, host: str, result: pb.CheckResult, now_s: float) -> None:
        """Handle an agent's answer."""
        check = self._checks.get(host)
        if check is None or check.id != result.check:
            return
        self._log.emit("host_check", host=host, passed=not result.failure, reason=result.failure)
        if result.failure:
            check.id = ""
            check.due_s = now_s + check.retry_s
            check.retry_s = min(2 * check.retry_s, LONGEST_BACKOFF_S)
            self._decide(HostLost(host), now_s)
        else:
            self.forget(host)
            self._decide(HostUp(host), now_s)

    def tick(self, now_s: float) -> None:
        """Repeat the failed checks that are due, and the orders without an answer. ``HostWatch`` judges a silent agent."""
        for host, check in [item for item in self._checks.items() if now_s >= item[1].due_s]:
            if check.id:
                check.due_s = now_s + _HOST_CHECK_ANSWER_S
                self.repeat(host)
            else:
                self.begin(host, now_s)

    def _is_in_use(self, host: str) -> bool:
        return any(
            host in incarnation.hosts and host not in incarnation.lost and not incarnation.is_gone
            for incarnation in self._incarnations.current.values()
        )
