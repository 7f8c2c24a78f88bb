"""Compares the Python stacks of a run's ranks, and finds the one that explains a hang. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from itertools import dropwhile
from typing import Any, NamedTuple, cast

from lighthouse.core.forming import natural

PYTHON = "python"
"""The ``library`` of frames in the standard library, and in code that has no file."""
RUNNING = "running"
HOLDS_GIL = "holds_gil"
STOPPED = "stopped"
UNREAD = "unread"
"""The values of ``Stack.state``."""
MOST_FRAMES = 48
MOST_THREADS = 3
_PLUMBING = (PYTHON, "torch", "torchft_plus", "lighthouse")
_WAITS = tuple(f"torchft_plus/core/{name}/" for name in ("manager", "communicators", "reduce"))
_INJECTED = "torchft_plus/core/manager/injected/hangs.py"
_ZYGOTE = "torchft_plus/core/launch/host/zygote.py"
_DISPATCH = ("torch/_ops.py", "torch/_library/", "torch/_compile.py", "torch/_dynamo/", "torch/utils/_")


class Frame(NamedTuple):
    """One call. ``library`` is the package that it belongs to, or empty in the user's code.

    A library's ``file`` begins with the package's name, so that it is equal on all hosts.
    """

    file: str
    line: int
    function: str
    library: str = ""

    def __str__(self) -> str:
        return f"{self.file}:{self.line} in {self.function}"


class RankName(NamedTuple):
    """A rank and its host."""

    replica_id: str
    rank: int
    host: str

    def __str__(self) -> str:
        return f"{self.replica_id}.{self.rank}"


class StackActivity(IntEnum):
    """What a stack shows. The lower the value, the more likely it is the cause of a hang, and not its effect."""

    FROZEN = 0
    WORKING = 1
    UNKNOWN = 2
    BACKWARD = 3
    """The autograd engine, which also waits for the collectives of torch's DistributedDataParallel."""
    COLLECTIVE = 4
    WAITING = 5
    """Waiting for the other groups, or for the other ranks to reach the same point of a step."""


@dataclass(frozen=True, slots=True)
class Stack:
    """The training thread of one or more ranks."""

    ranks: tuple[RankName, ...]
    """Never empty."""
    frames: tuple[Frame, ...] = ()
    """Outermost first. Empty if the stack could not be read."""
    state: str = RUNNING
    note: str = ""
    """Why there are no frames."""
    threads: tuple[Frame, ...] = ()
    """The innermost user's frame of each other thread that has one, such as a thread that loads data."""

    @property
    def place(self) -> Frame | None:
        """The innermost frame of the user's code. If there is none, that of a framework, or else of any package."""
        return _place_of(self.frames)

    @property
    def inside(self) -> Frame | None:
        """The innermost frame of a package that ``place`` has called, if it has called one."""
        called = self.frames[len(self.calls) :]
        return next((frame for frame in reversed(called) if frame.library != PYTHON), None)

    @property
    def calls(self) -> tuple[Frame, ...]:
        """The frames up to and including ``place``."""
        place = self.place
        return self.frames[: max((n + 1 for n, frame in enumerate(self.frames) if frame == place), default=0)]

    @property
    def doing(self) -> StackActivity:
        """What the training thread is doing."""
        if self.state in (HOLDS_GIL, STOPPED):
            return StackActivity.FROZEN
        if not self.frames:
            return StackActivity.UNKNOWN
        files = (frame.file for frame in reversed(self.frames) if frame.library != PYTHON)
        file = next((file for file in files if not file.startswith(_DISPATCH)), "")
        if file.startswith(_WAITS) and file != _INJECTED:
            return StackActivity.WAITING
        if file.startswith("torch/distributed/") and not file.startswith("torch/distributed/checkpoint/"):
            return StackActivity.COLLECTIVE
        return StackActivity.BACKWARD if file == "torch/autograd/graph.py" else StackActivity.WORKING

    def as_json(self) -> dict[str, Any]:
        """Return the form in which events carry it."""
        return {
            "ranks": [list(rank) for rank in self.ranks],
            "frames": [list(frame) for frame in self.frames],
            "state": self.state,
            "note": self.note,
            "threads": [list(frame) for frame in self.threads],
        }


