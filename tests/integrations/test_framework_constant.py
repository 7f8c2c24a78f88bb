"""The constant batch under Trainer and Accelerate, in one process that plays two ranks.

``tests/differential`` compares whole jobs with the unmodified frameworks.
"""

import copy
import itertools
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import accelerate
import pytest
import torch
import torch.distributed as dist
import transformers
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from lighthouse.common.reservations import Code
from lighthouse.server.threaded import LighthouseServer
from torchft_plus import DataLoopError, GracefulExit, Manager, SettingsError, UnsupportedLoopError
from torchft_plus.integrations.accelerate import Accelerator
from torchft_plus.integrations.hf import short_steps
from torchft_plus.integrations.transformers import Trainer
from torchft_plus.scripting.loaders.sources.epoch_source import Reading
from torchft_plus.scripting.loaders.sources.function_source import FunctionSource
from torchft_plus.tools.autopatch import accelerate_state

DATA = [
    {"x": torch.tensor([n + 1.0, 1.0]), "labels": torch.tensor([1] * n + [-100] * (3 - n))} for n in range(4)
]
"""Rank 0 gets the samples 0 and 2, and rank 1 the others. Together they have six labels."""


class Model(nn.Module):
    def __init__(self, divides=True):
        super().__init__()
        self.weight, self.divides = nn.Parameter(torch.ones(2)), divides

    def forward(self, x, labels, **kwargs):
        losses = (x @ self.weight).square()
        if not self.divides:
            return {"loss": losses.mean()}
        return {"loss": (losses * (labels != -100).sum(1)).sum() / kwargs["num_items_in_batch"].to(x.device)}


class Locked(IterableDataset):
    def __init__(self, is_open=True):
        self.lock = threading.Lock()
        self.open_rows = (row for row in DATA) if is_open else None

    def __iter__(self):
        return iter(DATA)


@pytest.fixture
def manager(monkeypatch):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        manager = Manager(lighthouse_addr=lighthouse.address(), replica_id="replica_0", handle_sigterm=False)
        yield manager
        manager.shutdown()
    accelerate.state.AcceleratorState._reset_state(True)
    accelerate.state.GradientState._reset_state()


def make_trainer(manager, folder, model, kind=Trainer, data=DATA, **options):
    arguments = transformers.TrainingArguments(
        folder,
        use_cpu=True,
        max_steps=1,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=2,
        train_sampling_strategy="sequential",
        max_grad_norm=0.0,
        save_strategy="no",
        disable_tqdm=True,
    )
    optimizers = torch.optim.SGD(model.parameters(), 0.01), None
    return kind(model, arguments, train_dataset=data, optimizers=optimizers, manager=manager, **options)


def summed_loss(model, items=None):
    return sum(model(one["x"][None], one["labels"][None], num_items_in_batch=items)["loss"] for one in DATA)


@pytest.mark.parametrize(
    ("divides", "compiled"), [(True, False), (False, False), pytest.param(True, True, marks=pytest.mark.long)]
)
def test_trainer_scales_the_loss_as_ddp_does_whether_or_not_it_uses_the_tokens(
    manager, tmp_path, divides, compiled
):
    """Under DDP each rank's loss is multiplied by the world size and then averaged, so the batches' losses add up."""
    model, reference = Model(divides), Model(divides)
    (loss := summed_loss(reference, torch.tensor(6))).backward()
    trainer = make_trainer(manager, tmp_path, model)
    if compiled:
        model.forward = torch.compile(model.forward, backend="eager")
    assert trainer.train().training_loss == pytest.approx(loss.item())
    torch.testing.assert_close(model.weight, reference.weight - 0.01 * reference.weight.grad)


@pytest.mark.parametrize("divides", [True, False])
@pytest.mark.parametrize(("batch", "groups"), [("constant", "2"), ("wait", "1")])
def test_a_commit_has_the_loss_that_trainer_logs(request, monkeypatch, tmp_path, divides, batch, groups):
    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))
    manager = request.getfixturevalue("manager")
    monkeypatch.setenv("NUM_REPLICA_GROUPS", groups)
    logged = make_trainer(manager, tmp_path, Model(divides), batch=batch).train().training_loss
    manager.shutdown()
    events = map(json.loads, (tmp_path / "replica_0.0.jsonl").read_text().splitlines())
    assert [event["loss"] for event in events if event["kind"] == "commit"] == [pytest.approx(logged)]


