"""The supervisor, which applies the restart policy and injects faults on the hosts of a run.

It is a single-threaded loop: collect updates from all hosts, consult the policy, and send orders. Reports to the
Lighthouse and all file accesses go through other threads, so the loop waits for neither the network nor storage.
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
from lighthouse.common.deadlines import launcher as deadlines
from lighthouse.common.queued_logging import vital_thread
from lighthouse.common.security import Security
from lighthouse.history.event import Event
from lighthouse.history.faults import is_crash_while_leaving
from lighthouse.history.pulse import Pulse
from lighthouse.history.run import RunHistory
from lighthouse.history.shares import OwnShares
from lighthouse.history.summary import Summary
from lighthouse.tools import ADDRESS_FILE
from torchft_plus.core.config import RunFile
from torchft_plus.core.config.chaos import SIGNALS
from torchft_plus.core.launch.backends.choice import make_fleet
from torchft_plus.core.launch.clock import LoopClock
from torchft_plus.core.launch.cluster.exit_cause import cause_of, is_own_error
from torchft_plus.core.launch.cluster.fleet import Arrival
from torchft_plus.core.launch.cluster.host_checks import HostChecks
from torchft_plus.core.launch.cluster.host_watch import HostWatch
from torchft_plus.core.launch.cluster.incarnations import Incarnation, Incarnations, signal_name
from torchft_plus.core.launch.cluster.remote_fleet import Superseded
from torchft_plus.core.launch.cluster.shelter_sweeper import ShelterSweeper
from torchft_plus.core.launch.cluster.successors import SuccessorWatch
from torchft_plus.core.launch.compared.notice import ComparisonNotice
from torchft_plus.core.launch.display.start_watch import StartWatch
from torchft_plus.core.launch.events.backlog import Backlog
from torchft_plus.core.launch.events.event_follower import EventFollower
from torchft_plus.core.launch.faults.chaos import ChaosSchedule, Injection, Schedule, describe, is_past
from torchft_plus.core.launch.handover import HandoverWriter, read_handover
from torchft_plus.core.launch.job_end import JobEnd
from torchft_plus.core.launch.own_lighthouse.lighthouse_keeper import LighthouseKeeper
from torchft_plus.core.launch.own_lighthouse.lighthouse_probe import LighthouseProbe
from torchft_plus.core.launch.own_lighthouse.lighthouse_reporter import LighthouseReporter
from torchft_plus.core.launch.policy.core import RestartPolicy
from torchft_plus.core.launch.policy.faults import Fault, StartFault, fault_of_exit
from torchft_plus.core.launch.policy.incarnation import Departure
from torchft_plus.core.launch.policy.interface import (
    BlockHosts,
    Busy,
    Drained,
    DrainWanted,
    Emit,
    End,
    Forget,
    GiveOrder,
    GroupGone,
    HostAdded,
    HostLost,
    HostReleased,
    HostUp,
    Kill,
    KillStandby,
    KillSuccessor,
    LastHolder,
    Limits,
    Notice,
    PolicyEvent,
    Progressed,
    Promote,
    PromoteSuccessor,
    RankExited,
    Recheck,
    ReplaceRank,
    Retire,
    Say,
    Scale,
    StandbyExited,
    Start,
    StartStandby,
    StartSuccessor,
    StopRequested,
    SuccessorExited,
    Terminate,
    Unwound,
)
from torchft_plus.core.launch.stop_signals import StopSignals
from torchft_plus.core.launch.updates import versions
from torchft_plus.core.launch.updates.updater import Updater
from torchft_plus.core.launch.watch.slow_watch import SlowWatch
from torchft_plus.core.launch.watch.stack_collector import StackCollector
from torchft_plus.core.launch.watch.watchdog import Watchdog
from torchft_plus.core.launch.workers import Workers
from torchft_plus.core.pb import host_pb2 as pb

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
    ) -> None:
        history = self._history = backlog.history
        self._run, self._observer, self._backlog = run, observer, backlog
        self._follower = EventFollower(folder / "events", environment, has_ranks=run.launch.is_local)
        self._log = self._follower.open_log("launcher", "launcher")
        self._address_file = folder / ADDRESS_FILE
        self._handover = HandoverWriter(folder, self._follower.after_writes)
        saved = read_handover(folder, history)
        if run.launch.copy_code and not history.spawns:
            # An earlier launcher of this run may have died while it copied.
            ownership.remove_own(folder / versions.FOLDER / "1", within=folder)
            versions.create(folder / versions.FOLDER, 1, run)
        self._fleet = make_fleet(run, folder, environment, security, self._log, self._follower, history.hosts)
        external = run.fault_tolerance.lighthouse
        self._keeper = None if external else LighthouseKeeper(run, folder, self._follower.environment)
        job_id = run.fault_tolerance.job_id
        self._reporter = LighthouseReporter(self._lighthouse_address, job_id, security)
        self._clock = LoopClock()
        self._probe = LighthouseProbe(
            self._lighthouse_address, job_id, security, run.fault_tolerance.timeouts, self._clock.now_s
        )
        self._incarnations = Incarnations(
            run.all_replica_ids, self._fleet, self._log, self._reporter.report, self._choose_version
        )
        wanted = history.scale.texts("groups") if history.scale else run.replica_ids
        if saved:
            self._incarnations.restore(saved["incarnations"])
        else:
            for spawn in history.spawns.values():
                if spawn.subject in wanted:
                    self._incarnations.adopt(spawn)
        running = {name: incarnation.hosts for name, incarnation in self._incarnations.current.items()}
        self._workers = Workers(run, self._fleet, self._log, history, lambda: self._policy.is_stopping)
        self._policy = RestartPolicy(
            run.all_replica_ids,
            run.launch.ranks_per_replica,
            self._workers.group_hosts,
            _limits(run, self._fleet.can_grow),
            None if saved else running,
            set(run.all_replica_ids).difference(wanted),
        )
        self._policy.is_scaled = history.scale is not None
        self._offset_ms = round(1000 * (time.time() - time.monotonic()))
        self._began_s: float = saved.get("began", time.time()) - self._offset_ms / 1000
        """In monotonic time, because ``launch.deadline_s`` includes the launcher's pauses."""
        self._reconnected_s = 0.0
        """When the agents that disconnected during a pause of the launcher have had time to return."""
        self._is_saved = False
        """Whether ``launcher.json`` is up to date."""
        if saved:
            self._policy.restore(saved["policy"], self._offset_ms, int(1000 * self._clock.now_s()))
        self._chaos_entries = run.chaos if chaos is None else ()
        self._chaos = chaos or ChaosSchedule(
            run.chaos,
            self._clock.now_s(),
            run.fault_tolerance.steps_per_commit,
            adopted=bool(running),
            fired=history.record.fired_chaos,
            workers=self._workers.names,
            running_workers=self._workers.running,
        )
        self._start_watch = StartWatch(run.launch.patch_trainers)
        self._stacks = StackCollector(self._fleet, self._incarnations, history.progress, self._log, run)
        self._job_end = JobEnd(
            history,
            self._policy.groups,
            run.commits,
            run.launch.restarts.finish_timeout_s,
            run.launch.patch_trainers,
        )
        self._watchdog = Watchdog(
            run,
            history,
            self._policy,
            self._incarnations,
            self._fleet,
            self._probe,
            self._job_end,
            self._on_standstill,
        )
        self._kill_at_s: float | None = None
        """Once ``launch.deadline_s`` has passed: when the groups that are left are killed."""
        self._slow_watch = SlowWatch(run.launch.restarts.slow_after_s)
        self._checks = HostChecks(
            run.launch.restarts, self._fleet, self._incarnations, self._log, self._decide
        )
        self._hosts = HostWatch(run, self._fleet, self._incarnations, self._log, self._on_host)
        self._successors = SuccessorWatch(
            self._incarnations, history.progress, run.fault_tolerance.busy_timeout_ms / 1000
        )
        self._sweeper = ShelterSweeper(folder, self._incarnations.may_run, self._log)
        self._follows_plan = chaos is not None
        history.needed_groups = max(history.needed_groups, saved.get("needed_groups", 0))
        history.fixed_split = history.fixed_split or saved.get("fixed_split", "")
        history.record.shares.merge(OwnShares(**saved.get("shares", {})))
        history.min_replica_size = max(history.min_replica_size, saved.get("min_replica_size", 0))
        self._updater: Updater | None = None
        if run.launch.copy_code:
            self._updater = Updater(
                folder / versions.FOLDER,
                _limits(run, False).min_replicas,
                run.launch.restarts.failure_window_s,
                history,
                self._policy,
                self._incarnations,
                lambda event: self._decide(event, self._clock.now_s()),
                self._report_update,
                self._follower.after_writes,
            )
        self._notice: ComparisonNotice | None = None
        if not (self._follows_plan or run.launch.runs_titan):
            self._notice = ComparisonNotice(run, history, self._log.emit, observer.say)
        self._signals = StopSignals()
        self._last_lines: dict[str, list[str]] = {}
        self._end: End | None = None
        self._leaves_ranks = False
        """Whether the ranks keep running after this launcher exits, for another launcher to adopt."""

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
            if self._notice is not None:
                self._notice.tick()
            self._fleet.open(self._clock.now_s())
            self._start_lighthouse()
            self._follower.after_writes(self._publish_address)
            with vital_thread():
                self._loop()
            self._stacks.finish()
            number = self._signals.first  # A later signal only hurries the workers.
            self._end_workers(number)
            return RunResult(
                self._judge(number), self._last_lines | self._workers.last_lines, self._leaves_ranks
            )
        finally:
            self._probe.close()
            self._reporter.close()
            self._end_all()
            if not self._keeps_ranks:
                self._sweeper.finish()
            if not self._leaves_ranks:
                self._follower.after_writes(self._withdraw_address)
            self._log.close()
            for number, handler in previous.items():
                signal.signal(number, handler)
            self._follower.close()

    def _log_run(self) -> None:
        run = self._run
        self._log.emit(
            "run",
            groups=list(run.replica_ids),
            max_replicas=run.launch.most_replicas,
            ranks_per_replica=run.launch.ranks_per_replica,
            hosts=list(self._fleet.hosts),
            backend=run.launch.cluster.backend,
            steps_wanted=run.commits,
            steps_per_commit=run.fault_tolerance.steps_per_commit,
            digests_expected=bool(run.fault_tolerance.digest_every) and run.launch.replicas > 1,
            adopted=bool(self._history.hosts),
            placed={name: list(group.hosts) for name, group in self._incarnations.current.items()},
            chaos=[describe(entry) for entry in self._chaos_entries],
            **self._workers.description(),
        )
        if self._policy.is_scaled:
            self._log.emit("scale", groups=self._policy.wanted, reason="by an earlier launcher")

    def _judge(self, number: int) -> Summary:
        """Log the end of the run and return its summary. ``number`` is the signal that ended it, or 0."""
        assert self._end is not None
        end = self._job_end.judge(self._end)
        if self._leaves_ranks:  # The groups keep their state, so it does not matter what is on disk.
            return replace(self._history.summary(end, number), saved_step=None, stock_comparison=None)
        self._backlog.work(math.inf)
        self._poll(self._clock.now_s())
        self._excuse_past_faults()
        summary = self._history.summary(end, number)
        if self._notice is not None:
            summary.stock_comparison = self._notice.update()
        unfired = list(self._history.record.unfired_chaos)
        self._log.emit(
            "over",
            **asdict(end),
            signal=number,
            exit_code=summary.exit_code,
            unfired=unfired,
            reservations=summary.reservations,
            reservation_codes=[one.code.value for one in summary.coded_reservations],
            guesses=[place for place, one in enumerate(summary.coded_reservations) if one.is_guess],
        )
        self._poll(self._clock.now_s())
        return summary

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self._signals.add(number, time.monotonic())

    # --- the loop -------------------------------------------------------------------------------------------

    def _loop(self) -> None:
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
            if self._chaos.finished:
                self._stop_once(self._chaos.finished, now_s)
            try:
                self._poll(now_s)
            except Superseded as error:
                self._end, self._leaves_ranks = End(False, str(error)), True
                self._handover.cancel()
                return
            self._watch_hosts(now_s)
            self._watch_incarnations(now_s)
            self._watch_hangs(now_s)
            for text in (
                self._start_watch.waiting(self._policy.awaited_hosts, now_s),
                self._start_watch.warning(now_s),
                self._job_end.notice(now_s),
            ):
                if text:
                    self._observer.say(text)
            self._workers.tick(now_s)
            self._inject(now_s)
            self._checks.tick(now_s)
            self._stacks.tick(now_s)
            self._sweeper.tick(now_s)
            self._scale(now_s)
            if self._updater is not None:
                self._updater.tick(now_s)
            if self._notice is not None:
                self._notice.tick()
            self._decide(None, now_s)
            self._save()
            self._watch_lighthouse(now_s)
            self._backlog.work()
            self._observer.refresh(self._history)

    def _save(self) -> None:
        """Save the decisions for a successor. A stop by signal is not among them: the scheduler may only be moving us."""
        if self._is_saved or self._signals.first or not self._run.launch.cluster.adopt:
            return
        self._is_saved = True
        state = {
            "began": self._began_s + self._offset_ms / 1000,
            "policy": self._policy.save(self._offset_ms + round(1000 * self._clock.paused_s)),
            "incarnations": self._incarnations.save(),
            "needed_groups": self._history.needed_groups,
            "fixed_split": self._history.fixed_split,
            "shares": asdict(self._history.record.shares),
            "min_replica_size": self._history.min_replica_size,
        }
        self._handover.save(state)

    def _watch_deadline(self, now_s: float) -> None:
        """Stop the run at its deadline, and kill the groups after the grace period, even if they are busy."""
        deadline_s = self._run.launch.deadline_s
        reason = f"The run did not end within launch.deadline_s = {deadline_s:g}."
        if self._kill_at_s is None and deadline_s and time.monotonic() >= self._began_s + deadline_s:
            table = self._run.fault_tolerance
            saving_s = table.busy_timeout_ms / 1000 if table.checkpoint_on_sigterm else 0.0
            self._kill_at_s = now_s + self._run.launch.stop_grace_s + saving_s
            self._stop_once(reason, now_s)
        elif self._kill_at_s is not None and now_s >= self._kill_at_s:
            self._kill_at_s = math.inf
            self._decide(StopRequested(f"{reason} The groups that are left are killed."), now_s)

    def _stop_by_signal(self, now_s: float) -> None:
        name = signal.Signals(self._signals.first).name
        # The launcher's pod is being moved.
        if name == "SIGTERM" and self._run.launch.cluster.backend == "kubernetes":
            self._end = End(
                False,
                "SIGTERM: the groups keep training until the next launcher adopts them."
                " If their pods are deleted too, they leave and save by themselves.",
            )
            self._leaves_ranks = True
        else:
            if not self._policy.is_stopping:  # A second request would kill the groups.
                self._decide(StopRequested(f"{name}: stopping the run."), now_s)
            how = "again" if name == "SIGINT" else "twice"
            self._observer.say(f"The groups finish their step and save. Press Ctrl-C {how} to kill them.")

    def _wait(self) -> None:
        """Block until a host or the Lighthouse has input, or the next poll of /proc and the logs is due."""
        poller = select.poll()
        for descriptor in self._fleet.descriptors + (self._keeper.descriptors if self._keeper else []):
            poller.register(descriptor, select.POLLIN)
        poller.poll(POLL_MS)
        paused_s, now_s = self._clock.paused_s, self._clock.tick()
        self._excuse_agents(self._clock.paused_s - paused_s, now_s)

    def _excuse_agents(self, unanswered_s: float, now_s: float) -> None:
        """Give the agents time to return, if the launcher has been silent for so long that they may have disconnected."""
        if unanswered_s > deadlines.SILENT_LAUNCHER.s / 2:
            self._reconnected_s = now_s + 2 * deadlines.SILENT_LAUNCHER.s

    def _poll(self, now_s: float) -> None:
        lighthouse = self._keeper.listens_at if self._keeper else self._run.fault_tolerance.lighthouse
        updates = self._fleet.poll(now_s, lighthouse, self._policy.is_calm(), self._incarnations.runs)
        for event in updates.events:
            self._take_event(event, now_s)
        for host, state in updates.incarnations:
            if not self._workers.update(state, now_s):
                self._incarnations.update(host, state)
        if self._end is not None:
            return
        for change in self._job_end.poll(self._incarnations.current):
            self._decide(change, now_s)
        for host, state in updates.incarnations:
            self._hosts.update(host, state, now_s)
        for host in updates.added:
            self._log.emit("host", host=host, state="added")
            self._decide(HostAdded(host), now_s)
        for change in updates.hosts:
            if isinstance(change, Arrival):
                self._checks.repeat(change.host)
            self._hosts.take(change, now_s)
            if isinstance(change, Arrival):
                self._workers.arrived(change.host, change.incarnations)
        for host, result in updates.checks:
            self._checks.finish(host, result, now_s)

    def _watch_hosts(self, now_s: float) -> None:
        if now_s >= self._reconnected_s:
            self._hosts.watch_silent(self._history.progress, self._job_end.may_hold_output, now_s)

    def _on_host(self, change: HostUp | HostLost, now_s: float) -> None:
        if isinstance(change, HostLost) and not self._hosts.is_blocked(change.host):
            self._fleet.drop_if_silent(change.host, now_s)
            self._workers.lose(change.host)
        if change.host not in self._workers.own_hosts:
            self._checks.take(change, now_s)

    def _take_event(self, event: Event, now_s: float) -> None:
        progress = self._history.progress
        replica, incarnation = (
            progress.replicas.get(event.replica_id),
            self._incarnations.current.get(event.replica_id),
        )
        furthest_step = 0 if replica is None else replica.furthest_step
        self._history.add(event)
        self._backlog.add(event)
        self._chaos.feed(event, now_s)
        self._start_watch.feed(event, now_s)
        self._slow_watch.feed(event)
        self._stacks.feed(event, now_s)
        self._observer.show_event(event)
        if self._updater is not None:
            self._updater.feed(event)
        if incarnation and event.kind in ("fatal", "crashed"):
            incarnation.errors.append(event)
        elif incarnation and event.kind in ("quorum", "commit"):  # Those were a predecessor's last ranks.
            incarnation.errors.clear()
        if event.kind == "notice" and replica is None and self._end is None:
            self._decide(Notice(event.text("host"), round(1000 * event.number("seconds"))), now_s)
        if event.replica_id == "launcher":
            self._reporter.forward(event)
        elif event.replica_id == "lighthouse" and self._keeper is not None:
            self._keeper.feed(event)
            if event.kind == "listening":
                self._probe.excused_until_s = now_s
        elif replica and incarnation and replica.logged_incarnation == incarnation.id and self._end is None:
            if replica.furthest_step > furthest_step:
                self._decide(Progressed(event.replica_id), now_s)
            elif event.kind == "ordered":
                self._handle_order(incarnation, event.text("order"), now_s)
            elif event.kind == "last_holder":
                self._decide(LastHolder(event.replica_id), now_s)
            elif event.kind == "busy":
                self._decide(Busy(event.replica_id, begins=bool(event.text("activity"))), now_s)

    def _choose_version(self, replica_id: str, overlaps: bool) -> tuple[int, bool]:
        """Without ``launch.copy_code``, every incarnation has version 0."""
        return self._updater.choose_version(replica_id, overlaps) if self._updater else (0, False)

    def _report_update(self, text: str, **fields: object) -> None:
        self._log.emit("update", **fields, text=text)
        self._observer.say(text)

    def _handle_order(self, incarnation: Incarnation, order: str, now_s: float) -> None:
        """Handle an operator's order. Every group logs a stop, so request it only once: a second request would kill them."""
        incarnation.made_to_leave = True
        if order == "drain":
            self._decide(Drained(incarnation.replica_id), now_s)
        elif not self._policy.groups[incarnation.replica_id].incarnation.departs(Departure.SAVES):
            self._stop_once("An operator has stopped the run.", now_s)

    def _stop_once(self, reason: str, now_s: float) -> None:
        if not (self._policy.is_stopping or self._signals.first):
            self._decide(StopRequested(reason), now_s)

    def _decide(self, event: PolicyEvent | None, now_s: float) -> None:
        """Pass an event to the policy, or a clock tick if ``event`` is None, and apply the effects."""
        now_ms, incarnations = int(1000 * now_s), self._incarnations
        is_routine = event is None or (
            isinstance(event, Progressed) and self._policy.groups[event.replica_id].trains
        )
        self._policy.needed_groups = self._history.needed_groups
        effects = self._policy.tick(now_ms) if event is None else self._policy.handle(event, now_ms)
        self._is_saved &= is_routine and not effects
        for effect in effects:
            match effect:
                case Start(replica_id, hosts):
                    incarnations.start(replica_id, hosts, self._policy.groups[replica_id].fault_step)
                case StartStandby(replica_id, hosts):
                    incarnations.start_standby(replica_id, hosts)
                case Promote(replica_id):
                    incarnations.promote(replica_id)
                case ReplaceRank(replica_id, rank):
                    incarnations.replace_rank(replica_id, rank)
                case KillStandby(replica_id):
                    incarnations.kill_standby(replica_id)
                case Terminate(replica_id):
                    if isinstance(event, Retire):
                        self._log.emit("retired", replica_id=replica_id)
                    incarnations.current[replica_id].stop_requested = True
                    incarnations.signal(incarnations.current[replica_id], "SIGTERM")
                    incarnations.signal(
                        incarnations.current[replica_id], "SIGCONT"
                    )  # A stopped process cannot exit.
                case Kill(replica_id):
                    incarnations.signal(incarnations.current[replica_id], "SIGKILL")
                case BlockHosts(replica_id):
                    self._hosts.block(incarnations.current[replica_id], now_s)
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
                    self._checks.begin(host, now_s)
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

    # --- scaling --------------------------------------------------------------------------------------------

    def _scale(self, now_s: float) -> None:
        """Pass scale orders and slow groups to the policy, and its need for hosts to the backend."""
        least, progress = self._history.min_replica_size, self._history.progress
        for order in self._reporter.take_orders():
            if order.drain:
                self._decide(
                    DrainWanted(order.id, order.drain, order.drain not in progress.out_of_sync), now_s
                )
                continue
            if order.stacks:
                self._stacks.request(order.id, now_s)
                continue
            obstacle = self._obstacle_to_scaling()
            warning = self._history.record.shares.warning(order.replicas)
            self._decide(
                Scale(order.id, order.replicas, obstacle, least, progress.out_of_sync, warning), now_s
            )
        slow = self._slow_watch.poll(self._history, self._policy.is_calm(), now_s)
        if slow and slow.replica_id in self._policy.groups:  # A script may create Managers with other names.
            obstacle = self._obstacle_to_scaling()
            self._decide(
                replace(slow, obstacle=obstacle, least=least, out_of_sync=progress.out_of_sync), now_s
            )
        if not self._fleet.can_grow:
            return
        # Kubernetes recreates a lost pod by itself, but a SLURM job does not get a failed node back.
        demand = self._policy.host_demand(int(1000 * now_s), self._run.launch.cluster.backend == "slurm")
        self._fleet.acquire(demand.missing)
        for spares, most in demand.surplus:
            if released := self._fleet.release(self._workers.unused(spares), most):
                for host in released:
                    self._log.emit("host", host=host, state="released")
                    self._hosts.forget(host)
                    self._workers.lose(host)
                    self._checks.forget(host)
                    self._decide(HostReleased(host), now_s)
                break  # The demand has changed.

    def _obstacle_to_scaling(self) -> str:
        if self._follows_plan:
            return "torchft-plus chaos needs all of its groups"
        if not self._history.progress.step:  # By then each data loader has said whether it can follow.
            return "the run has not committed a step yet: try again when it has"
        return self._history.fixed_split

    # --- replica groups -------------------------------------------------------------------------------------

    def _watch_incarnations(self, now_s: float) -> None:
        for change in self._successors.poll(now_s):
            if isinstance(change, SuccessorExited):
                self._lose_successor(change, now_s)
            else:
                self._decide(change, now_s)
        # Check the standbys first, so that a dead one is not promoted.
        for standby in list(self._incarnations.standbys.values()):
            if standby is self._incarnations.standbys.get(standby.replica_id):  # A revert drops several.
                self._watch_standby(standby, now_s)
        for incarnation in self._incarnations.take_changed():
            if not incarnation.number:
                continue
            self._is_saved = False
            exits = incarnation.take_exits()
            for exit_ in exits:
                self._on_exit(incarnation, exit_, len(exits) == 1 and not incarnation.doomed, now_s)
            if incarnation is not self._incarnations.current[incarnation.replica_id]:
                continue
            if incarnation.origin == "rank" and incarnation.is_ready and incarnation.once("unwound"):
                self._decide(Unwound(incarnation.replica_id), now_s)
            if incarnation.is_gone and incarnation.once("gone"):
                self._decide(GroupGone(incarnation.replica_id, incarnation.injected), now_s)

    def _watch_hangs(self, now_s: float) -> None:
        for hung in self._watchdog.poll(now_s):
            self._stacks.before_kill([hung.replica_id], f"{hung.replica_id} is killed", now_s)
            self._decide(hung, now_s)

    def _on_standstill(self, warning: str, groups: list[str], reason: str, now_s: float) -> None:
        self._observer.say(f"WARNING: {warning}")
        self._stacks.before_kill(groups, reason, now_s)

    def _on_exit(self, incarnation: Incarnation, exit_: pb.RankExit, alone: bool, now_s: float) -> None:
        status, host = exit_.status, incarnation.hosts[exit_.rank // self._run.launch.ranks_per_host]
        is_failure = (
            is_crash_while_leaving(max(status, 0), signal_name(status))
            if incarnation.stop_requested
            else status != 0
        )
        is_cause = is_failure and not incarnation.failed
        incarnation.failed |= is_failure
        self._log.emit(
            "exit",
            replica_id=incarnation.replica_id,
            rank=exit_.rank,
            incarnation=incarnation.id,
            host=host,
            status=max(status, 0),
            signal=signal_name(status),
            injected=incarnation.injected,
            first=is_cause,
            last_line=cause_of(exit_.rank, status, incarnation.errors, exit_.last_lines),
        )
        # The rank with the traceback may exit after those that have lost it.
        crashed = next((error.group_rank for error in incarnation.errors if is_own_error(error)), None)
        if (is_cause or (is_failure and exit_.rank == crashed)) and not incarnation.injected:
            place = "" if self._run.launch.is_local else f"hosts/{host}/"
            self._last_lines[f"{place}logs/{incarnation.replica_id}.{exit_.rank}"] = list(exit_.last_lines)
        # If this incarnation is no longer current, another rank's exit has already promoted the standby.
        if self._incarnations.current[incarnation.replica_id] is incarnation:
            announced = self._history.progress.replicas[incarnation.replica_id].status
            if status > 0 and self._run.launch.patch_trainers:  # A wrapper replaces its child's status.
                told = (
                    error.integer("status") for error in incarnation.errors if error.group_rank == exit_.rank
                )
                announced = announced or next(told, 0)
            fault = self._fault_of(incarnation, exit_)
            is_done = self._job_end.is_done(incarnation) and fault is None
            is_behind = (
                self._history.progress.replicas[incarnation.replica_id].step < self._history.record.step
            )
            exited = RankExited(
                incarnation.replica_id,
                exit_.rank,
                announced or status,
                is_done,
                incarnation.injected,
                alone,
                is_behind,
                fault,
            )
            if self._updater is not None:
                cause = cause_of(exit_.rank, status, incarnation.errors, exit_.last_lines)
                exited = self._updater.judge_exit(
                    incarnation, exited, signal_name(status) or cause or f"exit status {status}"
                )
            self._decide(exited, now_s)

    def _fault_of(self, incarnation: Incarnation, exit_: pb.RankExit) -> Fault | None:
        replica = self._history.progress.replicas[incarnation.replica_id]
        has_manager = replica.logged_incarnation == incarnation.id
        has_left = replica.done is False and not any(error.kind == "fatal" for error in incarnation.errors)
        if has_left or incarnation.made_to_leave:
            return None
        if exit_.status == 0:
            groups = self._policy.groups
            if has_manager or self._policy.is_ending or not groups[incarnation.replica_id].has_trained:
                return None
            trains_on = any(group.trains and not group.incarnation.finishing for group in groups.values())
            has_ended = any(other.done for other in self._history.progress.replicas.values())
            if has_ended and not trains_on:
                return None
            return StartFault("it exited with status 0 before training", refuses_output=True)
        statuses = [other.status for part in incarnation.parts.values() for other in part.exits]
        statuses += [error.integer("status", 1) for error in incarnation.errors if is_own_error(error)]
        cause = cause_of(exit_.rank, exit_.status, incarnation.errors, exit_.last_lines)
        return fault_of_exit(
            statuses,
            replica.pulse if has_manager else Pulse(),
            self._history.progress.step,
            cause or signal_name(exit_.status) or f"exit status {exit_.status}",
            exit_.last_lines,
        )

    def _lose_successor(self, exited: SuccessorExited, now_s: float) -> None:
        successor = self._incarnations.successors[exited.replica_id]
        self._decide(exited, now_s)
        if self._updater is not None:
            self._updater.replacement_failed(successor, exited.reason)

    def _watch_standby(self, standby: Incarnation, now_s: float) -> None:
        fields = {"replica_id": standby.replica_id, "pids": standby.pids}
        if (exits := standby.take_exits()) or standby.lost:
            why = "its host was lost"
            if exits:
                status = exits[0].status
                last_line = cause_of(exits[0].rank, status, (), exits[0].last_lines)
                why = signal_name(status) or last_line or f"exit status {status}"
            self._log.emit("standby", **fields, state="lost", reason=why)
            self._incarnations.kill_standby(standby.replica_id)
            self._decide(StandbyExited(standby.replica_id), now_s)
            if self._updater is not None:
                self._updater.replacement_failed(standby, why)
        elif standby.is_ready and standby.once("ready"):
            self._log.emit("standby", **fields, state="ready")

    # --- faults ---------------------------------------------------------------------------------------------

    def _inject(self, now_s: float) -> None:
        for injection in self._chaos.tick(now_s, self._history.progress.training):
            incarnation = self._incarnations.current.get(injection.replica_id)
            is_worker = injection.replica_id in self._workers.names
            if (
                injection.replica_id != "lighthouse"
                and not is_worker
                and (incarnation is None or incarnation.is_gone)
            ):
                self._observer.say(
                    f"{injection.action} {injection.target} is skipped, because the target is not running."
                )
                continue
            self._log.emit(
                "chaos",
                action=injection.action,
                target=injection.target,
                step=injection.step,
                entry=injection.entry,
            )
            if is_worker:
                self._workers.inject(injection.replica_id, injection.action)
            elif incarnation is not None:
                self._apply(injection, incarnation)
            elif self._keeper is not None:
                self._keeper.signal(signal.Signals[SIGNALS[injection.action]])

    def _excuse_past_faults(self) -> None:
        """Keep the entries that were for an earlier launch out of the verdict."""
        record = self._history.record
        resumed_step = (record.first_step or 0) * self._run.fault_tolerance.steps_per_commit
        for index, entry in enumerate(self._chaos_entries):
            if is_past(entry, resumed_step) and (text := record.unfired_chaos.pop(index, "")):
                self._observer.say(
                    f"[[chaos]] entry {index + 1} ({text}) was skipped: the run resumed from step {resumed_step}."
                )

    def _apply(self, injection: Injection, incarnation: Incarnation) -> None:
        action, rank = injection.action, injection.rank
        self._is_saved = False
        incarnation.injected |= action in SIGNALS or injection.ends_target
        incarnation.made_to_leave |= injection.ends_target
        incarnation.doomed |= injection.ends_target and (rank is None or action == "kill_host")
        if action in SIGNALS:
            self._incarnations.signal(incarnation, SIGNALS[action], rank)
            return
        if action == "notice":
            host = incarnation.hosts[(rank or 0) // self._run.launch.ranks_per_host]
            self._log.emit("notice", host=host, seconds=injection.for_s)
            return
        fault = pb.InjectFault(
            incarnation=incarnation.id,
            action=action,
            rank=rank,
            for_s=injection.for_s,
            factor=injection.factor,
        )
        is_one = rank is not None or action == "kill_host"
        for host in (
            [incarnation.hosts[(rank or 0) // self._run.launch.ranks_per_host]]
            if is_one
            else incarnation.hosts
        ):
            self._fleet.send(host, pb.HostOrder(inject=fault))

    # --- the Lighthouse, and shutdown -----------------------------------------------------------------------

    def _start_lighthouse(self) -> None:
        if self._keeper is None:
            return
        self._log.emit("spawn", replica_id="lighthouse", pids=[self._keeper.start()])
        began_s = self._clock.now_s()
        while not self._keeper.address and not self._signals.first:
            self._wait()
            self._poll(self._clock.now_s())
            if text := self._start_watch.waiting(["the Lighthouse"], self._clock.now_s()):
                self._observer.say(text)
            if self._keeper.reap() or self._clock.now_s() >= began_s + deadlines.LISTEN.s:
                output = " ".join(self._keeper.last_lines(3)) or "its log is empty"
                raise LighthouseFailed(f"The Lighthouse did not start: {output}")
        self._excuse_agents(self._clock.now_s() - began_s, self._clock.now_s())

    def _publish_address(self) -> None:
        """Write the Lighthouse's address to the run folder, for commands such as ``torchft-plus top FOLDER``."""
        address = self._run.fault_tolerance.lighthouse
        if self._keeper is not None:
            host, port = parse_address(self._keeper.address or "127.0.0.1:0")
            address = join_address(
                self._fleet.own_host if is_wildcard(self._keeper.listens_at) else host, port
            )
        with contextlib.suppress(OSError):
            publish(self._address_file, ",".join(candidates(address)))

    def _withdraw_address(self) -> None:
        with contextlib.suppress(OSError):
            ownership.remove_own(self._address_file, within=self._address_file.parent)

    def _lighthouse_address(self) -> str:
        return self._keeper.address if self._keeper else self._run.fault_tolerance.lighthouse

    def _watch_lighthouse(self, now_s: float) -> None:
        if self._keeper is None:
            return
        if (status := self._keeper.poll(now_s)) is not None:
            self._log.emit("exit", replica_id="lighthouse", status=max(status, 0), signal=signal_name(status))
            self._observer.say("The Lighthouse died and is being restarted; training continues without it.")
        elif self._probe.is_frozen:
            self._observer.say(
                f"The Lighthouse has not answered for {self._probe.patience_s:g} s, and is killed."
            )
            self._keeper.signal(signal.SIGKILL)
        else:
            return
        self._probe.excused_until_s = now_s + deadlines.LISTEN.s

    def _end_workers(self, stopped_by: int) -> None:
        """Give the workers the grace period to exit, unless a signal kills, or the first one arrives only now."""
        if self._leaves_ranks:
            return
        self._workers.terminate()
        deadline_s = self._clock.now_s() + self._run.launch.stop_grace_s
        while (now_s := self._clock.now_s()) < deadline_s and not self._signals.kills:
            if self._signals.first != stopped_by or self._workers.are_gone(now_s):
                break
            self._wait()
            self._poll(self._clock.now_s())
        self._workers.conclude()

    @property
    def _keeps_ranks(self) -> bool:
        """Whether the groups are left to a successor. A launcher that fails leaves them too, if they can be adopted."""
        return self._leaves_ranks or (self._end is None and self._run.launch.cluster.adopt)

    def _end_all(self) -> None:
        """Stop every process that was started. The groups have already exited, unless the supervisor raised an exception."""
        is_closed = False
        for name, seconds in (
            ("SIGTERM", self._run.launch.stop_grace_s),
            ("SIGKILL", 2 * deadlines.CLEAN_UP.s),
        ):
            if self._keeper is not None:
                self._keeper.signal(signal.Signals[name])
                self._keeper.signal(signal.SIGCONT)
            deadline = self._clock.now_s() + seconds
            while self._clock.now_s() < deadline:
                is_closed = is_closed or self._fleet.close(self._clock.now_s(), self._keeps_ranks)
                if (self._keeper is None or self._keeper.reap()) and is_closed:
                    return
                self._wait()


def _limits(run: RunFile, can_get_hosts: bool) -> Limits:
    return Limits(
        restarts=run.launch.restarts,
        stop_grace_ms=round(1000 * run.launch.stop_grace_s),
        min_replicas=max(run.fault_tolerance.min_replica_size, run.lighthouse.min_replicas),
        busy_timeout_ms=run.fault_tolerance.busy_timeout_ms,
        standby_needs_memory=run.standby_memory == "none",
        hosts_per_replica=run.launch.cluster.hosts_per_replica,
        can_get_hosts=can_get_hosts,
    )
