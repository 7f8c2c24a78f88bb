"""Trains with ``push_to_hub``, and lets the first writer die: ``hub_worker.py trainer OPTIONS_AS_JSON``."""

import json
import os
import sys
from pathlib import Path

import huggingface_hub.constants
import torch
import transformers
from tiny_gpt2 import make_data, make_model

from torchft_plus.integrations.transformers import FaultTolerantMixin

options, group = json.loads(sys.argv[2]), os.environ["REPLICA_ID"]
folder = Path(options["folder"])
assert options["endpoint"] == huggingface_hub.constants.ENDPOINT


def die_once(place):
    """The status is 0, so that the group is not restarted."""
    mark = folder / f"died-{os.environ['RANK']}"
    if options["dies"] == place and not mark.exists():
        mark.write_text(group)
        os._exit(0)


class Dying(transformers.Trainer):
    def _save_rng_state(self, output_dir):
        die_once(f"in save {self.state.global_step}")
        super()._save_rng_state(output_dir)

    def push_to_hub(self, *args, **kwargs):
        die_once("in the last upload")
        return super().push_to_hub(*args, **kwargs)


class Trainer(FaultTolerantMixin, Dying):
    pass


arguments = transformers.TrainingArguments(
    folder / "out",
    use_cpu=True,
    per_device_train_batch_size=2,
    max_steps=8,
    save_steps=2,
    push_to_hub=True,
    hub_model_id="team/model",
    hub_strategy="all_checkpoints",
    hub_always_push=True,
    hub_token=group,
)
trainer = Trainer(make_model(), arguments, train_dataset=make_data())
trainer.train()
if options["ends_with"] == "save_model":
    trainer.save_model()
elif os.environ["RANK"] == "0":
    trainer.push_to_hub()
torch.save(trainer.model.state_dict(), folder / f"weights-{group}.{os.environ['RANK']}.pt")