def with_loss(scaled):
    """Return a Trainer that divides its loss by the tokens, and passes it through ``scaled(trainer, loss)``."""

    class OwnLoss(Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            return scaled(self, model(**inputs, num_items_in_batch=num_items_in_batch)["loss"])

    return OwnLoss


@pytest.fixture
def process_group():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


@pytest.mark.parametrize(
    ("scaled", "share"),
    [
        (lambda _, loss: loss * dist.get_world_size(), 1),
        (lambda trainer, loss: 0.5 * (trainer.args.world_size * loss), 0.5),
        (lambda _, loss: loss * 1.0 * torch.tensor(1), 0.5),
    ],
    ids=["dist", "args", "not multiplied"],
)
def test_an_own_loss_has_the_scale_of_ddp(manager, process_group, tmp_path, scaled, share):
    model, reference = Model(), Model()
    (share * summed_loss(reference, torch.tensor(6))).backward()
    make_trainer(manager, tmp_path, model, with_loss(scaled)).train()
    torch.testing.assert_close(model.weight, reference.weight - 0.01 * reference.weight.grad)


@pytest.mark.parametrize(
    ("scaled", "message"),
    [
        (lambda _, loss: loss * 1, "may be a stored world size"),
        (lambda _, loss: loss * dist.get_world_size() if dist.is_initialized() else loss, "no such factor"),
        (lambda trainer, loss: loss / (1 / trainer.accelerator.num_processes), "no such factor"),
    ],
    ids=["stored", "conditional", "indirect"],
)
def test_a_loss_whose_scale_is_unknown_is_refused(manager, tmp_path, scaled, message):
    with pytest.raises(SettingsError, match=f"{message}.*self.accelerator.num_processes"):
        make_trainer(manager, tmp_path, Model(), with_loss(scaled)).train()
    assert manager.current_step() == 0


def clamp(model):
    model.module.weight.grad.data.clamp_(-1, 1)


def with_gradient_code(code):
    class OwnStep(Trainer):
        def training_step(self, model, *args):
            loss = super().training_step(model, *args)
            if self.accelerator.sync_gradients:
                code(model)
            return loss

    return OwnStep


@pytest.mark.parametrize(
    "code",
    [
        clamp,
        lambda model: nn.utils.clip_grad_norm_(model.parameters(), 1.0),
        lambda model: model.module.weight.grad.norm(),
        lambda model: model._manager.allreduce(torch.ones(1)),
    ],
    ids=["through data", "clipping", "reading", "allreduce"],
)
def test_a_training_step_that_uses_the_gradients_is_refused_with_the_fix(manager, tmp_path, code):
    with pytest.raises(UnsupportedLoopError, match=r'on_pre_optimizer_step, or use batch="wait"'):
        make_trainer(manager, tmp_path, Model(), with_gradient_code(code), batch="constant").train()
    assert manager.current_step() == 0 and "grad" not in vars(torch.Tensor)


def test_a_training_step_can_change_the_gradients_under_wait(manager, tmp_path, monkeypatch):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    make_trainer(manager, tmp_path, model := Model(), with_gradient_code(clamp), batch="wait").train()
    torch.testing.assert_close(model.weight.detach(), torch.full((2,), 0.99))


def test_trainer_refuses_a_loader_that_gives_every_rank_the_same_batches(manager, tmp_path):
    class Unsplit(Trainer):
        def get_train_dataloader(self):
            return DataLoader(DATA, batch_sampler=[[0, 1], [2, 3]])

    with pytest.raises(SettingsError, match="gives every rank the same batches"):
        make_trainer(manager, tmp_path, Model(), Unsplit).train()


def test_trainer_refuses_a_stream_that_is_not_split(manager, tmp_path):
    class Whole(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(DATA)

    class Unsplit(Trainer):
        def get_train_dataloader(self):
            return DataLoader(Whole())

    with pytest.raises(SettingsError, match="not split among the ranks"):
        make_trainer(manager, tmp_path, Model(), Unsplit).train()


def test_under_the_patch_each_rank_reads_an_unsplit_loader_and_sees_its_own_number(
    manager, tmp_path, as_patched, monkeypatch
):
    state = accelerate.state
    monkeypatch.setattr(accelerate_state.going_first, "patch", lambda _: None)
    for owner, name in itertools.product(
        (state.PartialState, state.AcceleratorState), ("num_processes", "process_index")
    ):
        monkeypatch.setattr(owner, name, None, raising=False)  # This undoes the patch afterwards.
    accelerate_state.patch(state)
    seen = []

    class Unsplit(Trainer):
        def get_train_dataloader(self):
            return DataLoader(DATA)

        def compute_loss(self, model, inputs, *args, **kwargs):
            is_first = self.accelerator.is_main_process and self.args.process_index == 0
            assert is_first
            seen.append((self.args.process_index, self.accelerator.process_index, inputs["x"][0, 0].item()))
            return super().compute_loss(model, inputs, *args, **kwargs)

    make_trainer(manager, tmp_path, Model(divides=False), Unsplit).train()
    assert seen == [(0, 0, 1), (0, 0, 2), (1, 1, 1), (1, 1, 2)]
    assert as_patched == [Code.SAME_DATA]  # The script may have split the data before it built the loader.


class SplitByOwnSampler(Trainer):
    def get_train_dataloader(self):
        return DataLoader(DATA, sampler=range(self.args.process_index, len(DATA), self.args.world_size))


class UndoesAcceleratesSplit(SplitByOwnSampler):
    def get_train_dataloader(self):
        loader = self.accelerator.prepare(super().get_train_dataloader())
        loader.batch_sampler.num_processes = 1
        loader.batch_sampler.process_index = 0
        return loader


@pytest.mark.parametrize(
    "options",
    [{"kind": SplitByOwnSampler}, {"kind": UndoesAcceleratesSplit}, {"data": Locked(is_open=False)}],
    ids=["own sampler", "changed after prepare", "stream with a lock"],
)
def test_trainer_reads_every_sample_once(manager, tmp_path, options):
    model, seen = Model(), []
    model.register_forward_pre_hook(
        lambda _, __, inputs: seen.append(inputs["x"][0, 0].item()), with_kwargs=True
    )
    make_trainer(manager, tmp_path, model, **options).train()
    assert seen == [1, 3, 2, 4]


def test_accelerates_sampler_keeps_its_order_when_an_epoch_is_opened_again(manager):
    def build(*_):
        sampler = accelerate.data_loader.SeedableRandomSampler(range(20), data_seed=0)
        return DataLoader(range(20), sampler=sampler)

    source = FunctionSource(manager, build, 1, "data", 0, lambda: 0, Reading())
    for position in (0, 5):
        assert [read.batch for read in source.read(0, position)] == list(build())[position:]


def test_a_joiners_seek_that_ends_within_the_first_batch_hides_no_read_of_the_world_size(
    manager, tmp_path, monkeypatch
):
    trainer = make_trainer(manager, tmp_path, Model())
    trainer.get_train_dataloader()
    seek = trainer._loaders._loaders.identity(0, 2)
    weights = trainer._token_weights
    monkeypatch.setattr(manager, "is_participating", lambda: False)
    stock = accelerate.Accelerator.num_processes

    def training_step(items):
        thread.submit(seek.__exit__).result()
        weights.observe(trainer.model.weight.sum() / items * trainer.accelerator.num_processes)

    with ThreadPoolExecutor(1) as thread:
        thread.submit(seek.__enter__).result()
        weights.run(training_step, 3, groups=2)
    assert weights._form == (True, True)
    assert accelerate.Accelerator.num_processes is stock


class ByProcessGroup:
    """A batch sampler that asks torch.distributed for its rank whenever it is used."""

    def __len__(self):
        return len(DATA) // (dist.get_world_size() if dist.is_initialized() else 1)

    def __iter__(self):
        for step in range(len(self)):
            yield [dist.get_rank() + step * dist.get_world_size() if dist.is_initialized() else step]


class OwnIteration(DataLoader):
    def __iter__(self):
        yield from super().__iter__()


@pytest.mark.parametrize("loader", [DataLoader, OwnIteration])
def test_a_batch_sampler_that_asks_torch_distributed_gets_its_virtual_rank(manager, tmp_path, loader):
    class Subclass(Trainer):
        def get_train_dataloader(self):
            assert self.args.process_index < 2  # Reading the rank does not show that the data is split by it.
            return loader(DATA, batch_sampler=ByProcessGroup())

    make_trainer(manager, tmp_path, model := Model(), Subclass).train()
    summed_loss(expected := Model(), torch.tensor(6)).backward()
    torch.testing.assert_close(model.weight, expected.weight - 0.01 * expected.weight.grad)
    assert not dist.is_initialized()


@pytest.mark.parametrize(("epochs", "warns"), [(1, True), (2, False)])
def test_trainer_warns_of_max_steps_that_count_one_group(manager, tmp_path, caplog, epochs, warns):
    trainer = make_trainer(manager, tmp_path, Model())
    trainer.args.max_steps, trainer.args.num_train_epochs = 2, epochs
    trainer.train()
    assert ("set max_steps to 1" in caplog.text) == warns and trainer.state.global_step == 2


def test_trainer_refuses_a_stream_that_cannot_be_copied(manager, tmp_path):
    with pytest.raises(SettingsError, match="cannot be copied"):
        make_trainer(manager, tmp_path, Model(), data=Locked()).train()


def prepared(manager, model, **options):
    accelerator = Accelerator(cpu=True, manager=manager, gradient_accumulation_steps=2, **options)
    return accelerator, *accelerator.prepare(
        model, torch.optim.SGD(model.parameters(), 0.01), DataLoader(DATA)
    )


def test_accelerate_weighs_batches_by_their_tokens(manager):
    reference = copy.deepcopy(inner := Model())
    summed_loss(reference, torch.tensor(6)).backward()
    accelerator, model, _, loader = prepared(manager, inner)
    for step in loader.steps():
        for batch in step:
            step.weigh(tokens := (batch["labels"] != -100).sum())
            accelerator.backward(model(**batch, num_items_in_batch=tokens.clamp(min=1))["loss"])
    torch.testing.assert_close(inner.weight.grad, reference.weight.grad)


def test_accelerates_rank_is_that_of_the_batch(manager):
    accelerator, model, _, loader = prepared(manager, Model(divides=False))
    ranks = {}
    for batch in next(steps := loader.steps()):
        ranks[batch["x"][0, 0].item()] = accelerator.process_index
        accelerator.backward(model(**batch)["loss"])
    assert (ranks, accelerator.process_index) == ({1: 0, 2: 1, 3: 0, 4: 1}, 0)
    steps.close()


def test_accelerate_refuses_a_flat_loop_and_an_update_within_the_step(manager):
    accelerator, model, optimizer, loader = prepared(manager, Model(divides=False), batch="constant")
    with pytest.raises(DataLoopError, match=r"loader.steps\(\)"):
        next(iter(loader))
    batch = next(next(steps := loader.steps()))
    with pytest.raises(UnsupportedLoopError), accelerator.accumulate(model):
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
    steps.close()


@pytest.mark.parametrize(("named", "mode"), [(None, "wait"), ("elastic", "elastic")])
def test_a_flat_loop_of_accelerate_skips_batches_only_by_name(manager, named, mode):
    *_, loader = prepared(manager, Model(), batch=named)
    next(iter(loader))
    assert loader.batch == mode


class Unsized(IterableDataset):
    def __iter__(self):
        return iter([*DATA, *DATA[:2]])


@pytest.mark.policy("short_last_step")
def test_trainer_stops_before_a_short_step_that_an_older_transformers_would_not_take(
    manager, tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr(short_steps, "_carries_gradients_over", lambda: True)
    trainer = make_trainer(manager, tmp_path, Model(divides=False), data=Unsized())
    trainer.args.max_steps = 3
    with pytest.raises(GracefulExit) as stop:
        trainer.train()
    assert stop.value.code == 2 and "upgrade transformers" in caplog.text
    assert [folder.name for folder in tmp_path.glob("checkpoint-*")] == ["checkpoint-1"]
