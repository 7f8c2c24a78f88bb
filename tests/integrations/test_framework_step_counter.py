"""An Accelerate loop that ends on its own step counter fails if it has missed steps. tests/contract has a restart."""

import accelerate
import pytest
from tiny_gpt2 import make_data, make_model, make_optimizer
from torch.utils.data import DataLoader

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Head, UnsupportedLoopError
from torchft_plus.integrations.accelerate import Accelerator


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
    model, optimizer, loader = accelerator.prepare(model, make_optimizer(model), DataLoader(make_data()))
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
