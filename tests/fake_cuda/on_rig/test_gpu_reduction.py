"""Gradients on devices whose streams run late: what a step computes, and what it costs the host."""

from __future__ import annotations

import copy
import os
import threading
from datetime import timedelta

import pytest
import torch
from fake_cuda.control import PRIMUS, Fake, act_as_rocm, eventually
from support.rank_processes import Rank, run_ranks, wait_ended
from torch import nn
from torch.distributed import ReduceOp

from torchft_plus import ProcessGroupNCCL
from torchft_plus.core.communicators.backends import backend
from torchft_plus.core.communicators.base import Communicator, CommunicatorSpec
from torchft_plus.core.communicators.works import SwallowingWork
from torchft_plus.core.reduce.codec import codec
from torchft_plus.core.reduce.recorded import RecordedOperations
from torchft_plus.core.reduce.reducer import GradientReducer
from torchft_plus.scripting.torchft_api.futures import future_timeout


def _communicator(rank: Rank) -> Communicator:
    torch.cuda.set_device(rank.rank + 1)
    return backend("nccl").create(CommunicatorSpec(rank.store("nccl"), rank.rank, rank.size, 1, 60_000))


def _steps(model: nn.Sequential, communicator: Communicator, name: str | None) -> list[torch.Tensor | None]:
    """One rank skips a layer, no rank uses the last one, and the weights differ."""
    rank, found = communicator.spec.rank, []
    reducer = GradientReducer(
        list(model.named_parameters()),
        bucket_bytes=999,
        first_bucket_bytes=999,
        codec=name and codec(name),
        error_feedback=bool(name),
    )
    recorded = RecordedOperations()
    for step in range(4):
        model.zero_grad()
        reducer.begin(communicator, 1.0 + 2 * rank)
        recorded.begin(communicator, 1.0)
        loss = model[rank:-1](model[0].weight.new_full((2, 16), step + rank + 1)).square().mean()
        loss.backward()
        operations = reducer.post(communicator).operations
        found.append(recorded.start(loss.detach(), ReduceOp.AVG).get_future().wait()[0] + 0)
        wait_ended(operations)
        reducer.write_back(4.0)
        recorded.write_back(4.0)
        found += [one.grad for one in model.parameters()]
    return [None if one is None else one.cpu() for one in found]


def _against_gloo(rank: Rank, name: str | None, dtype: torch.dtype) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(16, 16) for _ in range(5))).to(dtype)
    expected = _steps(copy.deepcopy(model), rank.communicator(), name)
    communicator, fake = _communicator(rank), Fake()
    fake["jitter_us"] = 500
    with torch.cuda.stream(torch.cuda.Stream()):
        torch.testing.assert_close(_steps(model.cuda(), communicator, name), expected, rtol=0, atol=0)
    assert (fake["violations"], fake["helper_launches_on_default_stream"], fake["contexts"]) == (
        0,
        0,
        2 << rank.rank,
    )


@pytest.mark.parametrize(
    ("name", "dtype"),
    [(None, torch.bfloat16), ("int8", torch.float32), ("fp8", torch.bfloat16)],
)
def test_averages_match_gloo_bit_for_bit(name: str | None, dtype: torch.dtype) -> None:
    run_ranks(_against_gloo, 2, name, dtype)


def _host_cost(rank: Rank, norms: bool) -> None:
    communicator, fake = _communicator(rank), Fake()
    parameters = [(str(number), nn.Parameter(torch.ones(64, device="cuda"))) for number in range(400)]
    reducer = GradientReducer(parameters, bucket_bytes=5120, first_bucket_bytes=5120, check_finite=True)
    reducer.measure_norms("sample" if norms else None)
    for value in (1.0, float("nan")):
        for _, one in parameters:
            one.grad = torch.ones_like(one)
        parameters[77][1].grad[5:6].fill_(value)
        fake["host_syncs"] = fake["launches"] = 0
        reducer.begin(communicator, 3.0 * rank.rank)  # Rank 0 is a joiner, which has to read the flags.
        posted = reducer.post(communicator)
        wait_ended(posted.operations)
        reducer.write_back(3.0)
        assert posted.finite == (value == 1 or rank.rank == 0)
        assert fake["host_syncs"] == 1
        assert len(posted.operations) == 20 and fake["launches"] <= (5 + norms) * 20
        if norms and rank.rank and value == 1:
            assert posted.norm == pytest.approx(160)


@pytest.mark.parametrize("norms", [False, True])
def test_a_step_blocks_the_host_once_and_launches_by_bucket(norms: bool) -> None:
    run_ranks(_host_cost, 2, norms)


