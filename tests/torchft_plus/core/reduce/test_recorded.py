from __future__ import annotations

import threading
from datetime import timedelta
from typing import Any

import pytest
import torch
from held_communicator import HeldCommunicator
from hypothesis import given, settings
from hypothesis import strategies as st
from support.rank_processes import Rank, run_ranks, wait_ended
from torch import nn
from torch.distributed import ReduceOp

from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.reduce.recorded import RecordedOperations
from torchft_plus.core.reduce.reducer import GradientReducer

SUM, AVG, MAX, MIN, PRODUCT = ReduceOp.SUM, ReduceOp.AVG, ReduceOp.MAX, ReduceOp.MIN, ReduceOp.PRODUCT
BAND, BOR, BXOR = ReduceOp.BAND, ReduceOp.BOR, ReduceOp.BXOR


def _values(rank: int) -> list[float]:
    return [rank + 1.0, -2.0 * rank - 1, 0.5, 3.0 - rank]


def _expected(op: Any, contributors: list[int]) -> torch.Tensor:
    rows = torch.tensor([_values(rank) for rank in contributors], dtype=torch.float64)
    if op == AVG:
        return rows.mean(0)
    return {SUM: rows.sum(0), MAX: rows.amax(0), MIN: rows.amin(0), PRODUCT: rows.prod(0)}[op]


def _table(rank: Rank, joiner: int | None) -> list[str]:
    """Every reduction x dtype x layout, with and without a joiner; returns what was wrong."""
    communicator = rank.communicator()
    contributors = [one for one in range(rank.size) if one != joiner]
    wrong: list[str] = []
    for dtype in (torch.float32, torch.bfloat16, torch.float64):
        for op in (SUM, AVG, MAX, MIN, PRODUCT):
            recorded = RecordedOperations()
            recorded.begin(communicator, 0.0 if rank.rank == joiner else 1.0)
            plain = torch.tensor(_values(rank.rank), dtype=dtype)
            strided = torch.tensor([_values(rank.rank), [9.0] * 4], dtype=dtype).t()[:, :1]
            scalar = torch.tensor(_values(rank.rank)[0], dtype=dtype)
            works = [recorded.start(tensor, op) for tensor in (plain, strided, scalar)]
            assert all(work.wait() for work in works)
            posted = recorded.post(communicator)
            if recorded.replaces_shown():
                wrong.append(f"{op} {dtype} replaced")
            wait_ended(posted.operations)
            recorded.write_back(float(len(contributors)))
            want = _expected(op, contributors)
            for got in (plain, strided.flatten(), scalar.view(1)):
                if not torch.allclose(got.double(), want[: got.numel()], rtol=0.01):
                    wrong.append(f"{op} {dtype} {got} {want}")
    whole = torch.tensor([0b1100 + rank.rank, 7], dtype=torch.int64)
    recorded = RecordedOperations()
    recorded.begin(communicator, 0.0 if rank.rank == joiner else 1.0)
    tensors = {op: whole.clone() for op in (SUM, MAX, MIN, BAND, BOR, BXOR)}
    for op, tensor in tensors.items():
        recorded.start(tensor, op).wait()
    first = [0b1100 + one for one in contributors]
    wants = {SUM: sum(first), MAX: max(first), MIN: min(first)}
    for op, want in wants.items():
        if int(tensors[op][0]) != want:
            wrong.append(f"{op} int64 {tensors[op]} {want}")
    for op, fold in ((BAND, int.__and__), (BOR, int.__or__), (BXOR, int.__xor__)):
        want = first[0]
        for one in first[1:]:
            want = fold(want, one)
        if int(tensors[op][0]) != want:
            wrong.append(f"{op} int64 {tensors[op]} {want}")
    return wrong


@pytest.mark.parametrize(("size", "joiner"), [(1, None), (2, None), (3, 0)])
def test_each_requested_reduction_is_computed_over_the_contributors(size: int, joiner: int | None) -> None:
    assert run_ranks(_table, size, joiner) == [[]] * size


def _plus(amount: float) -> Any:
    """Simulate the second of two members. It adds ``amount``, halved before the sum, and counts itself in an average."""

    def add(tensor: torch.Tensor, op: Any) -> None:
        tensor[:-1].add_(amount / 2)
        tensor[-1:].add_(1)

    return add


def _started(
    communicator: HeldCommunicator | None, *values: float
) -> tuple[RecordedOperations, list[torch.Tensor], list[Any]]:
    recorded = RecordedOperations()
    recorded.begin(communicator, 1.0)
    tensors = [torch.full((3,), value) for value in values]
    return recorded, tensors, [recorded.start(tensor, AVG) for tensor in tensors]


