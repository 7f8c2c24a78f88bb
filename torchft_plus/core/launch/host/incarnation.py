"""The processes that one incarnation of a replica group has on this host."""

from __future__ import annotations

import contextlib
import json
import signal
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from torchft_plus.core.launch.cluster.exit_cause import SEARCHED_LINES, explaining_lines
from torchft_plus.core.launch.host import activity
from torchft_plus.core.launch.host.oom_kills import OomKills
from torchft_plus.core.launch.host.output import write_note
from torchft_plus.core.launch.host.process import ChildProcess
from torchft_plus.core.process import standby
from torchft_plus.pb import host_pb2 as pb


@dataclass(frozen=True, slots=True)
class Rank:
    """A process, and its standard input if it takes orders there."""

    child: ChildProcess
    link: socket.socket | None = None
    is_warm: bool = False
    """It was forked from a zygote that has its imports."""


class HostIncarnation:
    """Signals and watches the ranks of one incarnation. Created by ``HostAgent``.

    Args:
        incarnation: the incarnation's id.
        master_port: the port of the group's rendezvous.
        logs: each rank's log file, which receives its output once ``begin`` is called.
        oom_kills: those on this host.
    """

    def __init__(
        self, incarnation: str, master_port: int, logs: Mapping[int, Path], oom_kills: OomKills
    ) -> None:
        self.id = incarnation
        self.ranks: dict[int, Rank] = {}
        self.discarded = self._terminated = False
        self._master_port = master_port
        self._logs = logs
        self._oom_kills = oom_kills
        self._unready: set[int] = set()
        self._stands_by = False
        self._heading = ""
        self._measured = activity.Measurement(0, False)
        self._exits: dict[int, pb.RankExit] = {}
        self._successor: tuple[HostIncarnation, Callable[[], None]] | None = None

    @property
    def descriptors(self) -> list[int]:
        """The pidfds of the ranks that have not been reaped. Each is readable once its process has exited."""
        return [rank.child.pidfd for rank in self.ranks.values() if not rank.child.reaped]

    @property
    def is_standby(self) -> bool:
        """Whether it only waits to take over, and so holds no state."""
        return self._stands_by and not self._heading

    def add(self, number: int, rank: Rank, stands_by: bool) -> None:
        """Add a newly started rank."""
        self.ranks[number] = rank
        self._stands_by = stands_by
        if stands_by:
            self._unready.add(number)
        elif self._heading:
            rank.child.output.move_to(self._logs[number], self._heading)

    def fail(self, message: str, log_limit_bytes: int, rank: int = 0) -> None:
        """Report that the processes could not be started."""
        write_note(self._logs[rank], log_limit_bytes, message)  # The summary names that log.
        self._exits[rank] = pb.RankExit(rank=rank, status=2, last_lines=[message])

    def keep(self, number: int, rank: Rank, variables: Mapping[str, str]) -> None:
        """Add a surviving rank of the previous incarnation, and send it the new ``variables`` (``manager.surviving_rank``)."""
        self.ranks[number] = rank
        self._unready.add(number)
        _send(rank, json.dumps(variables).encode())

    def start_after(self, predecessor: HostIncarnation, start: Callable[[], None]) -> None:
        """Call ``start`` once the remaining ranks of ``predecessor`` have exited and freed their devices."""
        self._successor = predecessor, start

    def begin(self, number: int) -> None:
        """Make this the group's current incarnation. A standby takes over as soon as it is built."""
        if self._heading:
            return
        self._heading = f"--- incarnation {number} ({self.id})\n"
        for index, rank in self.ranks.items():
            rank.child.output.move_to(self._logs[index], self._heading)
            if self._stands_by:
                _send(rank, standby.TAKE_OVER)
        if self._stands_by:
            self.signal(signal.SIGCONT)  # The standby may have been frozen while it waited.

    def signal(self, number: signal.Signals, rank: int | None = None) -> None:
        """Send a signal to all ranks, or to one if it is on this host."""
        if rank is None and number in (signal.SIGKILL, signal.SIGTERM):
            self._successor = None
        self._terminated |= number == signal.SIGTERM and not self._exits
        for child in self.children(rank):
            child.signal(number)

    def measure(self, pid_with_manager: Callable[[int], int | None]) -> None:
        """Measure the ranks for the watchdog. What they print is not progress."""
        children = [child for child in self.children() if not child.reaped]
        leaders = {child.pid for child in children}
        moved_bytes, is_stopped = activity.measure(leaders, {pid_with_manager(pid) or pid for pid in leaders})
        printed_bytes = sum(child.output.read_bytes for child in children)
        self._measured = activity.Measurement(max(0, moved_bytes - printed_bytes), is_stopped)

    def children(self, rank: int | None = None) -> list[ChildProcess]:
        """Return the processes of all ranks, or of one."""
        return [process.child for number, process in sorted(self.ranks.items()) if rank in (None, number)]

    def poll(self) -> pb.IncarnationState | None:
        """Reap exited ranks and return the state, or None while a rank has yet to be started. Never blocks."""
        if self._successor is not None:
            predecessor, start = self._successor
            if predecessor.descriptors:
                return None
            self._successor = None
            start()
        for number, rank in self.ranks.items():
            self._watch(number, rank)
        children = self.children()
        return pb.IncarnationState(
            incarnation=self.id,
            pids=[child.pid for child in children],
            master_port=self._master_port,
            forked=all(rank.is_warm for rank in self.ranks.values()),
            ready=not self._unready,
            exits=self._exits.values(),
            over=self._exits.keys() >= self.ranks.keys(),
            gone=all(child.reaped for child in children),
            terminated=self._terminated,
            moved_bytes=self._measured.moved_bytes,
            stopped=self._measured.is_stopped,
        )

    def _watch(self, number: int, rank: Rank) -> None:
        child = rank.child
        if number in self._unready and _is_ready(rank):
            self._unready.discard(number)
        if child.reap() and rank.link is not None:
            rank.link.close()
        if number not in self._exits and (status := child.exit_status()) is not None:
            lines = explaining_lines(child.last_lines(SEARCHED_LINES), status) if status else []
            self._exits[number] = pb.RankExit(rank=number, status=status, last_lines=lines)
            if child.was_killed_by_others() and self._oom_kills.claim():
                self._exits[number].out_of_memory = True
                self._exits[number].memory_limit_bytes = self._oom_kills.limit_bytes()


def _send(rank: Rank, order: bytes) -> None:
    if rank.link is not None:
        with contextlib.suppress(OSError):  # ``poll`` will notice if the rank has died.
            rank.link.send(order, socket.MSG_DONTWAIT)


def _is_ready(rank: Rank) -> bool:
    try:
        return rank.link is not None and rank.link.recv(16, socket.MSG_DONTWAIT) == standby.READY
    except OSError:
        return False
