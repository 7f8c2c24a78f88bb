"""Decides from its start and from one batch whether a resuming job is the one that has saved. Pure."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from itertools import combinations
from typing import NamedTuple

from lighthouse.history.programs import some
from torchft_plus.core.manager.protocol.gradient_check import (
    LEAST_TOLERANCE,
    ROUNDING_IN_16_BITS,
    Difference,
    Grade,
    Rounding,
    relative_distance,
)

_OTHER_PROCESSOR = 0.03
"""The most by which another host may change a loss, or a gradient on a CPU."""
_WEIGHT_ROUNDING = 1e-4
_DATA_ROUNDING = 5e-3
"""Covers data that a script computes in 16 bits."""
_CLEARLY_NEARER = 0.9
_LEAST_VALUES = 128
_RELATED = 0.6
"""Two independent draws of ``_LEAST_VALUES`` numbers have this correlation less than once in a billion."""


class Answer(IntEnum):
    """What a comparison shows. Of several answers, the highest counts."""

    SAME = 0
    UNCLEAR = 1
    """There is a difference, which an unchanged job could show too."""
    UNTESTED = 2
    DIFFERENT = 3


class Finding(NamedTuple):
    """An answer, with a clause that explains any but SAME."""

    answer: Answer = Answer.SAME
    text: str = ""


class Seeding(IntEnum):
    """What a script had done with torch's generator when it had built its model and its data."""

    NONE = 0
    """It has set no seed, or one that seems to come from the clock or from chance."""
    SET = 1
    """It has drawn nothing since it set a seed, so the model may be older than that."""
    USED = 2


@dataclass(frozen=True, slots=True)
class Start:
    """How rank 0 of one group began, before anything was loaded."""

    group: str
    seed: int | None
    """None unless the script or its framework fixes it."""
    seeding: Seeding
    weights: list[list[float]]
    """The first values of some parameters."""
    generator: str = ""
    """A digest of the generator's state. A seed fixes the weights only if as many numbers were drawn, which a cache can change."""


@dataclass(frozen=True, slots=True)
class Result:
    """What the forward and backward pass of one batch gave, over the ranks of a group."""

    loss: float = 0.0
    """0 if the loop does not report it."""
    sketch: list[float] = field(default_factory=list[float])
    """Of the gradient. Empty if that is not finite, or not in ``.grad``."""
    resolution: float = 0.0
    ends_turn: bool = False
    """Only then may the ranks have reduced the gradient."""
    kernels: str = ""
    """The type of device and the version of torch. Others may draw other random numbers."""
    processor: str = ""
    """Identifies the CPU and its threads. Empty on an accelerator, where each process may round differently."""


@dataclass(frozen=True, slots=True)
class Batch:
    """The data of a batch, over the ranks of a group, in a form that tells rounding from a change."""

    labels: int
    """A digest of its integers and text."""
    signals: list[list[float]]
    """A sketch of each of its floating-point tensors."""

    def is_near(self, other: Batch) -> bool:
        """Return whether rounding explains any difference."""
        return (self.labels, len(self.signals)) == (other.labels, len(other.signals)) and all(
            relative_distance(*pair) <= _DATA_ROUNDING
            for pair in zip(self.signals, other.signals, strict=True)
        )


@dataclass(frozen=True, slots=True)
class Sample:
    """The first batch of one virtual group in the step after an autosave. A job that resumes from there computes it anyway."""

    step: int
    quorum_id: int
    loader: str
    shard: int
    data: int
    result: Result
    """Empty if the batch was only read."""
    batch: Batch | None = None
    """Without it, only the exact digest in ``data`` can be compared."""
    is_elastic: bool | None = None
    """Whether the batch had the random numbers of an elastic run. None in the record of an earlier release."""

    @property
    def is_computed(self) -> bool:
        """Whether it has more than the data."""
        return self.result != Result()


def has_other_seed(old: Start, new: Start) -> bool:
    """Return whether both have set a seed, and not the same. A script may seed each group differently."""
    return old.group == new.group and None not in (old.seed, new.seed) and old.seed != new.seed


