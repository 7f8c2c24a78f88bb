"""The agent of a host. It starts, signals and watches ranks on the launcher's orders, and makes no decisions.

On a cluster it runs as a separate process (``main``). In a local run it is an object in the launcher's process.
"""

from __future__ import annotations

import contextlib
import signal
import socket
from collections.abc import Mapping
from concurrent.futures import Future
from functools import partial
from pathlib import Path

from lighthouse.common import ownership
from lighthouse.common.addresses import LAST_LIGHTHOUSE_VARIABLE
from lighthouse.common.events import EventLog
from lighthouse.common.io_queue import IoQueue
from lighthouse.common.log_file import limit_of
from lighthouse.history.stacks import RankName
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.options import DEFAULT_AUTOSAVE_VARIABLE
from torchft_plus.core.launch.background_io import submit_io
from torchft_plus.core.launch.host import prctl
from torchft_plus.core.launch.host.checker import Checker
from torchft_plus.core.launch.host.incarnation import HostIncarnation, Rank
from torchft_plus.core.launch.host.oom_kills import OomKills, find_cgroup
from torchft_plus.core.launch.host.ports import PortPicker
from torchft_plus.core.launch.host.process import ChildProcess, reap_orphans, spare_children
from torchft_plus.core.launch.host.programs import Program
from torchft_plus.core.launch.host.rank_environment import (
    Place,
    incarnation_variables,
    rank_environment,
)
from torchft_plus.core.launch.host.run_settings import with_settings_of
from torchft_plus.core.launch.host.stack_reader import StackReader
from torchft_plus.core.launch.host.startup_backup import StartupBackup
from torchft_plus.core.launch.host.warm_starts import WarmStarts
from torchft_plus.core.launch.host.worker_environment import worker_process
from torchft_plus.core.launch.host.zygote_process import ZygoteProcess
from torchft_plus.core.launch.updates import versions
from torchft_plus.core.process import checkpoint_backup, own_stacks, standby
from torchft_plus.core.process.fault_orders import send_fault
from torchft_plus.core.process.own_saves import OWN_SAVES_VARIABLE, own_saves_folder
from torchft_plus.pb import host_pb2 as pb


