"""A job of a few groups around its end, in virtual time.

Production code: each group's ``JobServices`` (role, saves and barriers), the Lighthouse's ``BarrierService`` and
``FinishingGroups``, and
the launcher's ``RunHistory``, ``JobEnd`` and ``RestartPolicy``. Models: the scripts, the disk, quorums and steps, and the
supervisor's loop. A group has one rank, and a write is atomic. There is no watchdog and no operator.
"""

from __future__ import annotations

import contextlib
import json
import math
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any
from unittest import mock

from greenlet import getcurrent, greenlet

from lighthouse.common import messages
from lighthouse.common.messages import Head, Member, Position, Progress, Quorum
from lighthouse.common.timeouts import Timeouts
from lighthouse.core.barrier_service import Answer, BarrierAction, BarrierReport, BarrierService
from lighthouse.core.finishing_groups import FinishingGroups
from lighthouse.core.interface import JobView, PeerView
from lighthouse.core.save_comparison import SaveDigests
from lighthouse.history.event import Event
from lighthouse.history.run import RunHistory
from lighthouse.history.summary import Summary
from torchft_plus.core.config.restarts import RestartOptions
from torchft_plus.core.launch.cluster.incarnations import Incarnation
from torchft_plus.core.launch.job_end import JobEnd
from torchft_plus.core.launch.policy import interface as policy
from torchft_plus.core.launch.policy.groups import Phase
from torchft_plus.core.launch.policy.restart_policy import RestartPolicy
from torchft_plus.core.manager.end import exit_report, process_end
from torchft_plus.core.manager.job import checkpoints
from torchft_plus.core.manager.job.peers import barriers
from torchft_plus.core.manager.job.saves import comparison
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.pb import peer_pb2

STEPS = 2
GRACE_S = 6
SLOW_S = 9
"""Longer than the grace period, and than the barrier service's patience with an absent group."""
FINISH_S = 100
TIMEOUTS = Timeouts(24_000)
BUSY_TIMEOUT_MS = 120_000
LIMITS = policy.Limits(RestartOptions(finish_timeout_s=FINISH_S), 1000 * GRACE_S, 1, BUSY_TIMEOUT_MS)

PLACES = (
    "start",
    "load",
    "fetch",
    "earlier checkpoint",
    "last step",
    "checkpoint",
    "after the loop",
    "model",
    "exit",
)
"""Where a script can be killed or be slow. At the name of a file, it is writing that file."""


class Refused(Exception):
    """The script cannot start, for example because of a damaged checkpoint."""


class Exit(Exception):
    """Ends the script with status 0."""


# --- the scripts --------------------------------------------------------------------------------------------


def plain(process: Process) -> None:
    """The manual's script: ``save_checkpoint`` in the loop, and the model in ``saving(last=True)``."""
    process.train(last=False)
    process.save("model", last=True)
    process.shutdown()


def own_code(process: Process) -> None:
    """The writer saves the model in code of its own, before ``shutdown``."""
    process.train(last=False)
    process.write_if_writer("model")
    process.shutdown()


def framework(process: Process) -> None:
    """Like Trainer, with ``save_model`` after ``train``."""
    process.train(last=True, barrier=True)
    process.finish()
    process.job.peers.barrier()
    process.save("model", last=True)


def framework_with_last_barrier(process: Process) -> None:
    """Like ``framework``, and all groups then wait for the model."""
    framework(process)
    process.job.peers.barrier()


def framework_with_own_code(process: Process) -> None:
    """Like Trainer, with ``save_pretrained`` on the main process."""
    process.train(last=True, barrier=True)
    process.finish()
    process.write_if_writer("model")


def titan(process: Process) -> None:
    """The last checkpoint is the only output."""
    process.job.end.script_writes_output = False
    process.train(last=True)
    process.shutdown()


SCRIPTS = {
    script.__name__: script
    for script in (plain, own_code, framework, framework_with_last_barrier, framework_with_own_code, titan)
}


