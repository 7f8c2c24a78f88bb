"""The supervisor, which applies the restart policy on the hosts of a run, from its start to its verdict.

It is a single-threaded loop: collect updates from all hosts, consult the policy, and send orders. Reports to the
Lighthouse and all file accesses go through other threads, so the loop waits for neither the network nor storage.

This module has the loop, carries out the policy's effects, and starts and stops the run. The other parts share a
``RunState``: ``ExitWatch``, ``HostPool`` and ``Scaler`` make the policy's events, and ``FaultInjector`` injects faults.
"""

from __future__ import annotations

import contextlib
import math
import select
import signal
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from types import FrameType
from typing import Protocol

from lighthouse.common import ownership
from lighthouse.common.addresses import candidates, is_wildcard, join_address, parse_address, publish
from lighthouse.common.queued_logging import vital_thread
from lighthouse.common.security import Security
from lighthouse.history.event import Event
from lighthouse.history.run import RunHistory
from lighthouse.history.summary import ExitCode, Summary
from lighthouse.history.suspects import LINK_TESTS, failing_ranks
from lighthouse.tools import ADDRESS_FILE, JOB_FILE
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch import deadlines, lasting_differences, launch_record
from torchft_plus.core.launch.alerts.command import AlertCommand
from torchft_plus.core.launch.alerts.watch import AlertWatch
from torchft_plus.core.launch.backends.choice import make_fleet
from torchft_plus.core.launch.clock import LoopClock
from torchft_plus.core.launch.cluster.backup_sweeper import BackupSweeper
from torchft_plus.core.launch.cluster.incarnations import Incarnation, Incarnations, signal_name
from torchft_plus.core.launch.cluster.remote_fleet import Superseded
from torchft_plus.core.launch.compared.notice import ComparisonNotice
from torchft_plus.core.launch.display.start_watch import StartWatch
from torchft_plus.core.launch.events.backlog import Backlog
from torchft_plus.core.launch.events.event_follower import EventFollower
from torchft_plus.core.launch.faults.chaos import Schedule, describe
from torchft_plus.core.launch.faults.injector import FaultInjector
from torchft_plus.core.launch.gone_checkpoints import gone_checkpoints
from torchft_plus.core.launch.handover import HandoverWriter, read_handover
from torchft_plus.core.launch.job_end import JobEnd
from torchft_plus.core.launch.lineage.recorder import LaunchRecorder
from torchft_plus.core.launch.lineage.search import is_trial
from torchft_plus.core.launch.own_lighthouse.lighthouse_probe import LighthouseProbe
from torchft_plus.core.launch.own_lighthouse.lighthouse_process import LighthouseProcess
from torchft_plus.core.launch.own_lighthouse.lighthouse_reporter import LighthouseReporter
from torchft_plus.core.launch.own_lighthouse.outage_watch import OutageWatch
from torchft_plus.core.launch.policy.incarnation import Departure
from torchft_plus.core.launch.policy.interface import (
    BlockHosts,
    Busy,
    Cleared,
    Drained,
    DrainWanted,
    Emit,
    End,
    Forget,
    GiveOrder,
    Kill,
    KillStandby,
    KillSuccessor,
    LastHolder,
    Notice,
    PolicyEffect,
    PolicyEvent,
    Progressed,
    Promote,
    PromoteSuccessor,
    Recheck,
    ReplaceHost,
    ReplaceRank,
    Retire,
    Say,
    Start,
    StartStandby,
    StartSuccessor,
    StopRequested,
    Suspected,
    Terminate,
)
from torchft_plus.core.launch.run_state import RunState, least_groups
from torchft_plus.core.launch.stop_signals import StopSignals
from torchft_plus.core.launch.updates import versions
from torchft_plus.core.launch.updates.updater import Updater
from torchft_plus.core.launch.watch.earlier_hosts import bad_hosts_before
from torchft_plus.core.launch.watch.exit_watch import ExitWatch
from torchft_plus.core.launch.watch.host_pool import HostPool
from torchft_plus.core.launch.watch.scaler import Scaler
from torchft_plus.core.launch.watch.stack_collector import StackCollector
from torchft_plus.core.launch.watch.watchdog import Watchdog

POLL_MS = 10


class Observer(Protocol):
    """Displays the run to the user."""

    def say(self, text: str) -> None:
        """Show a message."""
        ...

    def show_event(self, event: Event) -> None:
        """Receive an event from any log. Events arrive in time order, as far as that is known."""
        ...

    def refresh(self, history: RunHistory) -> None:
        """Update the display. Called in every iteration of the loop, about a hundred times per second."""
        ...


class LighthouseFailed(RuntimeError):
    """The Lighthouse did not come up."""


