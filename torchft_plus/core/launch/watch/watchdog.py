"""The watchdog: finds groups that hang, from outside their processes, and has the policy restart them.

It gathers what the events, the Lighthouse and the hosts know about each running group. ``policy.hangs`` has the rules.

Before its Manager exists, the progress of any group that has never trained counts for all of them, because one may prepare
data for the others. A background thread reports the end of a ``busy`` block or a save, so a hang that holds the GIL
directly after one may get the time of that block too.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from lighthouse.history.incarnation_health import IncarnationHealth
from lighthouse.history.progress import ReplicaProgress
from lighthouse.history.run import RunHistory
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.cluster.fleet import Fleet
from torchft_plus.core.launch.cluster.incarnations import Incarnation, Incarnations
from torchft_plus.core.launch.job_end import JobEnd
from torchft_plus.core.launch.own_lighthouse.lighthouse_probe import LighthouseProbe
from torchft_plus.core.launch.policy.faults import StepFault
from torchft_plus.core.launch.policy.groups import ACTIVE, Phase, SupervisedGroup
from torchft_plus.core.launch.policy.hangs import HangClocks, HangLimits, HangObservation, Overrun
from torchft_plus.core.launch.policy.interface import Hung
from torchft_plus.core.launch.policy.restart_policy import RestartPolicy
from torchft_plus.core.launch.policy.scaling import names_of
from torchft_plus.pb import host_pb2 as pb

_QUIET_GROUP_S = 10.0
"""The wait for an event from a group."""
LOOK_S = 0.1
LONGEST_LOOK_S = 1.0
"""The time between two looks grows with the number of groups, by a millisecond for each."""
MEASURE_EVERY_S = 1.0
MOVED_BYTES = 16 << 10
"""Less than this between two measurements of a host is not progress. Heartbeats and logs of a hung rank stay far below it."""
START_TIMEOUTS = 5
"""A group without a Manager is reported after this many ``timeout_ms`` without progress."""
_OWN_TIMEOUT = "the timeout of the script's process group"


def hang_limits(run: RunFile) -> HangLimits:
    """Return the watchdog's limits, with the defaults that follow from the run's timeouts."""
    table = run.fault_tolerance
    options = run.launch.restarts
    busy_ms = max(table.busy_timeout_ms, table.timeout_ms)
    return HangLimits(
        table.timeout_ms if options.evicted_timeout_s is None else round(1000 * options.evicted_timeout_s),
        2 * busy_ms if options.hang_timeout_s is None else round(1000 * options.hang_timeout_s),
        busy_ms,
    )


@dataclass(slots=True)
class _Watched:
    """The watchdog's memory of one incarnation."""

    signs: int
    signed_s: float
    """When ``signs`` last changed."""
    measured_s: float = 0.0
    moved_bytes: dict[str, int] | None = None
    """The hosts' last answer, or None until the first of a series has arrived."""
    moves: int = 0
    """The number of measurements that showed progress."""
    is_starting: bool = False
    """Whether it had no Manager at the last look."""
    was_reported: bool = False
    """Whether the warning about its start has been given."""


