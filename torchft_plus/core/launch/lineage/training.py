"""Decides which launches belong to one training. Pure.

Launches are *related* if they have the same checkpoint folder, or the same run file and settings. That includes fresh
starts, so a related launch belongs to the training only if it has continued one of its checkpoints, or was an attempt
that has left nothing.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import replace

from lighthouse.core.ids import COUNTER_BITS
from torchft_plus.core.process.provenance import Provenance, first_of_launch

_OF_THE_CLUSTER = re.compile(
    r"launch\.(?!command|module|env\.)|lighthouse\.|chaos|fault_tolerance\.(?!autosave)"
)
_MOST_DAYS_BETWEEN_ATTEMPTS = 2
_NAMES_OUTPUT = re.compile(r"(folder|dir|out|output|autosave|^launch\.command)$")


class Writers:
    """Finds the launch that has made a commit."""

    def __init__(self, launches: Iterable[Provenance]) -> None:
        self._by_epoch: defaultdict[int, list[Provenance]] = defaultdict(list)
        for launch in launches:
            for first in launch.quorums:
                self._by_epoch[first >> COUNTER_BITS].append(launch)

    def of(self, launch: Provenance) -> Provenance | None:
        """Return the launch that has made the commit from which ``launch`` has started, if it is known."""
        in_epoch = self._by_epoch[launch.from_quorum >> COUNTER_BITS]
        first = first_of_launch(launch.from_quorum, (first for one in in_epoch for first in one.quorums))
        found = {one.id: one for one in in_epoch if first in one.quorums}
        # Lighthouses that start in the same millisecond, as in a job array, give out the same ids.
        tests: tuple[Callable[[Provenance], bool], ...] = (
            lambda one: not set(one.places).isdisjoint(launch.places),
            lambda one: one.id == launch.follows,
            lambda one: _program_of(one) == _program_of(launch),
        )
        for is_closer in tests:
            if len(found) > 1:
                found = {name: one for name, one in found.items() if is_closer(one)} or found
        return next(iter(found.values())) if len(found) == 1 else None


def training_of(last: Provenance, known: Iterable[Provenance]) -> list[Provenance]:
    """Return the launches of the training that has led to ``last``, oldest first, with ``continues`` filled in."""
    by_id = {launch.id: launch for launch in (*known, last)}
    writers = Writers(by_id.values())
    launches = [_with_writer(launch, writers) for launch in sorted(by_id.values(), key=lambda one: one.began)]
    related = _related(last.id, launches)
    trainings = _Sets()
    previous: Provenance | None = None
    idle: list[Provenance] = []
    for launch in related:
        for other in (launch.continues, launch.root, launch.follows, launch.submission):
            if other:
                trainings.join(launch.id, other)
        if launch.from_step is None:  # It would have done what the next launch does.
            idle.append(launch)
            continue
        if previous is not None and _repeats(launch, previous):
            trainings.join(launch.id, previous.id)
        attempt = launch
        while idle and _is_soon_after(attempt, idle[-1]):
            attempt = idle.pop()
            trainings.join(attempt.id, launch.id)
        for attempt in idle:
            trainings.join(attempt.id, (previous or attempt).id)
        idle = []
        previous = launch
    for launch in idle:
        trainings.join(launch.id, (previous or idle[0]).id)
    return [launch for launch in related if trainings.find(launch.id) == trainings.find(last.id)]


def outputs_of(launch: Provenance) -> Hashable:
    """Return what predicts the checkpoint folder of a launch that has not named it yet."""
    outputs = {key: value for key, value in launch.settings.items() if _NAMES_OUTPUT.search(key)}
    return (launch.run_file, *sorted(outputs.items()))


def _program_of(launch: Provenance) -> Hashable:
    program = {key: value for key, value in launch.settings.items() if not _OF_THE_CLUSTER.match(key)}
    return (launch.run_file, *sorted(program.items()))


def _with_writer(launch: Provenance, writers: Writers) -> Provenance:
    writer = None if launch.continues else writers.of(launch)
    if writer is None:
        return launch
    # A restarted group has written this note, and did not know where its launch began.
    return replace(launch, from_step=None) if writer.id == launch.id else replace(launch, continues=writer.id)


def _related(last: str, launches: Sequence[Provenance]) -> list[Provenance]:
    """Return ``last``, and the launches that lead to it through their predecessors."""
    before: dict[str, list[str]] = {}
    newest: dict[Hashable, Provenance] = {}
    for launch in launches:
        found = before[launch.id] = [launch.continues, launch.follows, launch.root]
        certain = [key for key in (*launch.places, launch.submission) if key]
        found += [newest[key].id for key in certain if key in newest]
        likely = (
            [("program", _program_of(launch)), ("outputs", outputs_of(launch))] if launch.run_file else []
        )
        for key in likely:
            other = newest.get(key)
            if other is None or (launch.places and other.places):  # Their folders decide.
                continue
            if key[0] == "program" or None in (launch.from_step, other.from_step):
                found.append(other.id)
        newest |= dict.fromkeys([*certain, *likely], launch)
    reached = {last}
    for launch in reversed(launches):  # A predecessor has begun earlier.
        if launch.id in reached:
            reached.update(before[launch.id])
    return [launch for launch in launches if launch.id in reached]


def _repeats(launch: Provenance, previous: Provenance) -> bool:
    """Return whether ``launch`` has started over because ``previous`` has ended without a checkpoint."""
    has_same_start = (launch.from_step, launch.from_quorum) == (previous.from_step, previous.from_quorum)
    has_ended = (previous.ended or previous.began) <= launch.began
    return has_same_start and has_ended and not previous.has_output and _is_soon_after(launch, previous)


def _is_soon_after(launch: Provenance, attempt: Provenance) -> bool:
    """An attempt that has left nothing is a separate trial if the next launch comes much later."""
    return launch.began - (attempt.ended or attempt.began) <= _MOST_DAYS_BETWEEN_ATTEMPTS * 86_400


class _Sets:
    """Disjoint sets of names (union-find)."""

    def __init__(self) -> None:
        self._parents: dict[str, str] = {}

    def find(self, name: str) -> str:
        while (parent := self._parents.get(name, name)) != name:
            self._parents[name] = self._parents.get(parent, parent)
            name = parent
        return name

    def join(self, name: str, other: str) -> None:
        self._parents[self.find(name)] = self.find(other)
