"""Each documented variable arrives in each framework. test_precedence.py shows that the launcher's flags become variables."""

import accelerate
import lightning
import pytest
import torch
import transformers
from support.documented_settings import TOGETHER, VALUES, in_force, variables
from support.ports import free_port
from tiny_gpt2 import make_data, make_model, make_optimizer
from torch.utils.data import DataLoader

from lighthouse.server.threaded import LighthouseServer
from torchft_plus.integrations import fabric as ft_fabric
from torchft_plus.integrations.accelerate import Accelerator
from torchft_plus.integrations.common.job import Job
from torchft_plus.integrations.lightning import FaultTolerantStrategy
from torchft_plus.integrations.transformers import Trainer
from torchft_plus.scripting.torchft_api.process_group.choice import ChosenGroup


def with_trainer():
    arguments = transformers.TrainingArguments("out", use_cpu=True, max_steps=1, save_strategy="no")
    Trainer(make_model(), arguments, train_dataset=make_data()).train()


def with_accelerate():
    model = make_model()
    Accelerator(cpu=True).prepare(model, make_optimizer(model), DataLoader(make_data(), 2))


def with_lightning():
    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = make_model().train()

        def training_step(self, batch):
            return self.model(**batch).loss

        def configure_optimizers(self):
            return make_optimizer(self)

    options = {"max_steps": 1, "logger": False, "enable_checkpointing": False}
    trainer = lightning.Trainer(accelerator="cpu", strategy=FaultTolerantStrategy(), **options)
    trainer.fit(Module(), DataLoader(make_data(), 2))


def with_fabric():
    fabric = lightning.Fabric(accelerator="cpu", strategy=ft_fabric.FaultTolerantStrategy())
    fabric.launch()
    model = make_model()
    fabric.setup(model, make_optimizer(model))
    fabric.setup_dataloaders(DataLoader(make_data(), 2))


@pytest.fixture
def jobs(tmp_path, monkeypatch):
    """Place this process in a run of one group, and return the list of the frameworks' jobs."""
    monkeypatch.chdir(tmp_path)
    made = []
    create = Job.__init__
    monkeypatch.setattr(Job, "__init__", lambda job, *given: (create(job, *given), made.append(job))[0])
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        place = {
            "RANK": 0,
            "LOCAL_RANK": 0,
            "WORLD_SIZE": 1,
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": free_port(),
        }
        place |= {
            "TORCHFT_LIGHTHOUSE": lighthouse.address(),
            "REPLICA_ID": "replica_0",
            "NUM_REPLICA_GROUPS": 1,
        }
        for variable, value in place.items():
            monkeypatch.setenv(variable, str(value))
        yield made
        for job in made:
            job.manager.shutdown()
    accelerate.state.AcceleratorState._reset_state(True)
    accelerate.state.GradientState._reset_state()
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()


@pytest.mark.parametrize("keys", TOGETHER, ids=["most", "exact", "batch"])
@pytest.mark.parametrize("start", [with_trainer, with_accelerate, with_lightning, with_fabric])
def test_a_framework_follows_the_variables(start, keys, jobs, monkeypatch):
    for name, text in variables(keys).items():
        monkeypatch.setenv(name, text)
    start()
    (job,) = jobs
    services = job.services
    seen = in_force(services.settings, job.loader._options, services.parts.get(ChosenGroup)._name)
    assert {key: seen[key] for key in keys} == {key: VALUES[key][0] for key in keys}
