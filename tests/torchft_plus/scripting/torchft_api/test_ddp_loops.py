"""Training loops compute the same values with our wrappers as with torch's DDP over gloo."""

from __future__ import annotations

import gc
from typing import Any

import pytest
from ddp_loops import LOOPS, run_loop
from support.rank_processes import Rank, run_ranks

from lighthouse.server.threaded import LighthouseServer

# The first test runs all selected loops, in two processes.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(820)]
IN_CI = {
    "plain",
    "hidden",
    "reentrant whole, hidden",
    "chunked loss inside",
    "some parameters",
    "no_sync",
    "zero_grad of the model, last",
    "step thrown away",
    "error in backward",
    "scaler",
    "closure",
    "two optimizers, interleaved",
    "gan, one forward",
    "unfreeze and freeze",
    "compiled outside",
}


def _all(rank: Rank, lighthouse: str, names: list[str]) -> dict[str, tuple[Any, Any]]:
    import torch.distributed as dist

    dist.init_process_group("gloo", store=rank.store("torch"), rank=rank.rank, world_size=rank.size)
    results = {
        name: (run_loop(name, rank.rank, lighthouse), run_loop(name, rank.rank, None)) for name in names
    }
    gc.collect()  # As the last owner of the group, torch's wrapper would wait for gloo's threads while it holds the GIL.
    dist.destroy_process_group()
    return results


@pytest.fixture(scope="module")
def results(request: pytest.FixtureRequest) -> list[dict[str, tuple[Any, Any]]]:
    names = [item.callspec.params["name"] for item in request.session.items if item.path == request.path]
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=2) as lighthouse:
        return run_ranks(_all, 2, lighthouse.address(), names, timeout_s=800)


@pytest.mark.variants(long=12)
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in IN_CI else pytest.mark.long) for name in LOOPS]
)
def test_each_loop_matches_torchs_ddp(name: str, results: list[dict[str, tuple[Any, Any]]]) -> None:
    for ours, theirs in (one[name] for one in results):
        assert not isinstance(ours, str), ours
        assert not isinstance(theirs, str), theirs
        assert ours == pytest.approx(theirs, rel=1e-4, abs=1e-5)
    first, second = (one[name][0] for one in results)
    assert first == second, "the replicas differ"
