"""The restart policy: which replica groups to start, kill, move and abandon, and when the run is over.

This is a pure core: events and the time go in, effects come out, and ``supervisor`` carries them out. A failure escalates
through these levels as their budgets run out, and each escalation is logged with its reason (docs/restarts.md):

    rank    is replaced alone if the run file says so; otherwise, or if that fails, the other ranks are killed
    group   is restarted, or its standby is promoted: at once the first time, then with a delay that doubles
    host    is lost or excluded, and its group moves to a spare; without one, the scheduler replaces the host if it can,
            and otherwise a group that makes no progress is given up
    run     ends if too few groups are left, if all repeat a fault at the same step, or after too many failures in total

A crash or a hang may be due to a passing outage, so for some minutes it neither ends the run nor has its group given up.

``provisioning`` gets the hosts. A group waits for as long as its hosts are queued, and otherwise for ``launch.host_wait_s``.
The run then no longer counts on it, but still starts it if they arrive.

A group that fails the Lighthouse's link tests is repaired outside these levels, by ``repairs``.

Injected faults do not count against the budgets. Once training is over, nothing is restarted, because a restarted group
might find no peer to fetch the state from. The scripts then have ``launch.finish_timeout_s`` to end.

A group's life is a cycle of phases. ``_enter`` sets the phase and its deadline, and ``_expire`` acts when that has passed:

    WAITING, WAITING_FOR_HOST    ``_place`` starts an incarnation
    RUNNING                      a failure kills it; a stop, a removal or the end of training asks it to end
    STOPPING                     it has got SIGTERM, and is killed if it fails or stays too long
    KILLED                       once its ranks are gone, ``_restart_or_give_up`` chooses between WAITING and an end

The run is over when every group is FINISHED, STOPPED, GIVEN_UP or IDLE. Only then is ``End`` returned, and only once.

The policy knows all groups up to ``launch.max_replicas``. Those that are not part of the run are idle, and have no hosts.
"""

from __future__ import annotations

import signal
from collections.abc import Collection, Iterable, Mapping, Sequence

from lighthouse.common import exit_status
from lighthouse.history.units import count_of
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.policy.budgets import Budget, Host, HostState, doubled, labels_of
from torchft_plus.core.launch.policy.faults import (
    START_ADVICE,
    Fault,
    StartFault,
    StepFault,
    attempts,
    outage_delay_ms,
    outage_ms,
)
from torchft_plus.core.launch.policy.groups import (
    ACTIVE,
    ENDED,
    WAITS,
    Phase,
    SupervisedGroup,
)
from torchft_plus.core.launch.policy.host_status import HostAvailability
from torchft_plus.core.launch.policy.incarnation import Departure, StartStage, SupervisedIncarnation, Work
from torchft_plus.core.launch.policy.interface import (
    BlockHosts,
    Busy,
    Cleared,
    Drained,
    DrainWanted,
    Emit,
    End,
    Finishing,
    Forget,
    GroupGone,
    HostAdded,
    HostDistrusted,
    HostLost,
    HostObserved,
    HostReleased,
    HostUp,
    Hung,
    Kill,
    KillStandby,
    LastHolder,
    Limits,
    Notice,
    PolicyEffect,
    PolicyEvent,
    PredecessorGone,
    Prepare,
    Progressed,
    Promote,
    RankExited,
    Renew,
    ReplaceRank,
    Retire,
    Say,
    Scale,
    Slow,
    StandbyExited,
    Start,
    StartStandby,
    StopRequested,
    SuccessorExited,
    Suspected,
    Terminate,
    TookOver,
    Unwound,
)
from torchft_plus.core.launch.policy.migrations import Migrations
from torchft_plus.core.launch.policy.placement import HostDemand, Placement
from torchft_plus.core.launch.policy.repairs import Repairs
from torchft_plus.core.launch.policy.scaling import choose, keeps_training, names_of
from torchft_plus.core.launch.policy.snapshot import Snapshot, restore_fields, save_fields

ENDS_THE_RUN = {
    exit_status.REPLICAS_DIFFER: "replicas differ",
    exit_status.NOT_FINITE: "no group's gradients are finite",
    exit_status.OUT_OF_DATA: "out of data",
    exit_status.BAD_DATA: "a batch keeps failing",
}
"""Exit statuses of a trainer after which no restart of any group can help."""
GROUP_WIDE = (
    exit_status.REFUSED,
    exit_status.TRY_AGAIN,
    exit_status.FAILED_AUDIT,
    exit_status.NOT_REPRODUCIBLE,
    *ENDS_THE_RUN,
)
"""Exit statuses that concern the whole group, so that replacing one rank would not help."""
_TERMINATED = (-signal.SIGTERM, 128 + signal.SIGTERM)
"""The statuses of a rank that has got SIGTERM before it could handle that."""
KILL_DEADLINE_MS = round(1000 * deadlines.KILLED_RANK_S)
"""How long a killed process may take to disappear (freeing memory takes about 0.2 s per GB)."""


