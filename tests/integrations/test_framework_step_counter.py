"""An Accelerate loop that ends on its own step counter takes the right steps after a restart, or fails."""

import accelerate
import pytest
import torch
from framework_recipe import make_data, make_model, make_optimizer, plain_torch
from framework_runs import run
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Head, UnsupportedLoopError
from torchft_plus.integrations.accelerate import Accelerator


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "steps", [pytest.param(26, marks=pytest.mark.e2e), pytest.param(30, marks=pytest.mark.long)]
)
def test_a_restarted_group_stops_with_the_others(steps, tmp_path):
    """Five epochs have 30 steps."""
    faults = {"replica_0": [[3, "SIGKILL"]]}
    options = {"own_counter": True, "max_steps": steps, "faults": faults, "wait_for_return_at": 4}
    job = run(tmp_path, "accelerate", epochs=5, **options)
    ranks = job.ranks_by_step()
    assert (len(ranks), ranks[3], ranks[-1]) == (steps, [1], [0, 1])
    assert min(row["step"] for row in job.rows("ends")) < steps
    saved = dict(AutoModelForCausalLM.from_pretrained(tmp_path / "model").named_parameters())
    torch.testing.assert_close(job.weights(), [saved] * 2, rtol=0, atol=0)
    torch.testing.assert_close(saved, plain_torch(ranks, 2, by_tokens=False)[0], rtol=0, atol=1e-5)


@pytest.fixture
def accelerator(monkeypatch):
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
        monkeypatch.setenv("REPLICA_ID", "replica_0")
        monkeypatch.setenv("TORCHFT_LIGHTHOUSE", lighthouse.address())
        accelerator = Accelerator(cpu=True)
        yield accelerator
        accelerator.manager.shutdown()
    accelerate.state.AcceleratorState._reset_state(True)
    accelerate.state.GradientState._reset_state()


@pytest.mark.parametrize("missed", [0, 5])
def test_a_wrong_counter_that_ends_the_run_is_an_error(accelerator, missed):
    model = make_model()
    model, optimizer, loader = accelerator.prepare(model, make_optimizer(model), DataLoader(make_data(False)))
    accelerator._job.manager.restore_commit(Head(missed))
    for batch in loader:
        accelerator.backward(model(**batch).loss)
        optimizer.step()
        break
    if missed:
        with pytest.raises(UnsupportedLoopError, match=r"after step 6 .* counted 1 steps"):
            accelerator.end_training()
    else:
        accelerator.end_training()
        assert accelerator.completed_steps == 1
