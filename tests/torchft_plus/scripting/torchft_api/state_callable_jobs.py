"""Scripts whose state callables use torch's distributed state dict functions, and the same training in plain torch.

All ranks and groups train on the same batches, so the weights do not depend on when the second group joins.
"""

from __future__ import annotations

import time
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import timedelta
from typing import Literal

import torch
import torch.distributed as dist
from support.checkpoint_jobs import loss_of
from support.small_loops import net
from torch.distributed.checkpoint import state_dict as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

from torchft_plus import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo
from torchft_plus.core.process import heap
from torchft_plus.local_sgd import DiLoCo

RANKS = 2
WINDOW = 3
OPTIMIZERS = {
    "adam": lambda parameters: torch.optim.Adam(parameters, 0.01, weight_decay=0.1),
    "nadam": lambda parameters: torch.optim.NAdam(parameters, 0.01),
    "stateless": lambda parameters: torch.optim.SGD(parameters, 0.01),
}


@dataclass(frozen=True)
class Script:
    layout: Literal["ddp", "fsdp", "diloco"]
    passes: Literal["wrapper", "inner", "plain", "both"]
    """The optimizer that torch gets: our wrapper, the one inside it, one that is not wrapped, or DiLoCo's inner and outer."""
    joins_at: int = 0
    """The step after which the second group starts."""
    optimizer: str = "adam"
    apart: bool = False
    """Use torch's separate functions for the model and the optimizer."""
    option: str = ""
    """A flag of ``StateDictOptions``."""
    late: Literal["", "parameter", "optimizer"] = ""
    """The first layer is updated only in the last two steps, by the same optimizer or by one of its own."""
    keeps_gradients: bool = False
    """The gradients are cleared before the forward, and not after the update."""


def callables(script, model, optimizers, outer):
    options = dcp.StateDictOptions(**({script.option: True} if script.option else {}))

    def save():
        if script.apart:
            weights = dcp.get_model_state_dict(model, options=options)
            moments = dcp.get_optimizer_state_dict(model, optimizers, options=options)
        else:
            weights, moments = dcp.get_state_dict(model, optimizers, options=options)
        state = {"model": weights, "optim": moments}
        if script.passes == "both":
            state["outer"] = dcp.get_optimizer_state_dict(model, outer, options=options)
        return state

    def load(state):
        if script.apart:
            dcp.set_model_state_dict(model, state["model"], options=options)
            dcp.set_optimizer_state_dict(model, optimizers, state["optim"], options=options)
        else:
            dcp.set_state_dict(
                model,
                optimizers,
                model_state_dict=state["model"],
                optim_state_dict=state["optim"],
                options=options,
            )
        if script.passes == "both":
            dcp.set_optimizer_state_dict(model, outer, state["outer"], options=options)

    return load, save


def optimizers_of(script, model):
    parts = [model[2], model[0]] if script.late == "optimizer" else [model]
    return [OPTIMIZERS[script.optimizer](part.parameters()) for part in parts]


def outer_of(model):
    return torch.optim.SGD(model.parameters(), 0.7, momentum=0.9, nesterov=True)


def update(script, model, optimizers, is_last):
    if script.late == "parameter" and not is_last:
        model[0].zero_grad()
    for optimizer in optimizers[: None if is_last else 1]:
        optimizer.step()
    if not script.keeps_gradients:
        model.zero_grad()


def weights(model):
    return [(one.full_tensor() if isinstance(one, DTensor) else one).tolist() for one in model.parameters()]


def plain_weights(script, steps):
    """Train without a Manager or callables."""
    if script.layout == "diloco":
        return plain_diloco_weights(script, steps)
    model = net()
    optimizers = optimizers_of(script, model)
    for step in range(steps):
        model.zero_grad()
        loss_of(model, step).backward()
        update(script, model, optimizers, step >= steps - 2)
    return weights(model)


def plain_diloco_weights(script, syncs):
    """The second group joins in its first inner step, whose gradient is for other weights. So its first window does not count."""
    shared, models = net(), [net(), net()]
    outer, inner = outer_of(shared), [optimizers_of(script, model) for model in models]
    for sync in range(syncs):
        for model, optimizers, steps in zip(models, inner, [WINDOW, WINDOW - (sync == 0)], strict=True):
            model.load_state_dict(shared.state_dict())
            for _ in range(steps):
                loss_of(model, sync).backward()
                update(script, model, optimizers, is_last=False)
        for name, copy in shared.named_parameters():
            changes = [(copy - model.get_parameter(name)).detach() for model in models[: 2 if sync else 1]]
            copy.grad = sum(changes) / len(changes)
        outer.step()
    return weights(shared)


def train(script, manager, group, store):
    """Return the number of steps, the weights, and how many steps the post-hook has seen beyond the script's own."""
    model = net()
    with torch.no_grad():
        model[0].weight.add_(group)  # The second group needs the first one's state.
    if script.layout == "fsdp":
        fully_shard(model, mesh=init_device_mesh("cpu", (RANKS,)))
    wrapped = model if script.layout == "diloco" else DistributedDataParallel(manager, model)
    inner, outer = optimizers_of(script, model), outer_of(model)
    is_wrapped = script.passes in ("wrapper", "inner")
    optimizers = [Optimizer(manager, one) for one in inner] if is_wrapped else inner
    passed = (wrapped, optimizers) if script.passes == "wrapper" else (model, inner)
    manager.set_state_dict_fns(*callables(script, *passed, outer))
    hooked = []
    inner[0].register_step_post_hook(lambda *_: hooked.append(None))
    last, updates = None, 0
    is_diloco = script.layout == "diloco"
    with DiLoCo(manager, [model], inner[0], outer, WINDOW) if is_diloco else nullcontext():
        while manager.current_step() != last:
            if not is_diloco:
                manager.start_quorum()
            step = manager.current_step()
            model.zero_grad()
            loss_of(wrapped, step).backward()
            if is_wrapped or is_diloco or manager.should_commit():
                update(script, model, optimizers, last is not None and step >= last - 2)
                updates += 1
            if manager.current_step() >= script.joins_at:
                store.set("start", "")
            if group == 1 and manager.is_participating() and manager.current_step() > step:
                store.compare_set("last", "", str(manager.current_step() + 4))
            if store.check(["last"]):
                last = int(store.get("last"))
            elif group == 0:
                time.sleep(0.02)
    return last, weights(model), len(hooked) - updates


def run_all(process, lighthouses, scripts):
    heap.freeze()
    group, rank = divmod(process.rank, RANKS)
    dist.init_process_group("gloo", store=process.store(f"torch {group}"), rank=rank, world_size=RANKS)
    for number, script in enumerate(scripts):
        store = process.store(f"script {number}")
        if group == 1 and script.joins_at:
            store.wait(["start"], timedelta(seconds=120))
        manager = Manager(
            ProcessGroupGloo(),
            lighthouse_addr=lighthouses[1 if script.joins_at else 2],
            job_id=f"job{number}",
            replica_id=f"job{number}_{group}",
            rank=rank,
            world_size=RANKS,
            store_addr="127.0.0.1",
            store_port=process.port,
            min_replica_size=1 if script.joins_at else 2,
            digest_every=1,
        )
        result = train(script, manager, group, store)
        manager.shutdown()
        process.say(result)
