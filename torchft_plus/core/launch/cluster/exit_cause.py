"""Finds the reason why a rank has exited. Pure.

The rank's own event is the best source. Its output is the fallback for a program that never imports this package, or that
prints a message and exits. The very last line is often a library's, printed at exit.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from lighthouse.common import exit_status
from lighthouse.history.event import Event

SEARCHED_LINES = 100
_SHOWN_LINES = 5
_MOST_CHARS = 1_000
_OURS = "torchft-plus: "
_OUR_STATUSES = (exit_status.REFUSED, *range(exit_status.TRY_AGAIN, exit_status.NOT_REPRODUCIBLE + 1))
_FAILED_CHILD = re.compile(r"subprocess\.CalledProcessError: .* returned non-zero exit status")
_RANK_PREFIX = re.compile(r"^\[rank\d+\]: ?")


def explaining_lines(lines: Sequence[str], status: int) -> list[str]:
    """Return a process's last ``lines`` up to the one that best explains its exit status: a few, or a whole traceback."""
    end = next((n for n, line in enumerate(lines) if line.startswith("nanobind: leaked")), len(lines))
    found = end
    in_traceback = False
    for number, line in enumerate(_RANK_PREFIX.sub("", line) for line in lines[:end]):
        if line.startswith("Traceback (most recent call last)"):
            in_traceback = status in (1, exit_status.REFUSED)
        elif (in_traceback and line[:1].strip()) or (line.startswith(_OURS) and status in _OUR_STATUSES):
            # A wrapper only reports that its child has failed.
            is_explained = found < end and _FAILED_CHILD.match(line) is not None
            found = found if is_explained else number + 1
            in_traceback = False
    first = max(0, found - _SHOWN_LINES)
    while first and _RANK_PREFIX.sub("", lines[first]).startswith("  "):
        first -= 1
    return [shortened(line) for line in lines[first:found]]


def ends_with_our_message(lines: Sequence[str]) -> bool:
    """Return whether the result of ``explaining_lines`` ends with a message of this package, which needs no context."""
    return _RANK_PREFIX.sub("", "".join(lines[-1:])).startswith(_OURS)


def shortened(text: str) -> str:
    """Return the beginning of a long text, cut between two words."""
    if len(text) <= _MOST_CHARS:
        return text
    return (text[:_MOST_CHARS].rpartition(" ")[0] or text[:_MOST_CHARS]) + " ..."


def is_own_error(event: Event) -> bool:
    """Return whether a ``fatal`` or ``crashed`` event reports the script's error. A rank may be killed between the two."""
    return event.kind == "crashed" or bool(event.fields.get("raised"))


def cause_of(rank: int, status: int, events: Sequence[Event], lines: Sequence[str]) -> str:
    """Return why a rank has exited, or an empty string if it succeeded or got a signal.

    Args:
        rank: the rank.
        status: its exit status, or the negative signal number.
        events: the ``fatal`` and ``crashed`` events of all ranks of its incarnation, oldest first.
        lines: the result of ``explaining_lines``.
    """
    if status <= 0:
        return ""
    # The first rank to fail is the cause. The others then lose it, and may well exit before it does.
    told = [
        candidate for candidate in events if is_own_error(candidate) or candidate.integer("status") == status
    ]
    if event := next(iter(told or [candidate for candidate in events if candidate.group_rank == rank]), None):
        return shortened(f"rank {event.group_rank}: " * (event.group_rank != rank) + event.text("reason"))
    return _RANK_PREFIX.sub("", "".join(lines[-1:])).removeprefix(_OURS)
