"""Scripts for two groups of two ranks, and what plain torch computes for each in one process."""

from __future__ import annotations

import contextlib
import logging
from dataclasses import dataclass, field, replace
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.nn.functional import all_reduce, all_to_all_single
from torch.distributed.tensor import DTensor, Partial
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

from torchft_plus import DistributedDataParallel, LocalSGD, Manager, Optimizer, ProcessGroupGloo
from torchft_plus.core.data.constant_batch import ConstantBatch
from torchft_plus.core.manager.training.outcome import Ended, ManagerError
from torchft_plus.core.process import heap

STEPS = 4
RANKS = 2


def batch(step, group, rank, part=0, rows=6):
    generator = torch.Generator().manual_seed(((step * 4 + group) * 4 + rank) * 4 + part)
    return torch.randn(6, 4, generator=generator, dtype=torch.float64)[:rows]


def losses(model, inputs):
    return (model(inputs) - inputs.sin()).square().sum(1)


def mlp(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 4), nn.LayerNorm(4)).double()


def layer(seed):
    torch.manual_seed(seed)
    return nn.Linear(4, 4).double()


def sgd(parameters):
    """The weight decay distinguishes a zero gradient from a missing one."""
    return torch.optim.SGD(parameters, lr=0.1, momentum=0.9, weight_decay=0.1)


def values(model):
    state = model.state_dict().values()
    whole = [one.full_tensor() if isinstance(one, DTensor) else one for one in state]
    return torch.cat([one.double().flatten() for one in whole]).tolist()


def tokens(step, group, rank):
    """One rank has none in one step."""
    return (step * 3 + group * 2 + rank * 4) % 7


@dataclass
class Seat:
    group: int
    rank: int
    manager: Manager


@dataclass
class Script:
    """Data parallelism; the subclasses change one thing each."""

    needs_torch_distributed: bool = False
    groups: int = 2
    declared: bool = field(default=False, kw_only=True)
    """Declared replicas send only shards between groups."""

    def model(self, rank):
        return mlp()

    def inside_group(self, model, seat):
        return model

    def rows(self, step, group, rank):
        return batch(step, group, rank)

    def backward(self, net, step, seat):
        losses(net, self.rows(step, seat.group, seat.rank)).mean().backward()

    def after_step(self, model, step, seat):
        pass

    def run(self, seat):
        manager, model = seat.manager, self.model(seat.rank)
        inner = self.inside_group(model, seat)
        manager.state.register_module("model", model)
        net = DistributedDataParallel(manager, inner, bucket_cap_mb=1e-4)
        optimizer = Optimizer(manager, sgd(model.parameters()))
        for step in range(STEPS):
            manager.start_quorum()
            optimizer.zero_grad()
            self.backward(net, step, seat)
            optimizer.step()
            self.after_step(model, step, seat)
        return values(model)

    def places(self):
        return [(group, rank) for group in range(self.groups) for rank in range(RANKS)]

    def loss(self, model, step):
        return losses(model, torch.cat([self.rows(step, *place) for place in self.places()])).mean()

    def train_plainly(self, model, steps=STEPS):
        optimizer = sgd(model.parameters())
        for step in range(steps):
            optimizer.zero_grad()
            self.loss(model, step).backward()
            optimizer.step()
        return model

    def expected(self, rank):
        return values(self.train_plainly(self.model(0)))


class SeedByRank(Script):
    def model(self, rank):
        return mlp(rank)


class Logging(SeedByRank):
    """It communicates, but only to log."""

    def backward(self, net, step, seat):
        loss = losses(net, self.rows(step, seat.group, seat.rank)).mean()
        dist.all_reduce(loss.clone())
        dist.all_reduce(torch.tensor([loss.item(), 6.0]))
        dist.all_gather_object([None] * RANKS, {"loss": loss.item()})
        dist.barrier()
        loss.backward()


class ScatteredBatches(SeedByRank):
    def backward(self, net, step, seat):
        rows, each = (
            torch.empty(6, 4, dtype=torch.float64),
            [batch(step, seat.group, at) for at in range(RANKS)],
        )
        dist.scatter(rows, None if seat.rank else each)
        losses(net, rows).mean().backward()