@dataclass(frozen=True, slots=True)
class RunResult:
    """How a run ended."""

    summary: Summary
    last_lines: dict[str, list[str]]
    """Last log lines of ranks that failed unexpectedly, keyed by log name, such as "logs/replica_1.0"."""
    is_handed_over: bool
    """Whether the run continues under another launcher."""


class Supervisor:
    """Runs one run file to completion.

    Args:
        run: The validated run file, with a [launch] table.
        folder: The run folder.
        environment: The launcher's environment.
        observer: Displays the run.
        security: The run's credentials, which ``environment`` also contains.
        backlog: What an earlier launcher left for this run, if there was one.
        chaos: The faults to inject. Defaults to those of the run file.
        is_stock_job: The program is not meant to create a Manager.
        run_id: The result of ``run_id.of_launch``, or the one that an earlier launcher of this launch has logged.
        alerts: Receives the problems that need attention while the run continues.

    Raises:
        ConfigError: The run file's hosts cannot be obtained.
    """

    def __init__(
        self,
        run: RunFile,
        folder: Path,
        environment: Mapping[str, str],
        observer: Observer,
        security: Security,
        backlog: Backlog,
        chaos: Schedule | None = None,
        is_stock_job: bool = False,
        run_id: str = "",
        alerts: AlertCommand | None = None,
    ) -> None:
        history = backlog.history
        self._history = history
        self._run = run
        self._is_stock_job = is_stock_job
        self._run_id = run_id
        self._observer = observer
        self._backlog = backlog
        self._signals = StopSignals()
        self._kill_at_s: float | None = None
        """Once ``launch.deadline_s`` has passed: when the groups that are left are killed. Infinite once they were."""
        self._end: End | None = None
        """How the run has ended, which ends the loop. It is the policy's last effect, unless ``_leaves_ranks``."""
        self._leaves_ranks = False
        """Whether the ranks keep running after this launcher exits, for another launcher to adopt."""
        self._is_tried_again = False
        """Whether the run has ended with status 75, and its next launch needs the hosts."""
        self._ended_groups: list[str] = []
        """The groups in this launcher's last event "groups_ended"."""

        self._follower = EventFollower(folder / "events", environment, has_ranks=run.launch.is_local)
        self._log = self._follower.open_log("launcher", "launcher")
        self._handover = HandoverWriter(folder, self._follower.after_writes)
        saved = read_handover(folder, history)
        earlier = environment.get(launch_record.CONTINUES_VARIABLE)
        if run.launch.copy_code and not history.spawns:
            # An earlier launcher of this run may have died while it copied.
            ownership.remove_own(folder / versions.FOLDER / "1", within=folder)
            program = run
            if earlier and not is_stock_job:
                program = launch_record.with_updates(Path(earlier), run, environment)
            versions.create(folder / versions.FOLDER, 1, program)
        self._inherited: list[lasting_differences.Entry] = []
        if earlier and not (history.spawns or is_stock_job):
            launch_record.inherit_program(Path(earlier), folder, run)
            if not run.launch.rehearse:  # A rehearsal starts over.
                self._inherited = lasting_differences.left_by(Path(earlier))
        self._recorder: LaunchRecorder | None = None
        if not (is_stock_job or is_trial(run, environment)):
            in_background = self._follower.after_writes
            self._recorder = LaunchRecorder(run, folder, environment, run_id, observer.say, in_background)
        self._fleet = make_fleet(run, folder, environment, security, self._log, self._follower, history.hosts)

        self._clock = LoopClock()
        table = run.fault_tolerance
        self._address_file = folder / ADDRESS_FILE
        self._lighthouse_process = (
            None if table.lighthouse else LighthouseProcess(run, folder, self._follower.environment)
        )
        self._reporter = LighthouseReporter(self._lighthouse_address, table.job_id, security)
        self._probe = LighthouseProbe(
            self._lighthouse_address, table.job_id, security, table.timeouts, self._clock.now_s
        )
        self._outage = OutageWatch(table.outage_limit_ms, table.busy_timeout_ms)

        self._incarnations = Incarnations(
            run.all_replica_ids,
            self._fleet,
            self._log,
            self._reporter.report,
            self._choose_version,
            run_id,
            self._recorder.launch.id if self._recorder else None,
        )
        self._state = RunState(run, history, saved, self._fleet, self._incarnations, self._log, self._clock)
        if not history.spawns:  # An adopted run has this evidence in its saved state.
            self._state.bad_hosts = {host.node: host for host in bad_hosts_before(run, folder, environment)}
        # An operator's stop may have reached the launcher that this one replaces.
        self._is_stop_requested = history.progress.stopped and self._state.policy.is_stopping
        """Whether an operator, a signal or the deadline has begun the run's end, and not a failure."""
        self._attach_parts(folder, chaos)
        self._alerts: AlertWatch | None = None
        if alerts is not None and alerts.is_set:
            self._alerts = AlertWatch(run, history, self._state.policy, alerts)

    def _attach_parts(self, folder: Path, plan: Schedule | None) -> None:
        """Create the parts that watch the run or act on it. They reach the policy only through ``_decide``."""
        state = self._state
        run = self._run
        history = self._history
        self._updater: Updater | None = None
        if run.launch.copy_code:
            self._updater = Updater(
                folder / versions.FOLDER,
                least_groups(run),
                run.launch.restarts.failure_window_s,
                history,
                state.policy,
                state.incarnations,
                lambda event: self._decide(event, state.clock.now_s()),
                self._report_update,
                self._follower.after_writes,
            )
        self._job_end = JobEnd(
            history,
            state.policy.groups,
            run.commits,
            run.launch.restarts.finish_timeout_s,
            run.launch.patch_trainers,
            self._is_stock_job,
        )
        self._hosts = HostPool(state, self._decide)
        self._exits = ExitWatch(state, self._job_end, self._updater, self._decide)
        self._start_watch = StartWatch(run.launch.patch_trainers, self._is_stock_job)
        self._stacks = StackCollector(state.fleet, state.incarnations, history.progress, state.log, run)
        self._watchdog = Watchdog(
            run,
            history,
            state.policy,
            state.incarnations,
            state.fleet,
            self._probe,
            self._job_end,
            self._on_standstill,
            self._is_stock_job,
        )
        self._scaler = Scaler(state, self._decide, follows_plan=plan is not None)
        self._faults = FaultInjector(state, plan, self._lighthouse_process, self._observer.say)
        self._sweeper = BackupSweeper(folder, state.incarnations.may_run, state.log)
        self._notice: ComparisonNotice | None = None
        if plan is None and run.launch.front_end.remembers_comparison:
            self._notice = ComparisonNotice(run, history, state.log.emit, self._observer.say)

    def run(self) -> RunResult:
        """Start the run, supervise it and shut it down. Must be called on the main thread.

        Raises:
            LighthouseFailed: The Lighthouse did not start. Nothing else was started.
        """
        # Under nohup, SIGHUP stays ignored.
        hangup = () if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else (signal.SIGHUP,)
        numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, *hangup)
        previous = {number: signal.signal(number, self._on_signal) for number in numbers}
        try:
            self._log_run()
            if self._recorder is not None:
                self._recorder.start()
            if self._notice is not None:
                self._notice.tick()
            self._fleet.open(self._clock.now_s())
            self._start_lighthouse()
            self._follower.after_writes(self._publish_address)
            with vital_thread():
                self._loop()
            self._stacks.finish()
            stopped_by = self._signals.first  # A later signal only hurries the workers.
            self._end_workers(stopped_by)
            return RunResult(
                self._judge(stopped_by),
                self._exits.last_lines | self._state.workers.last_lines,
                self._leaves_ranks,
            )
        finally:
            self._probe.close()
            self._reporter.close()
            self._end_all()
            if self._is_tried_again or not self._keeps_ranks:
                self._sweeper.finish()
            if not self._leaves_ranks:
                self._follower.after_writes(self._withdraw_address)
            self._log.close()
            for number, handler in previous.items():
                signal.signal(number, handler)
            self._follower.close()

    # --- the start ------------------------------------------------------------------------------------------

    def _log_run(self) -> None:
        run = self._run
        self._log.emit(
            "run",
            groups=list(run.replica_ids),
            max_replicas=run.launch.most_replicas,
            min_replicas=least_groups(run),
            ranks_per_replica=run.launch.ranks_per_replica,
            hosts=list(self._fleet.hosts),
            backend=run.launch.cluster.backend,
            steps_wanted=run.commits,
            steps_per_commit=run.fault_tolerance.steps_per_commit,
            digests_expected=bool(run.fault_tolerance.digest_every) and run.launch.replicas > 1,
            adopted=bool(self._history.hosts),
            run_id=self._run_id,
            accepted=sorted(run.fault_tolerance.accepted()),
            placed={name: list(group.hosts) for name, group in self._incarnations.current.items()},
            chaos=[describe(entry) for entry in self._faults.entries],
            **self._state.workers.description(),
        )
        for entry in self._inherited:
            self._log.emit(entry.kind, **entry.fields)
        if self._state.policy.is_scaled:
            self._log.emit("scale", groups=self._state.policy.wanted, reason="by an earlier launcher")

    def _start_lighthouse(self) -> None:
        if self._lighthouse_process is None:
            return
        self._log.emit("spawn", replica_id="lighthouse", pids=[self._lighthouse_process.start()])
        began_s = self._clock.now_s()
        while not self._lighthouse_process.address and not self._signals.first:
            self._wait()
            self._poll(self._clock.now_s())
            if text := self._start_watch.waiting(["the Lighthouse"], self._clock.now_s()):
                self._observer.say(text)
            if self._lighthouse_process.reap() or self._clock.now_s() >= began_s + deadlines.LISTEN_S:
                output = " ".join(self._lighthouse_process.last_lines(3)) or "its log is empty"
                raise LighthouseFailed(f"The Lighthouse did not start: {output}")
        self._hosts.excuse_agents(self._clock.now_s() - began_s, self._clock.now_s())

    def _publish_address(self) -> None:
        """Write the Lighthouse's address to the run folder, for commands such as ``torchft-plus top FOLDER``."""
        address = self._run.fault_tolerance.lighthouse
        if self._lighthouse_process is not None:
            host, port = parse_address(self._lighthouse_process.address or "127.0.0.1:0")
            address = join_address(
                self._fleet.own_host if is_wildcard(self._lighthouse_process.listens_at) else host, port
            )
        with contextlib.suppress(OSError):
            if self._lighthouse_process is None:  # Another's Lighthouse may serve other runs too.
                publish(self._address_file.with_name(JOB_FILE), self._run.fault_tolerance.job_id)
            publish(self._address_file, ",".join(candidates(address)))

    def _lighthouse_address(self) -> str:
        return (
            self._lighthouse_process.address
            if self._lighthouse_process
            else self._run.fault_tolerance.lighthouse
        )

    # --- the loop -------------------------------------------------------------------------------------------

    def _loop(self) -> None:
        """Take turns until the run has ended: wait, read the news, and let the policy decide."""
        has_stopped = False
        has_killed = False
        while self._end is None:
            self._wait()
            now_s = self._clock.now_s()
            if self._signals.first and not has_stopped:
                has_stopped = True
                self._stop_by_signal(now_s)
            elif self._signals.kills and not has_killed:
                has_killed = True
                self._decide(StopRequested("SIGINT: killing the groups."), now_s)
            self._watch_deadline(now_s)
            if self._faults.schedule.finished:
                self._stop_once(self._faults.schedule.finished, now_s)
            try:
                self._poll(now_s)
                self._watch_standstill(now_s)
            except Superseded as error:  # Another launcher has the run.
                self._end = End(False, str(error))
                self._leaves_ranks = True
                self._handover.cancel()
                return
            self._watch_groups(now_s)
            self._tick_parts(now_s)
            self._decide(None, now_s)
            self._log_ended_groups()
            self._save()
            self._watch_lighthouse(now_s)
            self._backlog.work()
            self._observer.refresh(self._history)

    def _wait(self) -> None:
        """Block until a host or the Lighthouse has input, or the next poll of /proc and the logs is due."""
        poller = select.poll()
        of_lighthouse = self._lighthouse_process.descriptors if self._lighthouse_process else []
        for descriptor in self._fleet.descriptors + of_lighthouse:
            poller.register(descriptor, select.POLLIN)
        poller.poll(POLL_MS)
        # While this process was paused, it could not hear the agents, so that time does not count against them.
        paused_s = self._clock.paused_s
        now_s = self._clock.tick()
        self._hosts.excuse_agents(self._clock.paused_s - paused_s, now_s)

    def _poll(self, now_s: float) -> None:
        """Read the new events and the hosts' reports, and pass them on."""
        lighthouse = (
            self._lighthouse_process.listens_at
            if self._lighthouse_process
            else self._run.fault_tolerance.lighthouse
        )
        updates = self._fleet.poll(now_s, lighthouse, self._state.policy.is_calm(), self._incarnations.runs)
        for event in updates.events:
            self._take_event(event, now_s)
        for host, report in updates.incarnations:
            if not self._state.workers.update(report, now_s):
                self._incarnations.update(host, report)
        if self._end is not None:  # The policy gets no event after its last decision.
            return
        for change in self._job_end.poll(self._incarnations.current):
            self._decide(change, now_s)
        self._hosts.take(updates, now_s)

    def _watch_groups(self, now_s: float) -> None:
        """Tell the policy of silent hosts, exits and hangs, and the user of what the run is waiting for."""
        self._hosts.watch_silent(self._job_end.may_hold_output, now_s)
        self._exits.poll(now_s)
        self._watch_hangs(now_s)
        for text in (
            self._start_watch.waiting(self._state.policy.awaited_hosts, now_s),
            self._start_watch.warning(now_s),
            self._job_end.notice(now_s),
        ):
            if text:
                self._observer.say(text)

    def _watch_hangs(self, now_s: float) -> None:
        for hung in self._watchdog.poll(now_s):
            self._stacks.before_kill([hung.replica_id], f"{hung.replica_id} is killed", now_s)
            self._decide(hung, now_s)

    def _on_standstill(self, warning: str, groups: list[str], reason: str, now_s: float) -> None:
        self._observer.say(f"WARNING: {warning}")
        self._stacks.before_kill(groups, reason, now_s)

    def _tick_parts(self, now_s: float) -> None:
        """Give the remaining parts their turn."""
        self._state.workers.tick(now_s)
        self._faults.tick(now_s)
        self._hosts.checks.tick(now_s)
        self._stacks.tick(now_s)
        self._sweeper.tick(now_s)
        if self._alerts is not None:
            self._alerts.tick(now_s)
        self._take_orders(now_s)
        self._scaler.watch_slow(now_s)
        self._hosts.provision(now_s)
        if self._updater is not None:
            self._updater.tick(now_s)
        if self._recorder is not None:
            self._recorder.tick()
        if self._notice is not None:
            self._notice.tick()

    def _take_orders(self, now_s: float) -> None:
        """Pass on the operators' orders that the Lighthouse has for the launcher."""
        for order in self._reporter.take_orders():
            if order.drain:
                in_sync = order.drain not in self._history.progress.out_of_sync
                self._decide(DrainWanted(order.id, order.drain, in_sync), now_s)
            elif order.stacks:
                self._stacks.request(order.id, now_s)
            else:
                self._scaler.scale(order.id, order.replicas, now_s)

    def _log_ended_groups(self) -> None:
        """Log which groups are not started again, so that no barrier waits for a first group that cannot come (rule E4)."""
        policy = self._state.policy
        if not policy.is_ending and policy.ended_groups != self._ended_groups:
            self._ended_groups = policy.ended_groups
            self._log.emit("groups_ended", groups=self._ended_groups)

    def _save(self) -> None:
        """Save the decisions for the next launcher, except a stop by signal: the scheduler may only be moving this one."""
        if self._run.launch.cluster.adopt and not (self._state.is_saved or self._signals.first):
            self._state.is_saved = True
            self._handover.save(self._state.save())

    def _watch_lighthouse(self, now_s: float) -> None:
        """Restart the run's own Lighthouse if it has died, and kill it if it is frozen."""
        if self._lighthouse_process is None:
            for event in self._probe.take_failed_tests():  # The log of a separate Lighthouse is out of reach.
                self._log.emit("suspect", **event.fields)
            return
        if (status := self._lighthouse_process.poll(now_s)) is not None:
            cause = self._lighthouse_process.trouble
            self._log.emit(
                "exit",
                replica_id="lighthouse",
                status=max(status, 0),
                signal=signal_name(status),
                last_line=cause if status > 0 else "",
            )
            self._observer.say(
                f"The Lighthouse died and is being restarted; training continues without it. The cause: {cause}"
            )
        elif self._probe.is_frozen:
            self._observer.say(
                f"The Lighthouse has not answered for {self._probe.patience_s:g} s, and is killed."
            )
            self._lighthouse_process.signal(signal.SIGKILL)
        else:
            return
        self._probe.excused_until_s = now_s + deadlines.LISTEN_S

    def _watch_standstill(self, now_s: float) -> None:
        """Have the run save and end with status 75, if it lacks its Lighthouse or its storage, and no restart helps."""
        reason = self._reason_without_lighthouse(now_s) or self._job_end.reason_without_storage(
            self._state.policy.least_groups
        )
        policy = self._state.policy
        if not reason or policy.is_ending or self._history.gave_up:
            return
        if not any(group.incarnation.finishing for group in policy.groups.values()):
            self._log.emit("gave_up", reason=reason)
            self._poll(now_s)  # This stops the run, before an exit is taken for a failure to retry.

    def _reason_without_lighthouse(self, now_s: float) -> str:
        """See ``OutageWatch``. A separate Lighthouse that has never answered may be yet to start."""
        trouble = self._lighthouse_process.trouble if self._lighthouse_process else ""
        if not trouble and self._probe.has_answered and self._probe.is_unanswered:
            trouble = f"it does not answer at {self._lighthouse_address()}"
        return self._outage.reason_to_end(trouble, self._history.record.step, now_s)

    # --- the policy's decisions -----------------------------------------------------------------------------

    def _decide(self, event: PolicyEvent | None, now_s: float) -> None:
        """Pass an event to the policy, or a clock tick if ``event`` is None, and apply the effects."""
        now_ms = int(1000 * now_s)
        policy = self._state.policy
        # A tick or a further step of a group that trains is too frequent to write launcher.json for.
        is_routine = event is None or (
            isinstance(event, Progressed) and policy.groups[event.replica_id].trains
        )
        policy.needed_groups = self._history.needed_groups
        effects = policy.tick(now_ms) if event is None else policy.handle(event, now_ms)
        if effects or not is_routine:
            self._state.is_saved = False
        for effect in effects:
            self._carry_out(effect, event, now_s)

    def _carry_out(self, effect: PolicyEffect, cause: PolicyEvent | None, now_s: float) -> None:
        """Apply one effect that the policy has returned for the event ``cause``."""
        incarnations = self._incarnations
        match effect:
            case Start(replica_id, hosts):
                incarnations.start(replica_id, hosts, self._state.policy.groups[replica_id].fault_step)
            case StartStandby(replica_id, hosts):
                incarnations.start_standby(replica_id, hosts)
            case Promote(replica_id):
                incarnations.promote(replica_id)
            case ReplaceRank(replica_id, rank):
                incarnations.replace_rank(replica_id, rank)
            case KillStandby(replica_id):
                incarnations.kill_standby(replica_id)
            case Terminate(replica_id):
                if isinstance(cause, Retire):
                    self._log.emit("retired", replica_id=replica_id)
                incarnations.terminate(replica_id)
            case Kill(replica_id):
                incarnations.signal(incarnations.current[replica_id], "SIGKILL")
            case BlockHosts(replica_id):
                self._hosts.watch.block(incarnations.current[replica_id], now_s)
            case StartSuccessor(replica_id, hosts):
                incarnations.start_successor(replica_id, hosts)
            case PromoteSuccessor(replica_id):
                incarnations.promote_successor(replica_id)
            case KillSuccessor(replica_id):
                incarnations.kill_successor(replica_id)
            case GiveOrder(order, replica_id):
                self._reporter.give(order, replica_id)
            case Forget(replica_id):
                incarnations.forget(replica_id)
            case Recheck(host):
                self._hosts.checks.begin(host, now_s)
            case ReplaceHost(host, reason):
                self._hosts.replace(host, reason)
            case Say(text):
                self._observer.say(text)
            case Emit("killing", fields):
                target = incarnations.current[fields["replica_id"]]
                target.failed = True  # This event names the cause, so the exits that follow do not.
                self._log.emit("killing", **fields, incarnation=target.id)
            case Emit(kind, fields):
                self._log.emit(kind, **fields)
                if kind == "moved":
                    self._fleet.replace(fields["left"])
            case End():
                self._end = effect

    def _choose_version(self, replica_id: str, overlaps: bool) -> tuple[int, bool]:
        """Return a new incarnation's version, and whether it is a canary. Without ``launch.copy_code``, all have version 0."""
        return self._updater.choose_version(replica_id, overlaps) if self._updater else (0, False)

    def _report_update(self, text: str, **fields: object) -> None:
        self._log.emit("update", **fields, text=text)
        self._observer.say(text)

    # --- events from the logs -------------------------------------------------------------------------------

    def _take_event(self, event: Event, now_s: float) -> None:
        """Pass an event from any log to the parts that follow the logs, and act on it."""
        progress = self._history.progress
        replica = progress.replicas.get(event.replica_id)
        incarnation = self._incarnations.current.get(event.replica_id)
        # Read before the event is added, to see whether the event advances it.
        furthest_step = 0 if replica is None else replica.furthest_step
        self._feed_parts(event, now_s)
        if incarnation and event.kind in ("fatal", "crashed"):
            incarnation.errors.append(event)
        elif incarnation and event.kind in ("quorum", "commit"):  # Those were a predecessor's last ranks.
            incarnation.errors.clear()
        # Agents and the launcher log preemption notices. Neither is a replica.
        if event.kind == "notice" and replica is None and self._end is None:
            self._decide(Notice(event.text("host"), round(1000 * event.number("seconds"))), now_s)
        if event.kind == "gave_up" and self._end is None:
            self._end_without_quorum(now_s)
        if event.kind in LINK_TESTS:
            self._take_link_test(event, now_s)
        elif event.replica_id == "launcher":
            self._reporter.forward(event)
        elif event.replica_id == "lighthouse" and self._lighthouse_process is not None:
            self._lighthouse_process.feed(event)
            if event.kind == "listening":
                self._probe.excused_until_s = now_s
                if not self._lighthouse_process.has_store:
                    self._reporter.repeat_exits()
        elif replica and incarnation and replica.logged_incarnation == incarnation.id and self._end is None:
            # The event is from the current incarnation. The policy has finished with the earlier ones.
            self._take_group_event(incarnation, event, replica.furthest_step > furthest_step, now_s)

    def _feed_parts(self, event: Event, now_s: float) -> None:
        self._history.add(event)
        self._backlog.add(event)
        self._faults.schedule.feed(event, now_s)
        self._start_watch.feed(event, now_s)
        self._scaler.slow_watch.feed(event)
        self._stacks.feed(event, now_s)
        self._observer.show_event(event)
        if self._alerts is not None:
            self._alerts.feed(event)
        if self._updater is not None:
            self._updater.feed(event)
        if self._recorder is not None:
            self._recorder.feed(event)

    def _take_group_event(
        self, incarnation: Incarnation, event: Event, is_new_step: bool, now_s: float
    ) -> None:
        """Tell the policy what an event of a group's current incarnation means, if anything."""
        if is_new_step:
            self._decide(Progressed(event.replica_id), now_s)
        elif event.kind == "ordered":
            self._handle_order(incarnation, event.text("order"), now_s)
        elif event.kind == "last_holder":
            self._decide(LastHolder(event.replica_id), now_s)
        elif event.kind == "busy":
            self._decide(Busy(event.replica_id, begins=bool(event.text("activity"))), now_s)

    def _handle_order(self, incarnation: Incarnation, order: str, now_s: float) -> None:
        """Handle an operator's order. Every group logs a stop, so request it only once: a second request would kill them."""
        incarnation.made_to_leave = True
        if order == "drain":
            self._decide(Drained(incarnation.replica_id), now_s)
        elif not self._state.policy.groups[incarnation.replica_id].incarnation.departs(Departure.SAVES):
            self._stop_once("An operator has stopped the run.", now_s, is_requested=True)

    def _take_link_test(self, event: Event, now_s: float) -> None:
        """Pass on the result of a link test, if it concerns a group's current incarnation."""
        incarnation = self._incarnations.current.get(event.subject)
        if incarnation is None or incarnation.id != event.text("incarnation") or self._end is not None:
            return
        if event.kind == "cleared":
            self._decide(Cleared(event.subject), now_s)
            return
        suspected = Suspected(
            event.subject,
            ranks=failing_ranks(event),
            failures=event.integer("failures"),
            proven=bool(event.fields.get("proven")),
            alone=bool(event.fields.get("alone")),
            others_hold_state=bool(event.fields.get("others_hold_state")),
            broken_quorums=event.integer("broken_quorums"),
        )
        self._decide(suspected, now_s)

    # --- reasons to stop ------------------------------------------------------------------------------------

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self._signals.add(number, time.monotonic())

    def _stop_by_signal(self, now_s: float) -> None:
        """Stop the run, or leave it to the next launcher if the scheduler only moves this one."""
        name = signal.Signals(self._signals.first).name
        if name == "SIGTERM" and self._run.launch.cluster.traits.moves_launcher:
            self._end = End(
                False,
                "SIGTERM: the groups keep training until the next launcher adopts them."
                " If their pods are deleted too, they leave and save by themselves.",
            )
            self._leaves_ranks = True
        else:
            if not self._state.policy.is_stopping:  # A second request would kill the groups.
                self._is_stop_requested = True
                self._decide(StopRequested(f"{name}: stopping the run."), now_s)
            # Another signal may come from a scheduler, where nobody has a keyboard.
            advice = " Press Ctrl-C again to kill them." if name == "SIGINT" else ""
            self._observer.say(f"The groups finish their step and save.{advice}")

    def _watch_deadline(self, now_s: float) -> None:
        """Stop the run at its deadline, and kill the groups after the grace period, even if they are busy."""
        deadline_s = self._run.launch.deadline_s
        reason = f"The run did not end within launch.deadline_s = {deadline_s:g}."
        awaits_deadline = self._kill_at_s is None and bool(deadline_s)
        if awaits_deadline and time.monotonic() >= self._state.began_s + deadline_s:
            table = self._run.fault_tolerance
            saving_s = table.busy_timeout_ms / 1000 if table.checkpoint_on_sigterm else 0.0
            self._kill_at_s = now_s + self._run.launch.stop_grace_s + saving_s
            self._stop_once(reason, now_s, is_requested=True)
        elif self._kill_at_s is not None and now_s >= self._kill_at_s:
            self._kill_at_s = math.inf
            self._decide(StopRequested(f"{reason} The groups that are left are killed."), now_s)

    def _end_without_quorum(self, now_s: float) -> None:
        """Stop the run, because all groups must save and leave, as by rule L18."""
        if self._state.policy.is_ending:
            return  # A script that is writing the output must keep its time.
        for incarnation in self._incarnations.current.values():
            incarnation.made_to_leave = True
        self._stop_once(self._job_end.reason_without_quorum, now_s)

    def _stop_once(self, reason: str, now_s: float, is_requested: bool = False) -> None:
        if not (self._state.policy.is_stopping or self._signals.first):
            self._is_stop_requested = is_requested
            self._decide(StopRequested(reason), now_s)

    # --- the verdict, and shutdown --------------------------------------------------------------------------

    def _end_workers(self, stopped_by: int) -> None:
        """Give the workers the grace period to exit, unless a signal kills, or the first one arrives only now."""
        if self._leaves_ranks:
            return
        self._state.workers.terminate()
        deadline_s = self._clock.now_s() + self._run.launch.stop_grace_s
        while (now_s := self._clock.now_s()) < deadline_s and not self._signals.kills:
            if self._signals.first != stopped_by or self._state.workers.are_gone(now_s):
                break
            self._wait()
            self._poll(self._clock.now_s())
        self._state.workers.conclude()

    def _judge(self, stopped_by: int) -> Summary:
        """Log the end of the run and return its summary. ``stopped_by`` is the signal that ended it, or 0."""
        assert self._end is not None
        end = self._job_end.judge(self._end)
        if self._leaves_ranks:  # The groups keep their state, so it does not matter what is on disk.
            summary = self._history.summary(end, stopped_by, ended_at=time.time())
            return replace(summary, saved_step=None, stock_comparison=None)
        end = replace(end, requested=self._is_stop_requested)
        self._backlog.work(math.inf)
        self._poll(self._clock.now_s())
        if not end.finished:
            self._report_gone_checkpoints()
        self._faults.excuse_past_faults()
        summary = self._history.summary(end, stopped_by, ended_at=time.time())
        if self._notice is not None:
            summary.stock_comparison = self._notice.update()
        if self._recorder is not None:
            self._recorder.close(summary.finished)
        launch = self._run.launch
        if launch.cluster.traits.keeps_hosts_to_try_again and not launch.rehearse:
            self._is_tried_again = summary.exit_code == ExitCode.TRY_AGAIN
        unfired = list(self._history.record.unfired_chaos)
        self._log.emit(
            "over",
            **asdict(end),
            signal=stopped_by,
            exit_code=summary.exit_code,
            stopped=summary.stopped,
            unfired=unfired,
            reservations=summary.reservations,
            reservation_codes=[one.code.value for one in summary.coded_reservations],
            guesses=[place for place, one in enumerate(summary.coded_reservations) if one.is_guess],
            known=[place for place, one in enumerate(summary.coded_reservations) if one.is_known],
        )
        self._poll(self._clock.now_s())  # This passes the event on to the display and the Lighthouse.
        return summary

    def _report_gone_checkpoints(self) -> None:
        """Keep the verdict from naming a checkpoint that no longer exists. The event tells ``report`` too."""
        written = self._history.record.saves.resumable.checkpoints
        if gone := gone_checkpoints(written, self._run.launch.is_local, self._run.launch.env):
            self._log.emit("warning", text=f"the checkpoint {gone[0]} is gone", gone=gone)
            self._poll(self._clock.now_s())

    @property
    def _keeps_ranks(self) -> bool:
        """Whether the groups are left to the next launcher. One that fails leaves them too, if they can be adopted."""
        return (
            self._leaves_ranks
            or (self._end is None and self._run.launch.cluster.adopt)
            or self._is_tried_again
        )

    def _end_all(self) -> None:
        """Stop every process that was started. The groups have already exited, unless the supervisor raised an exception."""
        is_closed = False
        for name, seconds in (
            ("SIGTERM", self._run.launch.stop_grace_s),
            ("SIGKILL", 2 * deadlines.CLEAN_UP_S),
        ):
            if self._lighthouse_process is not None:
                self._lighthouse_process.signal(signal.Signals[name])
                self._lighthouse_process.signal(signal.SIGCONT)
            deadline = self._clock.now_s() + seconds
            while self._clock.now_s() < deadline:
                is_closed = is_closed or self._fleet.close(self._clock.now_s(), self._keeps_ranks)
                is_lighthouse_gone = self._lighthouse_process is None or self._lighthouse_process.reap()
                if is_lighthouse_gone and is_closed:
                    return
                self._wait()

    def _withdraw_address(self) -> None:
        with contextlib.suppress(OSError):
            for file in (self._address_file, self._address_file.with_name(JOB_FILE)):
                ownership.remove_own(file, within=file.parent)
