"""Under the frameworks, FSDP2's CPU offload trains what plain torch trains, through a kill."""

import gpu_offload
import pytest
import torch
from gpu_offload import DATA, RANKS, STEPS, loss_of, make_model, make_optimizer
from test_manager_first import launch


@pytest.mark.long
@pytest.mark.timeout(300)
def test_offloaded_shards_stay_on_the_cpu_and_reach_a_restarted_group(tmp_path):
    settings = ["--launch.gpus_per_rank=1", "--launch.max_restarts=1"]
    logs = launch(tmp_path, [], settings=settings, script=gpu_offload.__file__)
    assert (tmp_path / "killed").exists() and "VIOLATION" not in logs

    optimizer = make_optimizer(model := make_model())
    for batch in DATA.chunk(STEPS):
        optimizer.zero_grad()
        loss_of(model, batch).backward()
        optimizer.step()
    expected = {
        "shards": list(model.parameters()),
        "moments": [one["exp_avg"] for one in optimizer.state.values()],
    }
    for first in range(0, RANKS, 2):
        ranks = [torch.load(tmp_path / f"rank-{rank}.pt") for rank in (first, first + 1)]
        whole = {
            key: [torch.cat(parts) for parts in zip(ranks[0][key], ranks[1][key], strict=True)]
            for key in expected
        }
        torch.testing.assert_close(whole, expected, rtol=0, atol=1e-5)  # This also compares the devices.
