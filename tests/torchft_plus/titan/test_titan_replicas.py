"""Replicated parameters are compared between the ranks of a group on the TorchTitan path."""

import pytest
import torch
import torch.distributed as dist
from support.rank_processes import run_ranks
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Replicate, Shard

from lighthouse.server.threaded import LighthouseServer
from torchft_plus.core.communicators.backends import backend
from torchft_plus.core.manager.settings import Settings
from torchft_plus.titan.training.manager import TitanManager
from torchft_plus.titan.training.step_mode import compared_layout


def drift(process, lighthouse):
    dist.init_process_group("gloo", store=process.store("torch"), rank=process.rank, world_size=2)
    mesh = init_device_mesh("cpu", (2,))
    parameters = {
        "shard": DTensor.from_local(torch.full((2,), float(process.rank)), mesh, [Shard(0)]),
        "copy": DTensor.from_local(torch.ones(2), mesh, [Replicate()]),
        "plain": torch.ones(2),
    }
    settings = Settings.resolve(
        min_replica_size=1,
        lighthouse_address=lighthouse,
        replica_id="group",
        group_rank=process.rank,
        group_world_size=2,
        store_host="127.0.0.1",
        store_port=process.port,
        timeout_ms=30_000,
        digest_every=1,
    )
    manager = TitanManager(backend("gloo"), settings, 0, 1)
    manager.state.register_tensors("model", lambda: parameters)
    reported = []
    emit = manager.events.emit
    manager.events.emit = lambda kind, **fields: (
        reported.append((fields["step"], fields["items"])) if kind == "divergence" else emit(kind, **fields)
    )
    manager.ranks.declare(compared_layout(list(parameters.items()), True))
    for step in range(1, 8):
        manager.start_step()
        manager.finish_step()
        if step == 3:
            parameters["copy"].to_local().add_(process.rank)
        if step == 5:
            parameters["plain"].add_(process.rank)
    manager.shutdown()
    return reported


@pytest.mark.e2e
def test_each_difference_is_reported_once_and_shards_may_differ():
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        assert run_ranks(drift, 2, lighthouse.address()) == [[(3, ["copy"]), (5, ["plain"])], []]