@dataclass(frozen=True)
class Job:
    script: str = "plain"
    groups: int = 2
    resumes_from: int = 0
    """The step of the checkpoint that an earlier run has left."""
    knows_steps: bool = False
    """Whether the run file has the number of steps."""
    skips_last_checkpoint: bool = False
    """The last step is not one after which the script saves. TorchTitan saves then anyway."""
    join_s: int = 3
    """How long a first quorum, or one after a total loss, waits for the other groups."""
    restart_s: int = 0
    """How long a restarted script takes to begin."""

    @property
    def names(self) -> list[str]:
        return [f"replica_{index}" for index in range(self.groups)]

    @property
    def outputs(self) -> set[str]:
        """What the job leaves on the disk if nothing fails."""
        if self.script == "titan":
            return {"checkpoint"}
        return {"model"} if self.skips_last_checkpoint else {"checkpoint", "model"}


class Process:
    """One incarnation of a group. It runs its script on a greenlet, and stands in for the Manager of its ``JobServices``."""

    attached = ()
    windowed = is_in_step = finished = has_left = False

    def __init__(self, world: World, name: str, life: int) -> None:
        self.world, self.name = world, name
        self.id = messages.Process(name, f"{name}-{life}")
        self.core = SimpleNamespace(head=Head(), quorum=None, catching_up=False, leaving=False, ended=False)
        self.core.check_may_come = False
        self.core.halt = None  # No difference of this model stops a run.
        self.weights: Head | None = None
        """The state that it holds, once it has loaded one. While it catches up, ``core.head`` is ahead of that."""
        self.started = False
        self.last_outcome: Any = None
        self.status: int | None = None
        self.error: Exception | None = None
        self.is_connected = False
        """It has a Manager, which the Lighthouse knows."""
        self.has_shut_down = False
        self.wants_step = False
        self.writes_model = False
        self.shown_step = 0
        """The step in its heartbeats. A joiner shows that of its base, which it may never get."""
        self.link: Link
        """Set when ``JobServices`` creates it."""
        self.thread = greenlet(self._run)
        self._delay_s = world.job.restart_s if life > 1 else 0
        self._activity = ""
        settings = SimpleNamespace(
            replica_id=name,
            group_rank=0,
            group_world_size=1,
            busy_timeout_ms=BUSY_TIMEOUT_MS,
            digest_every=None,
            accepted=frozenset,
            process=self,
        )
        runtime = SimpleNamespace(
            settings=settings,
            timeouts=SimpleNamespace(current=TIMEOUTS),
            loop=SimpleNamespace(core=self.core, norms=None),
            events=self,
            state=StateRegistry(),
            communicators=SimpleNamespace(current=None),
            sentinel=SimpleNamespace(digests_for_save=lambda head: SaveDigests(1, head.step, head.step)),
            **dict.fromkeys(["control_thread", "touch", "readers", "recorded", "rely_on_peers"]),
        )
        self.job = JobServices(self, runtime, self)

    @property
    def head(self) -> Head:
        return self.core.head

    @property
    def is_catching_up(self) -> bool:
        return self.core.catching_up

    @property
    def has_ended(self) -> bool:
        return self.core.ended

    @property
    def is_alive(self) -> bool:
        return self.status is None

    @property
    def has_trained(self) -> bool:
        return self.last_outcome is not None

    @property
    def decides_on_writer(self) -> bool:
        """Whether it has been in a quorum, and is the writer or has named one."""
        return self.started and (self.has_shut_down or (self.is_alive and self.job.writer.is_writer_group))

    def holds(self, head: Head) -> bool:
        return self.is_alive and self.weights == head

    def die(self, status: int) -> None:
        if self.is_alive:
            self.link.close()
            self.status, self.is_connected = status, False
            self.world.launcher.inbox[self.name].append(self)

    # --- for scripts ---

    def train(self, last: bool, barrier: bool = False) -> None:
        """Create the Manager, load the newest checkpoint, and take the remaining steps with a checkpoint after each."""
        self.emit("start", incarnation=self.id.incarnation)
        self.is_connected = True
        if barrier:
            self.job.peers.report_presence()
            self.job.peers.barrier()
        self.core.head = self.weights = self.world.checkpoint
        self.shown_step = self.core.head.step
        self.reach("load")
        if self.world.take_trap(self.name, "load", "refuse"):
            raise Refused
        while self.core.head.step < STEPS:
            if self._step():
                self._after_step(last)
        pause()
        self.reach("after the loop")

    def finish(self) -> None:
        """End a framework's training. A group that has not caught up exits here."""
        if self.core.catching_up:
            self.shutdown()
            raise Exit
        self.job.end.finish()

    def save(self, name: str, last: bool) -> None:
        self.job.saves.save(name, lambda save: self._write(name), last=last)

    def write_if_writer(self, name: str) -> None:
        if self.job.writer.is_writer_group:
            self._write(name)

    def reach(self, place: str) -> None:
        if (self.name, place, "slow") in self.world.traps:
            for _ in range(SLOW_S):
                pause()
        self._die_at(place)

    # --- for JobServices ---

    def emit(self, kind: str, **fields: Any) -> None:
        if self.is_alive:
            self.world.launcher.inbox[self.name].append(self.world.event(self.name, kind, **fields))

    @contextlib.contextmanager
    def busy(self, activity: str = "busy") -> Iterator[None]:
        outer, self._activity = self._activity, activity
        self.emit("busy", step=self.core.head.step, activity=activity)
        try:
            yield
        finally:
            self._activity = outer
            self.emit("busy", step=self.core.head.step, activity=outer)

    def progress(self) -> dict[str, Any]:
        return {}

    def disk_saved(self, head: Head) -> None: ...

    def shutdown(self, wait: bool = True) -> None:
        unsaved = self.job.end.before_leaving(wait)
        exiting = self.job.end.is_unwinding
        self.emit(
            "end", step=self.core.head.step, done=True, writer=self.job.end.final_writer, exiting=exiting
        )
        self.world.first_shutdown_s = min(self.world.first_shutdown_s, self.world.now_s)
        self.job.end.left()
        self.is_connected, self.has_shut_down = False, True
        self.emit("left", reason="")
        if unsaved is not None:
            raise unsaved

    # --- the rest ---

    def _run(self) -> None:
        try:
            for _ in range(self._delay_s):
                pause()
            self.reach("start")
            with contextlib.suppress(Exit):
                SCRIPTS[self.world.job.script](self)
            self.reach("exit")
        except (OSError, Refused) as error:
            self.error = error
            self.emit("crashed", status=1, reason=str(error))
        self.link.before_exit()
        self.die(0 if self.error is None else 1)

    def _after_step(self, last: bool) -> None:
        if self.core.head.step < STEPS:
            self.save("earlier checkpoint", last=False)
            return
        self.reach("last step")
        if "checkpoint" in self.world.job.outputs:
            self.save("checkpoint", last)

    def _step(self) -> bool:
        """Take part in a step, or catch up with the others. Return whether a step has been committed meanwhile."""
        lighthouse, core = self.world.lighthouse, self.core
        self.wants_step = True
        while not lighthouse.has_member(self):
            pause()
        self.started = True
        core.head, core.catching_up = lighthouse.head, self.weights != lighthouse.head
        self.job.step_began(first_of_run=core.head.step == 0)
        if core.catching_up:
            self.emit("catching_up", base_step=core.head.step)
            self._fetch()
            has_followed = lighthouse.head.step > core.head.step
            core.head, self.wants_step = lighthouse.head, False
            if has_followed:
                self.shown_step = core.head.step
                self.emit("commit", step=core.head.step, quorum_id=core.head.quorum_id, contributed=False)
            # A joiner takes part in every step, so its loop ends with the others', even without the state.
            if not (has_followed and core.head.step == STEPS):
                self.weights, core.catching_up = core.head, False
                self.emit("in_sync", step=core.head.step)
            if not has_followed:
                return False
        while self.wants_step:
            pause()
        self.last_outcome = SimpleNamespace(
            refused=False, scalars={}, contributed=True, contributors=len(lighthouse.holders)
        )
        self.job.step_finished(self.last_outcome)
        return True

    def _fetch(self) -> None:
        """Wait until the state has arrived, or the last step has been committed without it."""
        lighthouse, base_step = self.world.lighthouse, self.core.head.step
        slow_until_s = self.world.now_s + SLOW_S * ((self.name, "fetch", "slow") in self.world.traps)
        while self.world.now_s < slow_until_s or not lighthouse.holders:
            if base_step < lighthouse.head.step == STEPS:
                break
            pause()
        self._die_at("fetch")

    def _die_at(self, place: str) -> None:
        if self.world.take_trap(self.name, place, "kill"):
            self.die(-9)
            pause()

    def _write(self, name: str) -> None:
        world = self.world
        # Before ``shutdown``, a restarted first group cannot know that its own code follows the last step.
        if name == "model" and world.job.script != "own_code":
            writing = [one.name for one in world.processes.values() if one.is_alive and one.writes_model]
            assert not writing, f"one group writes at a time, but {self.name} joins {writing}"
        self.writes_model = name == "model"
        self.reach(name)
        self.writes_model = False
        if world.take_trap(self.name, name, "fail"):
            raise OSError("No space left on device")
        # A save that is taken over within the next step holds the step before, which this model does not keep.
        is_of_head = name == "checkpoint" or (name == "earlier checkpoint" and self.core.head.step < STEPS)
        if is_of_head and self.core.head.step >= world.checkpoint.step:
            world.checkpoint = self.core.head
        if self.core.head.step == STEPS:
            world.disk.add(name)


