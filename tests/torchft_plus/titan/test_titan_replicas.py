"""Replicated parameters are compared between the ranks of a group on the TorchTitan path."""

from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from rank_processes import run_ranks
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Replicate, Shard

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Manager, ProcessGroupGloo
from torchft_plus.manager.manager import Manager as NativeManager
from torchft_plus.titan.training.replicas import ReplicaCheck


def drift(process, lighthouse):
    dist.init_process_group("gloo", store=process.store("torch"), rank=process.rank, world_size=2)
    mesh = init_device_mesh("cpu", (2,))
    parameters = {
        "shard": DTensor.from_local(torch.full((2,), float(process.rank)), mesh, [Shard(0)]),
        "copy": DTensor.from_local(torch.ones(2), mesh, [Replicate()]),
        "plain": torch.ones(2),
    }
    manager = Manager(
        ProcessGroupGloo(),
        min_replica_size=1,
        lighthouse_addr=lighthouse,
        replica_id="group",
        rank=process.rank,
        world_size=2,
        store_addr="127.0.0.1",
        store_port=process.port,
        timeout=timedelta(seconds=30),
        digest_every=1,
    )
    manager.state.register_tensors("model", lambda: parameters)
    reported = []
    emit = manager.events.emit
    manager.events.emit = lambda kind, **fields: (
        reported.append((fields["step"], fields["items"])) if kind == "divergence" else emit(kind, **fields)
    )
    check = ReplicaCheck(manager, parameters.items(), True, torch.device("cpu"))
    for step in range(1, 8):
        NativeManager.start_step(manager)
        check.step_begins()
        check.step_finished(NativeManager.finish_step(manager, check.scalars()))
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
