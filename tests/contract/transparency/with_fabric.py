"""A loop with Fabric."""

import os

import lightning
from lightning.fabric.strategies import DDPStrategy

from transparency import recording
from transparency.recording import ACCUMULATE, EPOCHS, RECORDER


def train(case, is_ported):
    if is_ported:
        from torchft_plus.integrations.fabric import FaultTolerantStrategy

        strategy = FaultTolerantStrategy(accumulate=ACCUMULATE)
    else:
        strategy = DDPStrategy()
    fabric = lightning.Fabric(accelerator="cpu", devices=int(os.environ["WORLD_SIZE"]), strategy=strategy)
    fabric.launch(loop, case, is_ported)


def loop(fabric, case, is_ported):
    RECORDER.ask_framework = lambda: [fabric.global_rank, fabric.world_size]
    model = recording.Model()
    model, optimizer = fabric.setup(model, recording.make_optimizer(model))
    own = recording.make_loader(case)
    loader = fabric.setup_dataloaders(own)
    for epoch in loader.epochs(EPOCHS) if is_ported else range(EPOCHS):
        own.dataset.stage = epoch
        for done, batch in enumerate(loader, 1):
            ends_step = done % ACCUMULATE == 0
            with fabric.no_backward_sync(model, enabled=not ends_step):
                fabric.backward(model(**batch)["loss"])
            if ends_step:
                optimizer.step()
                optimizer.zero_grad()
