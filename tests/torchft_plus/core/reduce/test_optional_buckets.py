"""Parameters that are frozen when the model is wrapped: what they cost, and how all replicas agree when they join."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from held_communicator import HeldCommunicator
from support.rank_processes import Rank, run_ranks, wait_ended
from torch import nn
from torch.distributed import ReduceOp

from torchft_plus.core.communicators.base import Communicator
from torchft_plus.core.reduce.codec import codec
from torchft_plus.core.reduce.layout import TensorSpec, plan, with_optional
from torchft_plus.core.reduce.reducer import GradientReducer


def entries(*sizes: int, name: str = "p") -> list[TensorSpec]:
    return [TensorSpec(f"{name}{n}", (size,), torch.float32, "cpu") for n, size in enumerate(sizes)]


def test_a_layout_without_frozen_parameters_has_no_sleeping_buckets() -> None:
    layout = plan(entries(4, 4))
    assert with_optional(layout, plan([])) is layout
    assert (layout.optional, layout.always) == (0, 1)


def test_the_last_bucket_asks_for_each_sleeping_one() -> None:
    layout = with_optional(plan(entries(4, 4, 4), 16, 16), plan(entries(8, 8, 2, name="f"), 32, 32))
    assert (layout.always, layout.optional) == (3, 2)
    assert layout.bucket_of == (2, 1, 0, 4, 3, 3)
    asking = layout.buckets[2]
    assert [slot.index for slot in asking.slots] == [0, 6, 7]
    assert [slot.offset for slot in asking.slots] == [0, 4, 5]
    assert (asking.flags_offset, asking.elements) == (6, 9)
    held = sorted(slot.index for bucket in layout.buckets for slot in bucket.slots)
    assert held == list(range(8)), "every entry and every request has one slot"
    assert layout.size_bytes == sum(bucket.size_bytes for bucket in layout.buckets[:3])


def test_the_digest_depends_on_the_frozen_parameters() -> None:
    own = plan(entries(4, 4))
    digests = {
        own.digest,
        with_optional(own, plan(entries(4, name="f"))).digest,
        with_optional(own, plan(entries(5, name="f"))).digest,
        plan(entries(4, 4, 4)).digest,
    }
    assert len(digests) == 4


class Adapted(nn.Module):
    """A small trainable part on a big frozen base, as with LoRA."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.base = nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 64)).requires_grad_(False)
        self.base.register_parameter(
            "whole", nn.Parameter(torch.ones(3, dtype=torch.int32), requires_grad=False)
        )
        self.adapter = nn.Linear(64, 4)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.adapter(torch.tanh(self.base(x)))


def reducer_of(model: nn.Module, **options: Any) -> GradientReducer:
    return GradientReducer(list(model.named_parameters()), bucket_bytes=8_192, **options)


def test_a_frozen_base_costs_neither_traffic_nor_memory() -> None:
    model = Adapted()
    reducer = reducer_of(model)
    communicator = HeldCommunicator()
    for _ in range(2):
        communicator.forget()
        reducer.begin(communicator, 1.0)
        model(torch.ones(2, 64)).sum().backward()
        posted = reducer.post(communicator)
        sent = sum(tensor.numel() for tensor, _ in communicator.started)
        trainable = sum(p.numel() for p in model.adapter.parameters())
        assert sent == trainable + 2 + 2 * 2, "flags, and two numbers for each of two sleeping buckets"
        assert not posted.stale
        assert reducer.staging_bytes == 4 * sent
        communicator.end()
        reducer.write_back(2.0)
    assert [name for name, _ in reducer.reduced_parameters()] == ["adapter.weight", "adapter.bias"]
    assert "base.whole" not in [name for name, _ in reducer.held_parameters()]


def finish(reducer: GradientReducer, communicator: Communicator, votes: Communicator, total: float) -> int:
    """Post until no member reports a stale round, and return the number of repeats."""
    repeats = 0
    while True:
        posted = reducer.post(communicator)
        wait_ended(posted.operations)
        stale = torch.tensor([float(posted.stale)])
        wait_ended([votes.allreduce(stale, ReduceOp.SUM)])
        if stale.item() == 0:
            reducer.write_back(total)
            return repeats
        reducer.retry()
        repeats += 1