def pause(seconds: float = 0.0) -> None:
    """Let the calling script wait for the next second."""
    getcurrent().parent.switch()


class Link:
    """Stands in for ``BarrierClient``. The barrier service answers at once."""

    def __init__(self, settings: Any, before_exit: Callable[[], object]) -> None:
        self._process: Process = settings.process
        self._process.link = self
        self.before_exit = before_exit
        self.current_report = BarrierReport(self._process.id)
        self.is_open = False
        self.first_ms = self.last_ms = 0
        self.last_service: BarrierService | None = None
        """The barrier service to which it has reported, from ``first_ms`` to ``last_ms``."""
        self._is_closed = False

    def update(self, **changes: Any) -> None:
        self.current_report, self.is_open = replace(self.current_report, **changes), True
        self.report()

    def report(self) -> None:
        world = self._process.world
        if self.is_open and not self._is_closed:
            if self.last_service is not world.lighthouse.barrier_service:
                self.last_service, self.first_ms = world.lighthouse.barrier_service, world.now_ms
            self.last_ms = world.now_ms
            self.last_service.report(self, self.current_report, world.now_ms)
            if (step := self.current_report.finished_step) is not None:
                world.lighthouse.finishing_groups.heard(self._process.id, step, world.now_ms)

    def ask(self, timeout_s: float, silence_s: float = 0.0, **changes: Any) -> Answer | None:
        self.update(**changes)
        if self._is_closed:
            return None
        world = self._process.world
        answer = world.lighthouse.barrier_service.answer(
            self.current_report, world.lighthouse.view(), world.now_ms
        )
        world.note_answer(self._process, self.current_report, answer)
        return answer

    def close(self) -> None:
        self._is_closed = True
        self._process.world.lighthouse.barrier_service.closed(self)
        self._process.world.lighthouse.finishing_groups.disconnected(
            self._process.id, self._process.world.now_ms
        )


