"""Scales contributions down before they are summed, so that the sum cannot overflow if the average fits.

Every member divides by the same power of two, which is exact except for subnormal results. The divisor is the number of
members times their largest weight, each rounded up to a power of two. The sum is then never larger than the largest
contribution. One pass multiplies the result by that divisor and divides it by the total weight.

Members learn the largest weight from the mesh hellos. The round is repeated with a new divisor if a weight does not
fit, or if all weights are 16 times smaller, which would underflow float16. Plain sums and a lone replica are not
scaled. Values within a few units in the last place of the format's maximum can still round to infinity.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

SLACK_BITS = 4
"""How many bits the weights may fall below the quorum's exponent before it is lowered. Only tiny numbers lose precision."""
HEADROOM_BITS = 1
"""Extra bits added when the exponent changes, so that a fluctuating weight does not exceed it again."""


def weight_exponent(weight: float) -> int:
    """Return the smallest e with 2^e >= ``weight``, which must be positive."""
    mantissa, exponent = math.frexp(weight)
    return exponent - 1 if mantissa == 0.5 else exponent


def first_exponent(weights: Iterable[float]) -> int:
    """Return a quorum's initial exponent, given the weights that its members report."""
    return max((weight_exponent(weight) for weight in weights if weight > 0), default=0)


def next_exponent(current: int, weights: Iterable[float]) -> int:
    """Return ``current`` if a step's weights fit under it within ``SLACK_BITS``, else the exponent to repeat the step with."""
    positive = [weight for weight in weights if weight > 0]
    if not positive:
        return current
    highest = weight_exponent(max(positive))
    if current - SLACK_BITS <= highest <= current:
        return current
    return highest + HEADROOM_BITS


def divisor_exponent(world_size: int, exponent: int) -> int:
    """Return log2 of the divisor for contributions. The number of members adds nothing for a lone replica."""
    return (world_size - 1).bit_length() + exponent


def contribution_factor(weight: float, world_size: int, exponent: int) -> float:
    """Return the factor that a contribution is multiplied by before the sum."""
    return math.ldexp(weight, -divisor_exponent(world_size, exponent))


def average_factor(total_weight: float, world_size: int, exponent: int) -> float:
    """Return the factor that turns the sum into the weighted average."""
    return math.ldexp(1 / total_weight, divisor_exponent(world_size, exponent))