class RestartPolicy:
    """Decides what happens to the groups of one run. ``tick`` starts them as soon as their hosts are up.

    Args:
        replica_ids: the groups.
        ranks_per_replica: number of ranks per group.
        hosts: the hosts of each group in turn, and then the spares.
        limits: the run file's restart settings.
        running: the hosts of each group that an earlier launcher started. These groups are adopted.
        idle: the groups that are not part of the run until it is scaled up.
    """

    _now_ms: int
    """The time of the event or tick that is being handled."""

    def __init__(
        self,
        replica_ids: Sequence[str],
        ranks_per_replica: int,
        hosts: Sequence[str],
        limits: Limits,
        running: Mapping[str, Sequence[str]] | None = None,
        idle: Collection[str] = (),
    ) -> None:
        self._options = limits.restarts
        self._placement = Placement(replica_ids, hosts, limits, running or {}, idle)
        self.groups = self._placement.groups
        for name in running or ():
            self.groups[name].phase = Phase.RUNNING
            self.groups[name].until_ms = None
        self._budget = Budget(self._options.max_run_failures, self._placement.window_ms)
        """The failures of the whole run. Each group and each host has a budget of its own too."""
        self._ranks = ranks_per_replica
        self._host_wait_ms = round(1000 * self._options.host_wait_s)
        self._limits = limits
        self._ending = False
        """Whether the run is ending. Set by a stop or the end of training, and never reset. No group then waits to start."""
        self._ended = False
        """Whether ``End`` has been returned."""
        self.needed_groups = 0
        """The number of groups without which the script's loader takes no step, or 0 if it has named none."""
        self.is_scaled = False
        """Whether groups have been added or removed since the run began."""
        self._status = 0
        """A trainer's exit status that the run ends with: ``REFUSED`` or one of ``ENDS_THE_RUN``. Otherwise 0.

        It never returns to 0. ``REFUSED`` may be set before ``_ending``: the run then ends when the group is gone.
        """
        self._stop_reason = ""
        """Empty unless the run is being stopped, which implies ``_ending``. The end of training sets no such reason."""
        self._effects: list[PolicyEffect] = []
        """The effects of the current event or tick. ``_take_effects`` replaces the list, hence the lambdas below."""
        self._migrations = Migrations(self._placement, limits, lambda effect: self._effects.append(effect))
        self._repairs = Repairs(self._placement, self._ranks, lambda effect: self._effects.append(effect))

    def handle(self, event: PolicyEvent, now_ms: int) -> list[PolicyEffect]:
        """Handle an event, and return the effects in order."""
        self._now_ms = now_ms
        match event:
            case RankExited():
                self._rank_exited(self.groups[event.replica_id], event)
            case GroupGone(replica_id, injected):
                self._group_gone(self.groups[replica_id], injected)
            case Progressed(replica_id):
                self._progressed(self.groups[replica_id])
            case Finishing():
                self._finishing(self.groups[event.replica_id], event)
            case Busy(replica_id, begins):
                allowed_ms = self._limits.busy_timeout_ms if begins else self._limits.stop_grace_ms
                self.groups[replica_id].incarnation.busy_until_ms = now_ms + allowed_ms
            case LastHolder(replica_id):
                self._left_with_state(self.groups[replica_id])
            case Hung():
                self._hung(self.groups[event.replica_id], event)
            case StandbyExited(replica_id):
                self._standby_exited(self.groups[replica_id])
            case Unwound(replica_id):
                self._unwound(self.groups[replica_id])
            case Drained(replica_id):
                self.groups[replica_id].incarnation.depart(Departure.DRAINED)
            case DrainWanted():
                self._migrations.drain(event, now_ms)
            case Notice():
                if group := self._migrations.notice(event, now_ms):
                    self._kill_standby(group)
            case TookOver(replica_id):
                self._take_over(self.groups[replica_id], StartStage.TOOK_OVER)
            case SuccessorExited(replica_id, reason):
                self._migrations.fail(self.groups[replica_id], reason, now_ms)
            case PredecessorGone(replica_id):
                self._migrations.release(self.groups[replica_id], now_ms)
                self._place_waiting()
            case HostUp(host):
                self._placement.hosts[host].state = HostState.UP
                self._place_waiting()
                self._move_suspects()
            case HostLost(host, injected):
                self._host_lost(self._placement.hosts[host], injected)
            case HostAdded(host):
                self._placement.add(host)
            case HostReleased(host):
                self._placement.remove(host)
            case HostDistrusted(host, faults):
                self._placement.distrust(host, faults)
            case HostObserved():
                self._host_observed(event)
            case Scale():
                self._scale(event)
            case Slow():
                self._slow(self.groups[event.replica_id], event)
            case Suspected():
                self._suspected(self.groups[event.replica_id], event)
            case Cleared(replica_id):
                self._cleared(self.groups[replica_id])
            case Prepare(replica_id, starts):
                self._prepare(self.groups[replica_id], starts)
            case Renew(replica_id):
                self._migrations.renew(self.groups[replica_id], now_ms)
            case Retire(replica_id):
                self._ask_to_leave(self.groups[replica_id], keeps_standby=True)
            case StopRequested(reason):
                self._stop(reason)
        return self._take_effects()

    def tick(self, now_ms: int) -> list[PolicyEffect]:
        """Handle expired deadlines, and return the effects in order."""
        self._now_ms = now_ms
        for group in self.groups.values():
            deadline_ms = group.deadline_ms()
            if deadline_ms is not None and now_ms >= deadline_ms:
                self._expire(group)
        return self._take_effects()

    def _expire(self, group: SupervisedGroup) -> None:
        """Act on a deadline that has passed. Every branch sets a new deadline or phase, so none is handled twice."""
        if group.phase is Phase.WAITING:
            self._place(group)
        elif group.phase is Phase.WAITING_FOR_HOST:
            self._place(group)
            if group.phase is Phase.WAITING_FOR_HOST:
                self._end_host_wait(group)
        elif group.phase is Phase.STOPPING:
            self._kill(group)
        elif group.phase is Phase.KILLED:
            # A process that outlives SIGKILL still holds its memory and devices, so the group needs other hosts.
            self._enter(group, Phase.KILLED, KILL_DEADLINE_MS)
            self._effects.append(BlockHosts(group.replica_id))
        elif group.incarnation.unwinding:
            text = f"did not all unwind within {self._limits.stop_grace_ms / 1000:g} s"
            self._effects.append(
                Say(f"The surviving ranks of {group.replica_id} {text}: restarting the whole group.")
            )
            self._kill(group)
        elif group.incarnation.ended_ranks or group.incarnation.finishing:
            self._end_overdue(group)
        else:  # The run is ending, and the group has used up the time that ``_grant_grace`` gave it.
            self._ask_to_end(group)

    def _take_effects(self) -> list[PolicyEffect]:
        """Draw the conclusions that depend on all groups, and return the effects. Every event and tick ends here."""
        groups = self.groups.values()
        completed = any(group.incarnation.completed for group in groups)
        # While another group trains on, the script that shut down may only have left early.
        if completed and (
            self._status or all(group.incarnation.completed for group in groups if group.trains)
        ):
            self._end_training()
        self._review_migrations()
        effects = self._effects
        self._effects = []
        phases = {group.phase for group in self.groups.values()}
        if self._ended or not phases.issubset(ENDED):
            return effects
        self._ended = True
        given_up = ", ".join(name for name, group in self.groups.items() if group.phase is Phase.GIVEN_UP)
        reason = self._stop_reason or (f"given up: {given_up}" if given_up else "all groups have ended")
        finished = (completed or Phase.FINISHED in phases) and not self._status
        return [*effects, End(finished, reason, self._status, given_up if finished else "")]

    # --- what the supervisor reads --------------------------------------------------------------------------

    def deadline_ms(self) -> int | None:
        """Return when ``tick`` next has work to do, or None if only an event can change anything."""
        deadlines_ms = (
            self._migrations.deadline_ms,
            *(group.deadline_ms() for group in self.groups.values()),
        )
        return min((deadline for deadline in deadlines_ms if deadline is not None), default=None)

    def is_calm(self) -> bool:
        """Return True if no group is recovering, so that starting a standby or zygote would slow none down."""
        return not self._ending and all(
            group.phase in ENDED or group.trains or group.is_left_out for group in self.groups.values()
        )

    def may_renew(self, replica_id: str, now_ms: int) -> bool:
        """Return whether ``Renew`` would start a successor now."""
        return self._migrations.may_start(self.groups[replica_id], now_ms)

    @property
    def wanted(self) -> list[str]:
        """The groups that are meant to run."""
        return [name for name, group in self.groups.items() if group.is_wanted]

    @property
    def ended_groups(self) -> list[str]:
        """The groups that are not started again, because they were given up or stopped."""
        return [name for name, group in self.groups.items() if group.phase in (Phase.GIVEN_UP, Phase.STOPPED)]

    @property
    def awaited_hosts(self) -> list[str]:
        """The hosts without which a group cannot start."""
        waiting = (group for group in self.groups.values() if group.phase is Phase.WAITING_FOR_HOST)
        return [host.name for group in waiting for host in group.hosts if host.state is not HostState.UP]

    def host_demand(self, now_ms: int) -> HostDemand:
        """Return the run's need for hosts."""
        return self._placement.demand(now_ms, self._repairs.wanted_hosts(), self.least_groups)

    def hosts_in(self, state: HostState) -> set[str]:
        """Return the names of the hosts in this state."""
        return {name for name, host in self._placement.hosts.items() if host.state is state}

    @property
    def is_queued(self) -> bool:
        """Whether too few groups run for a step, and others wait in the scheduler's queue."""
        running = sum(group.phase in ACTIVE for group in self.groups.values())
        return running < self.least_groups and bool(self._queued_groups(self.groups.values()))

    @property
    def least_groups(self) -> int:
        """The number of groups without which no step is taken."""
        return max(self._limits.min_replicas, self.needed_groups)

    @property
    def is_ending(self) -> bool:
        """Whether the run is ending, so that no group is started any more."""
        return self._ending

    @property
    def is_stopping(self) -> bool:
        """Whether a stop is under way, so that another ``StopRequested`` would kill the groups."""
        return bool(self._stop_reason)

    # --- adoption by another launcher, and the invariants ---------------------------------------------------

    def save(self, offset_ms: int) -> Snapshot:
        """Return all decisions so far as JSON values. ``offset_ms`` is the wall clock minus the policy's clock."""
        groups = {
            name: save_fields(group, offset_ms)
            | {
                "phase": group.phase.name,
                "incarnation": group.incarnation.save(offset_ms),
                "ended_ranks": list(group.incarnation.ended_ranks.items()),
            }
            for name, group in self.groups.items()
        }
        return {
            "placement": self._placement.save(offset_ms),
            "groups": groups,
            "budget": self._budget.save(offset_ms),
            "end": [self._ending, self._status, self._stop_reason],
            "scaled": self.is_scaled,
        }

    def restore(self, saved: Snapshot, offset_ms: int, now_ms: int) -> None:
        """Continue from what an earlier launcher's policy saved. Call it before the first event."""
        self._placement.restore(saved["placement"], offset_ms)
        self._budget.restore(saved["budget"], offset_ms)
        self._ending, self._status, self._stop_reason = saved["end"]
        self.is_scaled = saved.get("scaled", False)
        for name, group in self.groups.items():
            fields = saved["groups"][name]
            restore_fields(group, fields, offset_ms)
            group.phase = Phase[fields["phase"]]
            ended_ranks = dict(fields["ended_ranks"])
            group.incarnation = SupervisedIncarnation.restored(fields["incarnation"], ended_ranks, offset_ms)
            group.has_standby = False  # Standbys are not adopted.
            # The agents need time to reconnect before any wait for them may expire.
            if group.phase is Phase.WAITING_FOR_HOST:
                group.until_ms = now_ms + self._host_wait_ms
            elif group.until_ms is not None and group.phase is not Phase.WAITING:
                group.until_ms = max(group.until_ms, now_ms + KILL_DEADLINE_MS)
        self._migrations.resume()

    def validate(self) -> None:
        """Raise AssertionError if the state breaks an invariant."""
        for group in self.groups.values():
            incarnation = group.incarnation
            is_awaited = (
                incarnation.ended_ranks or incarnation.unwinding or incarnation.finishing or self._ending
            )
            is_left_alone = group.phase is Phase.RUNNING and not is_awaited
            assert (group.until_ms is None) == (is_left_alone or group.phase in ENDED), (
                "every wait has a deadline"
            )
            assert not (self._ending and group.phase in WAITS), "nothing starts while the run ends"
            assert group.failures <= self._options.max_restarts + 1, "a hopeless group is given up"
            assert not (group.has_standby and group.phase in ENDED), "no standby outlasts its group"
        hosts = [host for group in self.groups.values() for host in (*group.hosts, *group.successor_hosts)]
        assert len(set(hosts)) == len(hosts), "no two groups share a host"

    # --- a group starts and trains --------------------------------------------------------------------------

    def _place(self, group: SupervisedGroup) -> None:
        """Start an incarnation if all of the group's hosts are up, or can be replaced."""
        self._effects += self._placement.replace_lost(group, self._now_ms)
        self._placement.assign(group, self._now_ms)
        self._effects += self._placement.prefer_trusted(group, self._now_ms)
        # A host with a notice is about to go. While all groups save, a new one would start from an older checkpoint.
        is_held = group.has_notice or self._migrations.is_saving
        if group.hosts and not is_held and all(host.state is HostState.UP for host in group.hosts):
            self._start_on_hosts(group)
        elif group.phase is Phase.WAITING:
            self._enter(group, Phase.WAITING_FOR_HOST, self._host_wait_ms)
            if lost := labels_of(host for host in group.hosts if host.state is HostState.LOST):
                self._effects.append(Say(f"{group.replica_id} waits for {lost}, since no spare is free."))

    def _start_on_hosts(self, group: SupervisedGroup) -> None:
        """Start a group whose hosts are up. If the run's first group is still queued, it gets them instead.

        Until the first step, only that group can be the writer, and a script's barriers wait for it (rule E4).
        """
        first = next(iter(self.groups.values()))
        is_run_new = not any(other.has_started or other.has_trained for other in self.groups.values())
        if is_run_new and first is not group and self._queued_groups([first]):
            self._placement.swap(first, group)
            self._enter(group, Phase.WAITING_FOR_HOST, self._host_wait_ms)
            group = first
        self._begin_incarnation(group)

    def _begin_incarnation(self, group: SupervisedGroup) -> None:
        """Promote the group's standby if that is possible, and otherwise start new processes."""
        if self._may_promote(group):
            group.has_standby = False
            group.standby_failures = 0
            self._effects.append(Promote(group.replica_id))
        else:
            self._effects.append(Start(group.replica_id, group.host_names))
        group.incarnation = SupervisedIncarnation()
        group.has_started = True
        self._enter(group, Phase.RUNNING)

    def _progressed(self, group: SupervisedGroup) -> None:
        """Handle a new step to which the group has contributed. That clears its record of failures, but not its budget."""
        if group.phase is Phase.RUNNING and not group.incarnation.unwinding:
            group.incarnation.contributed()
            group.has_trained = True
            group.forget_faults()
            group.end_outage()
            group.failures = 0
            group.moved = False
            group.refused = False
            group.is_new = False
            if self._ending:
                self._grant_grace(group)  # The group may have more data than the one that finished first.
            else:
                self._start_standby(group)
                self._release_removed(group)
        elif group.phase is Phase.STOPPING and not group.incarnation.departs(Departure.LAST_HOLDER):
            if self.is_stopping:
                group.incarnation.steps_since_stop += 1
            # A script that obeys commits at most the running step and one more, so this one ignores the stop.
            if group.incarnation.steps_since_stop > 2:
                self._hurry(group)

    # --- a rank fails ---------------------------------------------------------------------------------------

    def _rank_exited(self, group: SupervisedGroup, event: RankExited) -> None:
        """Handle a rank's exit. After a failure, replace the rank or kill its group; ``_group_gone`` then follows."""
        if group.phase not in ACTIVE:
            return  # Only the first failure of an incarnation counts. The other ranks die of the kill.
        if event.must_reload:
            group.incarnation.depart(Departure.RELOAD)
            self._kill(group)
            return
        self._count_fault(group, event.fault, event.injected, is_refusal=event.status == exit_status.REFUSED)
        if event.status == 0:
            self._rank_ended(group, event)
            return
        self._record_failure(group, event)
        if event.has_lost_folder and not self._ending:  # No group of this launch can save any more.
            self._kill(group)
            self._status = exit_status.REFUSED
            self._stop("The run ends: another launch has the checkpoint folder.")
        elif self._may_replace_rank(group, event):
            self._replace_rank(group, event.rank)
        else:
            self._kill_failed_group(group, event.status)

    def _hung(self, group: SupervisedGroup, event: Hung) -> None:
        if group.phase not in ACTIVE:
            return
        self._count_fault(group, event.fault, event.injected)
        group.suspect = self._host_of(group, min(event.rank, self._ranks - 1))
        if group.phase is Phase.RUNNING and not event.injected:
            self._charge(group)
        self._effects.append(
            Emit("killing", {"replica_id": group.replica_id, "cause": "hung", "reason": event.reason})
        )
        self._kill(group)

    def _count_fault(
        self, group: SupervisedGroup, fault: Fault | None, injected: bool, is_refusal: bool = False
    ) -> None:
        """Remember a fault of the program itself, so that its repetition can be recognized."""
        if fault is None or injected or group.has_notice or self._ending:
            return
        if group.phase is not Phase.RUNNING or group.incarnation.ended_ranks:
            return  # Another rank has ended this incarnation.
        if not is_refusal and self._may_begin_outage(group, fault):
            group.outage_until_ms = self._now_ms + outage_ms(self._options)
        last_cause = group.fault_cause
        group.count_fault(fault)
        if isinstance(fault, StartFault) and group.has_trained and group.fault_cause != last_cause:
            self._effects.append(
                Say(f"{group.replica_id} did not start again: {group.fault_cause}. {START_ADVICE}")
            )

    def _may_begin_outage(self, group: SupervisedGroup, fault: Fault) -> bool:
        """Return whether this fault starts the period in which the group is retried in case the error passes."""
        if group.outage_restarts > self._options.max_restarts:
            return False  # Otherwise faults at varying steps would be retried for ever.
        if isinstance(fault, StepFault):
            # A job that has never taken a step has nothing to lose, and its user is waiting for the error.
            return fault.step > 0 and fault.step != group.fault_step
        return group.outage_until_ms is None and not fault.refuses_output

    def _record_failure(self, group: SupervisedGroup, event: RankExited) -> None:
        """Charge a rank's failure to the budgets, and note what its exit status says about the group and its host."""
        group.suspect = self._host_of(group, event.rank)
        # How a group takes SIGTERM says nothing about its health or its configuration.
        is_preempted = event.status in _TERMINATED and self._is_back_in_queue(group.hosts)
        if group.phase is Phase.RUNNING and not (event.injected or is_preempted):
            self._charge(group)
            group.refused = event.status == exit_status.REFUSED and group.incarnation.progressed
            if event.status == exit_status.REFUSED:
                self._judge_refusal(group)
        if event.status == exit_status.FAILED_AUDIT:
            group.suspect.failed_audits += 1
        if event.status == exit_status.NOT_REPRODUCIBLE:
            group.incarnation.depart(Departure.NOT_REPRODUCIBLE)

    def _host_of(self, group: SupervisedGroup, rank: int) -> Host:
        return group.hosts[rank * len(group.hosts) // self._ranks]

    def _charge(self, group: SupervisedGroup) -> None:
        """Count a failure against the group, the host on which it began, and the run."""
        group.failures += 1
        if group.outage_restarts > self._options.max_restarts:
            return  # The further attempts during an outage use up no budget.
        for budget in (group.budget, group.suspect.budget, self._budget):
            budget.charge(self._now_ms)

    def _judge_refusal(self, group: SupervisedGroup) -> None:
        """Decide whether exit status 2 is final. Otherwise it is an ordinary failure, since the group has trained before."""
        # State that is created lazily is refused only after the first step, but then in every group.
        all_refused = all(other.refused for other in self.groups.values() if other.phase not in ENDED)
        if group.incarnation.completed:  # No restart follows that could show the error to be transient.
            self._status = self._status or exit_status.REFUSED
        elif group.is_new:
            # Scaling up must not end a healthy run, so only this group's restarts are used up.
            group.failures = self._options.max_restarts + 1
        elif all_refused or not group.has_trained:
            self._status = exit_status.REFUSED

    def _may_replace_rank(self, group: SupervisedGroup, event: RankExited) -> bool:
        """Return whether to replace only this rank. The others can unwind only if the incarnation has already trained."""
        concerns_one_rank = event.alone and event.status not in GROUP_WIDE
        if self._options.restart != "rank" or not concerns_one_rank:
            return False
        return group.trains and not group.incarnation.ended_ranks and self._is_harmless(group)

    def _replace_rank(self, group: SupervisedGroup, rank: int) -> None:
        """Begin an incarnation with a new process for ``rank``. The other ranks have the grace period to unwind."""
        self._effects.append(ReplaceRank(group.replica_id, rank))
        group.incarnation = SupervisedIncarnation(StartStage.UNWINDING)
        self._enter(group, Phase.RUNNING, self._limits.stop_grace_ms)

    def _unwound(self, group: SupervisedGroup) -> None:
        group.incarnation.unwound()
        if group.phase is Phase.RUNNING and not group.incarnation.ended_ranks:
            group.until_ms = None

    def _kill_failed_group(self, group: SupervisedGroup, status: int) -> None:
        """Kill the other ranks of one that has exited with ``status``. End the run, or promote a standby, if that follows."""
        self._kill(group)
        if status in ENDS_THE_RUN and not self._status:
            self._status = status
            if not self._ending:
                self._stop(f"The run ends: {ENDS_THE_RUN[status]}.")
        # A large process takes seconds to exit. A standby waits for that only if it needs the memory.
        may_promote_early = self._may_promote(group) and not self._limits.standby_needs_memory
        if may_promote_early and self._is_harmless(group):
            self._begin_incarnation(group)

    def _is_harmless(self, group: SupervisedGroup) -> bool:
        """Return whether the group's failure needs only an immediate restart on the same hosts.

        Replacing one rank and promoting a standby early both bypass ``_restart_or_give_up``, so they are ruled out
        if the group is to leave, move, wait or be given up.
        """
        escalates = (
            self._run_excess()
            or group.incarnation.departs(Departure.NOT_REPRODUCIBLE)
            or group.incarnation.completed
            or self._placement.hopeless(group)
            or self._placement.reason_to_move(group, self._now_ms)
            or self._placement.reason_to_replace(group, self._now_ms)
        )
        leaves = (
            group.incarnation.departs(Departure.DRAINED | Departure.REMOVED | Departure.SLOW)
            or bool(group.successor_hosts)
            or group.has_notice
        )
        return not (self._ending or leaves or escalates or self._delay_ms(group))

    # --- the group is gone, and is restarted, moved or given up ---------------------------------------------

    def _group_gone(self, group: SupervisedGroup, injected: bool) -> None:
        """Decide what follows, once all processes of the group's incarnation are gone."""
        if group.incarnation.departs(Departure.LAST_HOLDER) and group.phase is Phase.STOPPING:
            # The newest state is saved now, if it could be. Only its other holders may still be writing.
            for other in self.groups.values():
                if not other.incarnation.departs(Departure.LAST_HOLDER):
                    self._hurry(other)
        if group.phase is Phase.KILLED:
            self._restart_or_give_up(group)
        elif group.phase in ACTIVE and all(group.incarnation.ended_ranks.values()):
            self._finish(group)
        elif group.phase in ACTIVE:
            # It has left early with status 0. That is free only if it has trained or was made to leave:
            # otherwise a script that returns at once would be restarted for ever.
            was_made_to_leave = (
                injected or group.phase is Phase.STOPPING or self._is_back_in_queue(group.hosts)
            )
            if not (group.incarnation.progressed or was_made_to_leave):
                self._charge(group)
            self._restart_or_give_up(group)

    def _restart_or_give_up(self, group: SupervisedGroup) -> None:
        """Decide what follows an incarnation that is gone without having finished.

        The order is the precedence: the end of the run, then the reasons never to start the group again, then the
        moves that were planned, and last an ordinary failure.
        """
        if group.incarnation.completed:
            group.incarnation.fail_after_completion()
        elif not self._ending:
            self._stop_if_hopeless(group)

        if self._ending or group.incarnation.completed:
            self._enter(group, Phase.STOPPED)
        elif self._status:  # It is ``REFUSED``, because the other statuses have already ended the run.
            self._give_up(group, "rejected its configuration")
        elif group.incarnation.departs(Departure.REMOVED):
            self._make_idle(group)
        elif group.incarnation.departs(Departure.NOT_REPRODUCIBLE):
            self._give_up(group, "cannot reproduce the other groups' updates")
        elif group.output_refusals >= attempts(self._options):
            reason = f"its script refused to start again ({group.fault_cause})"
            self._effects.append(Emit("kept_out", {"replica_id": group.replica_id, "reason": reason}))
            self._give_up(group, f"seems to refuse the output of this run ({group.fault_cause})")
        elif group.successor_hosts:
            self._take_over(group, StartStage.STARTING)
        elif group.incarnation.departs(Departure.DRAINED):
            self._drain(group)
        elif group.incarnation.departs(Departure.SLOW):
            self._effects += self._placement.move_slow(group, self._now_ms)
            group.incarnation.stay(Departure.SLOW)
            self._enter(group, Phase.WAITING, 0)
        elif group.incarnation.departs(Departure.REPAIR):
            self._restart_suspect(group)
        elif group.incarnation.departs(Departure.RELOAD):
            self._enter(group, Phase.WAITING, 0)
        else:
            self._escalate(group)

    def _stop_if_hopeless(self, failed: SupervisedGroup) -> None:
        """End the run if all groups repeat a fault, or if it has had too many failures."""
        if reason := self._repeated_fault(failed) or self._run_excess():
            self._stop(f"The run ends: {reason}.")

    def _repeated_fault(self, failed: SupervisedGroup) -> str | None:
        """Return why no restart can help, if every group keeps failing at the same step."""
        live = [group for group in self.groups.values() if group.phase not in ENDED]
        least = min(group.faults_at_step for group in (failed, *live))
        if least < attempts(self._options) or any(group.may_be_in_outage(self._now_ms) for group in live):
            return None
        if len(live) == 1 and not failed.moved and self._placement.has_spare(self._now_ms):
            return None  # Only another host can show that the program is at fault.
        times = "twice" if least == 2 else f"{least} times"
        place = f"after step {failed.fault_step}" if failed.fault_step else "before its first step"
        return f"every group has failed {times} at the same step, last {failed.replica_id} {place}: {failed.fault_cause}"

    def _run_excess(self) -> str | None:
        """Return why the run must end, if its groups have used up the run's budget."""
        is_over = self._options.max_run_failures and self._budget.excess
        return f"its groups {self._budget.describe()}, more than launch.max_run_failures" if is_over else None

    def _escalate(self, group: SupervisedGroup) -> None:
        """Handle an ordinary failure. The move comes first, because a group on a new host gets another chance."""
        moves = self._placement.move(group, self._now_ms)
        if not moves:
            moves = self._placement.replace_suspect(group, self._now_ms)
        if moves:
            self._kill_standby(group)
            self._effects += moves
        if group.may_be_in_outage(self._now_ms):  # It keeps its last restart.
            group.failures = min(group.failures, self._options.max_restarts)
        if why := self._placement.hopeless(group):
            self._give_up(group, why)
        else:
            self._await_restart(group)

    def _await_restart(self, group: SupervisedGroup) -> None:
        """Let the group wait for its delay, after which ``_expire`` starts it."""
        delay_ms = self._delay_ms(group)
        if delay_ms and group.budget.excess:
            self._effects.append(
                Say(f"{group.replica_id} {group.budget.describe()}: its restart is delayed by {delay_ms} ms.")
            )
        elif delay_ms and group.may_be_in_outage(self._now_ms):
            text = f"restarts in {delay_ms / 1000:.0f} s, in case the error passes"
            limit = f"It is retried for {outage_ms(self._options) / 1000:g} s in all"
            self._effects.append(Say(f"{group.replica_id} has failed again, and {text}. {limit}."))
        if group.may_be_in_outage(self._now_ms):
            group.outage_restarts += 1
        self._enter(group, Phase.WAITING, delay_ms)

    def _delay_ms(self, group: SupervisedGroup) -> int:
        """Return the delay of a restart. The first failure since the last progress has none, unless the budget is used up."""
        options = self._options
        excess = max(group.failures - 1, group.budget.excess)
        if not excess:
            return 0
        delay_ms = min(doubled(options.restart_delay_ms, excess - 1), options.restart_delay_max_ms)
        return max(delay_ms, outage_delay_ms(options, group.outage_restarts))

    def _give_up(self, group: SupervisedGroup, why: str, lacks_hosts: bool = False) -> None:
        """Abandon the group, and end the run if it cannot continue without it."""
        # GIVEN_UP fails the run. A group that was only just added, or was to leave anyway, must not.
        is_optional = group.is_new or group.incarnation.departs(Departure.REMOVED)
        self._enter(group, Phase.STOPPED if is_optional else Phase.GIVEN_UP)
        group.lacks_hosts = lacks_hosts and group.is_wanted
        sequel = "is left out until one arrives" if lacks_hosts else "will not be restarted; see its log"
        self._effects.append(Say(f"{group.replica_id} {why}, and {sequel}."))
        self._keep_removed(group)
        if self._ending:
            return
        wanted = [other for other in self.groups.values() if other.is_wanted]
        left = sum(
            other.phase is not Phase.GIVEN_UP and not (other.is_new and other.phase in ENDED)
            for other in wanted
        )
        least = self.least_groups
        if self._status:
            self._stop(f"The run ends: {group.replica_id} {why}.")
        elif left < least:
            self._stop(
                f"The run ends: it needs {count_of(least, 'group')}, and has {left} of {len(wanted)} left."
            )

    # --- standbys -------------------------------------------------------------------------------------------

    def _start_standby(self, group: SupervisedGroup) -> None:
        is_wanted = self._options.standbys and not (group.has_standby or group.has_notice)
        if not is_wanted or group.standby_failures > self._options.max_restarts:
            return
        if self.is_calm():
            group.has_standby = True
            self._effects.append(StartStandby(group.replica_id, group.host_names))

    def _prepare(self, group: SupervisedGroup, starts: bool) -> None:
        self._kill_standby(group)
        if starts:
            group.has_standby = True
            group.standby_failures = 0
            self._effects.append(StartStandby(group.replica_id, group.host_names))

    def _may_promote(self, group: SupervisedGroup) -> bool:
        """Return whether the group has a standby, and that could fetch the state from a group that trains.

        A standby holds no state. If no other group does, a new process has to load the newest checkpoint.
        """
        return group.has_standby and any(other.trains for other in self.groups.values())

    def _standby_exited(self, group: SupervisedGroup) -> None:
        group.has_standby = False
        group.standby_failures += 1
        if group.standby_failures > self._options.max_restarts:
            self._effects.append(
                Say(
                    f"{group.replica_id} gets no further standby: {group.standby_failures} have failed in a row."
                )
            )

    def _kill_standby(self, group: SupervisedGroup) -> None:
        if group.has_standby:
            group.has_standby = False
            self._effects.append(KillStandby(group.replica_id))

    # --- hosts, drains and successors -----------------------------------------------------------------------

    def _host_lost(self, host: Host, injected: bool) -> None:
        """Kill the host's group. The failure is charged to the host and the run, but not to the group."""
        host.state = HostState.LOST
        if (group := self._placement.group_on(host)) is None:
            return
        self._kill_standby(group)
        group.forget_faults()  # The ranks on its other hosts may have crashed before the loss was known.
        if group.phase in ACTIVE:
            group.suspect = host
            # A group that has left for a preemption is restarted at once, on hosts that are about to go.
            was_doomed = not group.incarnation.progressed and self._is_back_in_queue([host])
            if not (injected or was_doomed):
                for budget in (host.budget, self._budget):
                    budget.charge(self._now_ms)
            self._kill(group)
        self._place_waiting()

    def _host_observed(self, event: HostObserved) -> None:
        """Take the scheduler's word on a host. A group that has been queued gets the full time for its agents to connect."""
        host = self._placement.hosts[event.host]
        if host.availability is HostAvailability.QUEUED:
            owner = self._placement.group_on(host)
            for group in self._queued_groups(self.groups.values() if owner is None else [owner]):
                group.until_ms = self._now_ms + self._host_wait_ms
        self._placement.observe(event, self._now_ms)
        # Only a spare can let a group start now, and one listing may change thousands of hosts.
        if self._placement.has_spare(self._now_ms):
            self._place_waiting()

    def _place_waiting(self) -> None:
        """Start the groups that wait for hosts, and then those that were given up for lack of them, as far as possible."""
        for group in self.groups.values():
            if group.phase is Phase.WAITING_FOR_HOST:
                self._place(group)
        for group in self.groups.values():
            if group.lacks_hosts and not self._ending and self._placement.can_start(group, self._now_ms):
                self._effects.append(Say(f"{group.replica_id} returns, because it has hosts again."))
                self._enter(group, Phase.WAITING_FOR_HOST, self._host_wait_ms)
                self._place(group)

    def _end_host_wait(self, group: SupervisedGroup) -> None:
        """Give a group up after ``launch.host_wait_s``, unless its hosts are still on their way."""
        is_queued = self._placement.awaits(group, HostAvailability.QUEUED)
        # ``launch.host_start_s`` limits the wait for a host that has just left the queue.
        if is_queued or self._placement.awaits(group, HostAvailability.ARRIVING):
            self._enter(group, Phase.WAITING_FOR_HOST, self._host_wait_ms)
        else:
            self._give_up(group, f"found no host within {self._options.host_wait_s:g} s", lacks_hosts=True)

    @staticmethod
    def _is_back_in_queue(hosts: Iterable[Host]) -> bool:
        """Return whether the scheduler is taking one of these hosts away, to grant it again later."""
        return any(host.availability is HostAvailability.QUEUED for host in hosts)

    def _queued_groups(self, groups: Iterable[SupervisedGroup]) -> list[SupervisedGroup]:
        waiting = (group for group in groups if group.phase is Phase.WAITING_FOR_HOST)
        return [group for group in waiting if self._placement.awaits(group, HostAvailability.QUEUED)]

    def _drain(self, group: SupervisedGroup) -> None:
        """Move a drained group to spares, or continue without it."""
        self._kill_standby(group)
        if moves := self._placement.drain(group, self._now_ms):
            self._effects += moves
            self._enter(group, Phase.WAITING, 0)
        else:
            self._enter(group, Phase.STOPPED)
            self._effects.append(
                Say(f"{group.replica_id} is drained, and no spare is free: the run continues without it.")
            )

    def _take_over(self, group: SupervisedGroup, start_stage: StartStage) -> None:
        """Make the group's successor its current incarnation."""
        self._kill_standby(group)
        self._migrations.take_over(group, self._now_ms)
        group.incarnation = SupervisedIncarnation(start_stage)
        self._enter(group, Phase.RUNNING)

    def _review_migrations(self) -> None:
        if self._migrations.is_active:
            for group in self._migrations.review(self._now_ms, self._ending):
                self._ask_to_leave(group)
            self._place_waiting()

    # --- scaling, and slow groups ---------------------------------------------------------------------------

    def _scale(self, order: Scale) -> None:
        """Add or remove groups for an operator's order, and answer it."""
        added, removed = choose(self.groups.values(), order.replicas, order.out_of_sync)
        # A drained or abandoned group that returns does not change the groups that the run is meant to have.
        changes = bool(removed) or not all(group.is_wanted for group in added)
        if refusal := self._refusal_to_scale(order, added, changes):
            self._effects.append(Emit("answer", {"id": order.id, "refused": True, "text": refusal}))
            return
        for group in self.groups.values():
            group.lacks_hosts = False  # Its return would make one group more than was ordered.
        for group in added:
            self._add(group)
        for group in removed:
            group.incarnation.depart(Departure.REMOVED)
        if added or removed:
            self._announce_scaling("by an operator")
        # The run cannot rely on a group that is out of sync, so it need not wait if another one trains on.
        is_safe = any(
            other.is_wanted and keeps_training(other, order.out_of_sync) for other in self.groups.values()
        )
        for group in removed:
            self._remove(group, is_needless=is_safe and group.replica_id in order.out_of_sync)
        text = _describe_scaling(order, added, removed)
        self._effects.append(Emit("answer", {"id": order.id, "refused": False, "text": text}))

    def _refusal_to_scale(self, order: Scale, added: list[SupervisedGroup], changes: bool) -> str:
        """Return why the order cannot be carried out, or "" if it can."""
        count = order.replicas
        least = max(order.least, self._limits.min_replicas)
        if self._ending:
            return "the run is ending"
        if count > len(self.groups):
            return (
                f"the run can have at most {count_of(len(self.groups), 'group')}: launch.max_replicas sets this limit"
                " when the run starts"
            )
        if count < least:
            return f"the run needs at least {count_of(least, 'group')} (min_replica_size): stop it instead"
        if changes and order.blocker:
            return order.blocker
        can_get_hosts = bool(self._limits.offer.allocations)
        lacking = self._placement.shortage(added, self._now_ms) if added and not can_get_hosts else 0
        if lacking:
            return f"{count_of(count, 'group')} would need {count_of(lacking, 'more working host')} than the run has"
        return ""

    def _announce_scaling(self, reason: str) -> None:
        self.is_scaled = True
        self._effects.append(Emit("scale", {"groups": self.wanted, "reason": reason}))

    def _add(self, group: SupervisedGroup) -> None:
        """Make a group part of the run. One that is still leaving is restarted when it has left."""
        group.incarnation.stay(Departure.REMOVED)
        if group.phase in ENDED:
            self._placement.revive(group)
            group.forget_faults()
            group.end_outage()
            group.incarnation = SupervisedIncarnation()
            group.failures = 0
            group.moved = False
            group.moved_for_speed = False
            group.is_new = True
            self._enter(group, Phase.WAITING, 0)

    def _remove(self, group: SupervisedGroup, is_needless: bool) -> None:
        """Remove a group at once if it cannot be the last one that can train. Otherwise ``_release_removed`` does."""
        if group.phase in WAITS:
            self._make_idle(group)
        elif group.phase is Phase.RUNNING and (is_needless or not group.trains):
            self._ask_to_leave(group)

    def _release_removed(self, group: SupervisedGroup) -> None:
        """Ask the removed groups to leave, if ``group`` stays. Its new step proves that it has not hung before the order."""
        if self.is_scaled and group.is_wanted and not group.incarnation.departs(Departure.DRAINED):
            for other in self.groups.values():
                if other.awaits_removal:
                    self._ask_to_leave(other)

    def _keep_removed(self, failed: SupervisedGroup) -> None:
        """Take back the removal of the groups that still train, if no group that was to stay is left."""
        kept = [group for group in self.groups.values() if group.awaits_removal]
        if kept and not (self._ending or any(group.is_live for group in self.groups.values())):
            for group in kept:
                self._add(group)
            self._announce_scaling(f"because {failed.replica_id} did not return")

    def _make_idle(self, group: SupervisedGroup) -> None:
        self._enter(group, Phase.IDLE)
        self._effects += [Forget(group.replica_id), *self._placement.vacate(group, self._now_ms)]
        group.incarnation = SupervisedIncarnation()
        group.failures = 0
        group.slow_note = ""
        self._place_waiting()

    def _slow(self, group: SupervisedGroup, event: Slow) -> None:
        """Report a slow group, or ask it to leave its hosts or the run."""
        if self._ending or not group.trains or group.incarnation.departs(Departure.DRAINED):
            return
        action, why_not = self._remedy(group, event)
        if action == "reported" and group.slow_note == f"{action} {why_not}":
            return
        group.slow_note = f"{action} {why_not}"
        fields = {"replica_id": group.replica_id, "factor": round(event.factor, 2)}
        self._effects.append(Emit("slow", fields | {"action": action, "reason": why_not}))
        if action == "reported":
            return
        group.incarnation.depart(Departure.SLOW)
        group.incarnation.stay(Departure.REMOVED)
        if action == "evicted":
            group.incarnation.depart(Departure.REMOVED)
            self._announce_scaling(f"because {group.replica_id} was slow")
        self._ask_to_leave(group)

    def _remedy(self, group: SupervisedGroup, event: Slow) -> tuple[str, str]:
        """Return what to do about a slow group, and the reason if it is only reported."""
        on_slow = self._options.on_slow
        if on_slow == "report":
            return "reported", 'launch.on_slow is "report"'
        training = sum(keeps_training(other, event.out_of_sync) for other in self.groups.values())
        if training <= max(event.least, self._limits.min_replicas):
            return "reported", "too few groups would be left"
        if not group.moved_for_speed and self._placement.has_room(self._now_ms):
            return "replaced", ""
        why = "it has been moved before" if group.moved_for_speed else "no spare is free"
        if on_slow == "replace":
            return "reported", why
        if not event.is_dispensable:
            return "reported", f"{why}, and the others would not be faster without it"
        if event.blocker:
            return "reported", event.blocker
        return "evicted", ""

    # --- groups that fail the link tests --------------------------------------------------------------------

    def _suspected(self, group: SupervisedGroup, event: Suspected) -> None:
        # A group that is at its end needs no link any more, and may be writing the job's output.
        if self._ending or group.phase is not Phase.RUNNING or group.incarnation.finishing:
            return
        if self._repairs.judge(group, event, self._now_ms):
            self._kill_suspect(group)

    def _cleared(self, group: SupervisedGroup) -> None:
        if group.phase is Phase.RUNNING:
            group.incarnation.clear()

    def _move_suspects(self) -> None:
        if not self._ending:
            for group in self._repairs.use_spares(self._now_ms):
                self._kill_suspect(group)

    def _kill_suspect(self, group: SupervisedGroup) -> None:
        """Kill a group that fails the link tests. It has no step to finish, and no state that is worth saving."""
        fields = {"replica_id": group.replica_id, "cause": "suspect", "reason": "it fails the link tests"}
        self._effects.append(Emit("killing", fields))
        self._kill(group)

    def _restart_suspect(self, group: SupervisedGroup) -> None:
        if moves := self._repairs.finish(group, self._now_ms):
            self._kill_standby(group)
            self._effects += moves
        self._enter(group, Phase.WAITING, 0)

    # --- a stop ---------------------------------------------------------------------------------------------

    def _stop(self, reason: str) -> None:
        """End the run early. A second stop kills the groups that have been asked to end.

        Groups that train get the long limit, in which they can save. With a fatal status, all get the short one.
        """
        self._effects.append(Say(reason))
        for group in self.groups.values():
            if self._stop_reason and group.phase is Phase.STOPPING:
                self._kill(group)
            elif group.trains and not (self._status or group.incarnation.finishing):
                self._ask_to_leave(group, keeps_standby=True)  # It may have to finish a long step and save.
            elif self._status or group.phase is not Phase.STOPPING:
                self._ask_to_end(group)
        self._ending = True
        self._stop_reason = reason

    def _left_with_state(self, group: SupervisedGroup) -> None:
        """Give the last holder of the state the full time for its save, however long its last step has taken."""
        group.incarnation.depart(Departure.LAST_HOLDER)
        if group.phase is Phase.STOPPING:
            self._enter(group, Phase.STOPPING, max(self._limits.stop_grace_ms, self._limits.busy_timeout_ms))

    def _hurry(self, group: SupervisedGroup) -> None:
        """Leave a stopping group only the short limit, because waiting for it would save no state."""
        if self._ending and group.phase is Phase.STOPPING and group.until_ms is not None:
            group.until_ms = min(group.until_ms, self._now_ms + self._limits.stop_grace_ms)

    # --- the end of training --------------------------------------------------------------------------------

    def _finishing(self, group: SupervisedGroup, event: Finishing) -> None:
        """Follow ``JobEnd``'s view of whether the group has steps left. A later step can prove that view wrong."""
        incarnation = group.incarnation
        is_restart_due = False
        if event.completed:
            incarnation.complete()
        else:
            is_restart_due = incarnation.reopen()
        if group.phase is Phase.RUNNING and event.at_end:
            self._let_finish(group)
        elif group.phase is Phase.RUNNING and event.is_replaced and self._ending:
            incarnation.train_on(outlasts=False)
            self._wind_down([group])
        elif group.phase is Phase.RUNNING and incarnation.finishing:
            # It has further steps after all, so ``launch.finish_timeout_s`` no longer runs.
            incarnation.train_on(outlasts=self._ending)
            is_awaited = self._ending or incarnation.ended_ranks or incarnation.unwinding
            group.until_ms = self._now_ms + self._limits.stop_grace_ms if is_awaited else None
            if self._ending:
                self._grant_grace(group)
        elif is_restart_due and not self._ending:
            self._restart_or_give_up(group)

    def _let_finish(self, group: SupervisedGroup) -> None:
        if not group.incarnation.finishing:
            group.incarnation.reach_end()
            group.until_ms = self._now_ms + round(1000 * self._options.finish_timeout_s)

    def _rank_ended(self, group: SupervisedGroup, event: RankExited) -> None:
        """Handle an exit with status 0. If the group has done its work, its other ranks may take their time."""
        ended = group.incarnation.ended_ranks
        if group.phase is Phase.RUNNING and event.finished:
            self._let_finish(group)
            self._note_who_outlasts(event)
        elif group.phase is Phase.RUNNING:
            group.incarnation.set_outlasting(False)
            self._grant_grace(group)
        ended[event.rank] = event.finished
        if group.phase is Phase.RUNNING and group.incarnation.finishing and len(ended) == self._ranks:
            group.until_ms = self._now_ms + self._limits.stop_grace_ms

    def _note_who_outlasts(self, finished: RankExited) -> None:
        """Mark the groups that train on beyond the step at which a rank has ``finished``.

        They are needed if the first group finishes early, and until one finishes at the newest step.
        """
        for group in self.groups.values():
            if not self._ending:
                group.incarnation.set_outlasting(finished.is_behind and group.trains)
            elif group.trains and group.incarnation.work is Work.OUTLASTING and not finished.is_behind:
                group.incarnation.set_outlasting(False)
                self._grant_grace(group)

    def _end_overdue(self, group: SupervisedGroup) -> None:
        """Kill a group that should have exited by now."""
        name = group.replica_id
        incarnation = group.incarnation
        grace_s = self._limits.stop_grace_ms / 1000
        missing = set(range(self._ranks)) - incarnation.ended_ranks.keys()
        if not missing:
            self._effects.append(
                Say(f"{name} has exited, but its processes are still there after {grace_s:g} s.")
            )
        elif incarnation.finishing:
            incarnation.overrun()
            reason = (
                f"its script did not end within launch.finish_timeout_s = {self._options.finish_timeout_s:g}"
            )
            self._effects.append(
                Emit("killing", {"replica_id": name, "cause": "unfinished", "reason": reason})
            )
        else:
            self._effects.append(
                Say(f"{name}: rank {min(missing)} did not exit within {grace_s:g} s after the others.")
            )
        self._kill(group)
        if not missing and all(incarnation.ended_ranks.values()):  # Its work is done all the same.
            self._finish(group)
        else:
            self._charge(group)

    def _finish(self, group: SupervisedGroup) -> None:
        self._enter(group, Phase.FINISHED)
        self._end_training()

    def _end_training(self) -> None:
        """Start nothing more. Groups that train get time to reach the last step, and the others are stopped."""
        if self._ending:
            return
        self._ending = True
        self._wind_down(self.groups.values())

    def _wind_down(self, ending: Iterable[SupervisedGroup]) -> None:
        """Let those groups end by themselves that can. One that is still joining may find no peer with the state."""
        groups = self.groups.values()
        # If the groups have resumed from the last step, each is about to end, although none has trained.
        any_completed = any(group.incarnation.completed for group in groups)
        took_no_step = any_completed and not any(group.incarnation.progressed for group in groups)
        for other in ending:
            is_about_to_end = other.phase is Phase.RUNNING and (other.incarnation.finishing or took_no_step)
            if other.trains or is_about_to_end:
                self._grant_grace(other)
            else:
                self._ask_to_end(other)

    def _grant_grace(self, group: SupervisedGroup) -> None:
        """Give a running group time to end by itself. Once its first rank has ended, that time is not extended."""
        if group.incarnation.ended_ranks or group.incarnation.finishing:
            return
        if group.incarnation.work is Work.OUTLASTING:
            group.until_ms = self._now_ms + round(1000 * self._options.finish_timeout_s)
        else:
            group.until_ms = self._now_ms + self._limits.stop_grace_ms

    # --- changes of phase -----------------------------------------------------------------------------------

    def _ask_to_leave(self, group: SupervisedGroup, keeps_standby: bool = False) -> None:
        """Stop a group that may have to finish a step or a window, serve its state to a joiner, or save it."""
        busy_ms = self._limits.busy_timeout_ms if group.incarnation.progressed else 0
        if not keeps_standby:
            self._kill_standby(group)
        self._terminate(group, max(self._limits.stop_grace_ms, busy_ms))

    def _ask_to_end(self, group: SupervisedGroup) -> None:
        """Stop a group within the short limit. Unlike ``_ask_to_leave``, this allows no time for a long step."""
        if group.phase in WAITS:
            self._enter(group, Phase.STOPPED)
        elif group.phase is Phase.RUNNING:
            self._terminate(group, self._limits.stop_grace_ms)
        elif group.phase is Phase.STOPPING and group.until_ms is not None:
            group.until_ms = min(group.until_ms, self._now_ms + self._limits.stop_grace_ms)

    def _terminate(self, group: SupervisedGroup, for_ms: int) -> None:
        self._enter(group, Phase.STOPPING, for_ms)
        self._effects += [Emit("stopping", {"replica_id": group.replica_id}), Terminate(group.replica_id)]

    def _kill(self, group: SupervisedGroup) -> None:
        self._enter(group, Phase.KILLED, KILL_DEADLINE_MS)
        self._effects.append(Kill(group.replica_id))

    def _enter(self, group: SupervisedGroup, phase: Phase, for_ms: int | None = None) -> None:
        """Change the group's phase. It expires after ``for_ms``, if that is given."""
        group.phase = phase
        group.until_ms = None if for_ms is None else self._now_ms + for_ms
        group.lacks_hosts = False
        if phase in ENDED:
            self._kill_standby(group)


def _describe_scaling(order: Scale, added: list[SupervisedGroup], removed: list[SupervisedGroup]) -> str:
    """Return the answer to an order that has been accepted."""
    size = count_of(order.replicas, "group")
    if added:
        text = f"scaling to {size}: {names_of(added)} will join as soon as possible"
    elif removed:
        text = (
            f"scaling to {size}: {names_of(removed)} will leave once the groups that stay have taken a step"
        )
    else:
        text = f"the run already has {size}"
    return f"{text}. Warning: {order.warning}" if order.warning else text
