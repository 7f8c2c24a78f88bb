"""Programs that choose no batch mode, and need their group to compute only its own batches."""

import pytest
import torch
from test_framework_constant import Model, clamp, make_trainer, manager, with_gradient_code  # noqa: F401
from torch.nn.utils import clip_grad_value_

from torchft_plus import Head, UnsupportedLoopError
from torchft_plus.integrations.common import one_turn_code
from torchft_plus.integrations.transformers import Trainer


class Clamping(Trainer):
    def training_step(self, model, *args):
        loss = super().training_step(model, *args)
        for parameter in model.parameters():
            parameter.grad.data.clamp_(-1, 1)
        return loss


class Clipping(Trainer):
    def training_step(self, model, *args):
        loss = super().training_step(model, *args)
        self.clip(model)
        return loss

    @staticmethod
    def clip(model):
        clip_grad_value_(model.parameters(), 1)


class Logging(Trainer):
    @torch.enable_grad()
    def training_step(self, model, *args):
        loss = super().training_step(model, *args)
        self.norms = [parameter.grad.norm() for parameter in model.parameters()]
        return loss


class Penalizing(Trainer):
    def training_step(self, model, inputs, *args):
        inputs["x"].grad = None
        return super().training_step(model, inputs, *args)

    def compute_loss(self, model, inputs, **options):
        loss = super().compute_loss(model, inputs, **options)
        return loss + torch.autograd.grad(loss, model.module.weight, retain_graph=True)[0].sum()


@pytest.mark.parametrize(
    ("kind", "weight"),
    [(Clamping, [0.99, 0.99]), (Clipping, [0.99, 0.99]), (Logging, [0.88, 0.94])],
)
def test_a_training_step_that_uses_the_gradients_waits(manager, tmp_path, monkeypatch, caplog, kind, weight):  # noqa: F811
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    make_trainer(manager, tmp_path, model := Model(), kind).train()
    torch.testing.assert_close(model.weight.tolist(), weight)
    assert 'uses the gradients, so this run uses batch="wait"' in caplog.text


def test_other_gradients_keep_the_constant_batch(manager, tmp_path):  # noqa: F811
    assert make_trainer(manager, tmp_path, Model(), Penalizing).get_train_dataloader().batch == "constant"


def test_the_guard_runs_in_the_first_step_of_a_resumed_process(manager, tmp_path):  # noqa: F811
    trainer = make_trainer(manager, tmp_path, Model(), with_gradient_code(clamp), batch="constant")
    trainer.args.max_steps = 8
    manager.restore_commit(Head(7))
    with pytest.raises(UnsupportedLoopError, match="uses the gradients within training_step"):
        trainer.train()
    assert manager.current_step() == 7


class Plain:
    def training_step(self, batch):
        self.criterion.set_weight(2)

    def on_after_backward(self):
        clip_grad_value_(self.parameters(), 1)


class OwnBackward:
    def backward(self, loss):
        loss.backward()
        clamp(self)


class Reducing:
    def training_step(self, batch):
        self.trainer.strategy.manager.allreduce(batch)


class Weighing:
    def on_train_start(self, trainer, _):
        trainer.strategy.manager.set_weight(2)


@pytest.mark.parametrize(
    ("module", "callbacks", "found"),
    [
        (Plain(), [], ""),
        (OwnBackward(), [], "a backward that uses the gradients"),
        (Reducing(), [], "a call of manager.allreduce()"),
        (object(), [Weighing()], "a call of manager.set_weight()"),
    ],
)
def test_what_makes_lightning_wait(module, callbacks, found):
    assert one_turn_code.in_lightning(module, callbacks) == found
