"""The training that every front end but TorchTitan runs, and its result in plain torch.

All ranks of all groups get equal batches, so the result does not depend on which groups contribute to a step. The batches
differ from step to step and the optimizer has momentum, so the result does depend on the data position and on the
optimizer's state.
"""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

EPOCHS, STEPS, BATCH = 2, 24, 4
SAVE_EVERY, KEEP = 4, 2
INNER_STEPS = 2
"""Under DiLoCo, a step is a sync after this many batches."""
bad_batch = None
"""The index of a step of each epoch in which one sample of the first rank has a huge label. Only the ranks set it."""
width = 8
"""Of the hidden layer. Only the ranks change it."""


class Regressor(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(4, width), nn.Tanh(), nn.Linear(width, 1))

    def forward(self, x, labels):
        return {"loss": (self.net(x) - labels).square().mean()}


def make_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.5)


def make_scaler():
    """Its scale doubles in every fifth step. Powers of two do not change the result."""
    return torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=5)


def give_scaler(accelerator):
    """Accelerate creates a scaler only on GPUs."""
    accelerator.scaler = make_scaler()
    accelerator.native_amp = False
    accelerator.unscale_gradients = lambda: accelerator.scaler.unscale_(accelerator._optimizers[0].optimizer)


def make_diloco_optimizers(model):
    """The inner optimizer has no state, which a restarted group would lose."""
    inner = torch.optim.SGD(model.parameters(), lr=0.02)
    return inner, torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.5)


def make_loader(ranks=1):
    """Return a loader of one epoch, in which each sample is repeated for each of ``ranks`` ranks."""
    x = torch.randn(STEPS // EPOCHS * BATCH, 4, generator=torch.Generator().manual_seed(1))
    x = x.repeat_interleave(ranks, 0)
    labels = x.sin().sum(1, keepdim=True)
    if bad_batch is not None:
        labels[bad_batch * BATCH * ranks] = 1e5
    return DataLoader(TensorDataset(x, labels), BATCH)


def window(sync):
    """Return the batches of the inner steps before a sync."""
    batches = list(make_loader())
    return [batches[(sync * INNER_STEPS + index) % len(batches)] for index in range(INNER_STEPS)]


def step(model, optimizer, batch):
    optimizer.zero_grad()
    model(*batch)["loss"].backward()
    optimizer.step()


def plain_torch(without=None, steps=STEPS):
    """``without`` is the index of a batch that each epoch leaves out."""
    model = Regressor()
    optimizer = make_optimizer(model)
    for batch in ([one for index, one in enumerate(make_loader()) if index != without] * EPOCHS)[:steps]:
        step(model, optimizer, batch)
    return model.state_dict()


@torch.no_grad()
def plain_torch_diloco():
    model = Regressor()
    inner, outer = make_diloco_optimizers(model)
    for sync in range(STEPS):
        shared = [one.clone() for one in model.parameters()]
        with torch.enable_grad():
            for batch in window(sync):
                step(model, inner, batch)
        for parameter, before in zip(model.parameters(), shared, strict=True):
            parameter.grad = before - parameter
            parameter.copy_(before)
        outer.step()
    return model.state_dict()


def by_parameter_name(tensors):
    """Pick the parameters from a checkpoint's tensors, whatever prefix its format gives their names."""
    return {
        name: tensors[min((key for key in tensors if key.endswith(name)), key=len)]
        for name in Regressor().state_dict()
    }
