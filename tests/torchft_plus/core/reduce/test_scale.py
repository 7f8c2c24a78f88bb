"""An average that fits its dtype never overflows in between, and is bit-identical on all members.

This holds for any dtype, weights and number of groups.
"""

from __future__ import annotations

import math
from fractions import Fraction
from typing import Any, cast

import pytest
import torch
from held_communicator import HeldCommunicator
from hypothesis import given, settings
from hypothesis import strategies as st
from support.rank_processes import Rank, run_ranks, wait_ended
from torch.distributed import ReduceOp
from torch.nn import Module, Parameter

from torchft_plus.core.communicators.operation import PostedOperation
from torchft_plus.core.reduce.codec import codec
from torchft_plus.core.reduce.model_buffers import persistent_buffers
from torchft_plus.core.reduce.recorded import RecordedOperations
from torchft_plus.core.reduce.reducer import GradientReducer
from torchft_plus.core.reduce.scale import (
    HEADROOM_BITS,
    SLACK_BITS,
    average_factor,
    contribution_factor,
    divisor_exponent,
    first_exponent,
    next_exponent,
    weight_exponent,
)

DTYPES = (torch.float16, torch.bfloat16, torch.float32, torch.float64)
WEIGHTS = st.sampled_from([0.0, 1e-6, 0.3, 0.5, 1.0, 3.0, 4096.0, 1e9])


class Ring:
    """Members in one process: the n-th operations of all are summed, one after the other, in their own dtype."""

    def __init__(self, world_size: int) -> None:
        self.started: list[list[torch.Tensor]] = [[] for _ in range(world_size)]
        self.communicators = [RingCommunicator(self, rank, world_size) for rank in range(world_size)]

    def run(self) -> None:
        for tensors in zip(*self.started, strict=True):
            total = tensors[0].clone()
            for tensor in tensors[1:]:
                total += tensor
            for tensor in tensors:
                tensor.copy_(total)
        for communicator in self.communicators:
            communicator.end()


class RingCommunicator(HeldCommunicator):
    def __init__(self, ring: Ring, rank: int, world_size: int) -> None:
        super().__init__(world_size)
        self._ring, self._rank = ring, rank

    def allreduce(self, tensor: torch.Tensor, op: Any = None) -> PostedOperation:
        assert op == ReduceOp.SUM
        self._ring.started[self._rank].append(tensor)
        return super().allreduce(tensor, op)


def _values(dtype: torch.dtype, shares: list[float]) -> torch.Tensor:
    """Shares of the largest number of ``dtype``."""
    largest = torch.finfo(dtype).max
    return torch.tensor([share * largest for share in shares], dtype=torch.float64).to(dtype)


def _check(got: torch.Tensor, inputs: list[torch.Tensor], weights: list[float], exponent: int) -> None:
    """Check that the error is within the rounding of N additions in this dtype, and that no avoidable overflow occurred."""
    finfo, members = torch.finfo(got.dtype), len(inputs)
    eps, total = Fraction(finfo.eps), sum(map(Fraction, weights))
    least = Fraction(finfo.smallest_normal) * eps
    lost_below = least * (1 + members * Fraction(average_factor(float(total), members, exponent)))
    for at in range(got.numel()):
        terms = [Fraction(w) * Fraction(float(v[at])) / total for w, v in zip(weights, inputs, strict=True)]
        exact, bound = sum(terms), (members + 3) * eps * sum(map(abs, terms)) + lost_below
        if abs(exact) + bound <= Fraction(finfo.max):
            assert math.isfinite(float(got[at])), (float(exact), weights)
            assert abs(Fraction(float(got[at])) - exact) <= bound, (float(got[at]), float(exact), weights)


def _holder(value: torch.Tensor) -> Module:
    holder = Module()
    holder.register_buffer("buffer", value.clone())
    return holder


