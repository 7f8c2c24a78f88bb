"""Managers, a model and an optimizer for tests of training loops."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import torch
from torch import nn

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo
from torchft_plus.core.manager.training.outcome import ManagerError


def a_manager(lighthouse: LighthouseServer, rank: int = 0, least: int = 1) -> Manager:
    return Manager(
        ProcessGroupGloo(),
        min_replica_size=least,
        lighthouse_addr=lighthouse.address(),
        replica_id=f"replica_{rank}",
        rank=0,
        world_size=1,
        timeout=timedelta(seconds=15),
    )


def both(run: Callable[[Manager, int], Any]) -> list[Any]:
    """Call ``run`` in two groups. Return their results or error messages."""
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=2) as lighthouse:

        def one(rank: int) -> Any:
            manager = a_manager(lighthouse, rank, least=2)
            try:
                return run(manager, rank)
            except (ManagerError, RuntimeError, ValueError) as error:
                return str(error)
            finally:
                manager.shutdown()

        with ThreadPoolExecutor(2) as pool:
            return [future.result(90) for future in [pool.submit(one, rank) for rank in range(2)]]


_seeding = threading.Lock()
"""All threads share the generator."""


def net() -> nn.Sequential:
    with _seeding:
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 1))


def wrap(manager: Manager, model: nn.Module, **options: Any) -> DistributedDataParallel:
    manager.state.register_module("model", model)
    return DistributedDataParallel(manager, model, **options)


def sgd(manager: Manager, model: nn.Module) -> Optimizer:
    return Optimizer(manager, torch.optim.SGD(model.parameters(), 0.1))


def backward(model: Callable[..., Any], value: float = 1.0) -> None:
    model(torch.full((2, 4), value)).sum().backward()