class HostAgent:
    """Owns the ranks of one host, and its zygote.

    Args:
        run: the checked run file.
        folder: the parent of these ranks' ``logs`` and ``events`` folders.
        environment: the environment that the ranks inherit.
        events: the event log for the zygote's state changes.
        run_folder: the run folder, if that is not ``folder``.
    """

    def __init__(
        self,
        run: RunFile,
        folder: Path,
        environment: Mapping[str, str],
        events: EventLog,
        run_folder: Path | None = None,
    ) -> None:
        self.lighthouse_address = ""
        """The address that new ranks get. Starts wait until there is one."""
        self.calm = True
        """Whether no group is recovering, so that starting a new zygote would slow none down."""
        self._run = run
        self._folder = folder
        self._environment = dict(environment)
        self._events = events
        traits = run.launch.cluster.traits
        # A launcher that continues in a default folder names it, and has set the variable to it.
        if run.launch.patch_trainers and traits.shares_run_folder and not run.fault_tolerance.autosave:
            self._environment[DEFAULT_AUTOSAVE_VARIABLE] = str((run_folder or folder).absolute() / "autosave")
        own_saves = own_saves_folder(run_folder or folder, traits.has_batch_jobs, environment)
        self._environment[OWN_SAVES_VARIABLE] = str(own_saves)
        backup_folder = (run_folder or folder).absolute() / checkpoint_backup.FOLDER
        self._environment[checkpoint_backup.VARIABLE] = str(backup_folder)
        self.backup = StartupBackup(checkpoint_backup.CheckpointBackup(backup_folder), events)
        self._waiting_log = folder / "logs" / "waiting.log"
        self.checker = Checker(run, folder / "logs", self._environment)
        self._ports = PortPicker()
        self._oom_kills = OomKills(find_cgroup())
        self._incarnations: dict[str, HostIncarnation] = {}
        self._reported: dict[str, pb.IncarnationState] = {}
        self._stacks = StackReader(events)
        self._held: list[pb.HostOrder] = []
        """Orders that wait for a file or for their ranks' stacks, and all later ones about the same incarnations."""
        self._reader = IoQueue("program reader")
        self._loading: dict[int, Future[Program]] = {}
        self._worker_processes: dict[str, Future[tuple[list[str], dict[str, str]]]] = {}
        self._versions = (run_folder or folder) / versions.FOLDER
        self._programs: dict[int, Program] = {}
        """By version."""
        self._version_of: dict[str, int] = {}
        number = 0
        if run.launch.copy_code:
            number = (versions.read(self._versions / versions.STATE) or {}).get("stable", 1)
        with contextlib.suppress(ConfigError):  # Each start reports it.
            self._programs[number] = self._load(number)

    def _load(self, number: int) -> Program:
        run = versions.run_of(self._versions, number, self._run) if number else self._run
        return Program(run, self._environment, self._waiting_log, self._log_zygote)

    def _program(self, number: int) -> Program:
        """Return a version's program, once ``_prepare`` has read it. Raises ConfigError."""
        if number not in self._programs:
            loaded = self._loading.pop(number).result()
            in_use = {self._version_of.get(name) for name in self._incarnations}
            for old, program in self._programs.items():
                if program.zygote is not None and old not in in_use:
                    program.zygote.close()
            self._programs[number] = loaded
        return self._programs[number]

    @property
    def _zygotes(self) -> list[ZygoteProcess | WarmStarts]:
        return [program.zygote for program in self._programs.values() if program.zygote is not None]

    @property
    def importing(self) -> bool:
        """True while a rank would start cold only because the zygote is not ready yet."""
        return any(zygote.importing for zygote in self._zygotes)

    @property
    def descriptors(self) -> list[int]:
        """pidfds of all ranks; each is readable when its process is gone."""
        return [
            descriptor
            for incarnation in self._incarnations.values()
            for descriptor in incarnation.descriptors
        ]

    @property
    def unkilled(self) -> list[ChildProcess]:
        """The ranks and workers that have been neither killed nor reaped."""
        children = (child for incarnation in self._incarnations.values() for child in incarnation.children())
        return [child for child in children if not (child.reaped or child.is_killed)]

    def open(self, now_s: float) -> None:
        """Start the zygote. Until ``close``, this process adopts orphans and reaps them."""
        spare_children()
        prctl.adopt_orphans(True)
        self._stacks.open()
        self.poll(now_s)

    def use_settings(self, run: RunFile) -> None:
        """Take the settings of ``run`` before the first start. Ranks get them as variables, so the zygote stays."""
        self._run = run
        for program in self._programs.values():
            program.run = with_settings_of(run, program.run)

    def note_published(self, address: str) -> None:
        """Give new processes the content of the Lighthouse's address file, in case they cannot read it. Any thread."""
        self._environment = self._environment | {LAST_LIGHTHOUSE_VARIABLE: address}

    def execute(self, order: pb.HostOrder) -> None:
        """Carry out an order. A repeated order, or one about a forgotten incarnation, does nothing."""
        is_behind = any(_subjects(order) & _subjects(held) for held in self._held)
        if is_behind or not self._prepare(order):
            self._held.append(order)
            return
        match order.WhichOneof("body"):
            case "start" if order.start.incarnation not in self._incarnations:
                self._start(order.start)
            case "start_worker" if order.start_worker.incarnation not in self._incarnations:
                self._start_worker(order.start_worker)
            case "begin" if incarnation := self._incarnations.get(order.begin.incarnation):
                incarnation.begin(order.begin.number)
            case "signal" if incarnation := self._incarnations.get(order.signal.incarnation):
                if self._run.launch.patch_trainers:
                    for child in incarnation.children():
                        child.training_pid = self._stacks.pid_with_manager(child.pid)
                incarnation.signal(signal.Signals[order.signal.signal], _rank_of(order.signal))
            case "inject" if incarnation := self._incarnations.get(order.inject.incarnation):
                for child in incarnation.children(_rank_of(order.inject)):
                    fault = order.inject
                    send_fault(self._folder / "events", child.pid, fault.action, fault.for_s, fault.factor)
            case "measure" if incarnation := self._incarnations.get(order.measure):
                incarnation.measure(self._stacks.pid_with_manager)
            case "stacks":
                self._read_stacks(order.stacks)
            case "check" if self._run.launch.restarts.host_check:
                self.checker.start(order.check)
            case "discard" if incarnation := self._incarnations.get(order.discard):
                incarnation.discarded = True
                incarnation.signal(signal.SIGKILL)
            case _:
                pass

    def ask_all_to_leave(self) -> None:
        """Send SIGTERM to all ranks and workers, and forget the starts that have not been carried out."""
        self._held = [order for order in self._held if not is_start(order)]
        for name, incarnation in self._incarnations.items():
            # A stopped process cannot exit.
            for signal_name in ("SIGKILL",) if incarnation.is_standby else ("SIGTERM", "SIGCONT"):
                self.execute(pb.HostOrder(signal=pb.SignalIncarnation(incarnation=name, signal=signal_name)))

    def _prepare(self, order: pb.HostOrder) -> bool:
        """Begin to read the files that an order needs, and return whether it can be carried out now."""
        match order.WhichOneof("body"):
            case "start" | "start_worker" if not self.lighthouse_address:
                return False
            case "start" if not self.backup.settle():
                return False
            case "start" if order.start.host_rank == 0 and not self.backup.prepare(order.start.incarnation):
                return False
            case "start" if (number := order.start.version) not in self._programs:
                if number not in self._loading:
                    self._loading[number] = submit_io(self._reader, partial(self._load, number))
                return self._loading[number].done()
            case "start_worker" if (name := order.start_worker.incarnation) not in self._incarnations:
                if name not in self._worker_processes:  # This reads the token.
                    read = partial(
                        worker_process,
                        self._environment,
                        self._run,
                        order.start_worker,
                        self.lighthouse_address,
                    )
                    self._worker_processes[name] = submit_io(self._reader, read)
                return self._worker_processes[name].done()
            case _:
                target = self._incarnations.get(order.signal.incarnation or order.discard)
                return target is None or not self._stacks.is_reading(target.children())

    def poll(self, now_s: float, everything: bool = False) -> list[pb.IncarnationState]:
        """Check all processes, and return the incarnations that changed since the last call, or all. Never blocks."""
        for zygote in self._zygotes:
            zygote.poll(now_s, may_start=self.calm)
        self._stacks.poll(
            {
                child.pid
                for running in self._incarnations.values()
                for child in running.children()
                if not child.reaped
            }
        )
        held = self._held
        self._held = []
        for order in held:
            self.execute(order)
        self._oom_kills.poll(child for running in self._incarnations.values() for child in running.children())
        updates: list[pb.IncarnationState] = []
        for name, incarnation in list(self._incarnations.items()):
            if (state := incarnation.poll()) is None:
                continue
            if everything or state != self._reported.get(name):
                updates.append(state)
            self._reported[name] = state
            if state.gone:
                self.backup.release(name)
            if incarnation.discarded and state.gone:
                del self._incarnations[name], self._reported[name]
                self._version_of.pop(name, None)
        reap_orphans()
        return updates

    def close(self) -> bool:
        """Kill all ranks and the zygote. Returns whether they are gone; may be called until they are."""
        zygote_gone = False not in [zygote.close() for zygote in self._zygotes]
        self._stacks.close()
        self._held.clear()
        for name in self._incarnations:
            self.execute(pb.HostOrder(discard=name))
        self.poll(0.0)
        if not self.checker.close() or self._incarnations or not zygote_gone:
            return False
        self.backup.release_all()
        if not self.backup.is_idle:
            return False
        prctl.adopt_orphans(False)
        self._reader.submit(self._remove_fault_pipes)
        return True

    def _remove_fault_pipes(self) -> None:
        with contextlib.suppress(OSError):
            for left in (self._folder / "events").glob("faults-*"):
                ownership.remove_own(left, within=self._folder)

    def _start(self, order: pb.StartIncarnation) -> None:
        place = Place(
            replica_index=order.replica_index,
            replaces=order.replaces,
            fault_step=order.fault_step,
            run_id=order.run_id,
            is_first=order.number == 1,
            slot=order.slot,
            incarnation=order.incarnation,
            master_port=order.master_port or self._ports.pick(),
            lighthouse_address=self.lighthouse_address,
            events_folder=self._folder / "events",
            master_host=order.master_host,
            is_canary=order.canary if order.version else None,
        )
        count = self._run.launch.ranks_per_host
        replica_id = self._run.all_replica_ids[order.replica_index]
        numbers = range(order.host_rank * count, (order.host_rank + 1) * count)
        logs = {number: self._folder / "logs" / f"{replica_id}.{number}.log" for number in numbers}
        incarnation = self._incarnations[order.incarnation] = HostIncarnation(
            order.incarnation, place.master_port, logs, self._oom_kills
        )
        before = self._incarnations.get(order.predecessor)
        self._version_of[order.incarnation] = order.version
        try:
            program = self._program(order.version)
        except ConfigError as error:
            incarnation.fail(str(error), limit_of(self._environment), numbers[0])
            return
        for number in numbers:
            log = logs[number] if order.number else self._waiting_log
            start = partial(
                self._start_rank,
                program,
                incarnation,
                place,
                number,
                log,
                stands_by=not (order.number or order.replaces),
            )
            if before is None:
                start()
            elif number == order.dead_rank:
                incarnation.start_after(before, start)
            else:
                incarnation.keep(number, before.ranks.pop(number), incarnation_variables(place))
        if order.number:
            incarnation.begin(order.number)

    def _start_rank(
        self,
        program: Program,
        incarnation: HostIncarnation,
        place: Place,
        number: int,
        log: Path,
        stands_by: bool,
    ) -> None:
        environment = rank_environment(self._environment, program.run, place, number)
        environment[checkpoint_backup.VARIABLE] = str(self.backup.folder)
        environment[own_stacks.VARIABLE] = self._stacks.address
        fork = None if program.zygote is None else program.zygote.fork
        is_warm = program.zygote is not None and program.zygote.is_warm
        if stands_by:
            environment[standby.VARIABLE] = self._run.standby_memory
        elif self._run.launch.restarts.restart == "rank":
            environment[standby.SURVIVOR_VARIABLE] = "1"
        else:
            child = ChildProcess(program.command, environment, log, fork=fork)
            incarnation.add(number, Rank(child, None, is_warm and child.forked), stands_by)
            return
        ours, theirs = socket.socketpair()
        with theirs:
            child = ChildProcess(program.command, environment, log, theirs.fileno(), fork)
        incarnation.add(number, Rank(child, ours, is_warm and child.forked), stands_by)

    def _start_worker(self, order: pb.StartWorker) -> None:
        log = self._folder / "logs" / f"{order.pool}_{order.index}.log"
        incarnation = self._incarnations[order.incarnation] = HostIncarnation(
            order.incarnation, 0, {0: log}, self._oom_kills
        )
        try:
            command, environment = self._worker_processes.pop(order.incarnation).result()
        except ValueError as error:
            incarnation.fail(str(error), limit_of(self._environment))
            return
        incarnation.begin(order.number)
        incarnation.add(0, Rank(ChildProcess(command, environment, log)), stands_by=False)

    def _read_stacks(self, order: pb.CollectStacks) -> None:
        ranks = {
            RankName(replica_id, number, order.host): rank.child
            for name, replica_id in order.groups.items()
            if name in self._incarnations
            for number, rank in self._incarnations[name].ranks.items()
            if rank.child.exit_status() is None
        }
        self._stacks.start(order.id, order.host, ranks)

    def _log_zygote(self, pid: int, state: str, reason: str) -> None:
        self._events.emit("zygote", pid=pid, state=state, reason=reason)


def is_start(order: pb.HostOrder) -> bool:
    """Return whether the order starts ranks or a worker."""
    return order.WhichOneof("body") in ("start", "start_worker")


def _subjects(order: pb.HostOrder) -> set[str]:
    """Return the incarnations that an order starts, changes or ends."""
    bodies = (order.start, order.start_worker, order.begin, order.signal)
    return {*(body.incarnation for body in bodies), order.start.predecessor, order.discard} - {""}


def _rank_of(order: pb.SignalIncarnation | pb.InjectFault) -> int | None:
    return order.rank if order.HasField("rank") else None
