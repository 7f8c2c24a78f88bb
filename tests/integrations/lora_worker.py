"""Fine-tunes distilgpt2 with LoRA on Python's documentation: ``lora_worker.py trainer OPTIONS_AS_JSON``."""

import json
import sys
from pydoc_data.topics import topics

import peft
import torch
import transformers
from framework_worker import Probe

from torchft_plus.integrations.transformers import Trainer

MODEL, LENGTH = "distilbert/distilgpt2", 32


class Hooks(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        probe.step_ended(trainer.manager, state.global_step)


options = json.loads(sys.argv[2])
probe = Probe(options)
text = " ".join("\n".join(topics[name] for name in sorted(topics)).split())
tokens = torch.tensor(transformers.AutoTokenizer.from_pretrained(MODEL)(text[:100_000]).input_ids)
rows = tokens[: len(tokens) // LENGTH * LENGTH].view(-1, LENGTH)
data = [{"input_ids": row, "labels": row} for row in rows]
transformers.set_seed(0)
model = transformers.AutoModelForCausalLM.from_pretrained(MODEL)
model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", lora_alpha=32, fan_in_fan_out=True))
arguments = transformers.TrainingArguments(
    probe.folder / "out",
    use_cpu=True,
    per_device_train_batch_size=1,
    learning_rate=2e-3,
    max_steps=options["steps"],
    save_strategy="no",
)
training = [row for index, row in enumerate(data) if index % 40]
trainer = Trainer(model, arguments, train_dataset=training, eval_dataset=data[::40], callbacks=[Hooks()])
trainer.train()
trainer.save_model(probe.folder / "model")
after = trainer.evaluate()["eval_loss"]
with model.disable_adapter():
    before = trainer.evaluate()["eval_loss"]
probe.finish(model, step=trainer.state.global_step, before=before, after=after)