def test_wait_blocks_until_the_result_is_ready() -> None:
    communicator = HeldCommunicator(others=_plus(5.0))
    _, (tensor,), (work,) = _started(communicator, 1.0)
    assert not work.wait(timedelta(milliseconds=10))
    assert not work.is_done() and tensor.tolist() == [1.0] * 3
    threading.Timer(0.05, communicator.end).start()
    assert work.wait()
    assert tensor.tolist() == [3.0] * 3
    assert work.is_success() and work.exception() is None and work.result() == [tensor]


def test_a_broken_communicator_raises_nothing_and_leaves_the_input() -> None:
    communicator = HeldCommunicator()
    recorded, (tensor,), (work,) = _started(communicator, 1.0)
    future = work.get_future()
    chained = future.then(lambda done: done.value()[0] + 1)
    communicator.end(CommunicatorError("peer left"))
    assert work.wait() is False
    assert tensor.tolist() == [1.0] * 3
    assert chained.wait().tolist() == [2.0] * 3
    assert isinstance(work.exception(), CommunicatorError)
    assert recorded.start(torch.ones(1), SUM).get_future().wait()[0].tolist() == [1.0]
    assert [str(operation.error) for operation in recorded.post(communicator).operations] == ["peer left"] * 2


def test_a_future_ends_late_on_another_thread_with_the_result_written() -> None:
    communicator = HeldCommunicator(others=_plus(5.0))
    _, (tensor,), (work,) = _started(communicator, 1.0)
    seen: list[float] = []
    chained = work.get_future().then(lambda done: seen.append(float(done.value()[0][0])))
    threading.Timer(0.05, communicator.end).start()
    chained.wait()
    assert tensor.tolist() == [3.0] * 3
    assert work.get_future() is work.get_future()
    assert seen == [3.0]


def test_a_retry_starts_from_the_saved_inputs_and_replaces_results() -> None:
    broken, fresh = HeldCommunicator(others=_plus(5.0)), HeldCommunicator(others=_plus(7.0))
    recorded, (first, second), works = _started(broken, 1.0, 2.0)
    broken.end(last=1)
    assert works[0].wait() and first.tolist() == [3.0] * 3
    broken.end(CommunicatorError("peer left"), first=1)
    assert works[1].wait() is False
    posted = recorded.post(fresh)
    assert [tensor[:-1].tolist() for tensor, _ in fresh.started] == [[0.5] * 3, [1.0] * 3]
    assert not {id(t) for t, _ in fresh.started} & {id(t) for t, _ in broken.started}
    fresh.end()
    assert all(operation.poll() and operation.error is None for operation in posted.operations)
    assert recorded.replaces_shown()
    recorded.write_back(2.0)
    assert (first.tolist(), second.tolist()) == ([4.0] * 3, [4.5] * 3)


def test_changes_made_to_a_final_result_are_kept() -> None:
    communicator = HeldCommunicator(others=_plus(5.0))
    recorded, (tensor,), (work,) = _started(communicator, 1.0)
    communicator.end()
    work.wait()
    tensor.mul_(0.5)
    recorded.post(communicator)
    assert not recorded.replaces_shown()
    recorded.write_back(2.0)
    assert tensor.tolist() == [1.5] * 3


def test_views_of_one_tensor_are_replaced_together() -> None:
    broken, fresh = HeldCommunicator(others=_plus(5.0)), HeldCommunicator(others=_plus(7.0))
    recorded = RecordedOperations()
    recorded.begin(broken, 1.0)
    whole = torch.ones(6)
    works = [recorded.start(part, AVG) for part in whole.split(3)]
    broken.end()
    assert all(work.wait() for work in works)
    recorded.post(fresh)
    fresh.end()
    assert recorded.replaces_shown()
    recorded.write_back(2.0)
    assert whole.tolist() == [4.0] * 6


def test_an_operation_started_without_a_communicator_is_posted_at_the_end() -> None:
    recorded, (tensor,), (work,) = _started(None, 1.0)
    assert work.wait() is False
    communicator = HeldCommunicator(others=_plus(5.0))
    assert len(recorded.post(communicator).operations) == 1
    assert len(recorded.post(communicator).operations) == len(communicator.started) == 1
    recorded.retry()
    recorded.post(communicator)
    assert len(communicator.started) == 2
    communicator.end()
    recorded.write_back(2.0)
    assert tensor.tolist() == [3.0] * 3


def test_a_contribution_can_be_withdrawn_within_the_step() -> None:
    communicator = HeldCommunicator(others=_plus(5.0))
    recorded, (tensor,), _ = _started(communicator, 1.0)
    recorded.begin(None, 0.0)
    recorded.post(communicator)
    assert communicator.started[1][0].tolist() == [0.0] * 4
    communicator.end()
    recorded.write_back(1.0)
    assert tensor.tolist() == [5.0] * 3