class Lighthouse:
    """Forms quorums and commits their steps, one a second. It keeps the order of members, and announces a total loss."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.barrier_service = BarrierService(TIMEOUTS)
        self.finishing_groups = FinishingGroups(TIMEOUTS)
        self.head: Head | None = None
        self._quorum: Quorum | None = None
        self._members: list[Process] = []
        self._waited_s = 0

    @property
    def holders(self) -> list[Process]:
        return [one for one in self._members if one.is_connected and one.weights == self.head]

    def has_member(self, process: Process) -> bool:
        return process in self._members

    def restart(self) -> None:
        """Its store keeps only the quorum. A total loss has to wait until the groups have reconnected."""
        self.barrier_service, self.finishing_groups = BarrierService(TIMEOUTS), FinishingGroups(TIMEOUTS)
        self._waited_s = -1

    def view(self) -> JobView:
        """A group appears once it has asked for a step. It asks as one that is in sync with the checkpoint it has loaded."""
        peers = tuple(
            PeerView(one.id, True, False, "member", self._position(one), "", 0)
            for one in self._world.processes.values()
            if one.is_connected and (one.wants_step or one.started)
        )
        return JobView(1, self._quorum, "", "", peers, ())

    def tick(self) -> None:
        connected = [one for one in self._world.processes.values() if one.is_connected]
        asking = [one for one in connected if one.wants_step]
        members = [one for one in self._members if one.is_connected]
        members += [one for one in asking if one not in members]
        holders = self.holders
        if not asking:
            return
        if not holders and self._awaits_finishing_groups(asking):
            self._waited_s = 0
        elif not holders:
            self._waited_s += 1
            if len(asking) == self._world.job.groups or self._waited_s > self._world.job.join_s:
                self._begin_again([one for one in members if one in asking])
        elif members != self._members:
            self._form(members, self.head)
        # After a total loss, a group can hold the head while it is still in a fetch. It cannot vote there.
        elif all(one.wants_step and one.started and not one.core.catching_up for one in holders):
            self._commit(holders)

    def _awaits_finishing_groups(self, asking: list[Process]) -> bool:
        steps = {one.name: one.weights.step for one in asking}
        return self.head is not None and bool(
            self.finishing_groups.awaited(steps, self.head.step, self._world.now_ms)
        )

    def _position(self, process: Process) -> Position:
        return Position(0, process.weights, in_sync=True, progress=Progress(process.shown_step))

    def _begin_again(self, members: list[Process]) -> None:
        base = max((one.weights for one in members), key=lambda head: head.order)
        if self.head is not None and base.step < self.head.step:
            # Only a launcher that knows of the end can stop a group that starts after all others have ended.
            self._world.has_failures |= self._world.launcher.is_behind
            lost = self.head.step - base.step
            self._log("announce", cause="total_loss", text="total loss", lost_steps=lost)
        self._form(members, base)

    def _form(self, members: list[Process], base: Head) -> None:
        self._members = sorted(members, key=lambda one: one.weights != base)
        self.head, self._waited_s = base, 0
        number = 2 if self._quorum is None else self._quorum.id + 1
        listed = tuple(Member(one.id, "", one.weights == base) for one in self._members)
        self._quorum = Quorum(number, listed, base)
        names = [one.name for one in self._members]
        self._log("formed", quorum_id=number, members=names, base_step=base.step)
        for one in self._members:
            one.core.quorum, one.shown_step = peer_pb2.ConfigureCommand(members=names), base.step
            in_sync = one.weights == base
            one.emit("quorum", quorum_id=number, members=names, base_step=base.step, in_sync=in_sync)

    def _commit(self, holders: list[Process]) -> None:
        self.head = head = Head(self.head.step + 1, self._quorum.id)
        for one in holders:
            one.core.head = one.weights = head
            one.shown_step, one.wants_step = head.step, False
            one.emit(
                "commit",
                step=head.step,
                quorum_id=head.quorum_id,
                contributors=len(holders),
                contributed=True,
            )

    def _log(self, kind: str, **fields: Any) -> None:
        self._world.launcher.own_events.append(self._world.event("lighthouse", kind, **fields))


class Launcher:
    """Connects the launcher's pure cores as ``Supervisor`` does."""

    def __init__(self, world: World) -> None:
        self._world, self._names = world, world.job.names
        self.inbox: dict[str, deque[Event | Process]] = {name: deque() for name in self._names}
        """What each group's host has yet to report, in order: events, and processes that have exited."""
        self.silent_until_s = dict.fromkeys(self._names, 0)
        self.absent_until_s = 0
        self.own_events: list[Event] = []
        self.log: list[Event] = []
        self.current: dict[str, Incarnation] = {}
        self.summary: Summary | None = None
        self._end: policy.End | None = None
        self.start(adopts=False)

    @property
    def is_behind(self) -> bool:
        """Whether it is absent, or a host's reports are late."""
        return self.absent_until_s > 0 or max(self.silent_until_s.values()) > self._world.now_s

    def has_given_up(self, name: str) -> bool:
        """Whether the run goes on without the group, and a launcher is there to say so."""
        is_in_charge = not (self.absent_until_s or self._policy.is_ending)
        return is_in_charge and self._policy.groups[name].phase is Phase.GIVEN_UP

    def start(self, adopts: bool) -> None:
        """Start a launcher. One that adopts the run knows only the logs and ``launcher.json``."""
        saved = json.dumps(self._policy.save(0)) if adopts else ""
        self.history = RunHistory()
        for event in sorted(self.log, key=lambda event: event.time):
            self.history.add(event)
        self._policy = RestartPolicy(self._names, 1, self._names, LIMITS)
        if adopts:
            self._policy.restore(json.loads(saved), 0, self._world.now_ms)
        steps = STEPS if self._world.job.knows_steps else None
        self._job_end = JobEnd(self.history, self._policy.groups, steps, LIMITS.restarts.finish_timeout_s)
        self._emit("run", groups=self._names, hosts=self._names, steps_wanted=steps, adopted=adopts)
        self._arrivals = list(self._names)

    def tick(self) -> None:
        now_s = self._world.now_s
        if now_s < self.absent_until_s:
            return
        if self.absent_until_s:
            self.absent_until_s = 0
            self.start(adopts=True)
        reports, self.own_events = list[Event | Process](self.own_events), []
        for name, inbox in self.inbox.items():
            while inbox and now_s >= self.silent_until_s[name]:
                reports.append(inbox.popleft())
        for event in sorted((one for one in reports if isinstance(one, Event)), key=lambda one: one.time):
            self._take_event(event)
        for change in self._job_end.poll(self.current):
            self._decide(change)
        while self._arrivals:
            self._decide(policy.HostUp(self._arrivals.pop()))
        for process in (one for one in reports if isinstance(one, Process)):
            self._on_exit(process)
        self._decide(None)
        if not self._policy.is_ending:
            self._world.lighthouse.barrier_service.groups_ended(self._policy.ended_groups)
        if self._end is not None:
            end = self._job_end.judge(self._end)
            for event in self.own_events:
                self._take_event(event)
            self.summary = self.history.summary(end)

    def _take_event(self, event: Event) -> None:
        replica = self.history.progress.replicas.get(event.replica_id)
        furthest_step = 0 if replica is None else replica.furthest_step
        self.log.append(event)
        self.history.add(event)
        if replica is not None and replica.logged_incarnation == self.current[event.replica_id].id:
            if replica.furthest_step > furthest_step:
                self._decide(policy.Progressed(event.replica_id))
            elif event.kind == "busy":
                self._decide(policy.Busy(event.replica_id, begins=bool(event.text("activity"))))

    def _on_exit(self, process: Process) -> None:
        name, status = process.name, process.status
        self._emit("exit", replica_id=name, rank=0, status=max(status, 0), first=bool(status))
        is_behind = self.history.progress.replicas[name].step < self.history.record.step
        is_done = self._job_end.is_done(self.current[name])
        self._decide(policy.RankExited(name, 0, status, is_done, False, is_behind=is_behind))
        self._decide(policy.GroupGone(name, False))

    def _decide(self, event: policy.PolicyEvent | None) -> None:
        world = self._world
        effects = (
            self._policy.tick(world.now_ms) if event is None else self._policy.handle(event, world.now_ms)
        )
        self._policy.validate()
        for effect in effects:
            match effect:
                case policy.Start(name, hosts):
                    life = self.current[name].number + 1 if name in self.current else 1
                    process = world.start(name, life)
                    self.current[name] = Incarnation(name, process.id.incarnation, hosts, number=life)
                    self._emit("spawn", replica_id=name, incarnation=process.id.incarnation, life=life)
                case policy.Terminate(name):
                    self.current[name].stop_requested = True
                    world.signal(name, 15)
                case policy.Kill(name):
                    world.signal(name, 9)
                case policy.Emit(kind, fields):
                    self._emit(kind, **fields)
                case policy.End():
                    self._end = effect

    def _emit(self, kind: str, **fields: Any) -> None:
        self.own_events.append(self._world.event("launcher", kind, **fields))


