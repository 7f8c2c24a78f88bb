"""GPT-2 in a plain loop, Trainer or Lightning. The arguments are the system, the framework, a size and a folder."""

from __future__ import annotations

import importlib
import itertools
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
import transformers
from torch.utils.data import DataLoader

from benchmarks.gpu.blocks import blocks
from benchmarks.harness.channel import Channel
from benchmarks.systems.managers import Membership, TorchftTuning, torchft_system

_BATCH = 8
_STEPS = 100_000
_SIZES = {"full": {}, "quick": {"n_layer": 1, "n_embd": 16, "n_head": 2, "n_positions": 16, "vocab_size": 64}}


@dataclass(frozen=True, slots=True)
class Training:
    system: str
    model: Any
    data: list[dict[str, torch.Tensor]]
    device: str
    folder: str
    pause: Callable[[], None]
    """Called before the first step, and after each one."""

    @property
    def is_ours(self) -> bool:
        return self.system == "torchft_plus"

    def loader(self) -> DataLoader:
        return DataLoader(self.data, _BATCH, shuffle=True, pin_memory=self.device == "cuda")

    def optimizer(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.model.parameters(), 5e-5, fused=True)  # As Trainer's default.


def run_loop(training: Training) -> None:
    model = training.model.to(training.device)
    optimizer, loader = training.optimizer(), training.loader()
    if training.is_ours:
        import torchft_plus as ft

        model, optimizer, loader = ft.prepare(ft.Manager(), model, optimizer, loader)
        steps = (step for _ in loader.epochs(_STEPS) for step in loader.steps())
    else:
        steps = ([batch] for _ in itertools.count() for batch in loader)
    if training.system == "torchft":
        member = Membership("replica_0", os.environ["TORCHFT_LIGHTHOUSE"].removeprefix("http://"), 1)
        group = "ProcessGroupNCCL" if training.device == "cuda" else "ProcessGroupGloo"
        system = torchft_system(member, TorchftTuning(process_group=group), model=model, optimizer=optimizer)
        model, optimizer = system.wrap(model, optimizer)
    training.pause()
    for step in steps:
        optimizer.zero_grad()
        for batch in step:
            tokens = batch["input_ids"].to(training.device, non_blocking=True)
            with torch.autocast(training.device, torch.bfloat16, enabled=training.device == "cuda"):
                loss = model(tokens, labels=tokens).loss
            loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        training.pause()


def run_trainer(training: Training) -> None:
    class Pauses(transformers.TrainerCallback):
        def on_train_begin(self, *_: Any, **__: Any) -> None:
            training.pause()

        on_step_end = on_train_begin

    arguments = transformers.TrainingArguments(
        training.folder,
        use_cpu=training.device == "cpu",
        bf16=training.device == "cuda",
        per_device_train_batch_size=_BATCH,
        max_steps=_STEPS,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    module = "torchft_plus.integrations.transformers" if training.is_ours else "transformers"
    trainer = importlib.import_module(module).Trainer
    trainer(training.model, arguments, train_dataset=training.data, callbacks=[Pauses()]).train()


def run_lightning(training: Training) -> None:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = training.model

        def training_step(self, batch: Any) -> torch.Tensor:
            return self.model(**batch).loss

        def on_train_start(self) -> None:
            training.pause()

        def on_train_batch_end(self, *_: Any) -> None:
            training.pause()

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return training.optimizer()

    strategy: Any = "auto"
    if training.is_ours:
        from torchft_plus.integrations.lightning import FaultTolerantStrategy

        strategy = FaultTolerantStrategy()
    lightning.Trainer(
        accelerator=training.device,
        devices=1,
        strategy=strategy,
        precision="bf16-mixed" if training.device == "cuda" else "32-true",
        max_steps=_STEPS,
        gradient_clip_val=1.0,
        default_root_dir=training.folder,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    ).fit(Module(), training.loader())


RUNS = {"loop": run_loop, "trainer": run_trainer, "lightning": run_lightning}
_IMPORTS = {"loop": "torch", "trainer": "transformers.trainer", "lightning": "lightning"}


def main(system: str, framework: str, size: str, folder: str) -> None:
    """Import, set up at the first command, and then run blocks until the channel closes."""
    channel = Channel()
    importlib.import_module(_IMPORTS[framework])
    make_model = transformers.GPT2LMHeadModel
    channel.send(is_imported=True)
    channel.receive()
    torch.manual_seed(0)
    config = transformers.GPT2Config(**_SIZES[size], bos_token_id=0, eos_token_id=0, use_cache=False)
    model = make_model(config).train()
    rows = torch.randint(config.vocab_size, (4096, config.n_positions))
    data = [{"input_ids": row, "labels": row} for row in rows]
    device = "cuda" if torch.cuda.is_available() else "cpu"
    turns = blocks(channel, model)
    RUNS[framework](Training(system, model, data, device, folder, lambda: next(turns)))


if __name__ == "__main__":
    main(*sys.argv[1:])
