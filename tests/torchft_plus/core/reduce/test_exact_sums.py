"""``exact_sums``: the reducer over real communicators, and the loops of a lone Manager."""

import copy
import math

import pytest
import torch
from support.rank_processes import run_ranks, wait_ended
from torch import nn
from torch.utils.data import DataLoader

import torchft_plus as ft
from torchft_plus.core.reduce.codec import codec
from torchft_plus.core.reduce.model_buffers import persistent_buffers
from torchft_plus.core.reduce.reducer import GradientReducer

WEIGHTS = [3.0, 0.1, 7.0, 1000.0, 2.5]
DTYPES = [torch.float32, torch.bfloat16, torch.float64, torch.float32, torch.float32, torch.float32]
RARE, UNUSED, THAWED = 3, 4, 5


def gradient(turn, index):
    if index == UNUSED or (index == RARE and turn != 2):
        return None
    values = torch.randn(100 + 60 * index, generator=torch.Generator().manual_seed(10 * turn + index))
    return (values * 30.0**-turn).to(DTYPES[index])


def reduce_turns(communicator, turns, bucket_bytes):
    parameters = [nn.Parameter(torch.zeros(100 + 60 * at, dtype=dtype)) for at, dtype in enumerate(DTYPES)]
    parameters[THAWED].requires_grad_(False)
    reducer = GradientReducer(
        list(zip("abcdef", parameters, strict=True)), bucket_bytes=bucket_bytes, exact=True
    )
    parameters[THAWED].requires_grad_(True)
    reducer.begin(communicator, float(bool(turns)))
    for turn in turns:
        for index, parameter in enumerate(parameters):
            if (own := gradient(turn, index)) is not None:
                parameter.backward(own)
        reducer.add_exactly(WEIGHTS[turn])
    for _ in range(2):  # The first round wakes the bucket of the thawed parameter.
        reducer.retry()
        wait_ended(reducer.post(communicator).operations)
    reducer.write_back(sum(WEIGHTS))
    return [None if one.grad is None else one.grad.tolist() for one in parameters]


def _assignments(rank):
    alone, three = rank.communicator(1, prefix=rank.rank, rank=0, world_size=1), rank.communicator(2)
    return [
        reduce_turns(alone, [(turn + rank.rank) % 5 for turn in range(5)], 1 << 20),
        reduce_turns(three, [[0, 3], [4, 1], [2]][rank.rank], 1 << 20),
        reduce_turns(three, [[], [1], [4, 2, 3, 0]][rank.rank], 500),
    ]


@pytest.mark.slow
def test_the_average_depends_on_neither_the_members_nor_the_assignment_nor_the_buckets():
    first, *others = (one for results in run_ranks(_assignments, 3) for one in results)
    assert all(one == first for one in others) and first[UNUSED] is None
    for index in {*range(len(DTYPES))} - {UNUSED}:
        parts = [(weight, gradient(turn, index)) for turn, weight in enumerate(WEIGHTS)]
        mean = sum(weight * one.double() for weight, one in parts if one is not None) / sum(WEIGHTS)
        torch.testing.assert_close(torch.tensor(first[index], dtype=DTYPES[index]), mean.to(DTYPES[index]))


def test_a_codec_and_local_buffers_are_refused():
    model = nn.BatchNorm1d(2)
    with pytest.raises(ValueError, match="remove gradient_codec"):
        GradientReducer(list(model.named_parameters()), exact=True, codec=codec("bf16"))
    with pytest.raises(ValueError, match="running_mean cannot stay local"):
        GradientReducer(list(model.named_parameters()), exact=True, local_buffers=persistent_buffers(model))


@pytest.fixture
def exact(monkeypatch, request):
    monkeypatch.setenv("TORCHFT_PLUS_EXACT_SUMS", "true")
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    return request.getfixturevalue("manager")


def steps(manager, values, **options):
    """The gradient of each batch is its value."""
    model = nn.Linear(1, 1, bias=False)
    data = DataLoader(torch.tensor(values)[:, None])
    return ft.prepare(manager, model, torch.optim.SGD(model.parameters(), 1.0), data, **options)


def test_gradients_weights_and_numbers_keep_what_float32_would_lose(exact):
    model, _, loader = steps(exact, [2.0**30, 1.0, -(2.0**30)], batch="constant", virtual_groups=3)
    for batch in (step := next(loader.steps())):
        step.weigh(0.1)
        model(batch).sum().backward()
        step.add(number=batch.item() ** 3)
    assert model.module.weight.grad.item() == pytest.approx(1 / 3, rel=1e-6)
    assert step.sums == {"number": 1.0} and step.outcome.total_weight == math.fsum([0.1] * 3)


def test_a_nonfinite_gradient_skips_the_step_and_does_not_affect_the_next(monkeypatch, request):
    monkeypatch.setenv("TORCHFT_PLUS_ACCEPT_DIFFERENCES", "steps_skipped")
    exact = request.getfixturevalue("exact")
    model, optimizer, loader = steps(exact, [1.0, math.inf, 2.0, 4.0], batch="constant", virtual_groups=2)
    before, applied = model.module.weight.item(), []
    for step in loader.steps():
        for batch in step:
            model(batch).sum().backward()
        optimizer.step()
        applied.append(step.outcome.applied)
    assert applied == [False, True] and model.module.weight.item() == pytest.approx(before - 3)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"batch": "elastic"}, "needs a constant batch"),
        ({"batch": "wait"}, "one micro-batch at a time"),
        ({"batch": "constant", "on_death": "skip"}, "every batch in every step"),
        ({"batch": "constant", "max_micro_batches": 1}, "every batch in every step"),
    ],
)
def test_loops_that_cannot_be_exact_are_refused_in_the_first_step(exact, options, message):
    model, optimizer, loader = steps(exact, [1.0], **options)
    with pytest.raises(ft.UnsupportedLoopError, match=message):
        for batch in next(loader.steps()) if options["batch"] == "constant" else loader:
            model(batch).sum().backward()
            optimizer.step()
    assert exact.current_step() == 0


def test_constant_batch_takes_the_mean_over_tokens_and_the_buffers_of_shard_0(exact):
    model = nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3))
    exact.state.register_module("model", model)
    batches, reference = [torch.randn(size, 2) for size in (2, 3, 5)], copy.deepcopy(model)

    def backward(rows, tokens, model=model):
        (loss := model(rows).exp().sum() / tokens).backward()
        return loss.detach()

    loss = backward(batches[0], 10, reference)
    buffers = copy.deepcopy(list(reference.buffers()))
    loss += sum(backward(rows, 10, reference) for rows in batches[1:])
    options = {"load": lambda microbatch, _: batches[microbatch], "count": lambda some: sum(map(len, some))}
    batch = ft.ConstantBatch(exact, model, 3, backward=backward, **options)
    outcome = batch.run(exact.start_step())
    torch.testing.assert_close(*([one.grad for one in both.parameters()] for both in (model, reference)))
    torch.testing.assert_close(list(model.buffers()), buffers)
    assert outcome.scalars["loss_sum"] / outcome.total_weight == pytest.approx(loss.item())
    plan = exact.start_step()
    exact.allreduce(torch.ones(1))
    with pytest.raises(ft.UnsupportedLoopError, match="allreduce"):
        batch.run(plan)
