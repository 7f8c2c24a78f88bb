"""Unsupported settings are refused by name before the first step."""

import logging

import accelerate
import lightning
import pytest
import torch
import transformers
from lightning.pytorch.callbacks import StochasticWeightAveraging
from support.ports import free_port
from tiny_gpt2 import make_data, make_model, make_optimizer
from torch.utils.data import DataLoader, IterableDataset
from trl.trainer.utils import RepeatSampler

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Manager, SettingsError
from torchft_plus.integrations.accelerate import Accelerator
from torchft_plus.integrations.common import support
from torchft_plus.integrations.lightning import FaultTolerantStrategy
from torchft_plus.integrations.transformers import FaultTolerantMixin, Trainer


class Stream(IterableDataset):
    def __iter__(self):
        return iter(make_data())


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = make_model().train()

    def training_step(self, batch):
        return self.model(**batch).loss

    def configure_optimizers(self):
        return make_optimizer(self)


@pytest.fixture
def manager(monkeypatch):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        manager = Manager(lighthouse_addr=lighthouse.address(), replica_id="replica_0", handle_sigterm=False)
        yield manager
        manager.shutdown()
    accelerate.state.AcceleratorState._reset_state(True)
    accelerate.state.GradientState._reset_state()


def make_trainer(manager, folder, data=None, batch=None, **arguments):
    arguments = transformers.TrainingArguments(folder, use_cpu=True, max_steps=2, **arguments)
    data = data or make_data()
    return Trainer(
        make_model(), arguments, train_dataset=data, eval_dataset=data, manager=manager, batch=batch
    )


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("auto_find_batch_size", {"auto_find_batch_size": True}),
        ("FSDP1", {"fsdp": "full_shard", "fsdp_config": {"version": 1}}),
        ("split_batches", {"accelerator_config": {"split_batches": True}}),
        ("optim=schedule_free_sgd", {"optim": "schedule_free_sgd"}),
        ("IterableDataset", {"data": Stream(), "batch": "elastic"}),
    ],
)
def test_trainer_refuses(manager, tmp_path, name, arguments):
    with pytest.raises(SettingsError, match=name):
        make_trainer(manager, tmp_path, **arguments).train()
    assert not manager.started


def test_the_mixin_must_come_first_and_does_not_split_the_completions_of_a_prompt(manager, tmp_path):
    with pytest.raises(TypeError, match="first"):
        type("Wrong", (transformers.Trainer, FaultTolerantMixin), {})
    trainer = make_trainer(manager, tmp_path)
    trainer._get_train_sampler = lambda data: RepeatSampler(data, 2)
    with pytest.raises(SettingsError, match="GRPOTrainer"):
        trainer.train()


def test_trainer_refuses_a_second_train(manager, tmp_path):
    trainer = make_trainer(manager, tmp_path)
    trainer.train()
    with pytest.raises(SettingsError, match="second call of train"):
        trainer.train()


def test_trainer_loads_the_best_model_that_an_earlier_writer_has_saved(manager, tmp_path):
    class NewWriter(transformers.TrainerCallback):
        def on_save(self, args, state, control, **kwargs):
            state.best_model_checkpoint = None

    best = {"load_best_model_at_end": True, "metric_for_best_model": "step", "greater_is_better": False}
    trainer = make_trainer(manager, tmp_path, eval_strategy="steps", eval_steps=1, save_steps=1, **best)
    trainer.compute_metrics = lambda _: {"step": trainer.state.global_step}
    trainer.add_callback(NewWriter)
    trainer.train()
    saved = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "checkpoint-1")
    torch.testing.assert_close(trainer.model.state_dict(), saved.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("split_batches", {"dataloader_config": accelerate.DataLoaderConfiguration(split_batches=True)}),
        ("megatron_lm_plugin", {"megatron_lm_plugin": object()}),
    ],
)
def test_accelerator_refuses(manager, name, arguments):
    with pytest.raises(SettingsError, match=name):
        Accelerator(cpu=True, manager=manager, **arguments)


