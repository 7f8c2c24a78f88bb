"""Logs the event ``notice`` when a host is about to be taken away: on SIGUSR2, or when ``launch.notice_command`` says so."""

from __future__ import annotations

import math
import re
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from lighthouse.common.events import EventLog
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.host.checker import HOST_VARIABLE
from torchft_plus.core.launch.host.process import ChildProcess
from torchft_plus.core.launch.host.rank_environment import common_environment, with_own_python

_NOTICE_COMMAND_S = 10.0
"""The wait for ``launch.notice_command``, unless ``launch.notice_every_s`` is longer."""
NO_NOTICE = 1


@dataclass(slots=True)
class _Poll:
    child: ChildProcess | None = None
    next_s: float = 0.0
    """When to start the command, or to kill the running one."""
    limit_s: float = _NOTICE_COMMAND_S
    has_warned: bool = False


class NoticeWatch:
    """Watches for the notices of one machine. Use it on the main thread.

    Args:
        run: the checked run file.
        hosts: the hosts that this machine stands for.
        logs: the folder for the command's output.
        environment: the environment that the ranks inherit.
        events: the event log.
    """

    def __init__(
        self, run: RunFile, hosts: Sequence[str], logs: Path, environment: Mapping[str, str], events: EventLog
    ) -> None:
        self._options = run.launch.restarts
        self._log = logs / "notice_command.log"
        self._events = events
        self._environment = common_environment(environment, run)
        self._polls = {host: _Poll() for host in hosts}
        self._is_signalled = self._is_closed = False

    def on_signal(self, *_: object) -> None:
        """The handler of SIGUSR2."""
        self._is_signalled = True

    def poll(self, now_s: float) -> None:
        """Log new notices, and start or kill the command. Never blocks."""
        is_signalled = self._is_signalled
        self._is_signalled = False
        if is_signalled:
            for host in self._polls:
                self._events.emit("notice", host=host, seconds=self._options.notice_s)
        if self._options.notice_command and not self._is_closed:
            for host, host_poll in self._polls.items():
                if host_poll.child is not None and host_poll.child.reap():
                    child = host_poll.child
                    host_poll.child = None
                    host_poll.next_s = now_s + max(
                        self._options.notice_every_s, self._judge(host, host_poll, child)
                    )
                elif now_s >= host_poll.next_s and host_poll.child is not None:
                    host_poll.child.signal(signal.SIGKILL)
                    host_poll.next_s = math.inf
                    host_poll.limit_s = 2 * host_poll.limit_s
                elif now_s >= host_poll.next_s:
                    command = with_own_python(self._options.notice_command)
                    host_poll.child = ChildProcess(
                        command, self._environment | {HOST_VARIABLE: host}, self._log
                    )
                    host_poll.next_s = now_s + max(host_poll.limit_s, self._options.notice_every_s)

    def close(self) -> bool:
        """Kill the running commands. Returns whether they are gone; may be called until they are."""
        self._is_closed = True
        children = [poll.child for poll in self._polls.values() if poll.child is not None]
        for child in children:
            child.signal(signal.SIGKILL)
        return not [child for child in children if not child.reap()]

    def _judge(self, host: str, poll: _Poll, child: ChildProcess) -> float:
        """Log the result of a command that has ended. Return the seconds of its notice, or 0."""
        status = child.exit_status()
        last_line = "".join(child.last_lines(1)).strip()
        if status in (0, NO_NOTICE):
            poll.limit_s = _NOTICE_COMMAND_S
        if status == 0:
            is_time = re.fullmatch(r"[0-9]{1,9}(\.[0-9]+)?", last_line)
            seconds = float(last_line) if is_time else self._options.notice_s
            self._events.emit("notice", host=host, seconds=seconds)
            return seconds
        if status != NO_NOTICE and not poll.has_warned:
            poll.has_warned = True
            how = "was killed or timed out" if (status or 0) < 0 else f"exited with status {status}"
            text = f"launch.notice_command {how} on {host}, which counts as no notice: see {self._log.name}"
            self._events.emit("warning", text=text)
        return 0.0
