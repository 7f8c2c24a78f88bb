"""Supervises the workers of ``[[launch.workers]]`` (docs/reinforcement-learning.md).

Workers are in no quorum, so each is placed and restarted alone, and the restart policy of the groups never sees them. Each
decision is logged as a ``worker`` event before its order is sent. A launcher that adopts the run continues from those events.

A worker is restarted at once after its first failure, and then after ``launch.restart_delay_ms``, which doubles each time.
Injected faults, lost hosts and failures while the groups are leaving do not count against its budget. A host has room for
its even share of a pool, rounded up. At the end of a run, a further signal to the launcher ends the wait for the workers,
and does not change the exit status.

A worker's log rotates at the same size as a rank's, and does not count toward ``launch.log_limit_mb``.

The launcher's own dashboard and a report from a run folder lack the workers' weights, and a restarted Lighthouse shows a
worker's state as unknown until it changes.
"""

from __future__ import annotations

import itertools
import socket
import time
import uuid
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Any

from lighthouse.common.events import EventLog
from lighthouse.history.exits import out_of_memory
from lighthouse.history.run import RunHistory
from lighthouse.history.workers import WorkerRecord
from torchft_plus.core.config import RunFile
from torchft_plus.core.config.chaos import SIGNALS
from torchft_plus.core.config.workers import WorkerPool
from torchft_plus.core.launch.cluster.fleet import Fleet
from torchft_plus.core.launch.cluster.incarnations import describe_exit
from torchft_plus.pb import host_pb2 as pb

_LOCAL = "local"
"""The host of all workers of a local run, whose other hosts are only slices of the GPUs."""
_FINAL = ("finished", "given_up", "stopped")
_PAUSE_S = 1.0
"""The delay after a failure that does not count against the budget, which would otherwise limit the rate of restarts."""


@dataclass(slots=True, eq=False)
class _Worker:
    name: str
    pool: WorkerPool
    index: int
    host: str
    slot: int
    state: str = "waiting"
    incarnation: str = ""
    """The id of a process that may be alive, even if its host is lost."""
    life: int = 0
    injected: bool = False
    """An injected fault ends this incarnation."""
    due_s: float = 0.0
    failures_s: list[float] = field(default_factory=list[float])


