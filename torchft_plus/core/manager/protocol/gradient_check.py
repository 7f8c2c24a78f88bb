"""Grades the difference between two processes' gradients for one batch, in a proof, an audit, an update or a resume. Pure.

An autotuner chooses its kernels once in each process, so repeats within a process do not show their effect. The
difference between two proven groups does. But those may have chosen the same kernels, or only one may be left, so each
kind of computation is also allowed some rounding.

Rounding points in no particular direction, so it changes the gradient's norms and the loss far less than the gradient.
For SmolLM2-135M in bf16, other block sizes changed the gradient by up to 5 %, the norms by 1.4 % and the loss by 0.5 %.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import IntEnum, auto
from itertools import pairwise
from typing import NamedTuple

from torchft_plus.pb import peer_pb2 as pb

NOISE_FACTOR = 4.0
"""For noise in many values, one measured distance is this many times another less than once in a million."""
LEAST_TOLERANCE = 1e-5
"""Another order of summation changes a float32 gradient by less than this share of its norm."""
HIDES_THE_ANSWER = 0.1
"""A tolerance above this share of the norm would also admit a gradient that is plainly wrong."""
ROUNDING_IN_16_BITS = 0.08
_NORM_WEIGHT = 4.0
_FORWARD_WEIGHT = 8.0
_STRAIGHT = 0.9
"""Two random directions among a sketch's 16 have this cosine about once in a million."""
_LEAST_DRIFTING_VALUES = 4


class Rules(NamedTuple):
    """What all members of a quorum judge by."""

    tolerance: float = 0.0
    """The run's ``audit_tolerance``."""
    exact_sums: bool = False

    @property
    def allows_rounding(self) -> bool:
        """False if the run says itself how far its gradients may differ."""
        return not self.tolerance and not self.exact_sums


class Grade(IntEnum):
    """How well a difference is explained, from best to worst."""

    SAME = auto()
    NOISY = auto()
    """Proven groups differ as much, but that could hide an error."""
    NEAR = auto()
    """Other kernels may explain it, but nothing shows that they do."""
    FAR = auto()


class Difference(NamedTuple):
    """How far two results are apart, in shares of their size."""

    distance: float
    norms: float = 0.0
    forward: float = 0.0
    """The difference of the loss or the buffers. It never makes a grade FAR, because a loss may be close to 0."""

    @property
    def size(self) -> float:
        """The distance at which rounding would have these effects on the gradient."""
        return max(self.distance, _NORM_WEIGHT * self.norms)


class Rounding(NamedTuple):
    """The sizes of a difference that other kernels explain."""

    assumed: float
    """A smaller difference is healthy."""
    if_measured: float
    """A smaller one is healthy if proven groups differ as much."""
    possible: float
    """A smaller one excludes no group."""

    def grade(self, difference: Difference, noise: float) -> Grade:
        """Grade the difference of two results. ``noise`` is the size of that between results which are known to be right."""
        healthy = max(self.assumed, min(NOISE_FACTOR * noise, self.if_measured))
        if max(difference.size, _FORWARD_WEIGHT * difference.forward) < healthy:
            return Grade.SAME
        if difference.size < NOISE_FACTOR * noise:
            return Grade.NOISY
        return Grade.NEAR if difference.size < self.possible else Grade.FAR


def grade(difference: Difference, noise: float, standard: pb.TurnResult | pb.Fingerprint) -> Grade:
    """Grade a result that is not equal to ``standard``. ``noise`` is the size of the difference between proven groups."""
    return _rounding(standard).grade(difference, noise)


def _rounding(standard: pb.TurnResult | pb.Fingerprint) -> Rounding:
    """Return the rounding that is allowed for the kind of computation that has produced ``standard``."""
    if standard.on_accelerator and standard.low_precision:
        return Rounding(
            assumed=ROUNDING_IN_16_BITS,
            if_measured=HIDES_THE_ANSWER,
            possible=NOISE_FACTOR * ROUNDING_IN_16_BITS,
        )
    if standard.on_accelerator:
        # The type of its gradients does not show whether it used TF32, or has a frozen part in 16 bits.
        return Rounding(assumed=LEAST_TOLERANCE, if_measured=HIDES_THE_ANSWER, possible=ROUNDING_IN_16_BITS)
    if standard.low_precision:
        return Rounding(assumed=0.0, if_measured=HIDES_THE_ANSWER, possible=ROUNDING_IN_16_BITS)
    return Rounding(assumed=0.0, if_measured=100 * LEAST_TOLERANCE, possible=0.0)


def distance(one: Sequence[float], other: Sequence[float]) -> float:
    """Return the Euclidean distance."""
    # All members must get the same bits, which ``math.dist`` does not promise across versions of Python.
    squares = 0.0
    for first, second in zip(one, other, strict=False):
        squares += (first - second) * (first - second)
    return math.sqrt(squares)


def relative_distance(one: Sequence[float], other: Sequence[float]) -> float:
    """Return the distance as a share of the larger norm."""
    norm = max(distance(values, [0.0] * len(values)) for values in (one, other))
    return distance(one, other) / (norm or 1.0)


def is_in_line(first: Sequence[float], second: Sequence[float], other: Sequence[float]) -> bool:
    """Return whether ``other`` is on the line through two repeats, as it is if one changing value explains all three."""
    step = distance(first, second)
    near, far = sorted((distance(first, other), distance(second, other)))
    is_beyond = far - near >= _STRAIGHT * step
    is_between = _STRAIGHT * (near + far) <= step
    return is_beyond or is_between


def is_drifting(repeats: Sequence[Sequence[float]]) -> bool:
    """Return whether the repeats move steadily from the first to the last. Noise has no order."""
    behind = [distance(repeats[0], repeat) for repeat in repeats]
    ahead = [distance(repeat, repeats[-1]) for repeat in repeats]
    return (
        len(set(behind)) >= _LEAST_DRIFTING_VALUES
        and all(earlier <= later for earlier, later in pairwise(behind))
        and all(earlier >= later for earlier, later in pairwise(ahead))
    )
