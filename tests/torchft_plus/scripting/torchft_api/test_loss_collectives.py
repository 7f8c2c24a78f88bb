"""A collective of the script's stops the run if the loss depends on it, and only then."""

import io
from contextlib import ExitStack

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
import torch.distributed.nn.functional as differentiable
from torch import nn
from torch.distributed import get_world_size
from torch.utils.checkpoint import checkpoint

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import DistributedDataParallel, Manager, Optimizer
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.training.outcome import Left

pytestmark = pytest.mark.filterwarnings("ignore:.*deprecated")


def gathered(tensor):
    parts = [torch.empty_like(tensor)]
    dist.all_gather(parts, tensor)
    return parts


def reduced(number=7.0, **options):
    dist.all_reduce(total := torch.tensor(number), **options)
    return total


def negatives(model, y, manager):
    return (y @ torch.cat(gathered(y.detach())).T).sum()


def own_part_put_back(model, y, manager):
    parts = gathered(y)
    parts[dist.get_rank()] = y
    return (y @ torch.cat(parts).T).sum()


def with_gradients(model, y, manager):
    return torch.cat(differentiable.all_gather(y)).sum()


def by_functional(model, y, manager):
    return y.sum() / functional.all_reduce(torch.tensor(7.0), "sum", dist.group.WORLD)


def into_views(model, y, manager):
    whole = torch.empty_like(y)
    dist.all_gather(list(whole.chunk(1)), y.detach())
    return (y * whole).sum()


def recomputed(model, y, manager):
    return checkpoint(lambda y: negatives(model, y, manager), y, use_reentrant=True)


def queue(model, y, manager):
    loss = (y * model.queue.clone()).sum()
    model.queue[:] = gathered(y.detach())[0]
    return loss


def normalizer(model, y, manager):
    return y.sum() / reduced().clamp(min=1)


def number(model, y, manager):
    return y.sum() / max(reduced().item(), 1)


def guarded(model, y, manager):
    if get_world_size() > 1:
        y = torch.cat(differentiable.all_gather(y))
    return y.sum()


def guarded_and_logged(model, y, manager):
    print(reduced())
    return guarded(model, y, manager)


def divided(y, tokens):
    return y.sum() / tokens


def compiled(model, y, manager):
    return torch.compile(lambda y, tokens: y.sum() / tokens, backend="eager")(y, reduced())


def full_graph(model, y, manager):
    return torch.compile(divided, backend="eager", fullgraph=True)(y, reduced())


def weighted_full_graph(model, y, manager):
    manager.set_weight(tokens := reduced())
    return torch.compile(lambda y: y.sum() / tokens, backend="eager", fullgraph=True)(y)


def equal_by_chance(model, y, manager):
    loss = (y / 8).sum()
    print("correct", reduced(8.0).item(), "accuracy", reduced(0.5).item())
    return loss * 2


def asks_for_rank(model, y, manager):
    if dist.get_rank() == 0 and not model.training:
        dist.all_reduce(y)
    return y.sum()


def reduces_after_backward(model, y, manager):
    loss = y.sum() / get_world_size()
    if not model.training:
        loss.backward()
        dist.all_reduce(loss)
    return loss


class StoredSize(nn.Linear):
    def __init__(self, *sizes):
        super().__init__(*sizes)
        self.world_size = dist.get_world_size()

    def forward(self, x):
        return self.keys(super().forward(x))

    def keys(self, y):
        return torch.cat(differentiable.all_gather(y)) if self.world_size > 1 else y


class GathersInValidation(nn.Linear):
    validation_step = StoredSize.keys


class Normalized(nn.Linear):
    def __init__(self, *sizes):
        super().__init__(*sizes)
        self.norm = nn.SyncBatchNorm(2).eval()

    def forward(self, x):
        return self.norm(super().forward(x))


def unfreezes(model, y, manager):
    model.norm.train(manager.current_step() == 2)  # After the forward, which would need a GPU in that mode.
    return y.sum()


def guarded_with_queue(model, y, manager):
    return number(model, y, manager) + queue(model, y, manager)


def logged(model, y, manager):
    count = torch.tensor(7.0)
    loss = y.sum() / count
    dist.all_reduce(loss.detach())
    dist.all_reduce(loss)
    print(reduced().item(), torch.cat(differentiable.all_gather(y)).mean(), gathered(y)[0].mean())
    return loss / 2 + torch.zeros_like(reduced())


def saved(model, y, manager):
    torch.save(reduced(), file := io.BytesIO())
    assert type(torch.load(io.BytesIO(file.getvalue()), weights_only=True)) is torch.Tensor
    return y.sum()