class LoadedOnRankZero(Script):
    def model(self, rank):
        model = mlp()
        model[0].weight.data.add_(rank)
        return model


class AllLoadedOnRankZero(Script):
    def model(self, rank):
        model = mlp(rank)
        torch.manual_seed(0)
        return model


class Declared(LoadedOnRankZero):
    def inside_group(self, model, seat):
        seat.manager.set_rank_local([])
        return model


class Accumulating(Script):
    def rows(self, step, group, rank):
        return torch.cat([batch(step, group, rank, part) for part in range(2)])

    def backward(self, net, step, seat):
        for part, rows in enumerate(self.rows(step, seat.group, seat.rank).chunk(2)):
            with contextlib.nullcontext() if part else net.no_sync():
                (losses(net, rows).mean() / 2).backward()


class Branches(nn.Module):
    def __init__(self):
        super().__init__()
        self.always, self.seldom, self.never = layer(0), layer(1), layer(2)

    def forward(self, inputs, seldom):
        return self.seldom(self.always(inputs)) if seldom else self.always(inputs)


class Unused(Script):
    def model(self, rank):
        return Branches()

    def one(self, model, step, group, rank):
        seldom = (step, group, rank) in ((1, 0, 1), (3, 1, 0))
        return losses(lambda inputs: model(inputs, seldom), batch(step, group, rank)).mean()

    def backward(self, net, step, seat):
        self.one(net, step, seat.group, seat.rank).backward()

    def loss(self, model, step):
        return sum(self.one(model, step, *place) for place in self.places()) / len(self.places())


class RunningMean(nn.Linear):
    def __init__(self, rank):
        super().__init__(4, 4, dtype=torch.float64)
        self.register_buffer("mean", torch.full((4,), 1.0 + rank, dtype=torch.float64))
        self.register_buffer("calls", torch.tensor(0))

    def forward(self, inputs):
        outputs = super().forward(inputs - self.mean.clone())
        self.mean.lerp_(inputs.mean(0), 0.5)
        self.calls += 1
        return outputs


class Buffers(Script):
    def model(self, rank):
        torch.manual_seed(0)
        return RunningMean(rank)


class OwnTokens(Script):
    """Each rank says how many tokens it has."""

    def rows(self, step, group, rank):
        return batch(step, group, rank, rows=tokens(step, group, rank))

    def backward(self, net, step, seat):
        rows = self.rows(step, seat.group, seat.rank)
        seat.manager.set_weight(len(rows))
        losses(net, rows).mean().backward()


class GlobalTokens(OwnTokens):
    """The recipe of docs/pytorch.md."""

    def backward(self, net, step, seat):
        rows = self.rows(step, seat.group, seat.rank)
        count = torch.tensor(len(rows))
        dist.all_reduce(count)
        mean = count.item() / dist.get_world_size()
        seat.manager.set_weight(mean or 1e-9)
        (losses(net, rows).sum() / (mean or 1)).backward()


class InnerDDP(Script):
    def inside_group(self, model, seat):
        return nn.parallel.DistributedDataParallel(model, find_unused_parameters=isinstance(self, Unused))


class InnerDDPWithViews(Accumulating):
    def inside_group(self, model, seat):
        return nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)


class InnerDDPUnused(InnerDDP, Unused):
    pass


class InnerDDPByTokens(InnerDDP, GlobalTokens):
    pass


class AveragedInHooks(Script):
    """The hooks come after the wrapper's, and no version counter sees what they do."""

    def backward(self, net, step, seat):
        for parameter in net.parameters() if step == 2 else ():
            parameter.register_post_accumulate_grad_hook(lambda one: dist.all_reduce(one.grad.data))
        loss = losses(net, self.rows(step, seat.group, seat.rank)).mean()
        (loss / RANKS if step >= 2 else loss).backward()


class Fsdp(Script):
    def inside_group(self, model, seat):
        return fully_shard(model, mesh=init_device_mesh("cpu", (RANKS,)))


class FsdpByTokens(Fsdp, GlobalTokens):
    pass


class FsdpOwnTokens(Fsdp, OwnTokens):
    pass