def _posts_during_backward(rank: Rank, variables: dict[str, str]) -> bool:
    os.environ.update(variables, WORLD_SIZE="8")
    act_as_rocm()
    communicator = _communicator(rank)
    model = nn.ParameterList(torch.ones(64) for _ in range(4)).cuda()
    reducer = GradientReducer(list(model.named_parameters()), bucket_bytes=512, first_bucket_bytes=512)
    for _ in range(2):  # The first step only learns the order of the hooks.
        model.zero_grad()
        reducer.begin(communicator, 1.0)
        sum((one * rank.rank).sum() for one in model).backward()
        posted = reducer.has_posted()
        wait_ended(reducer.post(communicator).operations)
        reducer.write_back(2.0)
        assert all(one.grad.eq(0.5).all() for one in model)
    return posted


@pytest.mark.parametrize(
    ("variables", "overlaps"),
    [({}, True), (PRIMUS, True), (PRIMUS | {"TORCHFT_PLUS_NCCL_PRIORITY": "high"}, False)],
    ids=["default", "Primus", "FSDP's priority"],
)
def test_gradients_are_reduced_during_the_backward_unless_hardware_queues_are_shared(
    variables: dict[str, str], overlaps: bool
) -> None:
    assert run_ranks(_posts_during_backward, 2, variables) == [overlaps] * 2


def _memory(rank: Rank, name: str | None) -> None:
    communicator, model = _communicator(rank), nn.ParameterList(torch.ones(1 << 16) for _ in range(32)).cuda()
    for one in model:
        one.grad = torch.ones_like(one)
    before = torch.cuda.memory_allocated()
    reducer = GradientReducer(
        list(model.named_parameters()),
        bucket_bytes=1 << 18,
        first_bucket_bytes=1 << 18,
        codec=name and codec(name),
        error_feedback=bool(name),
    )
    for _ in range(3):
        reducer.begin(communicator, 1.0)
        wait_ended(reducer.post(communicator).operations)
        reducer.write_back(2.0)
    assert 0.75 < (torch.cuda.max_memory_allocated() - before) / sum(reducer.memory_bytes().values()) < 1.05


@pytest.mark.parametrize("name", [None, "int8"])
def test_the_memory_table_matches_the_allocator(name: str | None) -> None:
    run_ranks(_memory, 2, name)


def _query_under_lock(rank: Rank) -> None:
    from torchft_plus.core.device.runtime import has_passed

    fake, event = Fake(), torch.cuda.Event()
    with fake.holding(0):
        event.record()
        assert not has_passed(event)
        fake["context_lock"] = 1
        threading.Thread(target=torch.cuda.synchronize).start()
        eventually(lambda: fake["device_syncs_waiting"])
        threading.Timer(0.3, fake.__setitem__, ("hold", 0)).start()  # It needs the GIL, as an abort does.
        assert has_passed(event)


def test_a_query_that_waits_for_the_context_does_not_hold_the_gil() -> None:
    run_ranks(_query_under_lock, 1)


def _race(rank: Rank) -> None:
    tensor, side = torch.zeros(1, device="cuda"), torch.cuda.Stream()
    with Fake().holding(0):
        tensor.add_(1)
        with torch.cuda.stream(side):
            assert (tensor * 2).item() == 0
    assert tensor.item() == 1
    with pytest.raises(RuntimeError, match="same device"):
        tensor + torch.ones(1)


def test_the_rig_detects_a_missing_event() -> None:
    assert torch.version.cuda
    run_ranks(_race, 1)


def _handles(rank: Rank) -> None:
    communicator, group, recorded = _communicator(rank), ProcessGroupNCCL(), RecordedOperations()
    group.install(communicator)
    recorded.begin(communicator, 1.0)
    Fake()["jitter_us"] = 10_000
    for start in (recorded.start, lambda tensor: group.allreduce([tensor], ReduceOp.SUM)):
        ways = {
            "wait": (1, lambda work, _: work.wait()),
            "future": (1, lambda work, _: work.get_future().wait()),
            "swallowed": (
                1,
                lambda work, tensor: SwallowingWork([work], [tensor], print).get_future().wait(),
            ),
            "timeout": (1, lambda work, _: future_timeout(work.get_future(), timedelta(seconds=30)).wait()),
            "then": (2, lambda work, tensor: work.get_future().then(lambda _: tensor.mul_(2)).wait()),
            "nested": (
                rank.size,
                lambda work, tensor, start=start: (
                    work.get_future().then(lambda _: start(tensor).get_future().wait()).wait()
                ),
            ),
        }
        for value, (way, (factor, wait)) in enumerate([*ways.items()] * 6, 1):
            wait(start(tensor := torch.full((1,), float(value), device="cuda")), tensor)
            assert tensor.item() == value * rank.size * factor, way


@pytest.mark.parametrize("size", [1, 2])
def test_every_way_to_wait_for_a_result_orders_the_streams(size: int) -> None:
    run_ranks(_handles, size)