class World:
    """One run. It raises AssertionError as soon as a rule is broken. Call ``close`` at the end."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self.now_s = 0
        self.checkpoint = Head(job.resumes_from, 1) if job.resumes_from else Head()
        """The newest one on the disk."""
        self.disk = {"checkpoint"} if job.resumes_from == STEPS else set[str]()
        """The files that hold the weights of the last step."""
        self.processes: dict[str, Process] = {}
        self.traps: list[tuple[str, str, str]] = []
        """Each has a group, a place, and what happens when the group next gets there. A slow group stays so."""
        self.is_intact = True
        """False if an exception has interrupted a ``tick``."""
        self.has_failures = False
        self.is_excused = False
        """The run has finished without some of its output, and passes only because of a reservation."""
        """Whether a script has been killed by the test, has met an error, or has begun again without a launcher."""
        self.first_shutdown_s = math.inf
        self._all: list[Process] = []
        self._events = 0
        self._in_vain_since_s: dict[tuple[Process, str], int] = {}
        self._patches = contextlib.ExitStack()
        clock = SimpleNamespace(monotonic=lambda: self.now_s, sleep=pause)
        for owner, name, value in (
            (barriers, "BarrierClient", Link),
            (barriers, "time", clock),
            (comparison, "time", clock),
            (barriers.logger, "disabled", True),
            (checkpoints.logger, "disabled", True),
            (exit_report, "emit_after_shutdown", lambda own, kind, **more: own.process.emit(kind, **more)),
            (process_end, "unhandled_exception", self._error_of_caller),
        ):
            self._patches.enter_context(mock.patch.object(owner, name, value))
        self.lighthouse = Lighthouse(self)
        self.launcher = Launcher(self)

    @property
    def now_ms(self) -> int:
        return 1000 * self.now_s

    @property
    def has_ended(self) -> bool:
        return self.launcher.summary is not None

    def close(self) -> None:
        with self._patches:
            for process in self._all:
                process.die(-9)
                process.thread.throw()

    def event(self, log: str, kind: str, **fields: Any) -> Event:
        self._events += 1
        return Event(log, 0, self.now_s + self._events / 1e6, kind, fields=fields)

    def start(self, name: str, life: int) -> Process:
        process = self.processes[name] = Process(self, name, life)
        self._all.append(process)
        return process

    def restart_lighthouse(self) -> None:
        """The waits at the barrier service begin again."""
        self.lighthouse.restart()
        self._in_vain_since_s.clear()

    def take_trap(self, name: str, place: str, what: str) -> bool:
        if (name, place, what) not in self.traps:
            return False
        self.traps.remove((name, place, what))
        self.has_failures = True
        return True

    def tick(self) -> None:
        """Let one second pass."""
        self.now_s += 1
        self.is_intact = False
        self.launcher.tick()
        self.lighthouse.tick()
        for process in list(self.processes.values()):
            if process.is_alive:
                process.link.report()
                process.thread.switch()
        self.is_intact = True

    def _no_survivor_took_the_last_step(self) -> bool:
        """No process has then reached the loop's last save, so the product cannot know that the script has one."""
        is_requested = any(event.fields.get("name") == "checkpoint" for event in self.launcher.log)
        survivors = [one for one in self.processes.values() if one.status in (None, 0)]
        return not is_requested and not any(one.has_trained for one in survivors)

    def run_to_end(self) -> Summary:
        """Let the run end without new faults, and check its verdict against the disk."""
        deadline_s = self.now_s + 3 * FINISH_S
        while not self.has_ended:
            assert self.now_s < deadline_s, "every run ends"
            self.tick()
        summary = self.launcher.summary
        overran = [event for event in self.launcher.log if event.fields.get("cause") == "unfinished"]
        assert not overran, "no script waits until the launcher's limit"
        missing = self.job.outputs - self.disk
        if {one.code for one in summary.coded_reservations} & {"late_writer", "incomplete_takeover"}:
            self.is_excused = bool(missing) and summary.exit_code in (0, 4)
            if "own_code" in self.job.script:
                missing.discard("model")
            if self._no_survivor_took_the_last_step():
                missing.discard("checkpoint")
        assert not (missing and summary.exit_code in (0, 4)), (
            f"a finished run has its output, but not {missing}"
        )
        assert summary.exit_code == 0 or self.has_failures, "a run without a failure succeeds"
        return summary

    def signal(self, name: str, number: int) -> None:
        process = self.processes[name]
        if process.is_alive:
            head = process.weights or self.checkpoint
            is_writer = process.job.writer.is_writer_group and head.step == STEPS
            if not process.started and any(one.decides_on_writer for one in self._all):
                # The first group takes itself for the writer, but those that were in a quorum decide.
                is_writer = False
            assert not (is_writer and self.job.outputs - self.disk), "no healthy writer is signalled"
            if not any(one.has_trained for one in self.processes.values()):
                assert self.now_s >= self.first_shutdown_s + GRACE_S, (
                    "with no step left, all get the grace period"
                )
        process.die(-number)

    def note_answer(self, asker: Process, report: BarrierReport, answer: Answer) -> None:
        """Check that the barrier service makes a group wait only for those that can still arrive."""
        awaited = answer.awaited if answer.verdict is BarrierAction.WAIT else ()
        in_vain = [(asker, name) for name in awaited if self._is_in_vain(asker, report, name)]
        others = {key: since for key, since in self._in_vain_since_s.items() if key[0] is not asker}
        own = {key: self._in_vain_since_s.get(key, self.now_s) for key in in_vain}
        self._in_vain_since_s = others | own
        for (_, name), since_s in own.items():
            assert 1000 * (self.now_s - since_s) <= TIMEOUTS.heartbeat_timeout_ms, (
                f"nobody waits in vain, but {asker.name} does for {name}"
            )

    def _is_in_vain(self, asker: Process, report: BarrierReport, name: str) -> bool:
        if report.head is not None:
            awaited = self.processes[name]
            # Only a joiner itself knows whether it had caught up in the last step for which it has voted.
            has_voted = awaited.is_connected and awaited.has_trained and awaited.core.head == report.head
            return not (awaited.holds(report.head) or has_voted)
        # Before the first step, a writer that is gone may return. But it may have reached this barrier already.
        if name not in (self.job.names[0], "the writer"):
            return False
        if self.launcher.has_given_up(self.job.names[0]):
            return True
        writers = [one for one in self._all if one.name == self.job.names[0] and one.link.is_open]
        if not writers or writers[-1].link.current_report.barriers < report.barriers:
            return False
        writer, barrier_service = writers[-1].link, self.lighthouse.barrier_service
        has_just_failed = (
            isinstance(writers[-1].error, Refused) and self.now_ms < writer.last_ms + TIMEOUTS.timeout_ms
        )
        return writer.last_service is barrier_service and (
            has_just_failed or asker.link.first_ms < writer.last_ms
        )

    def _error_of_caller(self) -> Exception | None:
        return next((one.error for one in self._all if one.thread is getcurrent()), None)
