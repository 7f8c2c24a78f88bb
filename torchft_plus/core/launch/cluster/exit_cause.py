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
    end = _end_of_explanation(lines, status)
    first = max(0, end - _SHOWN_LINES)
    # The frames of a traceback are indented, so this goes back to its heading.
    while first and _RANK_PREFIX.sub("", lines[first]).startswith("  "):
        first -= 1
    return [shortened(line) for line in lines[first:end]]


def _end_of_explanation(lines: Sequence[str], status: int) -> int:
    """Return the index after the last exception or message of ours that fits ``status``, or else the end of the output."""
    # nanobind lists its leaks when the interpreter exits, after the program's own output.
    end = next((n for n, line in enumerate(lines) if line.startswith("nanobind: leaked")), len(lines))
    found = end
    in_traceback = False
    for number, line in enumerate(_RANK_PREFIX.sub("", line) for line in lines[:end]):
        is_exception = in_traceback and bool(line[:1].strip())  # It is the first line without an indent.
        is_our_message = line.startswith(_OURS) and status in _OUR_STATUSES
        if line.startswith("Traceback (most recent call last)"):
            in_traceback = status in (1, exit_status.REFUSED, exit_status.BAD_DATA)
        elif is_exception or is_our_message:
            # A wrapper only reports that its child has failed.
            is_explained = found < end and _FAILED_CHILD.match(line) is not None
            if not is_explained:
                found = number + 1
            in_traceback = False
    return found


def ends_with_our_message(lines: Sequence[str]) -> bool:
    """Return whether the result of ``explaining_lines`` ends with a message of this package, which needs no context."""
    return _last_line(lines).startswith(_OURS)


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
    told = [event for event in events if is_own_error(event) or event.integer("status") == status]
    causes = told or [event for event in events if event.group_rank == rank]
    if causes:
        first = causes[0]
        prefix = "" if first.group_rank == rank else f"rank {first.group_rank}: "
        return shortened(prefix + first.text("reason"))
    return _last_line(lines).removeprefix(_OURS)


def _last_line(lines: Sequence[str]) -> str:
    return _RANK_PREFIX.sub("", lines[-1]) if lines else ""
