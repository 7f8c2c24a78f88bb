"""A loop with Accelerate."""

import accelerate

from transparency import recording
from transparency.recording import ACCUMULATE, EPOCHS, RECORDER


def train(case, is_ported):
    loading = accelerate.DataLoaderConfiguration(dispatch_batches=case.data == "dispatched")
    settings = {"cpu": True, "gradient_accumulation_steps": ACCUMULATE, "dataloader_config": loading}
    if is_ported:
        from torchft_plus.integrations.accelerate import Accelerator

        accelerator = Accelerator(**settings)
    else:
        accelerator = accelerate.Accelerator(**settings)
    RECORDER.ask_framework = lambda: [accelerator.process_index, accelerator.num_processes]
    model = recording.Model()
    own = recording.make_loader(case)
    model, optimizer, loader = accelerator.prepare(model, recording.make_optimizer(model), own)
    for epoch in loader.epochs(EPOCHS) if is_ported else range(EPOCHS):
        own.dataset.stage = epoch
        (ported_epoch if is_ported else stock_epoch)(accelerator, model, optimizer, loader)
    accelerator.end_training()


def stock_epoch(accelerator, model, optimizer, loader):
    for batch in loader:
        with accelerator.accumulate(model):
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()


def ported_epoch(accelerator, model, optimizer, loader):
    for step in loader.steps():
        for batch in step:
            accelerator.backward(model(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