@pytest.mark.slow
@settings(max_examples=50)
@given(
    st.sampled_from(DTYPES),
    st.lists(
        st.tuples(WEIGHTS, st.lists(st.floats(-1, 1, width=16), min_size=4, max_size=4)),
        min_size=1,
        max_size=8,
    ).filter(lambda members: any(weight > 0 for weight, _ in members)),
)
def test_gradient_and_buffer_averages_do_not_overflow(
    dtype: torch.dtype, members: list[tuple[float, list[float]]]
) -> None:
    weights = [weight for weight, _ in members]
    ring, inputs = Ring(len(members)), [_values(dtype, shares) for _, shares in members]
    parameters = [Parameter(torch.zeros(4, dtype=dtype)) for _ in members]
    holders = [_holder(value) for value in inputs]
    buffers = [cast(torch.Tensor, holder.buffer) for holder in holders]
    exponent = first_exponent(weights)
    reducers = [
        GradientReducer([("p", parameter)], buffers=persistent_buffers(holder))
        for parameter, holder in zip(parameters, holders, strict=True)
    ]
    for reducer, communicator, weight, parameter, value in zip(
        reducers, ring.communicators, weights, parameters, inputs, strict=True
    ):
        reducer.set_scale(exponent)
        reducer.begin(cast(Any, communicator), weight)
        parameter.grad = value.clone()
        reducer.post(cast(Any, communicator))
    ring.run()
    for reducer in reducers:
        reducer.write_back(math.fsum(weights))
    if len(members) == 1:
        assert torch.equal(cast(torch.Tensor, parameters[0].grad), inputs[0]), "alone: bit for bit"
        return
    for got in ([cast(torch.Tensor, parameter.grad) for parameter in parameters], buffers):
        assert all(torch.equal(one, got[0]) for one in got)
        _check(got[0], inputs, weights, exponent)


@settings(max_examples=30)
@given(
    st.sampled_from(DTYPES),
    st.lists(
        st.tuples(st.booleans(), st.lists(st.floats(-1, 1, width=16), min_size=4, max_size=4)),
        min_size=1,
        max_size=8,
    ),
)
def test_recorded_averages_do_not_overflow(
    dtype: torch.dtype, members: list[tuple[bool, list[float]]]
) -> None:
    ring, inputs = Ring(len(members)), [_values(dtype, shares) for _, shares in members]
    tensors = [value.clone() for value in inputs]
    recorded = [RecordedOperations() for _ in members]
    for one, communicator, (contributes, _), tensor in zip(
        recorded, ring.communicators, members, tensors, strict=True
    ):
        one.begin(cast(Any, communicator), float(contributes))
        one.start(tensor, ReduceOp.AVG)
    ring.run()
    for one in recorded:
        one.write_back(1.0)
    weights = [float(contributes) for contributes, _ in members]
    assert all(torch.equal(tensor, tensors[0]) for tensor in tensors)
    if any(weights):
        _check(tensors[0], inputs, weights, 0)
    else:
        assert not tensors[0].any()


def test_a_float16_average_of_40000_does_not_overflow() -> None:
    """40,000 on each of two groups in float16, plain and with a weight of 4096: the average is 40,000."""
    for weight in (1.0, 4096.0):
        ring = Ring(2)
        parameters = [Parameter(torch.zeros(2, dtype=torch.float16)) for _ in range(2)]
        for parameter, communicator in zip(parameters, ring.communicators, strict=True):
            reducer = GradientReducer([("p", parameter)])
            reducer.set_scale(first_exponent([weight, weight]))
            reducer.begin(cast(Any, communicator), weight)
            parameter.grad = torch.full((2,), 40_000.0, dtype=torch.float16)
            reducer.post(cast(Any, communicator))
            communicator.reducer = reducer  # type: ignore[attr-defined]
        ring.run()
        for parameter, communicator in zip(parameters, ring.communicators, strict=True):
            communicator.reducer.write_back(2 * weight)  # type: ignore[attr-defined]
            assert parameter.grad is not None and parameter.grad.tolist() == [40_000.0] * 2


def test_a_requested_sum_is_not_rescaled_and_may_overflow() -> None:
    ring = Ring(2)
    recorded = [RecordedOperations() for _ in range(2)]
    tensors = [torch.full((2,), 40_000.0, dtype=torch.float16) for _ in range(2)]
    for one, communicator, tensor in zip(recorded, ring.communicators, tensors, strict=True):
        one.begin(cast(Any, communicator), 1.0)
        one.start(tensor, ReduceOp.SUM)
    ring.run()
    for one in recorded:
        one.write_back(2.0)
    assert all(torch.isinf(tensor).all() for tensor in tensors)