class FsdpWithPlain(Accumulating):
    def inside_group(self, model, seat):
        mesh = init_device_mesh("cpu", (RANKS,))
        return fully_shard(model, mesh=mesh, ignored_params=set(model[2].parameters()))


class Hsdp(Script):
    def inside_group(self, model, seat):
        return fully_shard(
            model, mesh=init_device_mesh("cpu", (RANKS, 1), mesh_dim_names=("copies", "shards"))
        )


class TensorParallel(Script):
    def inside_group(self, model, seat):
        plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
        return parallelize_module(model, init_device_mesh("cpu", (RANKS,)), plan)

    def rows(self, step, group, rank):
        return batch(step, group, 0)


class Negatives(Script):
    """Without a declaration, the gather makes its ranks look like parts of one model."""

    def backward(self, net, step, seat):
        rows = self.rows(step, seat.group, seat.rank)
        dist.all_gather(parts := [torch.empty_like(rows) for _ in range(RANKS)], rows)
        (losses(net, rows).mean() * torch.cat(parts).mean()).backward()


class Drifting(Script):
    def after_step(self, model, step, seat):
        if step == 2:
            bias = model[0].bias.data
            (bias.to_local() if isinstance(bias, DTensor) else bias).add_(seat.rank)


class DriftingHsdp(Drifting, Hsdp):
    pass


class DriftingDDP(Drifting, InnerDDP):
    pass


@dataclass
class Pipeline(Script):
    """Two stages with the same names and shapes."""

    seeds: tuple[int, int] = (0, 1)

    def model(self, rank):
        return layer(self.seeds[rank])

    def rows(self, step, group, rank):
        return batch(step, group, 0)

    def backward(self, net, step, seat):
        inputs, passed = self.rows(step, seat.group, 0), torch.empty(6, 4, dtype=torch.float64)
        with net.no_sync():
            if seat.rank == 0:
                outputs = net(inputs)
                dist.send(outputs.detach(), 1)
                dist.recv(passed, 1)
                outputs.backward(passed)
            else:
                dist.recv(passed, 0)
                passed.requires_grad_()
                losses(lambda _: net(passed), inputs).mean().backward()
                dist.send(passed.grad, 0)

    def expected(self, rank):
        return values(self.train_plainly(nn.Sequential(self.model(0), self.model(1)))[rank])


class Mixture(nn.Module):
    """Half of each rank's rows go to each rank's expert."""

    def __init__(self, seeds):
        super().__init__()
        self.experts, self.trunk = nn.ModuleList(map(layer, seeds)), layer(0)

    def forward(self, inputs):
        hidden = self.trunk(inputs)
        if len(self.experts) > 1:
            return torch.cat(
                [expert(rows) for expert, rows in zip(self.experts, hidden.chunk(2), strict=True)]
            )
        outputs = self.experts[0](all_to_all_single(torch.empty_like(hidden), hidden))
        return all_to_all_single(torch.empty_like(hidden), outputs)


@dataclass
class Experts(Script):
    trunk: str = "averaged by hand"
    seeds: tuple[int, int] = (1, 2)

    def model(self, rank):
        return Mixture([self.seeds[rank]])

    def inside_group(self, model, seat):
        # An expert gets the gradients of both ranks' losses, and their mean is wanted.
        for parameter in model.experts.parameters():
            parameter.register_hook(lambda gradient: gradient / RANKS)
        if self.trunk == "declared":
            seat.manager.set_rank_local([model.experts])
        if self.trunk == "under DDP":
            torch.manual_seed(seat.rank)  # The experts alone would look like unseeded replicas.
            model.trunk = nn.parallel.DistributedDataParallel(model.trunk)
        for parameter in model.trunk.parameters() if self.trunk == "averaged by hand" else ():
            parameter.register_post_accumulate_grad_hook(lambda one: dist.all_reduce(one.grad.div_(RANKS)))
        return model

    def loss(self, model, step):
        return sum(losses(model, batch(step, *place)).mean() for place in self.places()) / len(self.places())

    def expected(self, rank):
        model = self.train_plainly(Mixture(self.seeds))
        return values(model.experts[rank]) + values(model.trunk)


