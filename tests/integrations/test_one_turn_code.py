"""Lightning's hooks that depend on the batches before theirs keep a turn in one group."""

import lightning
import pytest
from lightning.pytorch.callbacks import LambdaCallback, LearningRateMonitor, ModelCheckpoint
from lightning.pytorch.utilities import grad_norm

from torchft_plus.integrations.common import one_turn_code


class Plain(lightning.LightningModule):
    def training_step(self, batch, index):
        return self(batch).mean()

    def on_train_batch_end(self, outputs, batch, index):
        if index % 100 == 0:
            self.print(outputs)


class BankBySetting(Plain):
    def training_step(self, batch, index):
        if not divmod(index, self.trainer.accumulate_grad_batches)[1]:
            self.bank = []


class BankByConstant(Plain):
    def on_train_batch_start(self, batch, index):
        if index % 4 == 0:
            self.bank = []


class Norms(Plain):
    def on_train_batch_end(self, *_):
        self.log_dict(grad_norm(self, 2))


class Watched(Plain):
    def on_after_backward(self):
        self.watcher.look()


@pytest.mark.parametrize("kind", [Plain, BankBySetting, BankByConstant, Norms, Watched])
def test_a_module_that_follows_the_accumulation_is_found(kind):
    callbacks = [ModelCheckpoint(), LearningRateMonitor()]
    assert one_turn_code.follows_accumulation_in_lightning(kind(), callbacks) == (kind is not Plain)


def test_the_hooks_of_a_lambda_callback_are_read():
    reads = LambdaCallback(on_after_backward=lambda trainer, module: print(module.weight.grad))
    assert one_turn_code.follows_accumulation_in_lightning(Plain(), [reads])
    sets = LambdaCallback(on_train_epoch_start=lambda trainer, module: module.stream.set_epoch(1))
    assert one_turn_code.sets_epoch([Plain(), sets], None)
    assert not one_turn_code.sets_epoch([Plain(), reads], None)