def compare_starts(old: Start, new: Start, seed_sources: Sequence[str] = ()) -> Finding:
    """Compare the seeds and the initial weights. See ``Changes`` for ``seed_sources``."""
    if old.group != new.group:
        return Finding()
    if has_other_seed(old, new):
        text = f"the seed is {new.seed} instead of {old.seed}"
        if seed_sources:
            return Finding(Answer.DIFFERENT, f"{text}, after a change in {some(seed_sources)}")
        return Finding(Answer.UNCLEAR, f"{text}, which the script may have drawn")
    pairs = _comparable(old, new)
    changed = [pair for pair in pairs if relative_distance(*pair) > _WEIGHT_ROUNDING]
    if not changed:
        return Finding()
    # A few tensors, such as a new head or an embedding, often come from a generator that has no seed.
    if old.seeding is new.seeding is Seeding.USED and old.generator == new.generator:
        is_other = 2 * len(changed) > len(pairs)
    else:
        large = sum(len(then) >= _LEAST_VALUES for then, _ in pairs)
        is_other = 2 * sum(not _may_be_redrawn(*pair) for pair in changed) > large
    if is_other:
        return Finding(Answer.DIFFERENT, "the initial weights differ")
    return Finding(Answer.UNCLEAR, "the initial weights differ, and may have no seed")


def compare_with_loaded(
    old: Start, new: Start, trained: Sequence[list[float]], frozen: Sequence[list[float]]
) -> Finding | None:
    """Explain other initial weights if they lie on the job's way, as those of its own checkpoints do. Else return None.

    ``trained`` and ``frozen`` have the first values of each parameter in the state from which the job resumes. A framework
    may have reordered or sharded the parameters since the start, so each sample is compared with the nearest of them.
    """
    changed = [pair for pair in _comparable(old, new) if relative_distance(*pair) > _WEIGHT_ROUNDING]
    if 2 * sum(now in frozen for _, now in changed) > len(changed):  # Training has not moved those.
        return None
    gaps_then: list[float] = []
    gaps_now: list[float] = []
    for then, now in changed:
        if candidates := [values for values in trained if len(values) == len(now)]:
            gaps_then.append(min(math.dist(then, values) for values in candidates))
            gaps_now.append(min(math.dist(now, values) for values in candidates))
    if math.hypot(*gaps_now) < _CLEARLY_NEARER * math.hypot(*gaps_then):
        return Finding()
    if math.hypot(*gaps_now) < math.hypot(*gaps_then) or not gaps_now:
        return Finding(Answer.UNCLEAR, "the initial weights differ, and may be from an early checkpoint")
    return None


def _comparable(old: Start, new: Start) -> list[tuple[list[float], list[float]]]:
    return [
        (then, now)
        for then, now in zip(old.weights, new.weights, strict=False)
        if len(then) == len(now) and len({*then, *now}) > 1
    ]


def _may_be_redrawn(then: Sequence[float], now: Sequence[float]) -> bool:
    """Return whether these may be two draws of one distribution. Two versions of a pretrained model are not."""
    if len(then) < _LEAST_VALUES:
        return True
    narrow, wide = sorted(map(statistics.pstdev, (then, now)))
    return wide < 3 * narrow and statistics.correlation(then, now) < _RELATED


def compare_results(old: Result, repeats: Sequence[Result]) -> Finding:
    """Compare the recorded result with one or more computations of the same batch, whose spread is the noise."""
    new = repeats[0]
    has_sketches = all(result.sketch for result in (old, *repeats))
    if has_sketches and old.ends_turn == new.ends_turn and old.kernels == new.kernels:
        then = old.sketch
        now = [result.sketch for result in repeats]
        text = "the next batch has another gradient"
        rounding = _OTHER_PROCESSOR if old.processor else ROUNDING_IN_16_BITS
    elif old.loss and new.loss:
        then = [old.loss]
        now = [[result.loss] for result in repeats]
        text = "the next batch has another loss"
        rounding = _OTHER_PROCESSOR
    else:
        return Finding(Answer.UNTESTED, "no gradient could be compared")
    distances = [relative_distance(then, values) for values in now]
    if distances[0] <= max(LEAST_TOLERANCE, old.resolution):
        return Finding()
    if old.loss and new.loss:
        text += f" (the loss is {new.loss:.6g}, and was {old.loss:.6g})"
    noise = max((relative_distance(*pair) for pair in combinations(now, 2)), default=0.0)
    if old.kernels != new.kernels:  # They may draw other random numbers.
        rounding = math.inf
    elif old.processor and old.processor == new.processor:
        rounding = 0.0
    # No difference passes as healthy, because an explained one still gives a reservation.
    grade = Rounding(assumed=0.0, if_measured=0.0, possible=rounding).grade(Difference(min(distances)), noise)
    if grade is Grade.NOISY:
        return Finding(Answer.UNCLEAR, "the result of the next batch is not the same each time")
    if grade is Grade.NEAR:
        return Finding(Answer.UNCLEAR, f"{text}, which other kernels may explain")
    return Finding(Answer.DIFFERENT, text)
