"""One process of ``bench frameworks``: stays in a framework's training loop, and runs a block of steps on each command."""

from __future__ import annotations

import importlib.metadata
import os
import time
from typing import Any

import torch
import transformers
from torch.utils.data import DataLoader

from benchmarks.harness.channel import Channel

BATCH, LENGTH, VOCABULARY, EPOCHS = 4, 64, 2048, 1000
WARM_UP_STEPS = 10
"""DDP rebuilds its buckets, and the Manager checks the loop more closely, in the first steps."""


class Blocks:
    """Holds the training loop after a step until the next command arrives, and times the commanded steps."""

    def __init__(self, channel: Channel, about: dict[str, Any]) -> None:
        self._channel, self._about = channel, about
        self._steps, self._left = 0, WARM_UP_STEPS
        self._began = (0.0, 0.0)

    def step_ended(self) -> None:
        self._left -= 1
        now = (time.perf_counter(), time.process_time())
        if self._left == self._steps:
            self._began = now
        if self._left:
            return
        if self._steps:
            wall_ms, cpu_ms = (
                1000 * (end - began) / self._steps for began, end in zip(self._began, now, strict=True)
            )
            self._channel.send(wall_ms=wall_ms, cpu_ms=cpu_ms)
        else:
            self._channel.send(**self._about)
        if (command := self._channel.receive()) is None:
            os._exit(0)  # The peer may be gone already.
        self._steps, self._left = command["steps"], command["steps"] + 1


def run_trainer(ours: bool, model: Any, data: Any, blocks: Blocks, folder: str) -> None:
    from torchft_plus.integrations.transformers import Trainer

    class Timer(transformers.TrainerCallback):
        def on_step_end(self, *args: Any, **kwargs: Any) -> None:
            blocks.step_ended()

    arguments = transformers.TrainingArguments(
        folder,
        use_cpu=True,
        per_device_train_batch_size=BATCH,
        num_train_epochs=EPOCHS,
        logging_strategy="no",
        save_strategy="no",
        disable_tqdm=True,
        ddp_find_unused_parameters=False,
    )
    kind = Trainer if ours else transformers.Trainer
    kind(model, arguments, train_dataset=data, callbacks=[Timer()]).train()


def run_accelerate(ours: bool, model: Any, data: Any, blocks: Blocks, folder: str) -> None:
    import accelerate

    from torchft_plus.integrations.accelerate import Accelerator

    settings = {"cpu": True, "project_dir": folder}
    accelerator = Accelerator(batch="elastic", **settings) if ours else accelerate.Accelerator(**settings)
    model, optimizer, loader = accelerator.prepare(
        model, _optimizer(model), DataLoader(data, BATCH, shuffle=True)
    )
    for _ in range(EPOCHS):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch).loss)
                accelerator.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                optimizer.zero_grad()
            blocks.step_ended()


def run_lightning(ours: bool, model: Any, data: Any, blocks: Blocks, folder: str) -> None:
    import lightning

    from torchft_plus.integrations.lightning import FaultTolerantStrategy

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: Any) -> torch.Tensor:
            return self.model(**batch).loss

        def on_train_batch_end(self, *args: Any) -> None:
            blocks.step_ended()

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return _optimizer(self)

    lightning.Trainer(
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        strategy=FaultTolerantStrategy() if ours else "ddp",
        max_epochs=EPOCHS,
        gradient_clip_val=1.0,
        default_root_dir=folder,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    ).fit(Module(), DataLoader(data, BATCH, shuffle=True))


def _optimizer(model: torch.nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), 5e-5, fused=True)  # as Trainer's default


RUNS = {
    "trainer": ("transformers", run_trainer),
    "accelerate": ("accelerate", run_accelerate),
    "lightning": ("lightning", run_lightning),
}


def main() -> None:
    """Set up as the first command says, then run blocks until the channel closes."""
    channel = Channel()
    options = channel.receive()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    sizes = {
        "vocab_size": VOCABULARY,
        "n_positions": LENGTH,
        "n_embd": options["width"],
        "n_layer": 4,
        "n_head": 4,
    }
    model = transformers.GPT2LMHeadModel(
        transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0)
    ).train()
    data = [{"input_ids": row, "labels": row} for row in torch.randint(VOCABULARY, (8192, LENGTH))]
    package, run = RUNS[options["framework"]]
    about = {
        "version": importlib.metadata.version(package),
        "torch": torch.__version__,
        "parameters": model.num_parameters(),
    }
    run(options["ours"], model, data, Blocks(channel, about), options["folder"])


if __name__ == "__main__":
    main()
