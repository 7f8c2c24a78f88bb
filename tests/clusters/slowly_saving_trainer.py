"""A stock Trainer script that trains for hours, and whose first checkpoint takes ``sys.argv[1]`` seconds."""

import sys
import time
from pathlib import Path

import torch
import transformers


class Model(torch.nn.Linear):
    def forward(self, inputs, labels):
        time.sleep(0.05)
        return {"loss": (super().forward(inputs) - labels).square().mean()}


class Trainer(transformers.Trainer):
    def _save_optimizer_and_scheduler(self, output_dir):
        if not Path("saved once").exists():
            Path("saved once").touch()
            time.sleep(float(sys.argv[1]))
        super()._save_optimizer_and_scheduler(output_dir)


torch.manual_seed(0)
data = [{"inputs": row, "labels": row[:2].sin()} for row in torch.randn(240, 8)]
arguments = transformers.TrainingArguments(
    "out", use_cpu=True, max_steps=100_000, per_device_train_batch_size=2, save_steps=5, save_total_limit=1
)
Trainer(Model(8, 2), arguments, train_dataset=data).train()