class Watchdog:
    """Watches the current incarnations of all groups.

    Args:
        run: the run file.
        history: the run's history, which the caller keeps up to date.
        policy: the restart policy, which is only read.
        incarnations: the groups' incarnations.
        fleet: their hosts.
        probe: asks the Lighthouse whose heartbeats it gets.
        job_end: knows the groups that are past their last step.
        warn: called once for each standstill of the whole run or of a start, with a message, the groups to explain, the
            reason for their stacks and the time.
        is_stock_job: the program is not meant to create a Manager, so no message asks for one.
    """

    def __init__(
        self,
        run: RunFile,
        history: RunHistory,
        policy: RestartPolicy,
        incarnations: Incarnations,
        fleet: Fleet,
        probe: LighthouseProbe,
        job_end: JobEnd,
        warn: Callable[[str, list[str], str, float], None],
        is_stock_job: bool = False,
    ) -> None:
        self._is_stock_job = is_stock_job
        self._history = history
        self._policy = policy
        self._incarnations = incarnations
        self._fleet = fleet
        self._probe = probe
        self._job_end = job_end
        self._warn = warn
        self._limits = hang_limits(run)
        self._follows_script = run.launch.restarts.hang_timeout_s is None
        self._clocks = HangClocks(self._limits)
        self._quiet_s = min(run.fault_tolerance.timeout_ms / 2000, _QUIET_GROUP_S)
        """After this time without a sign, the Lighthouse is asked about a group."""
        self._start_ms = START_TIMEOUTS * run.fault_tolerance.timeout_ms
        self._start_signs = 0
        """Counts the progress of all groups without a Manager. One may prepare data for which the others wait."""
        self._watched: dict[str, _Watched] = {}
        self._looked_s = 0.0
        self._has_warned = False

    def poll(self, now_s: float) -> list[Hung]:
        """Return the groups that must be killed."""
        every_s = min(LOOK_S + len(self._watched) / 1000, LONGEST_LOOK_S)
        if now_s - self._looked_s < every_s:
            return []
        self._looked_s = now_s
        before = self._watched
        self._watched = {}
        # Nothing is known about a group on an unreachable host. ``HostWatch`` decides its fate.
        silent = self._fleet.silences(now_s)
        running = dict[str, Incarnation]()
        observation: dict[str, HangObservation] = {}
        for name, incarnation in self._incarnations.current.items():
            group = self._policy.groups[name]
            replica = self._history.progress.replicas.get(name)
            if group.phase in ACTIVE and replica and not any(host in silent for host in incarnation.hosts):
                running[incarnation.id] = incarnation
                self._watched[incarnation.id] = before.get(incarnation.id) or _Watched(
                    replica.health.signs, now_s
                )
                observation[incarnation.id] = self._observation_of(incarnation, group, replica, now_s)
        self._probe.asks = any(
            now_s - watched.signed_s >= self._quiet_s for watched in self._watched.values()
        )
        is_over = self._final_step(running) >= max((signs.step for signs in observation.values()), default=0)
        overruns = self._clocks.advance(observation, is_over, int(1000 * now_s))
        if self._policy.is_stopping:  # A stop has its own limits in place of ours.
            overruns = [overrun for overrun in overruns if overrun.is_own]
        else:
            self._watch_standstill(observation, now_s)
            self._watch_starts(running, now_s)
        return [self._condemn(running[overrun.incarnation], overrun) for overrun in overruns]

    def _final_step(self, running: Mapping[str, Incarnation]) -> int:
        """Return the newest step at which a group has finished training, or -1. Others may have trained on."""
        names = [
            name
            for name, group in self._policy.groups.items()
            if group.phase is Phase.FINISHED or group.incarnation.completed
        ]
        names += [one.replica_id for one in running.values() if self._job_end.is_at_end(one)]
        return max((self._history.progress.replicas[name].step for name in names), default=-1)

    def _observation_of(
        self, incarnation: Incarnation, group: SupervisedGroup, replica: ReplicaProgress, now_s: float
    ) -> HangObservation:
        health = replica.health
        watched = self._watched[incarnation.id]
        progress = self._history.progress
        if health.signs != watched.signs:
            watched.signs = health.signs
            watched.signed_s = now_s
            watched.measured_s = 0.0
            watched.moved_bytes = None
        is_at_end = self._job_end.is_at_end(incarnation)
        moves = watched.moves
        was_starting = watched.is_starting
        if now_s - watched.signed_s >= MEASURE_EVERY_S and (is_at_end or self._clocks.runs(incarnation.id)):
            self._measure(incarnation, watched, now_s)
        observation = HangObservation(
            health.signs + watched.moves, holds_state=group.trains, failures=group.failures
        )
        watched.is_starting = replica.logged_incarnation != incarnation.id
        if was_starting and not group.has_trained:
            self._start_signs += watched.moves - moves + (not watched.is_starting)
        if watched.is_starting and group.has_trained:
            return replace(observation, is_suspect=True)
        if watched.is_starting:  # The first time, the program may have data to prepare.
            return replace(
                observation,
                progress_count=self._start_signs,
                is_working=self._has_no_manager(incarnation.replica_id),
            )
        health.is_unheard = not replica.exited and self._probe.has_missed(
            incarnation.id, watched.signed_s + self._quiet_s
        )
        is_stopped = self._is_stopped(incarnation)
        hangs = health.is_stuck_in_program and health.held_step is not None and not (is_stopped or is_at_end)
        observation = replace(
            observation,
            holds_state=group.trains and health.held_step is not None,
            step=health.held_step or 0,
            is_computing=hangs and health.stuck_phase in ("compute", "post"),
            is_awaited=hangs and (health.is_awaited or health.is_evicted),
            own_timeout_ms=round(1000 * health.own_timeout_s) if self._follows_script else 0,
            is_unconfirmed=self._probe.is_unanswered and now_s - watched.signed_s >= self._quiet_s,
        )
        is_needed = self._job_end.may_hold_output(incarnation)
        if is_at_end and (replica.done or incarnation.replica_id == self._job_end.writer):
            # Unless it is stopped, it has launch.finish_timeout_s.
            return replace(observation, is_suspect=is_stopped, is_out=not is_needed)
        # The other groups continue without a busy one, although the Lighthouse does not evict it.
        stands_still = health.is_stuck or (health.is_busy and not is_at_end)
        is_left_out = bool(progress.members) and incarnation.replica_id not in progress.members
        is_out = health.is_out or (stands_still and is_left_out)
        return replace(
            observation,
            is_suspect=is_out or (health.is_stuck and not is_at_end),
            is_out=is_out and not is_needed,
            is_working=(health.is_busy or health.is_in_phase)
            and not is_stopped
            and (is_out or not is_at_end),
        )

    def _is_stopped(self, incarnation: Incarnation) -> bool:
        is_measured = self._watched[incarnation.id].moved_bytes is not None
        return is_measured and any(part.stopped for part in incarnation.parts.values())

    def _has_no_manager(self, replica_id: str) -> bool:
        """Return whether a group's lack of events proves that. A script may give its Managers other names."""
        progress = self._history.progress
        is_named = any(other.logged_incarnation for other in progress.replicas.values())
        return replica_id not in progress.members and (is_named or not progress.quorum_id)

    def _measure(self, incarnation: Incarnation, watched: _Watched, now_s: float) -> None:
        """Compare the hosts' last answers with those before, and ask again."""
        if now_s - watched.measured_s < MEASURE_EVERY_S:
            return
        moved_bytes = {host: part.moved_bytes for host, part in incarnation.parts.items()}
        if watched.moved_bytes is not None:
            watched.moves += any(
                moved_bytes[host] - old >= MOVED_BYTES for host, old in watched.moved_bytes.items()
            )
        watched.moved_bytes = moved_bytes if watched.measured_s else None
        watched.measured_s = now_s
        for host in incarnation.hosts:
            self._fleet.send(host, pb.HostOrder(measure=incarnation.id))

    def _watch_standstill(self, observation: Mapping[str, HangObservation], now_s: float) -> None:
        still_s = self._clocks.standstill_ms / 1000
        limit_s = self._limits.hang_ms / 1000
        is_due = still_s >= min(self._quiet_s, limit_s / 2 or self._quiet_s)
        if is_due and not self._has_warned:
            limit = f"launch.hang_timeout_s = {limit_s:g}"
            for signs in observation.values():
                if signs.own_timeout_ms == self._clocks.long_limit_ms(signs):
                    limit = f"{signs.own_timeout_ms / 1000:g} s ({_OWN_TIMEOUT})"
            plan = (
                f"If that lasts for {limit}, the run restarts from its last checkpoint."
                if limit_s
                else "The launcher will not restart it, because launch.hang_timeout_s is 0."
            )
            self._warn(
                f"No group that holds the state is making progress after step {self._history.record.step}. {plan}"
                " Wrap a long pause in manager.busy().",
                [name for name, group in self._policy.groups.items() if group.trains],
                "no group makes progress",
                now_s,
            )
        self._has_warned = is_due

    def _watch_starts(self, running: Mapping[str, Incarnation], now_s: float) -> None:
        late: list[str] = []
        for name, watched in self._watched.items():
            if (
                watched.is_starting
                and not watched.was_reported
                and self._clocks.still_ms(name) >= self._start_ms
            ):
                watched.was_reported = True
                late.append(running[name].replica_id)
        if late:
            plan = " If that lasts, the watchdog restarts the program (launch.hang_timeout_s)."
            names = names_of([self._policy.groups[name] for name in late])
            where = f"In {names}," if self._is_stock_job else f"No Manager in {names}, and"
            self._warn(
                f"{where} no data was read or written for {self._start_ms / 1000:g} s.{plan * bool(self._limits.hang_ms)}",
                late,
                "the start makes no progress",
                now_s,
            )

    def _condemn(self, incarnation: Incarnation, overrun: Overrun) -> Hung:
        seconds = f"{overrun.limit_ms / 1000:g} s"
        busy = " plus busy_timeout_ms" if overrun.was_working else ""
        is_starting = self._watched[incarnation.id].is_starting
        what = "has created no Manager, and has" if is_starting and not self._is_stock_job else "has"
        key = _OWN_TIMEOUT if overrun.is_own else "launch.hang_timeout_s"
        reason = (
            f"it has been out of the quorum without progress for {seconds} (launch.evicted_timeout_s{busy})"
            if overrun.is_evicted
            else f"it {what} made no progress for {seconds} ({key}{busy})"
        )
        health = (
            IncarnationHealth()
            if is_starting
            else self._history.progress.replicas[incarnation.replica_id].health
        )
        may_be_cut_off = overrun.is_evicted and not health.is_stuck_in_program
        fault = None
        if not (self._is_stopped(incarnation) or may_be_cut_off):
            fault = StepFault(health.reached_step or 0, reason)
        return Hung(
            incarnation.replica_id, reason, min(health.stuck_ranks, default=0), incarnation.injected, fault
        )
