"""A step examines its gradients once, in a few kernels, and leaves little to do after its one wait."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable

import pytest
import torch
from fake_cuda.control import Fake
from support.rank_processes import Rank, run_ranks, wait_ended
from torch import nn

from torchft_plus.core.communicators.backends import backend
from torchft_plus.core.communicators.base import Communicator, CommunicatorSpec
from torchft_plus.core.reduce.reducer import GradientReducer, examine_ahead
from torchft_plus.core.reduce.staging import SMALL_DEVICE_BYTES

DTYPES = (torch.float16, torch.bfloat16, torch.float32, torch.float64)


def _communicator(rank: Rank) -> Communicator:
    torch.cuda.set_device(rank.rank)
    return backend("nccl").create(CommunicatorSpec(rank.store("nccl"), rank.rank, rank.size, 1, 60_000))


def _reducer(gradients: list[torch.Tensor], **options: object) -> GradientReducer:
    parameters = [nn.Parameter(torch.zeros_like(gradient)) for gradient in gradients]
    for parameter, gradient in zip(parameters, gradients, strict=True):
        parameter.grad = gradient
    named = [(str(number), parameter) for number, parameter in enumerate(parameters)]
    reducer = GradientReducer(named, check_finite=True, **options)
    reducer.measure_norms("sample")
    return reducer


def _lines_of(work: Callable[[], object]) -> int:
    """Count the lines of Python that ``work`` runs. Each turn of a loop or a comprehension is one."""
    lines = 0

    def trace(frame: object, event: str, argument: object) -> object:
        nonlocal lines
        lines += event == "line"
        return trace

    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(None)
    return lines


def _cost_of_a_step(communicator: Communicator, tensors: int) -> tuple[int, int]:
    """Return the kernels of a step, and the lines of Python after its wait."""
    fake = Fake()
    members = communicator.spec.world_size
    gradients = [torch.full((4,), 2.0, device="cuda") for _ in range(tensors)]
    reducer = _reducer(gradients)
    reducer.contribution.weigh_in(1.0)  # ``.grad`` is the sum of four batches.
    loss = torch.full((), 7.0, device="cuda")
    reducer.begin(communicator, 4.0)
    fake["host_syncs"] = fake["launches"] = 0
    reducer.flush()
    with fake.holding(0):
        wait = examine_ahead([reducer], [loss])
    assert fake["host_syncs"] == 0
    assert wait() == [7.0]

    lines = _lines_of(lambda: reducer.post(communicator))
    posted = reducer.post(communicator)  # Each reduction that follows this one asks again.
    wait_ended(posted.operations)
    lines += _lines_of(lambda: reducer.write_back(4.0 * members))
    launches = fake["launches"]
    assert fake["host_syncs"] == 1
    assert (posted.finite, posted.norm) == (True, pytest.approx(math.sqrt(tensors)))
    assert torch.cat(gradients).tolist() == [0.5] * 4 * tensors
    return launches, lines


def _costs(communicator: Communicator) -> None:
    _cost_of_a_step(communicator, 20)  # Whatever happens only once.
    few_launches, few_lines = _cost_of_a_step(communicator, 20)
    many_launches, many_lines = _cost_of_a_step(communicator, 2000)
    assert few_launches <= 10
    assert many_launches <= few_launches + 2000 / 25
    assert many_lines <= few_lines + 20  # An operation may or may not have ended when it is looked at.


def _verdicts(communicator: Communicator) -> None:
    for dtype in DTYPES:
        largest = torch.finfo(dtype).max
        for value in (1.0, largest, math.inf, -math.inf, math.nan):
            gradients = [
                torch.ones(size, dtype=one, device="cuda") for one in DTYPES for size in (0, 9, 0, 7)
            ]
            gradients.append(torch.full((2,), value, dtype=dtype, device="cuda"))
            for is_ahead in (False, True):
                reducer = _reducer([gradient.clone() for gradient in gradients])
                reducer.begin(communicator, 1.0)
                if is_ahead:  # Nothing is packed yet, so this examines ``.grad``.
                    examine_ahead([reducer])()
                posted = reducer.post(communicator)
                wait_ended(posted.operations)
                assert posted.finite == math.isfinite(value), (dtype, value, is_ahead)
                if value == 1 or (value == largest and dtype is torch.float16):
                    assert posted.norm == pytest.approx(math.hypot(8, value, value), rel=0.01)
                else:
                    assert posted.norm > 1e19


def _changes_after_the_examination(communicator: Communicator) -> None:
    reducer = _reducer([torch.ones(4, device="cuda")])
    [(_, parameter)] = reducer.held_parameters()
    reducer.contribution.weigh_in(1.0)
    reducer.begin(communicator, 2.0)
    examine_ahead([reducer])()
    (parameter.sum() * math.nan).backward()
    posted = reducer.post(communicator)
    wait_ended(posted.operations)
    assert not posted.finite

    parameter.grad = torch.ones_like(parameter)
    reducer.begin(communicator, 2.0)
    wait_ended(reducer.post(communicator).operations)
    parameter.grad = torch.ones_like(parameter)
    reducer.write_back(2.0 * communicator.spec.world_size)
    assert parameter.grad.tolist() == [0.5] * 4


def _large_tensors(communicator: Communicator) -> None:
    """Each takes one pass into its bucket and one back, with the bits of the small tensors' two passes."""
    fake = Fake()
    small = torch.randn(1024, dtype=torch.bfloat16, device="cuda")
    large = small.repeat(SMALL_DEVICE_BYTES // small.nbytes + 1)
    launches = []
    for gradient in (small, large):
        reducer = _reducer([gradient])
        reducer.begin(communicator, 0.3)
        wait_ended(reducer.post(communicator).operations)
        fake["launches"] = 0
        reducer.write_back(0.7)
        launches.append(fake["launches"])
    assert launches == [2, 1]
    assert torch.equal(large[-1024:], small)


def _all(rank: Rank) -> None:
    communicator = _communicator(rank)
    _costs(communicator)
    _changes_after_the_examination(communicator)
    if rank.size > 1:
        _large_tensors(communicator)
    Fake()["jitter_us"] = 50
    _verdicts(communicator)


@pytest.mark.parametrize("groups", [1, 2])
def test_gradients_are_examined_once_and_rightly_however_many_they_are(groups: int) -> None:
    run_ranks(_all, groups, timeout_s=150)