def _join(rank: Rank, compressed: bool) -> list[Any]:
    """Rank 0 unfreezes at step 2 and rank 1 at step 4. At step 5, rank 1 restarts as a joiner on a new communicator."""
    votes = rank.communicator(100)
    communicator = rank.communicator(1)
    model = Adapted()
    options: dict[str, Any] = {"codec": codec("int8")} if compressed else {}
    reducer = reducer_of(model, **options)
    seen: list[Any] = []
    for step in range(8):
        joiner = step == 5 and rank.rank == 1
        if step == 5:
            communicator = rank.communicator(2)
        if joiner:
            model = Adapted()
            reducer = reducer_of(model, **options)
        model.base[0].requires_grad_(step >= 2 and (rank.rank == 0 or step >= 4) and not joiner)
        model.zero_grad()
        reducer.begin(communicator, 0.0 if joiner else 1.0)
        if not joiner:
            model(torch.full((2, 64), 0.01 * (step + rank.rank + 1))).sum().backward()
        repeats = finish(reducer, communicator, votes, 1.0 if step == 5 else 2.0)
        gradients = [layer.weight.grad for layer in (model.base[0], model.base[1], model.adapter)]
        seen.append([repeats, *(None if g is None else float(g.double().sum()) for g in gradients)])
    return seen


@pytest.mark.parametrize("compressed", [False, True])
def test_the_first_member_to_unfreeze_wakes_the_bucket_on_all_members_including_later_joiners(
    compressed: bool,
) -> None:
    first, second = run_ranks(_join, 2, compressed)
    assert first == second
    # One more round when it activates, on each communicator, and when rank 1's hooks fire where none had in the step before.
    assert [row[0] for row in first] == [0, 0, 1, 0, 1, 1, 0, 0]
    assert [row[1] is not None for row in first] == [False, False, *[True] * 6]
    assert all(row[2] is None and row[3] is not None for row in first), "what stays frozen gets no gradient"


def test_a_gradient_that_arrives_after_the_request_was_sent_is_requested_again() -> None:
    model = Adapted()
    reducer = reducer_of(model)
    communicator = HeldCommunicator()
    reducer.begin(communicator, 1.0)
    model(torch.ones(2, 64)).sum().backward()
    assert not reducer.post(communicator).stale
    model.base[0].requires_grad_(True)
    model(torch.ones(2, 64)).sum().backward()
    rounds = 0
    while reducer.post(communicator).stale:
        communicator.end()
        reducer.retry()
        rounds += 1
    assert rounds == 2, "one that asks, one that brings"
    communicator.end()
    reducer.write_back(1.0)
    assert model.base[0].weight.grad is not None


def test_no_bucket_is_requested_with_one_member() -> None:
    model = Adapted()
    reducer = reducer_of(model)
    communicator = HeldCommunicator(world_size=1)
    model.base[0].requires_grad_(True)
    reducer.begin(communicator, 1.0)
    model(torch.ones(2, 64)).sum().backward()
    assert not reducer.post(communicator).stale
    reducer.retry()
    assert not reducer.post(communicator).stale and not communicator.started


def test_gradients_posted_before_the_script_dropped_them_are_posted_again() -> None:
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    reducer = GradientReducer(list(model.named_parameters()), bucket_bytes=1, first_bucket_bytes=1)
    communicator = HeldCommunicator()
    for step in range(2):
        reducer.begin(communicator, 1.0)
        assert not reducer.has_inputs() and not reducer.has_posted()
        if step == 1:
            model(torch.ones(2, 4)).sum().backward()
            assert reducer.has_inputs() and reducer.has_posted()
            model.zero_grad()
            reducer.inputs_changed()
            model[1](torch.ones(2, 4)).sum().backward()
        else:
            model(torch.ones(2, 4)).sum().backward()
        posted = reducer.post(communicator)
        assert posted.stale == (step == 1)
        communicator.end()
        if posted.stale:
            reducer.retry()
            assert not reducer.post(communicator).stale
            communicator.end()
        reducer.write_back(1.0)
    assert model[0].weight.grad is None and model[1].weight.grad is not None
