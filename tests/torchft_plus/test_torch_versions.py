"""What differs between the supported versions of torch. The long tier also runs this on the older ones."""

import contextlib
import math
import os
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from support.rank_processes import run_ranks
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, debug, distribute_tensor
from torch.optim import SGD, lr_scheduler, swa_utils

from lighthouse.common import exit_status
from torchft_plus import ProcessGroupGloo
from torchft_plus.core.manager import surviving_rank
from torchft_plus.core.process import standby
from torchft_plus.core.reduce.ordered_norms import ordered_norms
from torchft_plus.scripting.watch.schedulers import register_schedulers
from torchft_plus.scripting.windows.rate_schedule import RateSchedule
from torchft_plus.state import StateError, StateRegistry

VALUES = torch.tensor([1.0, -7.0, 2.0, 3.0, 0.5, 4.0])
ORDERS = (1, 2, math.inf, -math.inf)


def sharded_norms(process):
    dist.init_process_group("gloo", store=process.store("torch"), rank=process.rank, world_size=process.size)
    sharded = distribute_tensor(VALUES, init_device_mesh("cpu", (process.size,)), [Shard(0)])
    partial = [torch.linalg.vector_norm(sharded, order) for order in ORDERS]
    with ordered_norms(), mock.patch.object(torch.Tensor, "is_cpu", False):  # Only a GPU's norms are ordered.
        norms = [norm.full_tensor().item() for norm in partial]
    dist.barrier()
    return norms


@pytest.mark.slow
def test_ordering_keeps_the_value_of_every_kind_of_norm():
    expected = [torch.linalg.vector_norm(VALUES, order).item() for order in ORDERS]
    assert run_ranks(sharded_norms, 3, timeout_s=300) == [pytest.approx(expected)] * 3


def flat_collectives(process):
    group = ProcessGroupGloo()
    group.configure(f"127.0.0.1:{process.port}/flat", "", process.rank, process.size)
    process.kept.append(group.communicator)
    gathered, part = torch.zeros(2), torch.zeros(1)
    dist.all_gather_into_tensor(gathered, torch.tensor([process.rank + 1.0]), group)
    dist.reduce_scatter_tensor(part, gathered.clone(), group=group)
    return gathered.tolist(), part.item()


def test_the_collectives_of_flat_tensors_reach_our_process_group():
    assert run_ranks(flat_collectives, 2, timeout_s=300) == [([1, 2], 2), ([1, 2], 4)]


def test_restarting_one_rank_is_refused_before_training_if_torch_cannot_clear_its_caches(monkeypatch, capfd):
    monkeypatch.delattr(debug, "_clear_sharding_prop_cache", raising=False)
    assert surviving_rank.run(lambda: "trained") == "trained"

    monkeypatch.setenv(standby.SURVIVOR_VARIABLE, "1")
    with mock.patch.object(os, "_exit", side_effect=SystemExit) as end, pytest.raises(SystemExit):
        surviving_rank.run(lambda: pytest.fail("the program was started"))
    end.assert_called_once_with(exit_status.REFUSED)
    assert 'launch.restart = "rank"' in capfd.readouterr().err


def refused_by_torch_2_9(advice):
    return pytest.raises(StateError, match=advice) if torch.__version__ < "2.10" else contextlib.nullcontext()


def test_a_sequence_of_schedules_for_a_tensor_is_refused_only_where_torch_corrupts_it():
    optimizer = SGD([torch.zeros(1)], lr=torch.tensor(1.0))
    parts = [lr_scheduler.LinearLR(optimizer, 0.5), lr_scheduler.StepLR(optimizer, 2)]
    register_schedulers(StateRegistry(), [optimizer], parts)
    sequence = lr_scheduler.SequentialLR(optimizer, parts, [4])
    with refused_by_torch_2_9("pass lr as a float") as refusal:
        register_schedulers(StateRegistry(), [optimizer], [sequence])
    assert (refusal is None) == (parts[1].base_lrs[0].item() == 1.0)
    with refused_by_torch_2_9("pass lr as a float"):
        RateSchedule("inner", [optimizer], StateRegistry()).follow([sequence])


def test_the_advice_for_a_scheduler_that_saves_a_function_works():
    def registered(steps):
        optimizer, registry = SGD([torch.zeros(1)], lr=1.0), StateRegistry()
        schedule = swa_utils.SWALR(optimizer, 0.1)
        with refused_by_torch_2_9("register_values"):
            register_schedulers(StateRegistry(), [optimizer])
        registry.register_values("scheduler", schedule.state_dict, schedule.load_state_dict)
        register_schedulers(registry, [optimizer])
        for _ in range(steps):
            optimizer.step()
            schedule.step()
        return registry, schedule

    (donor, schedule), (joiner, joining) = registered(3), registered(0)
    joiner.apply_values(donor.snapshot().values)
    assert joining.state_dict() == schedule.state_dict()
