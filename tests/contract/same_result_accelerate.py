"""A loop with Accelerate, with accumulation, clipping, a schedule and a moving average of the weights."""

import copy

import accelerate
import same_result_data as data
import torch
import torch.nn.functional as F
from accelerate_on_cpus import shard_on_cpus
from torch import nn

EPOCHS = 4


def train(probe):
    options, kind = probe.options, probe.options.get("data", "map")
    settings = {"cpu": True, "gradient_accumulation_steps": options.get("accumulate", 2)}
    settings["dataloader_config"] = accelerate.DataLoaderConfiguration(**options.get("loading", {}))
    if options.get("fsdp"):
        shard_on_cpus()
        settings["fsdp_plugin"] = accelerate.FullyShardedDataParallelPlugin(fsdp_version=2)
    if probe.is_stock:
        accelerator = accelerate.Accelerator(**settings)
    else:
        from torchft_plus.integrations.accelerate import Accelerator

        accelerator = Accelerator(
            **settings,
            **(
                {}
                if options.get("release")
                else {"batch": options.get("batch", "constant"), "split_turns": True}
            ),
        )
    torch.manual_seed(0)
    dropout = nn.Dropout(0.2 * options.get("noise", 0))
    inner = nn.Sequential(nn.Embedding(data.WORDS, 8), dropout, nn.Tanh(), nn.Linear(8, data.WORDS))
    average = nn.Sequential() if options.get("fsdp") else copy.deepcopy(inner)
    optimizer = torch.optim.AdamW(inner.parameters(), lr=0.01, eps=1e-3)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    if (
        not accelerator.use_seedable_sampler
    ):  # That one needs equal seeds. Otherwise rank 0 decides the order.
        torch.manual_seed(1 + accelerator.process_index)
    own = data.make_loader(kind, **data.workers(options))
    model, optimizer, loader, scheduler = accelerator.prepare(inner, optimizer, own, scheduler)
    accelerator.register_for_checkpointing(average)
    probe.training_begins(lambda: accelerator.manager)
    if options.get("resume"):
        accelerator.load_state(options["resume"])

    if options.get("warm_up"):
        with accelerator.manager.warm_up(model):
            accelerator.backward(model(data.EXAMPLE).sum())

    def backward(batch):
        loss = F.cross_entropy(
            model(batch["input_ids"]).flatten(0, 1), batch["input_ids"].roll(1, 1).flatten()
        )
        probe.in_batch()
        accelerator.backward(loss)

    def update():
        accelerator.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        with torch.no_grad():
            for mean, one in zip(average.parameters(), inner.parameters(), strict=False):
                mean.lerp_(one, 0.1)
        probe.after_step()
        if not probe.is_stock and accelerator.completed_steps == options.get("save_at"):
            accelerator.save_state(probe.folder / "checkpoints")

    is_flat = probe.is_stock or options.get("release") or options.get("batch", "constant") != "constant"
    for epoch in range(EPOCHS) if probe.is_stock else loader.epochs(EPOCHS):
        if kind == "buckets":
            own.batch_sampler.smallest = 2 + epoch
        for batch in loader if is_flat else ():
            with accelerator.accumulate(model):
                backward(batch)
                if accelerator.sync_gradients:
                    update()
        for step in () if is_flat else loader.steps():
            for batch in step:
                backward(batch)
            update()
    means = [value for one in average.parameters() for value in one.flatten().tolist()]
    probe.finish(accelerator.unwrap_model(model), average=[*means, 0], rate=scheduler.get_last_lr())
    accelerator.end_training()
