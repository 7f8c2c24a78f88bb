"""Starts the ranks of an unchanged command from a zygote that has imported what the first ranks have.

Ten seconds after a rank's first step, a second zygote imports the installed modules that this rank has imported, in the
same order. It stops before the first module that initializes a GPU driver, starts a thread, fails, or reads a variable that
the launcher or the script sets later. ``logs/waiting.log`` names that module. Until that zygote is ready, starts are
reported as cold.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from torchft_plus.core.launch.host.zygote_process import ZygoteProcess
from torchft_plus.core.process import imported

_FIRST_STEPS_S = 10.0
"""The wait for a patched command's first steps."""
_ATTEMPTS = 2


@dataclass(frozen=True, slots=True)
class _Rank:
    """A forked rank that has yet to report its imports."""

    link: socket.socket
    zygote: ZygoteProcess


class WarmStarts:
    """Has the methods of a ``ZygoteProcess``, and two zygotes.

    The first holds only torch and this package. Once one of its ranks has trained, a second one repeats that rank's imports.
    If a rank of the second one ends before it has trained, that zygote is dropped, in case the early imports were the cause.

    Args:
        make: returns a ``ZygoteProcess``, whose zygote also has the given ``imported.Imports``, if any.
    """

    def __init__(self, make: Callable[[bytes | None], ZygoteProcess]) -> None:
        self._make = make
        self._first = make(None)
        self._second: ZygoteProcess | None = None
        self._second_due_s = 0.0
        """When the second zygote may start. A very short run is spared its imports."""
        self._attempts_left = _ATTEMPTS
        self._dropped: list[ZygoteProcess] = []
        self._ranks: list[_Rank] = []

    @property
    def importing(self) -> bool:
        """See ``ZygoteProcess``. No rank waits for the second zygote."""
        return self._first.importing

    @property
    def is_warm(self) -> bool:
        """Whether a rank that is forked now finds its framework imported."""
        return self._second is not None and self._second.is_warm

    def poll(self, now_s: float, *, may_start: bool) -> None:
        """See ``ZygoteProcess``."""
        self._ranks = [rank for rank in self._ranks if not self._has_answered(rank, now_s)]
        self._dropped = [zygote for zygote in self._dropped if not zygote.close()]
        self._first.poll(now_s, may_start=may_start)
        if self._second is not None:
            self._second.poll(now_s, may_start=may_start and now_s >= self._second_due_s)

    def fork(self, environment: Mapping[str, str], stdin: int, output: int) -> int | None:
        """See ``ZygoteProcess``."""
        zygote = self._second if self._second is not None and self._second.is_warm else self._first
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            pid = zygote.fork(environment, stdin, output, theirs.fileno())
        if pid is None:
            ours.close()
        else:
            ours.setblocking(False)
            self._ranks.append(_Rank(ours, zygote))
        return pid

    def close(self) -> bool:
        """See ``ZygoteProcess``."""
        for rank in self._ranks:
            rank.link.close()
        self._ranks = []
        zygotes = [self._first, *self._dropped, *([self._second] if self._second else [])]
        return False not in [zygote.close() for zygote in zygotes]

    def _has_answered(self, rank: _Rank, now_s: float) -> bool:
        """Read the rank's report or its end, and return whether there was one."""
        try:
            report = rank.link.recv(imported.MOST_BYTES)
        except BlockingIOError:
            return False
        rank.link.close()
        if not report and rank.zygote is self._second:
            self._dropped.append(rank.zygote)
            self._second = None
        elif 0 < len(report) < imported.MOST_BYTES and self._second is None and self._attempts_left:
            self._attempts_left -= 1
            self._second = self._make(report)
            self._second_due_s = now_s + _FIRST_STEPS_S
        return True
