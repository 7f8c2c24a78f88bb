"""GRPO on a tiny model that is rewarded for one word: ``grpo_worker.py trainer OPTIONS_AS_JSON``."""

import json
import os
import sys

import torch
import transformers
import trl
from datasets import Dataset
from framework_worker import Probe, fsdp_arguments, with_scaler
from tokenizers import Tokenizer, models, pre_tokenizers

from torchft_plus.rl.trl import GRPOTrainer

LETTERS, LENGTH = "abcdefgh", 4
options = json.loads(sys.argv[2])
probe, stock = Probe(options), options.get("stock")


class Hooks(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, **kwargs):
        probe.training_begins(model)

    def on_step_end(self, args, state, control, **kwargs):
        probe.step_ended(None if stock else trainer.manager, state.global_step)


class Trainer(trl.GRPOTrainer if stock else GRPOTrainer):
    def _generate_and_score_completions(self, inputs):
        if options.get("same_samples"):
            rank = int(os.environ["RANK"]) if stock else self.manager.data_rank()
            torch.manual_seed(1000 * rank + self.state.global_step)
        return super()._generate_and_score_completions(inputs)


def reward(prompts, completions, **_):
    scores = [text.split().count("a") / LENGTH for text in completions]
    probe.write(
        "generated",
        step=trainer.state.global_step + 1,
        prompts=prompts,
        completions=completions,
        reward=sum(scores) / len(scores),
        in_sync=stock or trainer.manager.is_participating(),
    )
    return scores


words = Tokenizer(models.WordLevel({word: n for n, word in enumerate(["<pad>", "<eos>", *LETTERS])}, "<pad>"))
words.pre_tokenizer = pre_tokenizers.Whitespace()
tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<eos>")
torch.manual_seed(0)
sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
config = transformers.LlamaConfig(vocab_size=10, pad_token_id=0, eos_token_id=1, bos_token_id=None, **sizes)
model = transformers.LlamaForCausalLM(config)
texts = [f"{a} {b} {c}" for a in LETTERS for b in LETTERS for c in LETTERS][: options.get("prompts")]
arguments = trl.GRPOConfig(
    probe.folder / "out",
    use_cpu=True,
    bf16=False,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    num_generations=4,
    max_completion_length=LENGTH,
    learning_rate=0.02,
    lr_scheduler_type="constant",
    adam_epsilon=1e-3,
    logging_steps=1,
    disable_tqdm=True,
    **options["arguments"],
    **fsdp_arguments(options),
)
data = Dataset.from_dict({"prompt": texts})
trainer = Trainer(model, reward, arguments, data, processing_class=tokenizer, callbacks=[Hooks()])
if options.get("scaler"):
    with_scaler(trainer.accelerator)
trainer.train(resume_from_checkpoint=options.get("resume"))
probe.finish(model, step=trainer.state.global_step)
