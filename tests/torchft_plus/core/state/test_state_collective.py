"""Which optimizer steps may be replayed by one rank alone, against the collectives that torch really runs."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist
from support.rank_processes import Rank, run_ranks
from torch import nn, optim
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard
from torch.distributed.tensor.debug import CommDebugMode

from torchft_plus.core.state.joiner.collective import CheckedContainer, may_be_collective


def _steps(rank: Rank) -> dict[str, tuple[bool, bool]]:
    """Return, for each case, whether the step is flagged as possibly collective and whether it communicated."""
    dist.init_process_group("gloo", store=rank.store("group"), rank=rank.rank, world_size=rank.size)
    mesh, found = init_device_mesh("cpu", (rank.size,)), {}

    def add(name, kind, placement=None, of_gradient=None, prepare=lambda optimizer: None):
        def make(placed):
            return (
                torch.ones(2, 4) if placed is None else DTensor.from_local(torch.ones(2, 4), mesh, [placed])
            )

        parameter = nn.Parameter(make(placement))
        parameter.grad = make(of_gradient or placement)
        prepare(optimizer := kind([parameter], lr=0.1))
        doubt = may_be_collective([optimizer])
        # TorchTitan's path vouches for hooks itself, and for nothing else.
        assert may_be_collective([optimizer], CheckedContainer(optimizer.step)) == (doubt and name != "hook")
        with CommDebugMode() as counted:
            optimizer.step()
        found[name] = (doubt, counted.get_total_counts() > 0)

    def talk(*_):
        dist.all_reduce(torch.ones(1))

    for kind in (optim.SGD, optim.AdamW, optim.RMSprop, optim.NAdam, optim.Muon):
        add(kind.__name__, kind, Shard(0))
    add("plain Muon", optim.Muon)
    add("scheduled", optim.Adam, Shard(0), prepare=lambda one: optim.lr_scheduler.StepLR(one, 5))
    add("partial gradient", optim.Adam, Replicate(), Partial())
    add("hook", optim.SGD, prepare=lambda one: one.register_step_post_hook(talk))
    add("replaced step", optim.SGD, prepare=lambda one: setattr(one, "step", talk))
    add("subclass", type("Own", (optim.SGD,), {"step": talk}))
    add("renamed subclass", type("Own", (optim.AdamW,), {}), Shard(0))
    return found


@pytest.mark.e2e
def test_exactly_the_steps_that_communicate_are_flagged_as_collective() -> None:
    for found in run_ranks(_steps, 2):
        collective = {name for name, (_, communicates) in found.items() if communicates}
        assert collective == {"Muon", "partial gradient", "hook", "replaced step", "subclass"}
        assert {name for name, (doubt, _) in found.items() if doubt} == collective
