"""When a group leaves within an evaluation. tests/contract covers the front ends."""

import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import GracefulExit, Manager, prepare
from torchft_plus.core.manager.job.exits import evaluation
from torchft_plus.core.manager.job.exits.exits import evaluations_of
from torchft_plus.core.manager.job.group.rendezvous import Rendezvous


@pytest.mark.parametrize("swaps_weights", [False, True])
def test_an_evaluation_is_interrupted_unless_it_has_replaced_the_weights(monkeypatch, swaps_weights):
    monkeypatch.setattr(evaluation, "LAST_EVALUATION_S", 0.0)
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        manager = Manager(lighthouse_addr=lighthouse.address(), replica_id="replica_0", handle_sigterm=False)
        try:
            layer = torch.nn.Linear(1, 1)
            model, optimizer = prepare(manager, layer, torch.optim.SGD(layer.parameters()))
            optimizer.zero_grad()
            model(torch.ones(1)).backward()
            optimizer.step()
            evaluations = evaluations_of(manager)
            with evaluations.interruptible():
                evaluations.between_batches()
                layer.weight.data += swaps_weights
                manager._on_sigterm(signal.SIGTERM, None)
                with nullcontext() if swaps_weights else pytest.raises(GracefulExit):
                    evaluations.between_batches()
        finally:
            manager.shutdown()


def test_ranks_meet_only_if_all_wait_at_once():
    server = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    ranks = []
    for rank in range(3):
        ranks.append(
            Rendezvous(SimpleNamespace(settings=SimpleNamespace(group_rank=rank, group_world_size=3)))
        )
        ranks[-1]._store = dist.TCPStore("127.0.0.1", server.port)
    assert not ranks[2].is_barrier_wanted()
    assert [rank.try_barrier(0.02) for rank in ranks] == [False] * 3
    assert ranks[2].is_barrier_wanted()
    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(lambda rank: rank.try_barrier(60), ranks)) == [True] * 3
    assert not ranks[2].is_barrier_wanted()
    ranks[1].excuse()
    assert not ranks[0].try_barrier(0.02)
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(lambda rank: rank.try_barrier(60), ranks[::2])) == [True] * 2