def test_a_refused_step_is_forgotten() -> None:
    communicator = HeldCommunicator()
    recorded, _, _ = _started(communicator, 1.0)
    recorded.discard()
    recorded.begin(communicator, 1.0)
    assert recorded.post(communicator).operations == ()


@settings(max_examples=25)
@given(st.integers(2, 300), st.sampled_from([torch.bfloat16, torch.float16, torch.float32]))
def test_contributors_are_counted_exactly_in_every_dtype(world_size: int, dtype: torch.dtype) -> None:
    def others(tensor: torch.Tensor, op: Any) -> None:
        one = tensor.clone()
        for _ in range(world_size - 1):  # one by one, as a ring does
            tensor.add_(one)

    communicator = HeldCommunicator(world_size, others)
    recorded = RecordedOperations()
    recorded.begin(communicator, 1.0)
    tensor = torch.ones(2, dtype=dtype)
    work = recorded.start(tensor, AVG)
    communicator.end()
    work.wait()
    assert tensor.tolist() == [1.0, 1.0]


@pytest.mark.parametrize(
    ("tensor", "op", "sentence"),
    [
        (torch.ones(1), ReduceOp.PREMUL_SUM, "cannot be retried after a group fails: use one of SUM, AVG"),
        (torch.ones(1, dtype=torch.int64), AVG, "use a sum, or a floating-point tensor"),
        (torch.ones(1), BAND, "needs an integer tensor"),
        (torch.ones(1, dtype=torch.bool), SUM, "is torch.bool, which not every backend can reduce"),
        (torch.ones(2, 2).to_sparse(), SUM, "only dense tensors"),
    ],
)
def test_unsupported_reductions_are_refused_and_the_error_names_the_fix(
    tensor: torch.Tensor, op: Any, sentence: str
) -> None:
    with pytest.raises(ValueError, match=sentence):
        RecordedOperations().start(tensor, op)


def _mixed_with_gradients(rank: Rank) -> list[list[float]]:
    """Rank 1 restarts in step 2. Its hooks have not learned the order yet, so it posts gradients late."""
    communicator = rank.communicator()
    results: list[list[float]] = []
    torch.manual_seed(0)
    models = [nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8)) for _ in range(2)]

    def reducers() -> list[GradientReducer]:
        made = [
            GradientReducer(list(model.named_parameters()), bucket_bytes=1, first_bucket_bytes=1)
            for model in models
        ]
        made[1].follow(made[0])
        return made

    chain = reducers()
    for step in range(4):
        if step == 2 and rank.rank == 1:
            chain = reducers()
        recorded = RecordedOperations()
        recorded.follow(chain[1])
        for reduction in (recorded, *chain):
            reduction.begin(communicator, 1.0)
        early, late = torch.full((72,), rank.rank + 1.0), torch.full((72,), rank.rank + 10.0)
        recorded.start(early, SUM)
        for model in models:
            model.zero_grad()
        for model in models if rank.rank == 0 else reversed(models):
            model(torch.full((1, 8), rank.rank + 1.0)).sum().backward()
        assert recorded.start(late, SUM).wait()
        operations = [
            op for reduction in (recorded, *chain) for op in reduction.post(communicator).operations
        ]
        wait_ended(operations)
        assert all(operation.error is None for operation in operations)
        assert not recorded.replaces_shown()
        for reduction in (recorded, *chain):
            reduction.write_back(2.0)
        results.append([float(early.sum()) / 72, float(late.sum()) / 72])
        results[-1] += [float(p.grad.sum()) for model in models for p in model.parameters()]  # type: ignore[union-attr]
    return results


def test_recorded_operations_and_gradients_share_a_communicator_without_mixing() -> None:
    first, second = run_ranks(_mixed_with_gradients, 2)
    assert first == second
    assert all(row[:2] == [3.0, 21.0] for row in first)
    assert all(row[2:] == pytest.approx(first[0][2:]) for row in first)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
@pytest.mark.parametrize("shape", [(), (0,), (3, 1, 50)])
def test_an_average_of_three_is_the_sum_divided_once(dtype: torch.dtype, shape: tuple[int, ...]) -> None:
    own = torch.randn(shape, generator=torch.Generator().manual_seed(0)).add(5).to(dtype)
    own = own.permute(list(reversed(range(own.dim()))))
    communicator = HeldCommunicator(3, lambda staging, _: staging[-1].add_(2))
    recorded, tensor = RecordedOperations(), own.clone().requires_grad_()
    recorded.begin(communicator, 1.0)
    work = recorded.start(tensor, ReduceOp.AVG)
    communicator.end()
    assert work.wait() and torch.equal(tensor, own / torch.tensor(3, dtype=dtype))
