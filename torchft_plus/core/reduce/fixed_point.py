"""Sums whose bits depend on neither the order nor the grouping of the addends. Pure.

The binary digits of a number are cut into *bins* at fixed exponents. Each bin is summed as an integer, and never carries
into the next, so every addition is exact. A Python number keeps all its bins. A tensor is cut into blocks, and a block
keeps the few highest bins that any of its addends reaches. An addend's digits do not depend on which bins are kept, so
dropping a bin early or late gives the same sum.

The sums of a tensor are float64 *rows*, one for each block: the number of the lowest kept bin, and then one slot of
``BLOCK`` integers for each kept bin. Bin b is in slot ``b % slots``, so no digit moves when the kept bins change. A row of
zeros is the empty sum.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable, Mapping
from fractions import Fraction

import torch

BLOCK = 128
BIN_BITS = 36
MAX_ADDENDS = 2 ** (53 - BIN_BITS)
"""The sum of this many digits is still an exact float64."""
LEAST_EXPONENT = -1008
"""Bin 0 counts multiples of 2 to this power. Smaller digits are dropped."""
_BINS = 55
"""A value beyond these bins, from 2^972 up, counts as infinite. All scale factors are then normal numbers."""
_FRACTION_BITS = 30 * BIN_BITS
"""Every float is a multiple of 2 to minus this power."""
_NOT_FINITE = "not finite"


def empty_rows(blocks: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Return empty sums for ``blocks`` blocks of ``dtype``.

    An addend keeps at least 36 bits below the largest value of its block, and 72 if it is a float64.
    """
    slots = 3 if dtype == torch.float64 else 2
    return torch.zeros(blocks, 1 + slots * BLOCK, dtype=torch.float64, device=device)


def blocks_of(elements: int) -> int:
    """Return the number of rows that the sums of ``elements`` values take."""
    return -(-elements // BLOCK)


def add(rows: torch.Tensor, values: torch.Tensor, factor: float = 1.0) -> None:
    """Add ``factor`` times the flat tensor ``values`` to ``rows``, in place. Nothing here waits for the device."""
    # Temporaries fit into the cache of a CPU, and stay small on a GPU.
    piece = 512 if values.is_cpu else 1 << 16
    for some, part in zip(rows.split(piece), values.split(piece * BLOCK), strict=True):
        wide = some.new_empty(len(some), BLOCK)
        wide.view(-1)[: len(part)].copy_(part)
        wide.view(-1)[len(part) :].zero_()
        _add(some, wide if factor == 1 else wide.mul_(factor))


def merge(parts: torch.Tensor) -> torch.Tensor:
    """Return the rows of the sum of ``parts[0]``, ``parts[1]`` and so on, which are rows of equal shape."""
    total = torch.zeros_like(parts[0])
    total[:, 0] = parts[:, :, 0].amax(0)
    bins = _kept_bins(total)
    for part in parts:
        _digits(total).addcmul_(_digits(part), (_kept_bins(part) == bins).to(part.dtype)[..., None])
    return total


def to_values(rows: torch.Tensor) -> torch.Tensor:
    """Return the sums as float64, with a row for each block. A block that had a value which is not finite is all NaN."""
    units = _tables(rows.device)[0][_kept_bins(rows)]
    values = rows.new_zeros(len(rows), BLOCK)  # This also turns -0.0 into 0.0.
    for digits, unit in zip(_digits(rows).unbind(1), units.unbind(1), strict=True):
        values.addcmul_(digits, unit[:, None])
    return values.masked_fill_(not_finite(rows)[:, None], math.nan)


def not_finite(rows: torch.Tensor) -> torch.Tensor:
    """Return for each block whether an addend had a value in it that is not finite."""
    return rows[:, 0] > _BINS - _slots(rows)


def _add(rows: torch.Tensor, wide: torch.Tensor) -> None:
    units, inverses = _tables(rows.device)
    before = _kept_bins(rows)
    largest = wide.abs().amax(1).nan_to_num_(nan=math.inf, posinf=math.inf)
    lowest = torch.bucketize(largest, units[_slots(rows) : _BINS + 1], right=True)
    rows[:, 0].clamp_(min=lowest.to(rows.dtype))
    bins = _kept_bins(rows)
    digits = (wide[:, None] * inverses[bins + 1][..., None]).frac_().mul_(2.0**BIN_BITS).trunc_()
    _digits(rows).mul_((bins == before).to(rows.dtype)[..., None]).add_(digits)


def _slots(rows: torch.Tensor) -> int:
    return rows.shape[1] // BLOCK


def _digits(rows: torch.Tensor) -> torch.Tensor:
    return rows[:, 1:].view(len(rows), _slots(rows), BLOCK)


def _kept_bins(rows: torch.Tensor) -> torch.Tensor:
    """Return the bin in each slot of each row."""
    lowest = rows[:, :1].long()
    slots = _slots(rows)
    return lowest + (torch.arange(slots, device=rows.device) - lowest) % slots


@functools.cache
def _tables(device: torch.device) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the unit of each bin, and its inverse."""
    exponents = [LEAST_EXPONENT + BIN_BITS * number for number in range(_BINS + 2)]
    units, inverses = ([math.ldexp(1.0, sign * exponent) for exponent in exponents] for sign in (1, -1))
    return torch.tensor(units, dtype=torch.float64).to(device), torch.tensor(
        inverses, dtype=torch.float64
    ).to(device)


# --- Python numbers ---


def split_sum(numbers: Iterable[float]) -> dict[str, float]:
    """Return the sum of ``numbers`` by bin. Adding up to ``MAX_ADDENDS`` such results, key by key, is exact."""
    bins = dict[str, float]()
    total = 0
    for number in numbers:
        if math.isfinite(number):
            numerator, denominator = number.as_integer_ratio()
            total += (numerator << _FRACTION_BITS) // denominator
        else:
            bins[_NOT_FINITE] = bins.get(_NOT_FINITE, 0.0) + number
    size = abs(total)
    for shift in range(0, size.bit_length(), BIN_BITS):
        if digit := (size >> shift) % (1 << BIN_BITS):
            bins[str(shift - _FRACTION_BITS)] = float(digit if total > 0 else -digit)
    return bins


def join_sum(bins: Mapping[str, float], divisor: int = 1) -> float:
    """Return the sum that ``split_sum`` has split, divided by ``divisor``, and rounded once."""
    if _NOT_FINITE in bins:
        return bins[_NOT_FINITE] if math.isinf(bins[_NOT_FINITE]) else math.nan
    total = sum(int(digit) * Fraction(2) ** int(exponent) for exponent, digit in bins.items())
    try:
        return float(Fraction(total, divisor))
    except OverflowError:
        return math.inf if total > 0 else -math.inf
