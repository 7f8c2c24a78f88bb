"""The parts of four ranks join into the tensors that were distributed."""

from __future__ import annotations

import copy

import pytest
import torch
import torch.distributed as dist
from support.rank_processes import run_ranks
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.distributed.tensor.placement_types import _StridedShard

from torchft_plus import StateError
from torchft_plus.core.weights.manifest import join
from torchft_plus.core.weights.tensors import lay_out


def joined(source):
    layout, tensors = lay_out(source, None, dist.get_rank(), 4)
    memory, parts = torch.zeros(layout.size_bytes, dtype=torch.uint8), [None] * 4
    for shard, tensor in tensors:
        shard.view(memory).copy_(tensor)
    dist.all_gather_object(parts, (layout, memory))
    found = {}
    for name, whole in join([layout for layout, _ in parts]).items():
        found[name] = torch.full(whole.shape, torch.nan)
        for rank, shard in whole.blocks:
            shard.within(found[name]).copy_(shard.view(parts[rank][1]))
    return found


def layouts(rank):
    dist.init_process_group("gloo", store=rank.store("weights"), rank=rank.rank, world_size=4)
    mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
    torch.manual_seed(0)
    whole, choices = torch.randn(5, 3), (Replicate(), Shard(0), Shard(1))
    placed = {f"{a} {b}": distribute_tensor(whole, mesh, [a, b]) for a in choices for b in choices}
    torch.testing.assert_close(joined(placed), dict.fromkeys(placed, whole), rtol=0, atol=0)

    model = nn.Sequential(nn.Linear(6, 12), nn.Linear(12, 5))
    expected = dict(copy.deepcopy(model).state_dict())
    parallelize_module(model, mesh["tp"], {"0": ColwiseParallel(), "1": RowwiseParallel()})
    fully_shard(model, mesh=mesh["dp"], mp_policy=MixedPrecisionPolicy(param_dtype=torch.bfloat16))
    torch.testing.assert_close(joined(model), expected, rtol=0, atol=0)
    model.unshard()  # The module now holds rounded copies.
    torch.testing.assert_close(joined(model), expected, rtol=0, atol=0)

    of_stage = whole + mesh["tp"].get_local_rank()
    same, own = (distribute_tensor(one, mesh["dp"], [Shard(0)]) for one in (whole, of_stage))
    torch.testing.assert_close(joined({"weight": same}), {"weight": whole}, rtol=0, atol=0)
    with pytest.raises(StateError, match="different tensors as 'weight'"):
        joined({"weight": own})
    stages = joined({str(mesh["tp"].get_local_rank()): own})
    torch.testing.assert_close(stages, {"0": whole, "1": whole + 1}, rtol=0, atol=0)

    for placement in (Partial(), _StridedShard(0, split_factor=2)):
        with pytest.raises(StateError, match="'odd'"):
            joined({"odd": DTensor.from_local(torch.ones(4), mesh["dp"], [placement])})
    dist.barrier()
    return True


@pytest.mark.e2e
def test_every_placement_gives_the_whole_tensor_or_an_error():
    assert all(run_ranks(layouts, 4))
