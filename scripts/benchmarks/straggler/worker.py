"""One group of ``bench straggler``.

A line for each committed step: ``step``, ``time`` (monotonic seconds), the micro-batches or inner steps ``done`` in it,
and the ``shards`` of a constant batch.
"""

from __future__ import annotations

import importlib
import itertools
import random
import time
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.harness.channel import Channel
from benchmarks.systems import managers

Backward = Callable[[nn.Module, float], torch.Tensor]
Steps = Iterator[tuple[int, tuple[int, ...]]]
"""After each commit, its number and this group's micro-batches."""


def constant(
    setup: dict[str, Any], member: managers.Membership, model: nn.Module, backward: Backward
) -> Steps:
    manager, optimizer = managers.torchft_plus_system(member, model).manager, managers.sgd(model)
    manager.state.register_optimizer("optimizer", optimizer)
    batch = importlib.import_module("torchft_plus").ConstantBatch(
        manager,
        model,
        setup["shards"],
        load=lambda *_: None,
        count=len,
        backward=lambda *_: backward(model, setup["groups"] / setup["shards"]),
    )
    while True:
        plan = manager.start_step()
        optimizer.zero_grad()
        if batch.run(plan).applied:
            manager.record_or_step([optimizer], optimizer.step)
        yield manager.current_step(), plan.shards


def windows(
    setup: dict[str, Any], member: managers.Membership, model: nn.Module, backward: Backward
) -> Steps:
    manager, inner = managers.torchft_plus_manager(member), managers.sgd(model)
    seconds = 3600 if setup["mode"] == "timed" else None
    with importlib.import_module("torchft_plus").DiLoCo(
        manager, [model], inner, managers.sgd(model), setup["window"], sync_seconds=seconds
    ) as diloco:
        while True:
            inner.zero_grad()
            backward(model, 1 / setup["window"])
            inner.step()
            if not diloco.inner_steps:
                yield manager.current_step(), ()


def each_step(
    setup: dict[str, Any], member: managers.Membership, model: nn.Module, backward: Backward
) -> Steps:
    optimizer: Any = managers.sgd(model)
    if setup["mode"] == "ddp":
        store = dist.FileStore(setup["store"], setup["groups"])
        dist.init_process_group("gloo", store=store, rank=setup["index"], world_size=setup["groups"])
        wrapped, step = nn.parallel.DistributedDataParallel(model), itertools.count(1).__next__
    else:
        if setup["mode"] == "torchft":
            system = managers.torchft_system(member, managers.TorchftTuning(), model=model)
        else:
            system = managers.torchft_plus_system(member, model)
        (wrapped, optimizer), step = system.wrap(model, optimizer), system.manager.current_step
    while True:
        optimizer.zero_grad()
        backward(wrapped, 1.0)
        optimizer.step()
        yield step(), ()


def main() -> None:
    """Train until the channel closes."""
    channel = Channel()
    setup = channel.receive()
    channel.end_with_bench()
    chance, factor, done = random.Random(setup["index"]), 1.0, 0

    def backward(module: nn.Module, share: float) -> torch.Tensor:
        nonlocal done
        time.sleep(setup["step_s"] * share * factor)
        (loss := module(torch.ones(1, 4)).square().sum()).backward()
        done += 1
        return loss

    member = managers.Membership(f"replica_{setup['index']}", setup["lighthouse"], setup["groups"])
    loop = {"constant": constant, "timed": windows, "diloco": windows}.get(setup["mode"], each_step)
    for step, microbatches in loop(setup, member, managers.mlp([4, 1]), backward):
        channel.send(step=step, time=time.monotonic(), done=done, shards=microbatches)
        is_slow = setup["index"] == 0 and "phase" in setup and step // setup["phase"] % 2
        factor = setup["factor"] if is_slow else 1 + setup.get("jitter", 0) * chance.uniform(-1, 1)
        done = 0


if __name__ == "__main__":
    main()