def test_accelerator_warns_of_a_loss_that_mixes_the_job_and_the_group(manager, monkeypatch, caplog):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    accelerator, model = Accelerator(cpu=True, manager=manager), make_model()
    *_, loader = accelerator.prepare(model, make_optimizer(model), DataLoader(make_data(), 2))
    assert accelerator.num_processes == 2
    tokens = accelerator.gather(next(iter(loader))["labels"]).numel()
    assert "state.num_processes" not in caplog.text
    assert accelerator.num_processes / tokens == 1 / 8
    assert "state.num_processes" in caplog.text


def test_accelerator_refuses_to_train_on_a_loader_that_is_not_split_among_the_groups(manager):
    accelerator, model = Accelerator(cpu=True, manager=manager), make_model()
    loaders = [DataLoader(make_data(), 2) for _ in range(2)]
    model, _, _, second = accelerator.prepare(model, make_optimizer(model), *loaders)
    with pytest.raises(SettingsError, match="first DataLoader"):
        accelerator.backward(model(**next(iter(second))).loss)


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("StochasticWeightAveraging", {"callbacks": [StochasticWeightAveraging(0.1)]}),
        ("reload_dataloaders_every_n_epochs", {"reload_dataloaders_every_n_epochs": 1}),
        ("limit_train_batches", {"limit_train_batches": 3, "accumulate_grad_batches": 2}),
        ("returns None", {"training_step": lambda batch: None}),
    ],
)
def test_lightning_refuses(manager, tmp_path, monkeypatch, name, arguments):
    arguments, module = dict(arguments), Module()
    if "training_step" in arguments:
        module.training_step = arguments.pop("training_step")
    port = free_port()
    place = {"RANK": 0, "LOCAL_RANK": 0, "WORLD_SIZE": 1, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
    for variable, value in place.items():
        monkeypatch.setenv(variable, str(value))
    strategy = FaultTolerantStrategy(manager)
    trainer = lightning.Trainer(accelerator="cpu", strategy=strategy, default_root_dir=tmp_path, **arguments)
    with pytest.raises(SettingsError, match=name):
        trainer.fit(module, DataLoader(make_data(), 2))
    assert manager.current_step() == 0
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()


def test_an_older_version_with_all_hooks_gives_a_warning(monkeypatch, caplog):
    monkeypatch.setitem(support.OLDEST, "accelerate", (99, 0))
    support.warn_if_untested("accelerate")
    assert "older than 99.0" in caplog.text


def test_a_subclass_with_its_own_loop_is_refused(manager, tmp_path):
    trainer = make_trainer(manager, tmp_path)
    with pytest.raises(SettingsError, match="outside Trainer's training loop"):
        trainer.accelerator.backward(torch.zeros((), requires_grad=True))


def test_an_older_framework_is_refused_and_a_newer_one_gives_a_warning(monkeypatch, caplog):
    with caplog.at_level(logging.WARNING):
        support.check_version("lightning")
        support.warn_if_untested("transformers")
        support.warn_if_untested("accelerate")
        assert caplog.messages == []
        monkeypatch.setitem(support.TESTED, "lightning", (1, 9))
        support.check_version("lightning")
    assert "newer than 1.9" in caplog.text
    monkeypatch.setitem(support.TESTED, "lightning", (99, 0))
    with pytest.raises(SettingsError, match="lightning>=99"):
        support.check_version("lightning")


def test_accelerate_refuses_options_of_ddp_only_if_they_name_a_hook(manager):
    usual = accelerate.DistributedDataParallelKwargs(find_unused_parameters=True)
    compressing = accelerate.DistributedDataParallelKwargs(comm_hook=accelerate.DDPCommunicationHookType.FP16)
    with pytest.raises(SettingsError, match="comm_hook"):
        Accelerator(cpu=True, manager=manager, kwargs_handlers=[compressing])
    assert Accelerator(cpu=True, manager=manager, kwargs_handlers=[usual]).ddp_handler is usual