def test_an_infinite_input_stays_infinite() -> None:
    ring = Ring(2)
    recorded = [RecordedOperations() for _ in range(2)]
    tensors = [torch.tensor([value], dtype=torch.float16) for value in (float("inf"), 1.0)]
    for one, communicator, tensor in zip(recorded, ring.communicators, tensors, strict=True):
        one.begin(cast(Any, communicator), 1.0)
        one.start(tensor, ReduceOp.AVG)
    ring.run()
    for one in recorded:
        one.write_back(2.0)
    assert all(torch.isinf(tensor).all() for tensor in tensors)


def _near_the_largest(rank: Rank, error_feedback: bool) -> list[list[float]]:
    """Two steps of compressed gradients and a quantised average near the largest float32, with another divisor in the second."""
    communicator, found = rank.communicator(), []
    parameter = Parameter(torch.zeros(64))
    reducer = GradientReducer([("p", parameter)], codec=codec("int8"), error_feedback=error_feedback)
    recorded = RecordedOperations()
    for exponent in (0, 3):
        reducer.set_scale(exponent)
        for reduction in (recorded, reducer):
            reduction.begin(communicator, 1.0)
        parameter.grad = torch.linspace(-3e38, 3e38, 64, dtype=torch.float64).float()
        average = torch.full((64,), 3e38)
        recorded.start(average, ReduceOp.AVG, codec("int8"))
        wait_ended(
            [op for reduction in (reducer, recorded) for op in reduction.post(communicator).operations]
        )
        for reduction in (recorded, reducer):
            reduction.write_back(float(rank.size))
        found += [cast(torch.Tensor, parameter.grad).tolist(), average.tolist()]
    return found


@pytest.mark.parametrize("error_feedback", [False, True])
def test_compressed_averages_do_not_overflow(error_feedback: bool) -> None:
    results = run_ranks(_near_the_largest, 3, error_feedback)
    assert results[0] == results[1] == results[2]
    exact = torch.linspace(-3e38, 3e38, 64, dtype=torch.float64)
    for gradient, average in (results[0][:2], results[0][2:]):
        assert (torch.tensor(gradient, dtype=torch.float64) - exact).abs().max() < 3e38 * 0.02
        assert (torch.tensor(average, dtype=torch.float64) / 3e38 - 1).abs().max() < 0.02


@given(st.floats(1e-300, 1e300))
def test_an_exponent_is_the_least_power_that_holds_the_weight(weight: float) -> None:
    exponent = weight_exponent(weight)
    assert math.ldexp(1, exponent) >= weight > math.ldexp(1, exponent - 1)


@given(st.integers(1, 300), st.integers(-40, 40), st.floats(1e-6, 1e9))
def test_the_contribution_factor_and_the_average_factor_cancel(
    world_size: int, exponent: int, weight: float
) -> None:
    assert 2 ** (divisor_exponent(world_size, 0)) >= world_size > 2 ** (divisor_exponent(world_size, 0) - 1)
    there = contribution_factor(weight, world_size, exponent)
    assert there * average_factor(weight, world_size, exponent) == pytest.approx(1)


@given(st.integers(-30, 30), st.lists(WEIGHTS, min_size=1, max_size=8))
def test_an_exponent_settles_in_one_round_and_fits_the_weights(current: int, weights: list[float]) -> None:
    exponent = next_exponent(current, weights)
    assert next_exponent(exponent, weights) == exponent, "one more round is enough"
    if any(weights):
        highest = first_exponent(weights)
        assert highest <= exponent <= highest + max(SLACK_BITS, HEADROOM_BITS)


def test_constant_or_slightly_smaller_weights_keep_the_exponent() -> None:
    assert next_exponent(0, [1.0, 1.0]) == next_exponent(0, [0.1, 0.0]) == next_exponent(0, [0.0]) == 0
    assert next_exponent(next_exponent(0, [1.5]), [2.9]) == 2, "a weight that fluctuates has outgrown it once"
