"""The agent of a host: it starts, signals and watches ranks as it is told, and decides nothing.

On a cluster it is a process of its own (``main``). The launcher of a local run has it in its own process.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from lighthouse.common.events import EventLog
from torchft_plus.config import RunFile
from torchft_plus.launch.host import prctl
from torchft_plus.launch.host.life import HostLife, Rank
from torchft_plus.launch.host.ports import PortPicker
from torchft_plus.launch.host.process import ChildProcess, reap_orphans
from torchft_plus.launch.host.rank_environment import (
    Place,
    common_environment,
    life_variables,
    preload_of,
    rank_command,
    rank_environment,
)
from torchft_plus.launch.host.zygote import python_arguments
from torchft_plus.launch.host.zygote_keeper import ZygoteKeeper
from torchft_plus.pb import host_pb2 as pb
from torchft_plus.process import standby
from torchft_plus.process.fault_orders import send_fault


class HostAgent:
    """Owns the ranks of one host, and its zygote.

    Args:
        run: the checked run file.
        folder: where ``logs`` and ``events`` of these ranks go.
        environment: that the ranks inherit.
        events: for what happens to the zygote.
    """

    def __init__(self, run: RunFile, folder: Path, environment: Mapping[str, str], events: EventLog) -> None:
        self.lighthouse_address = ""
        """What ranks are given."""
        self.calm = True
        """No group is on its way back, so that the imports of a new zygote slow none down."""
        self._run, self._folder, self._environment, self._events = run, folder, dict(environment), events
        self._command = rank_command(run)
        self._waiting_log = folder / "logs" / "waiting.log"
        self._ports = PortPicker()
        self._lives: dict[str, HostLife] = {}
        self._told: dict[str, pb.LifeState] = {}
        self._zygote: ZygoteKeeper | None = None
        if run.launch.zygote and (arguments := python_arguments(self._command)):
            common = common_environment(environment, run)
            self._zygote = ZygoteKeeper(
                arguments, preload_of(run), common, self._waiting_log, self._tell_zygote
            )

    @property
    def importing(self) -> bool:
        """True while a rank would start cold only because the zygote is not ready yet."""
        return self._zygote is not None and self._zygote.importing

    @property
    def descriptors(self) -> list[int]:
        """pidfds of all ranks; each is readable when its process is gone."""
        return [descriptor for life in self._lives.values() for descriptor in life.descriptors]

    def open(self, now_s: float) -> None:
        """Start the zygote. Until ``close`` this process adopts orphans, and reaps every child that is no ``ChildProcess``."""
        prctl.adopt_orphans(True)
        self.poll(now_s)

    def obey(self, order: pb.HostOrder) -> None:
        """Carry out an order about a life. One that is repeated, or is about a life that is forgotten, does nothing."""
        match order.WhichOneof("body"):
            case "start" if order.start.incarnation not in self._lives:
                self._start(order.start)
            case "begin" if life := self._lives.get(order.begin.incarnation):
                life.begin(order.begin.number)
            case "signal" if life := self._lives.get(order.signal.incarnation):
                life.signal(signal.Signals[order.signal.signal], _rank_of(order.signal))
            case "inject" if life := self._lives.get(order.inject.incarnation):
                for child in life.children(_rank_of(order.inject)):
                    send_fault(self._folder / "events", child.pid, order.inject.action, order.inject.for_s)
            case "discard" if life := self._lives.get(order.discard):
                life.discarded = True
                life.signal(signal.SIGKILL)
            case _:
                pass

    def poll(self, now_s: float, everything: bool = False) -> list[pb.LifeState]:
        """Look after all processes. Returns the lives that have changed since the last call, or all. Never blocks."""
        if self._zygote is not None:
            self._zygote.poll(now_s, may_start=self.calm)
        news: list[pb.LifeState] = []
        for name, life in list(self._lives.items()):
            if (state := life.poll()) is None:
                continue
            if everything or state != self._told.get(name):
                news.append(state)
            self._told[name] = state
            if life.discarded and state.gone:
                del self._lives[name], self._told[name]
        reap_orphans()
        return news

    def close(self) -> bool:
        """Kill all ranks and the zygote. Returns whether they are gone; may be called until they are."""
        zygote_gone = self._zygote is None or self._zygote.close()
        for name in self._lives:
            self.obey(pb.HostOrder(discard=name))
        self.poll(0.0)
        if self._lives or not zygote_gone:
            return False
        prctl.adopt_orphans(False)
        for left in (self._folder / "events").glob("faults-*"):
            with contextlib.suppress(OSError):
                os.unlink(left)
        return True

    def _start(self, order: pb.StartLife) -> None:
        place = Place(
            replica_index=order.replica_index,
            slot=order.slot,
            incarnation=order.incarnation,
            master_port=order.master_port or self._ports.pick(),
            lighthouse_address=self.lighthouse_address,
            events_folder=self._folder / "events",
            master_host=order.master_host,
        )
        count, replica_id = self._run.launch.ranks_per_host, self._run.replica_ids[order.replica_index]
        numbers = range(order.host_rank * count, (order.host_rank + 1) * count)
        logs = {number: self._folder / "logs" / f"{replica_id}.{number}.log" for number in numbers}
        life = self._lives[order.incarnation] = HostLife(order.incarnation, place.master_port, logs)
        before = self._lives.get(order.predecessor)
        for number in numbers:
            log = logs[number] if order.number else self._waiting_log
            start = partial(self._start_rank, life, place, number, log, stands_by=not order.number)
            if before is None:
                start()
            elif number == order.dead_rank:
                life.start_after(before, start)
            else:
                life.keep(number, before.ranks.pop(number), life_variables(place))
        if order.number:
            life.begin(order.number)

    def _start_rank(self, life: HostLife, place: Place, number: int, log: Path, stands_by: bool) -> None:
        environment = rank_environment(self._environment, self._run, place, number)
        fork = None if self._zygote is None else self._zygote.fork
        if stands_by:
            environment[standby.VARIABLE] = self._run.standby_memory
        elif self._run.launch.restarts.restart == "rank":
            environment[standby.SURVIVOR_VARIABLE] = "1"
        else:
            life.add(number, Rank(ChildProcess(self._command, environment, log, fork=fork)), stands_by)
            return
        ours, theirs = socket.socketpair()
        with theirs:
            child = ChildProcess(self._command, environment, log, theirs.fileno(), fork)
        life.add(number, Rank(child, ours), stands_by)

    def _tell_zygote(self, pid: int, state: str, reason: str) -> None:
        self._events.emit("zygote", pid=pid, state=state, reason=reason)


def _rank_of(order: pb.SignalLife | pb.InjectFault) -> int | None:
    return order.rank if order.HasField("rank") else None