class Heads(Script):
    """Each rank has its own head on a trunk under torch's DDP, and the ranks exchange no activations."""

    def model(self, rank):
        return nn.Sequential(layer(5), layer(rank))

    def inside_group(self, model, seat):
        model[0] = nn.parallel.DistributedDataParallel(model[0])
        for parameter in model[1].parameters():
            parameter.register_hook(lambda gradient: gradient / RANKS)
        return model

    def loss(self, model, step):
        each = [losses(nn.Sequential(model[0], model[1 + at[1]]), batch(step, *at)) for at in self.places()]
        return torch.cat(each).mean()

    def expected(self, rank):
        model = self.train_plainly(nn.Sequential(layer(5), layer(0), layer(1)))
        return values(model[0]) + values(model[1 + rank])


class HeadsByHand(Heads):
    def inside_group(self, model, seat):
        return model

    def backward(self, net, step, seat):
        (losses(net, self.rows(step, seat.group, seat.rank)).mean() / RANKS).backward()
        for parameter in net.module[0].parameters():
            dist.all_reduce(parameter.grad)


class Summand(nn.Module):
    """Tensor parallelism by hand. No hook sees the use of its weight."""

    def __init__(self, seed, join):
        super().__init__()
        self.weights, self.join = nn.ParameterList([layer(seed).weight]), join

    def forward(self, inputs):
        return self.join(inputs @ self.weights[0])


@dataclass
class Summands(Script):
    as_dtensor: bool = False

    def model(self, rank):
        mesh = init_device_mesh("cpu", (RANKS,))
        if self.as_dtensor:
            return Summand(rank, lambda part: DTensor.from_local(part, mesh, [Partial()]).full_tensor())
        return Summand(rank, all_reduce)


class ByHand(Script):
    def run(self, seat):
        manager, model = seat.manager, mlp()
        optimizer = Optimizer(manager, sgd(model.parameters()))
        for step in range(STEPS):
            optimizer.zero_grad()
            self.backward(model, step, seat)
            for parameter in model.parameters():
                manager.allreduce(parameter.grad)
            optimizer.step()


@dataclass
class Constant(SeedByRank):
    count: str = "own"
    per_rank: bool | None = True
    sums_by_hand: bool = False
    fsdp: bool = False

    def rows(self, step, group, rank):
        return batch(step, group, rank, rows=2 + (step + group + 3 * rank) % 5)

    def run(self, seat):
        manager, model = seat.manager, self.model(0 if self.fsdp else seat.rank)
        if self.fsdp:
            fully_shard(model, mesh=init_device_mesh("cpu", (RANKS,)))
        optimizer = sgd(model.parameters())
        manager.state.register_module("model", model)
        manager.state.register_optimizer("optimizer", optimizer)

        def backward(rows, count):
            loss = losses(model, rows).sum() / count
            loss.backward()
            return loss

        def count(batches):
            total = torch.tensor(sum(map(len, batches)))
            if self.count != "own":
                dist.all_reduce(total)
            return total.item() / (RANKS if self.count == "mean" else 1)

        steps = ConstantBatch(
            manager,
            model,
            2,
            load=lambda shard, position: self.rows(position, shard, seat.rank),
            count=count,
            backward=backward,
            per_rank=self.per_rank,
        )
        for _ in range(STEPS):
            plan = manager.start_step()
            optimizer.zero_grad()
            outcome = steps.run(plan)
            for parameter in model.parameters() if self.sums_by_hand else ():
                dist.all_reduce(parameter.grad)
            manager.record_or_step([optimizer], optimizer.step)
        return [*values(model), outcome.scalars["loss_sum"] / outcome.total_weight]

    def expected(self, rank):
        before_last = self.train_plainly(self.model(0), STEPS - 1)
        return [*super().expected(rank), self.loss(before_last, STEPS - 1).item()]


