"""``Manager.phase``, and buffers that are shared but not averaged."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from support.small_loops import a_manager, backward, both, net, sgd
from torch import nn

from lighthouse.common.timeouts import Timeouts
from lighthouse.server.threaded import LighthouseServer
from torchft_plus import DistributedDataParallel, Manager


@pytest.mark.e2e
def test_the_other_group_waits_for_a_phase_beyond_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("configure_ms", "vote_ms", "shutdown_ms"):  # 1.5 s would be too short for a busy machine.
        monkeypatch.setattr(Timeouts, name, 6_000)

    def run(rank: int) -> list[tuple[int, int]]:
        manager, model, seen = a_manager(lighthouse, rank), net(), []
        wrapped, optimizer = DistributedDataParallel(manager, model), sgd(manager, model)
        for step in manager.steps(3, reseed=False):
            if (rank, step) == (1, 1):
                with manager.phase("collecting"):
                    time.sleep(1.3 * manager.timeout_ms() / 1000)
            optimizer.zero_grad()
            backward(wrapped)
            optimizer.step()
            seen.append((manager.last_outcome.contributors, manager.last_outcome.retries))
        manager.shutdown()
        return seen

    with (
        LighthouseServer(
            bind="127.0.0.1:0", min_replicas=2, timeout_ms=6_000, heartbeat_timeout_ms=6_000
        ) as lighthouse,
        ThreadPoolExecutor(2) as pool,
    ):
        assert list(pool.map(run, range(2))) == [[(2, 0)] * 3] * 2


@pytest.mark.parametrize("name", ["", "a\nb", None, "x" * 101])
def test_a_phase_needs_a_name(manager: Manager, name: str) -> None:
    with pytest.raises(ValueError, match="name of a phase"), manager.phase(name):
        pass


@pytest.mark.parametrize("buffers", ["reduce", "local"])
def test_shared_buffers_keep_their_bits_and_allow_a_replay(buffers: str) -> None:
    constants = torch.rand(64, generator=torch.Generator().manual_seed(0))

    def run(manager: Manager, rank: int) -> tuple[bool, float, float, tuple[str, ...]]:
        model = nn.Sequential(nn.BatchNorm1d(4, momentum=1.0), net())
        model.register_buffer("constants", constants.clone())
        model[1].register_buffer("alias", model.constants)
        model.register_buffer("target_updates", torch.zeros(()))
        wrapped = DistributedDataParallel(
            manager, model, buffers=buffers, shared_buffers=["constants", "target_*"]
        )
        optimizer = sgd(manager, model)
        optimizer.register_step_post_hook(lambda *_: model.target_updates.add_(1))
        manager.set_weight(1 + 5 * rank)
        for _ in range(5):
            optimizer.zero_grad()
            backward(wrapped, 7.0 * rank)
            optimizer.step()
        mean, obstacles = float(model[0].running_mean[0]), manager.state.obstacles_to_catch_up()
        return torch.equal(model.constants, constants), float(model.target_updates), mean, obstacles

    means = [6, 6] if buffers == "reduce" else [0, 7]
    assert both(run) == [(True, 5.0, pytest.approx(mean), ()) for mean in means]


def test_a_pattern_must_match_a_buffer(manager: Manager) -> None:
    with pytest.raises(ValueError, match=r"'target\*'.*running_mean"):
        DistributedDataParallel(manager, nn.BatchNorm1d(4), shared_buffers="target*")