class Workers:
    """Places, starts, restarts and stops the workers of a run.

    Args:
        run: the run file.
        fleet: all hosts. The last ones are given to the pools that want their own.
        log: the launcher's event log.
        history: the run's history, which may be that of an earlier launcher.
        is_stopping: returns whether the groups are being stopped.
    """

    def __init__(
        self, run: RunFile, fleet: Fleet, log: EventLog, history: RunHistory, is_stopping: Callable[[], bool]
    ) -> None:
        self._fleet = fleet
        self._log = log
        self._history = history
        self._is_stopping = is_stopping
        self._layout = run.worker_layout
        self._options = run.launch.restarts
        self._is_local = run.launch.is_local
        earlier = history.description.texts("worker_hosts") if history.description else ()
        self.own_hosts = earlier or fleet.hosts[len(fleet.hosts) - len(self._layout.host_names) :]
        """The hosts that run only workers."""
        self.last_lines: dict[str, list[str]] = {}
        """The last output of the workers that were given up, by the name of their log."""
        own = iter(self.own_hosts)
        self._hosts_of = {
            pool.name: list(itertools.islice(own, pool.hosts)) for pool in self._layout.dedicated
        }
        shared = [_LOCAL] if self._is_local else self.group_hosts[: self._layout.group_hosts]
        self._all: dict[str, _Worker] = {}
        for pool in run.launch.workers:
            homes = self._hosts_of.get(pool.name, shared)
            for index, name in enumerate(pool.names):
                slot, place = divmod(index, len(homes))
                self._all[name] = _Worker(name, pool, index, homes[place], slot)
                _restore(self._all[name], history.record.workers.get(name))
        self._by_id = {worker.incarnation: worker for worker in self._all.values() if worker.incarnation}
        self._pending = {
            worker: None for worker in self._all.values() if worker.state in ("waiting", "restarting")
        }
        """The workers that need a new process, or a host."""
        known = {_LOCAL, *fleet.hosts}  # An earlier launcher may have released a waiting worker's host.
        self._is_up = {worker.host: False for worker in self._all.values() if worker.host not in known}
        self._has_changed = self._is_ending = False

    @property
    def group_hosts(self) -> list[str]:
        """The hosts that groups may use."""
        own = set(self.own_hosts)
        return [host for host in self._fleet.hosts if host not in own]

    @property
    def names(self) -> list[str]:
        """The names of all workers."""
        return list(self._all)

    def description(self) -> dict[str, Any]:
        """Return the fields for the ``run`` event."""
        return {"workers": self.names, "worker_hosts": list(self.own_hosts)}

    def running(self) -> list[str]:
        """Return the names of the workers that a fault can hit."""
        return [
            name for name, worker in self._all.items() if worker.state == "running" and not worker.injected
        ]

    def used_hosts(self) -> set[str]:
        """Return the hosts on which a worker runs, or is about to."""
        return {worker.host for worker in self._all.values() if worker.state not in (*_FINAL, "waiting")}

    # --- reports --------------------------------------------------------------------------------------------

    def update(self, state: pb.IncarnationState, now_s: float) -> bool:
        """Apply a host's report of a process. Return False if that is no current worker."""
        if (worker := self._by_id.get(state.incarnation)) is None:
            return False
        if state.gone:  # Only now is its memory free for a successor.
            self._discard(worker)
            self._on_exit(worker, state, now_s)
        elif worker.state != "running" and not self._is_ending:
            self._pending.pop(worker, None)
            self._enter(worker, "running", pid=next(iter(state.pids), None))
        return True

    def arrived(self, host: str, ids: Collection[str]) -> None:
        """Handle a host whose agent has connected, and runs exactly the incarnations ``ids``."""
        host = _LOCAL if self._is_local else host
        self._is_up[host] = self._has_changed = True
        for worker in list(self._by_id.values()):
            if worker.host != host:
                continue
            if worker.incarnation not in ids:
                self._discard(worker)
                failure = "" if worker.state == "waiting" else "lost its host"
                self._enter(worker, "restarting", failure=failure)
                self._pending[worker] = None
            elif worker.state == "waiting":
                self._pending.pop(worker, None)
                self._enter(worker, "running")

    def lose(self, host: str) -> None:
        """Handle a lost host. Its workers move to free slots, or wait. One that has survived and not moved continues."""
        if self._is_local:
            return
        self._is_up[host] = False
        self._has_changed = True
        for worker in self._all.values():
            if worker.host == host and worker.state not in (*_FINAL, "waiting"):
                self._enter(worker, "waiting", failure="lost its host" if worker.incarnation else "")
                self._pending[worker] = None

    def _on_exit(self, worker: _Worker, state: pb.IncarnationState, now_s: float) -> None:
        exit_ = state.exits[0] if state.exits else pb.RankExit()
        was_asked = worker.injected or state.terminated
        if self._is_ending or not (exit_.status or was_asked):
            self._pending.pop(worker, None)
            self._enter(worker, "stopped" if self._is_ending else "finished")
            return
        # Workers tend to fail when the groups that they talk to leave.
        is_late = self._is_stopping() or any(
            replica.done for replica in self._history.progress.replicas.values()
        )
        counts = not (was_asked or is_late)
        worker.failures_s = [
            at_s for at_s in worker.failures_s if at_s > now_s - self._options.failure_window_s
        ]
        if counts:
            worker.failures_s.append(now_s)
        how = describe_exit(exit_.status)
        if exit_.out_of_memory:
            node = (
                socket.gethostname() if self._is_local else self._history.record.nodes.names.get(worker.host)
            )
            how = out_of_memory(node or worker.host, exit_.memory_limit_bytes)
        if worker.injected:
            how += ", injected"
        fields = {
            "failure": f"died ({how})" if exit_.status else f"left ({how})",
            "counted": counts,
            "last_line": "".join(exit_.last_lines[-1:])[-300:] if exit_.status > 0 else "",
        }
        if counts and len(worker.failures_s) > worker.pool.max_restarts:
            self._pending.pop(worker, None)
            self._enter(worker, "given_up", **fields)
            place = "" if self._is_local else f"hosts/{worker.host}/"
            self.last_lines[f"{place}logs/{worker.name}"] = list(exit_.last_lines)
            return
        delay_s = self._delay_s(len(worker.failures_s)) if counts else _PAUSE_S * (not worker.injected)
        worker.due_s = now_s + delay_s
        self._pending[worker] = None
        self._enter(worker, "restarting", **fields)

    def _delay_s(self, failures: int) -> float:
        delay_ms = self._options.restart_delay_ms * 2 ** min(failures - 2, 30) if failures > 1 else 0
        return min(delay_ms, self._options.restart_delay_max_ms) / 1000

    # --- orders ---------------------------------------------------------------------------------------------

    def tick(self, now_s: float) -> None:
        """Move the workers of lost hosts, and start the workers that are due."""
        if self._has_changed:
            self._has_changed = False
            for pool in self._layout.pools:
                self._move(pool)
        for worker in [
            pending for pending in self._pending if self._is_up.get(pending.host) and now_s >= pending.due_s
        ]:
            del self._pending[worker]
            self._discard(worker)
            worker.incarnation = uuid.uuid4().hex
            worker.injected = False
            worker.life = worker.life + 1
            self._by_id[worker.incarnation] = worker
            self._enter(worker, "starting")
            order = pb.StartWorker(
                incarnation=worker.incarnation,
                pool=worker.pool.name,
                index=worker.index,
                slot=worker.slot,
                number=worker.life,
            )
            self._fleet.send(worker.host, pb.HostOrder(start_worker=order))

    def _move(self, pool: WorkerPool) -> None:
        stranded = [
            pending
            for pending in self._pending
            if pending.pool is pool and self._is_up.get(pending.host) is False
        ]
        if not stranded:
            return
        hosts = [host for host in self._hosts_of.get(pool.name, self.group_hosts) if self._is_up.get(host)]
        taken = {
            (other.host, other.slot)
            for other in self._all.values()
            if other.pool is pool and other.state not in _FINAL
        }
        places = ((host, slot) for slot in range(self._layout.slots(pool)) for host in hosts)
        for worker, place in zip(
            stranded, (candidate for candidate in places if candidate not in taken), strict=False
        ):
            # If this order is lost, the process is discarded when its host reports it again.
            self._discard(worker)
            worker.host, worker.slot = place

    def inject(self, name: str, action: str) -> None:
        """Send a worker the signal of a fault. An exit that follows does not count against its budget."""
        self._all[name].injected |= action in ("kill", "terminate")
        self._signal(self._all[name], SIGNALS[action])

    def terminate(self) -> None:
        """Ask all workers to exit, because the run is over."""
        self._is_ending = True
        for worker in self._by_id.values():
            self._signal(worker, "SIGTERM")
            self._signal(worker, "SIGCONT")  # A stopped process cannot exit.

    def are_gone(self, now_s: float) -> bool:
        """Return whether no reachable host has a worker left."""
        silent = self._fleet.silences(now_s)
        return all(
            worker.host in silent or not self._is_up.get(worker.host) for worker in self._by_id.values()
        )

    def conclude(self) -> None:
        """Log the last state of the remaining workers, which are killed with their agents."""
        for worker in self._all.values():
            self._discard(worker)
            if worker.state not in _FINAL:
                self._enter(worker, "waiting" if worker.state == "waiting" else "stopped")

    def _signal(self, worker: _Worker, name: str) -> None:
        order = pb.SignalIncarnation(incarnation=worker.incarnation, signal=name)
        self._fleet.send(worker.host, pb.HostOrder(signal=order))

    def _discard(self, worker: _Worker) -> None:
        if self._by_id.pop(worker.incarnation, None):
            self._fleet.send(worker.host, pb.HostOrder(discard=worker.incarnation))
        worker.incarnation = ""

    def _enter(self, worker: _Worker, state: str, **fields: Any) -> None:
        worker.state = state
        self._log.emit(
            "worker",
            name=worker.name,
            state=state,
            host=worker.host,
            slot=worker.slot,
            incarnation=worker.incarnation,
            life=worker.life,
            **fields,
        )


def _restore(worker: _Worker, record: WorkerRecord | None) -> None:
    if record is None or (last := record.last) is None:
        return
    worker.host = last.text("host")
    worker.slot = last.integer("slot")
    worker.life = last.integer("life")
    worker.incarnation = last.text("incarnation")
    # A process counts as running again once its agent reports it. "stopped" means that a launcher died in its last moments.
    if last.text("state") in ("finished", "given_up"):
        worker.state = last.text("state")
    worker.failures_s = [moment - time.time() + time.monotonic() for moment in record.counted]
