"""Fixed-point sums, against sums of fractions."""

import math
from collections import Counter
from fractions import Fraction

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from torchft_plus.core.reduce import fixed_point

CPU = torch.device("cpu")
KEPT_BITS = {torch.float32: 36, torch.float64: 72}


def summed(dtype, members):
    """Each member adds its (factor, values) pairs in order, and the members' sums are merged."""
    elements = max(len(values) for member in members for _, values in member)
    parts = [fixed_point.empty_rows(fixed_point.blocks_of(elements), dtype, CPU) for _ in members]
    for rows, member in zip(parts, members, strict=True):
        for factor, values in member:
            fixed_point.add(rows, torch.as_tensor(values, dtype=dtype), factor)
    return fixed_point.to_values(fixed_point.merge(torch.stack(parts))).view(-1)[:elements]


@st.composite
def addends(draw, finite=True):
    dtype = draw(st.sampled_from(list(KEPT_BITS)))
    width = 8 * dtype.itemsize
    limit = 2.0 ** (127 if width == 32 else 900)
    number = st.floats(-limit, limit, width=width) | st.floats(-8, 8, width=width)
    values = st.lists(number if finite else number | st.floats(width=width), min_size=3, max_size=3)
    factor = st.integers(1, 10**6).map(float) | st.floats(2.0**-40, 2.0**20)
    return dtype, draw(st.lists(st.tuples(factor, values), min_size=1, max_size=8))


@settings(max_examples=40)
@given(addends(finite=False), st.data())
def test_no_bit_depends_on_the_order_or_the_grouping(case, data):
    dtype, pairs = case
    members = [[] for _ in range(data.draw(st.integers(1, 4)))]
    for pair in data.draw(st.permutations(pairs)):
        members[data.draw(st.integers(0, len(members) - 1))].append(pair)
    assert torch.equal(summed(dtype, members).view(torch.int64), summed(dtype, [pairs]).view(torch.int64))


@settings(max_examples=40)
@given(addends())
def test_the_error_is_within_the_kept_bits_of_the_largest_addend(case):
    dtype, pairs = case
    products = [[Fraction(factor * value) for value in values] for factor, values in pairs]
    largest = max(abs(one) for some in products for one in some)
    dropped = max(largest / 2 ** KEPT_BITS[dtype], Fraction(2) ** fixed_point.LEAST_EXPONENT)
    for found, column in zip(summed(dtype, [pairs]).tolist(), zip(*products, strict=True), strict=True):
        rounding = sum(map(abs, column)) / 2**51
        assert abs(Fraction(found) - sum(column)) <= len(pairs) * dropped + rounding


@settings(max_examples=40)
@given(
    st.lists(st.tuples(st.integers(-(2**24), 2**24), st.integers(0, 11)), min_size=1), st.integers(-120, 80)
)
def test_float32_values_of_similar_size_are_summed_without_error(numbers, exponent):
    values = [math.ldexp(digits, exponent + shift) for digits, shift in numbers]
    assert summed(torch.float32, [[(1.0, [one]) for one in values]]).item() == math.fsum(values)


@pytest.mark.parametrize("bad", [math.inf, -math.inf, math.nan])
def test_a_value_that_is_not_finite_spoils_its_block_and_no_other(bad):
    ones = torch.ones(600 * fixed_point.BLOCK + 5)
    spoiled = ones.clone()
    spoiled[513 * fixed_point.BLOCK + 1] = bad
    found = summed(torch.float32, [[(1.0, spoiled), (1e30, ones), (-1e30, ones)], [(2.0**90, ones)]])
    assert found.isnan().nonzero().flatten().tolist() == list(range(513 * 128, 514 * 128))
    assert found[~found.isnan()].unique().tolist() == [2.0**90]


def test_the_maximum_number_of_largest_addends_is_summed_exactly():
    rows = fixed_point.empty_rows(1, torch.float64, CPU)
    fixed_point.add(rows, torch.tensor([2.0**36 - 1], dtype=torch.float64))
    for _ in range(17):
        rows = fixed_point.merge(torch.stack([rows, rows]))
    assert fixed_point.to_values(rows)[0, 0].item() == (2**36 - 1) * fixed_point.MAX_ADDENDS


def joined(members, divisor=1):
    bins = Counter()
    for member in members:
        bins.update(fixed_point.split_sum(member))
    return fixed_point.join_sum(bins, divisor)


@settings(max_examples=40)
@given(st.lists(st.lists(st.floats(-1e300, 1e300), max_size=5), max_size=5), st.integers(1, 9))
def test_numbers_are_summed_exactly_and_rounded_once(members, divisor):
    total = sum(Fraction(one) for member in members for one in member)
    assert joined(members, divisor) == float(Fraction(total, divisor))


def test_nonfinite_numbers_stay_nonfinite():
    assert joined([[1.0], [-math.inf, 2.0]]) == -math.inf and joined([[1e308], [1e308]]) == math.inf
    assert math.isnan(joined([[math.inf], [-math.inf]])) and math.isnan(joined([[math.nan, 1.0]]))