def frame_of(path: str, line: int, function: str, homes: Mapping[str, str]) -> Frame:
    """Decide whose code a file is. ``homes`` maps packages that may be outside site-packages to their folders."""
    path = printable(path)
    function = printable(function)
    for folder in ("/site-packages/", "/dist-packages/"):
        if folder in path:
            file = path.rpartition(folder)[2]
            return Frame(file, line, function, file.partition("/")[0].removesuffix(".py"))
    for library, home in homes.items():
        if path.startswith(f"{home}/"):
            return Frame(library + path.removeprefix(home), line, function, library)
    is_generated = "/torchinductor_" in path or (path.startswith("<") and path not in ("<string>", "<stdin>"))
    return Frame(path, line, function, PYTHON if is_generated else "")


def stack_of(
    rank: RankName, training: Sequence[Frame], others: Iterable[Sequence[Frame]], state: str
) -> Stack:
    """Build a rank's stack, of bounded size, from the frames of its training thread and of its other threads."""
    # These frames depend on how the process was started.
    training = (
        list(dropwhile(lambda frame: frame.library == PYTHON or frame.file == _ZYGOTE, training)) or training
    )
    frames = tuple(training[-MOST_FRAMES:])
    place = _place_of(training)
    if place is not None and place not in frames:
        frames = (place, *frames[1:])
    places = (_place_of(thread) for thread in others)
    threads = sorted({frame for frame in places if frame is not None and not frame.library})
    return Stack((rank,), frames, state, threads=tuple(threads[:MOST_THREADS]))


def merge(stacks: Iterable[Stack]) -> list[Stack]:
    """Group the ranks that were led to the same place by the same calls, and are doing the same there.

    The frames within a library are not compared, because ranks that poll or compute there never agree on a line.
    """
    groups: dict[object, list[Stack]] = {}
    for stack in stacks:
        groups.setdefault((stack.calls, stack.doing, stack.state, stack.note), []).append(stack)
    return [
        replace(
            equal[0],
            ranks=tuple(sorted((rank for duplicate in equal for rank in duplicate.ranks), key=_order)),
        )
        for equal in groups.values()
    ]


def by_suspicion(stacks: Iterable[Stack], suspects: Collection[str] = ()) -> list[Stack]:
    """Group equal stacks, and return them with the odd one out first.

    Args:
        stacks: The stacks of all ranks.
        suspects: The groups ("replica_1") or ranks ("replica_1.0") that the others have waited for, if that is known.
            Their stacks come first, and are not grouped with those of other groups, which may be training again.
    """
    singles = [replace(stack, ranks=(rank,)) for stack in stacks for rank in stack.ranks]
    named = {
        rank for single in singles for rank in single.ranks if {rank.replica_id, str(rank)} & {*suspects}
    }
    groups = {rank.replica_id for rank in named}

    def key(stack: Stack) -> tuple[object, ...]:
        # Among ranks in different collectives, the one whose script made the call itself is the likelier culprit.
        depth = len(stack.frames) - len(stack.calls)
        return stack.doing, named.isdisjoint(stack.ranks), len(stack.ranks), depth, _order(stack.ranks[0])

    return [
        stack
        for is_suspect in (True, False)
        for stack in sorted(
            merge(single for single in singles if (single.ranks[0].replica_id in groups) == is_suspect),
            key=key,
        )
    ]


def stacks_in(value: object) -> list[Stack]:
    """Read the ``stacks`` field of an event. Malformed entries are left out."""
    stacks: list[Stack] = []
    if isinstance(value, list):
        for entry in cast("list[Any]", value):
            try:
                ranks = tuple(RankName(printable(a), int(b), printable(c)) for a, b, c in entry["ranks"])
                frames, threads = (
                    tuple(
                        Frame(printable(a), int(b), printable(c), printable(d)) for a, b, c, d in entry[name]
                    )
                    for name in ("frames", "threads")
                )
                state, note = printable(entry["state"]), printable(entry["note"])
            except (ArithmeticError, LookupError, TypeError, ValueError):
                continue
            stacks += [Stack(ranks, frames, state, note, threads)] if ranks else []
    return stacks


def printable(value: object) -> str:
    """Return one short line without control characters, which a terminal would obey."""
    return "".join(sign if sign.isprintable() else "?" for sign in str(value)[-300:])


def _place_of(frames: Sequence[Frame]) -> Frame | None:
    def distance(frame: Frame) -> int:
        return bool(frame.library) + (frame.library in _PLUMBING) + (frame.library == PYTHON)

    return min(reversed(frames), key=distance, default=None)


def _order(rank: RankName) -> tuple[object, ...]:
    return natural(rank.replica_id), rank.rank