def weighted(model, y, manager):
    tokens = reduced() / dist.get_world_size()
    manager.set_weight(tokens)
    return y.sum() / tokens + y.sum() / tokens.item()


def own_group(model, y, manager):
    return y.sum() / reduced(group=dist.new_group())


@pytest.fixture
def train(monkeypatch):
    """``train(loss_of)`` runs three steps as one of two groups, and returns the reservations with their texts.

    They are accepted, unless the test sets ``accepted``. The Manager stays in ``train.manager``.
    """

    def train(loss_of, groups=2, is_local=False, kind=nn.Linear, accepted=("loss_uses_collective",)):
        monkeypatch.setenv("NUM_REPLICA_GROUPS", str(groups))
        model, found = kind(2, 2), []
        model.register_buffer("queue", torch.ones(3, 2))
        train.manager = manager = Manager(
            lighthouse_addr=lighthouse.address(),
            replica_id="replica_0",
            handle_sigterm=False,
            accept_differences=accepted,
        )
        stack.callback(manager.shutdown)
        warn = job_of(manager).events.warn

        def record(text, reservation=None):
            found.append((text, reservation))
            warn(text, reservation)

        job_of(manager).events.warn = record
        if is_local:
            manager.set_rank_local([model])
        wrapped = DistributedDataParallel(manager, model)
        optimizer = Optimizer(manager, torch.optim.SGD(model.parameters(), 0.01))
        for _ in range(3):
            optimizer.zero_grad()
            loss_of(model, wrapped(torch.randn(3, 2)), manager).backward()
            assert type(model.queue) is type(model.weight.grad) is torch.Tensor
            optimizer.step()
        assert manager.current_step() == 3
        return found

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    with (
        LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse,
        ExitStack() as stack,
    ):
        yield train
    dist.destroy_process_group()


@pytest.mark.policy("loss_uses_collective")
@pytest.mark.parametrize(
    ("loss_of", "kind", "right_steps"),
    [
        (negatives, nn.Linear, 0),
        (queue, nn.Linear, 1),
        (guarded_with_queue, nn.Linear, 1),
        (unfreezes, Normalized, 2),
    ],
)
def test_the_run_stops_before_such_a_loss_is_trained(train, loss_of, kind, right_steps):
    with pytest.raises(Left) as left:
        train(loss_of, kind=kind, accepted=())
    assert (left.value.code, train.manager.current_step()) == (2, right_steps)
    assert left.value.save == (right_steps > 0)


def test_a_frozen_sync_batch_norm_is_not_reported(train):
    assert train(lambda model, y, manager: y.sum(), kind=Normalized) == []


@pytest.mark.parametrize(
    "loss_of",
    [
        negatives,
        own_part_put_back,
        with_gradients,
        by_functional,
        into_views,
        recomputed,
        queue,
        normalizer,
        compiled,
    ],
)
def test_a_loss_that_depends_on_a_collective_is_a_reservation(train, loss_of):
    [(text, reservation)] = train(loss_of)
    assert "test_loss_collectives.py" in text and "--replicas 1" in text
    assert reservation.code == "loss_uses_collective" and "may" not in reservation.text.split()
    assert reservation.certainty == "known"


@pytest.mark.parametrize("loss_of", [number, guarded, guarded_and_logged, full_graph])
def test_a_likely_dependence_is_a_reservation(train, loss_of):
    [(_, reservation)] = train(loss_of, accepted=())
    assert reservation.code == "loss_uses_collective" and "may" in reservation.text.split()
    assert reservation.certainty == "suspected"


def test_a_gather_that_a_stored_size_skips_is_a_reservation(train):
    [(text, reservation)] = train(lambda model, y, manager: y.sum(), kind=StoredSize)
    assert text.startswith("keys() in")
    assert reservation.code == "loss_uses_collective" and "may" in reservation.text.split()
    assert reservation.certainty == "suspected"


def test_a_skipped_gather_outside_the_forward_is_not_reported(train):
    assert train(lambda model, y, manager: y.sum(), kind=GathersInValidation) == []


@pytest.mark.parametrize(
    "loss_of",
    [
        logged,
        saved,
        weighted,
        own_group,
        weighted_full_graph,
        equal_by_chance,
        asks_for_rank,
        reduces_after_backward,
    ],
)
def test_other_collectives_are_not_reported(train, loss_of):
    assert train(loss_of) == []


@pytest.mark.parametrize("options", [{"groups": 1}, {"is_local": True}], ids=["one group", "split model"])
def test_a_collective_that_covers_what_it_should_is_not_reported(train, options):
    assert train(negatives, **options) == []