@dataclass
class Windows(SeedByRank):
    """LocalSGD: each rank is a worker, or with torch's DDP each group."""

    inner_ddp: bool = False

    def run(self, seat):
        model = self.model(seat.rank)
        net = nn.parallel.DistributedDataParallel(model) if self.inner_ddp else model
        optimizer = sgd(model.parameters())
        with LocalSGD(seat.manager, net, optimizer, sync_every=2):
            for step in range(STEPS):
                optimizer.zero_grad()
                self.backward(net, step, seat)
                optimizer.step()
        return values(model)

    def expected(self, rank):
        places = self.places()
        workers = [places[:2], places[2:]] if self.inner_ddp else [[place] for place in places]
        models = [self.model(0) for _ in workers]
        optimizers = [sgd(model.parameters()) for model in models]
        for step in range(STEPS):
            for own, model, optimizer in zip(workers, models, optimizers, strict=True):
                optimizer.zero_grad()
                losses(model, torch.cat([batch(step, *place) for place in own])).mean().backward()
                optimizer.step()
            for copies in zip(*(model.parameters() for model in models), strict=True) if step % 2 else ():
                mean = torch.stack(copies).mean(0).detach()
                for one in copies:
                    one.data.copy_(mean)
        return values(models[0])


class SameOnRanks(Script):
    def rows(self, step, group, rank):
        return batch(step, group, 0)


class SameInGroups(Script):
    def rows(self, step, group, rank):
        return batch(step, 0, rank)


RIGHT = {
    "plain": Script(),
    "seed by rank": SeedByRank(),
    "declared replicated": Declared(),
    "accumulation": Accumulating(),
    "unused parameters": Unused(),
    "buffers": Buffers(),
    "own tokens": OwnTokens(),
    "own tokens in lone groups": OwnTokens(groups=1),
    "constant batch": Constant(),
    "LocalSGD": Windows(),
    "same data on ranks": SameOnRanks(),
    "same data in groups": SameInGroups(),
    "seed by rank with torch.distributed": SeedByRank(True),
    "logging": Logging(True),
    "scattered batches": ScatteredBatches(True),
    "constant batch summed by hand": Constant(True, count="sum", per_rank=None, sums_by_hand=True),
    "constant batch under FSDP": Constant(True, count="mean", fsdp=True),
    "global tokens": GlobalTokens(True),
    "inner DDP": InnerDDP(True),
    "inner DDP with bucket views": InnerDDPWithViews(True),
    "inner DDP with unused parameters": InnerDDPUnused(True),
    "inner DDP by tokens": InnerDDPByTokens(True),
    "LocalSGD with inner DDP": Windows(True, inner_ddp=True),
    "averaged in later hooks": AveragedInHooks(True),
    "FSDP by tokens": FsdpByTokens(True),
    "FSDP with plain parameters": FsdpWithPlain(True),
    "HSDP": Hsdp(True),
    "TP with plain parameters": TensorParallel(True),
    "pipeline seeded by rank": Pipeline(True),
    "pipeline of equal stages": Pipeline(True, seeds=(0, 0)),
    "experts": Experts(True),
    "experts from equal values": Experts(True, seeds=(1, 1)),
    "heads beside a trunk under DDP": Heads(True),
    "heads beside a trunk that is summed by hand": HeadsByHand(True),
    "experts beside a trunk under DDP": Experts(True, trunk="under DDP"),
    "declared experts": Experts(True, trunk="declared"),
}
RIGHT |= {
    f"{name}, declared": replace(RIGHT[name], declared=True)
    for name in (
        "accumulation",
        "unused parameters",
        "buffers",
        "own tokens",
        "own tokens in lone groups",
        "constant batch",
        "averaged in later hooks",
        "FSDP with plain parameters",
    )
}
REFUSED = {
    "loaded on rank 0": (
        AllLoadedOnRankZero(),
        1,
        r"'0\.weight' starts with different values.*set_rank_local",
    ),
    "partly loaded on rank 0": (LoadedOnRankZero(), 2, r"start with different '0\.weight'.*set_rank_local"),
    "reduced by hand": (ByHand(), 2, r"ranks of a group differ.*Wrap the model"),
    "gathered negatives": (Negatives(True), 2, r"the ranks of a group differ.*set_rank_local"),
    "drifting": (Drifting(), 4, r"after step 3 the ranks of a group differ in '0\.bias':"),
    "drifting HSDP": (DriftingHsdp(True), 4, r"after step 3 the ranks of a group differ in '0\.bias':"),
    "drifting DDP": (DriftingDDP(True), 4, r"after step 3 the ranks of a group differ in 'module\.0\.bias':"),
    "FSDP with own tokens": (FsdpOwnTokens(True), 1, r"different numbers to set_weight"),
    "constant batch with a summed count": (Constant(True, count="sum", per_rank=None), 2, "per_rank=True"),
    "constant batch with own counts": (Constant(per_rank=None), 1, "per_rank=True"),
    "TP by hand": (Summands(True), 1, "set_rank_local"),
    "TP by hand through a DTensor": (Summands(True, as_dtensor=True), 1, "set_rank_local"),
    "experts with a forgotten trunk": (
        Experts(True, trunk=""),
        2,
        r"'trunk\.bias' and 1 others.*set_rank_local",
    ),
}
SCRIPTS = RIGHT | {name: script for name, (script, _, _) in REFUSED.items()}


