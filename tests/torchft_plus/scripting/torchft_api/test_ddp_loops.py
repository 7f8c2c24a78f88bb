"""Training loops compute the same values with our wrappers as with torch's DDP over gloo."""

from __future__ import annotations

import gc
from typing import Any

import pytest
from ddp_loops import LOOPS, run_loop
from support.rank_processes import Rank, run_ranks

from lighthouse.server.threaded import LighthouseServer

pytestmark = [pytest.mark.slow, pytest.mark.timeout(820)]  # The first test runs all loops, in two processes.


def _all(rank: Rank, lighthouse: str) -> dict[str, tuple[Any, Any]]:
    import torch.distributed as dist

    dist.init_process_group("gloo", store=rank.store("torch"), rank=rank.rank, world_size=rank.size)
    results = {
        name: (run_loop(name, rank.rank, lighthouse), run_loop(name, rank.rank, None)) for name in LOOPS
    }
    gc.collect()  # As the last owner of the group, torch's wrapper would wait for gloo's threads while it holds the GIL.
    dist.destroy_process_group()
    return results


@pytest.fixture(scope="module")
def results() -> list[dict[str, tuple[Any, Any]]]:
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=2) as lighthouse:
        return run_ranks(_all, 2, lighthouse.address(), timeout_s=800)


@pytest.mark.slow
@pytest.mark.parametrize("name", LOOPS)
def test_each_loop_matches_torchs_ddp(name: str, results: list[dict[str, tuple[Any, Any]]]) -> None:
    for ours, theirs in (one[name] for one in results):
        assert not isinstance(ours, str), ours
        assert not isinstance(theirs, str), theirs
        assert ours == pytest.approx(theirs, rel=1e-4, abs=1e-5)


@pytest.mark.parametrize("name", LOOPS)
def test_replicas_stay_equal(name: str, results: list[dict[str, tuple[Any, Any]]]) -> None:
    first, second = (one[name][0] for one in results)
    assert first == second
