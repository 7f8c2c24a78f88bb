"""A loop with Fabric, with accumulation, clipping, a schedule, evaluation, a logger and checkpoints."""

import os

import lightning
import same_result_data as data
import torch
import torch.nn.functional as F
from lightning.fabric.loggers import CSVLogger
from lightning.fabric.strategies import DDPStrategy
from torch import nn
from torch.utils.data import DataLoader

EPOCHS, ACCUMULATE = 3, 2


def loop(fabric, probe):
    options, is_stock = probe.options, probe.is_stock
    fabric.seed_everything(3)
    inner = nn.Sequential(nn.Linear(data.LENGTH, 8, bias=False), nn.BatchNorm1d(8), nn.Linear(8, data.WORDS))
    model, optimizer = fabric.setup(inner, torch.optim.AdamW(inner.parameters(), 0.01, eps=1e-3))
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9 ** (1 / fabric.world_size))
    with fabric.rank_zero_first():
        texts = data.FixedTexts()
    loader, held_out = fabric.setup_dataloaders(
        DataLoader(texts, data.BATCH, shuffle=True, **data.workers(options)), DataLoader(texts, 64)
    )
    probe.training_begins(lambda: fabric.strategy.manager)
    state, last = {"model": model, "optimizer": optimizer, "scheduler": scheduler}, probe.folder / "last.ckpt"
    if last.exists():
        fabric.load(last, state)

    def backward(batch):
        loss = F.cross_entropy(model(batch["input_ids"] / data.WORDS), batch["input_ids"][:, 0])
        probe.in_batch()
        fabric.backward(loss / ACCUMULATE)

    def update():
        fabric.clip_gradients(model, optimizer, max_norm=0.5)
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        fabric.log("rate", scheduler.get_last_lr()[0], scheduler.last_epoch)
        if scheduler.last_epoch % 4 == 0:
            fabric.save(last, state)
        probe.after_step()

    is_flat = is_stock or options.get("batch") != "constant"
    for _ in range(EPOCHS) if is_stock else loader.epochs(EPOCHS):
        for done, batch in enumerate(loader if is_flat else (), 1):
            ends_step = done % ACCUMULATE == 0 or done == len(loader) if is_stock else loader.ends_step
            with fabric.no_backward_sync(model, enabled=not ends_step):
                backward(batch)
            if ends_step:
                update()
        for step in () if is_flat else loader.steps():
            for batch in step:
                backward(batch)
            update()
        with torch.no_grad():
            model.eval()(next(iter(held_out))["input_ids"] / data.WORDS)
        model.train()
    fabric.save(probe.folder / "model.ckpt", {"model": model})
    return inner


def train(probe):
    strategy = DDPStrategy()
    if not probe.is_stock:
        from torchft_plus.integrations.fabric import FaultTolerantStrategy

        strategy = FaultTolerantStrategy(
            accumulate=ACCUMULATE, batch=probe.options.get("batch"), split_turns=True
        )
    logger, ranks = CSVLogger(probe.folder, version=0), int(os.environ["WORLD_SIZE"])
    fabric = lightning.Fabric(accelerator="cpu", devices=ranks, strategy=strategy, loggers=logger)
    model = fabric.launch(loop, probe)
    logger.save()
    fabric.barrier()
    saved = torch.load(probe.folder / "model.ckpt")
    torch.testing.assert_close(saved, {"model": model.state_dict()})
    rows = (probe.folder / "lightning_logs/version_0/metrics.csv").read_text().splitlines()[1:]
    probe.finish(model, logged=[float(value) for row in rows for value in row.split(",")])