def run_four_stages(process, lighthouse):
    """One group is a pipeline whose stages start from equal values. Return this stage's values and plain torch's."""
    heap.freeze()
    rank, script = process.rank, Script()
    dist.init_process_group("gloo", store=process.store("torch"), rank=rank, world_size=4)
    manager = Manager(
        ProcessGroupGloo(),
        min_replica_size=1,
        lighthouse_addr=lighthouse,
        replica_id="pipeline",
        rank=rank,
        world_size=4,
        store_addr="127.0.0.1",
        store_port=process.port,
    )
    stage = layer(0)
    manager.state.register_module("model", stage)
    net, optimizer = DistributedDataParallel(manager, stage), Optimizer(manager, sgd(stage.parameters()))
    for step in range(STEPS):
        optimizer.zero_grad()
        rows = torch.cat([batch(step, *place) for place in script.places()])
        inputs, gradient = rows.clone(), torch.empty_like(rows)
        if rank:
            dist.recv(inputs, rank - 1)
        with net.no_sync():
            outputs = net(inputs.requires_grad_())
            if rank == 3:
                (outputs - rows.sin()).square().sum(1).mean().backward()
            else:
                dist.send(outputs.detach(), rank + 1)
                dist.recv(gradient, rank + 1)
                outputs.backward(gradient)
        if rank:
            dist.send(inputs.grad, rank - 1)
        optimizer.step()
    manager.shutdown()
    return values(stage), values(script.train_plainly(nn.Sequential(*(layer(0) for _ in range(4))))[rank])


@dataclass
class Result:
    values: list[float] | None = None
    error: str = ""
    step: int = 0
    warnings: list[str] = field(default_factory=list)


def run_all(process, lighthouse, names):
    """One process runs the named scripts, first those that do without ``torch.distributed``."""
    heap.freeze()  # As the zygote does: each Manager searches the heap.
    group, rank = divmod(process.rank, RANKS)
    results, handler = {}, logging.Handler(logging.WARNING)
    logging.getLogger("torchft_plus").addHandler(handler)
    chosen = [(name, script) for name, script in SCRIPTS.items() if name in names]
    ordered = sorted(chosen, key=lambda named: named[1].needs_torch_distributed)
    for number, (name, script) in enumerate(ordered):
        if script.needs_torch_distributed and not dist.is_initialized():
            dist.init_process_group(
                "gloo", store=process.store(f"torch {group}"), rank=rank, world_size=RANKS
            )
        if group >= script.groups:
            continue
        result = results[name] = Result()
        handler.emit = lambda record, result=result: result.warnings.append(record.getMessage())
        manager = Manager(
            ProcessGroupGloo(),
            min_replica_size=script.groups,
            lighthouse_addr=lighthouse[script.groups],
            job_id=f"job{number}",
            replica_id=f"job{number}_{group}",
            rank=rank,
            world_size=RANKS,
            store_addr="127.0.0.1",
            store_port=process.port,
            timeout=timedelta(seconds=30),
            digest_every=1,
        )
        if script.declared:
            manager.set_rank_local([])
        try:
            result.values = script.run(Seat(group, rank, manager))
        except (ManagerError, Ended) as error:
            result.error = error.reason if isinstance(error, Ended) else str(error)
        result.step = manager.current_step()
        manager.shutdown()
    return results
