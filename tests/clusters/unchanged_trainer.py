"""A stock Trainer script that saves only its final model: ``unchanged_trainer.py OUTPUT``."""

import os
import sys
import time
from pathlib import Path

import torch
import transformers

STEPS, LIMITS = 20, (7, 15)
OUTPUT = Path(sys.argv[1])


class Model(torch.nn.Linear):
    def forward(self, inputs, labels):
        return {"loss": (super().forward(inputs) - labels).square().mean()}


class Trace(transformers.TrainerCallback):
    """Writes down the steps, and lets a job's time limit fall on each of ``LIMITS``."""

    def on_step_end(self, args, state, control, **_):
        if os.environ.get("REPLICA_ID") != "replica_0":
            return
        with OUTPUT.with_name("steps").open("a") as trace:
            print(state.global_step, file=trace)
        if state.global_step in LIMITS:
            while not OUTPUT.with_name(f"stopping {state.global_step}").exists():
                time.sleep(0.05)


torch.manual_seed(0)
data = [{"inputs": row, "labels": row[:2].sin()} for row in torch.randn(24, 8)]
arguments = transformers.TrainingArguments(
    str(OUTPUT),
    use_cpu=True,
    max_steps=STEPS,
    learning_rate=0.05,
    per_device_train_batch_size=2,
    save_strategy="no",
)
trainer = transformers.Trainer(Model(8, 2), arguments, train_dataset=data, callbacks=[Trace()])
trainer.train()
trainer.save_model()
