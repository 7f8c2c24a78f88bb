"""Two networks with opposite losses, under Lightning's manual optimization. For the test, each batch is a step.

The maker's update uses a forward from before the critic's update, and accumulates over three batches.
"""

import lightning
import torch
from torch import nn

from differential.jobs import EPOCHS, STEPS, WIDTH, recipe
from differential.jobs.data import TrainingData

_MAKER_EVERY = 3
UPDATES_IN_EPOCH = STEPS // EPOCHS + STEPS // EPOCHS // _MAKER_EVERY
"""Of the first two epochs, which both end while the maker has accumulated gradients."""


class Gan(lightning.LightningModule):
    def __init__(self, job):
        super().__init__()
        self.automatic_optimization = False
        self.data = TrainingData(job)
        self.critic = recipe.Classifier(job, self._batches_done)
        self.maker = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh())
        self.register_buffer("average", torch.zeros_like(self.critic.head.weight))

    def _batches_done(self):
        return self.trainer.fit_loop.epoch_loop.total_batch_idx

    def configure_optimizers(self):
        both = [recipe.make_optimizer(one) for one in (self.maker, self.critic)]
        return both, [torch.optim.lr_scheduler.ExponentialLR(both[0], 0.7), recipe.make_scheduler(both[1])]

    def train_dataloader(self):
        return self.data.make_loader()

    def training_step(self, batch, batch_idx):
        for_maker, for_critic = self.optimizers()
        self.average.lerp_(self.critic.head.weight.detach(), 0.1)
        made = batch["inputs"] + self.maker(batch["inputs"])

        self.toggle_optimizer(for_critic)
        for_critic.zero_grad()
        self.manual_backward(self.critic(**batch | {"inputs": made.detach()})["loss"])
        self.clip_gradients(for_critic, recipe.MOST_NORM, "norm")
        for_critic.step()
        self.untoggle_optimizer(for_critic)
        self.lr_schedulers()[1].step()

        is_due = (self._batches_done() + 1) % _MAKER_EVERY == 0
        with for_maker.toggle_model(sync_grad=is_due):
            loss = -self.critic(**batch | {"inputs": made})["loss"]
            self.manual_backward(loss * (1 + batch_idx / 10 + self.global_step / 100))
            if is_due:
                for_maker.step()
                for_maker.zero_grad()

    def on_train_epoch_end(self):
        for _ in range(1 + self.current_epoch):
            self.lr_schedulers()[0].step()
