"""GRPO on a tiny model that is rewarded for one word: ``grpo_worker.py trainer OPTIONS_AS_JSON``."""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import transformers
import trl
from datasets import Dataset
from tokenizers import Tokenizer, models, pre_tokenizers

from torchft_plus.rl.trl import GRPOTrainer

LETTERS, LENGTH = "abcdefgh", 4
options = json.loads(sys.argv[2])
folder, stock = Path(options["folder"]), options.get("stock")
name = f"{os.environ.get('REPLICA_ID', 'stock')}.{os.environ['RANK']}"
is_restarted = (folder / f"killed-{name}").exists()


def note(kind, **fields):
    with (folder / f"{kind}.jsonl").open("a") as file:
        file.write(json.dumps({"name": name, **fields}) + "\n")


def wait_for(mark):
    deadline = time.monotonic() + 200
    while not (folder / mark).exists():
        assert time.monotonic() < deadline, mark
        time.sleep(0.02)


class Kill(transformers.TrainerCallback):
    """replica_0 dies after the step ``kill``. The other group slows down more and more until it is back."""

    pause_s = 0.02

    def on_train_begin(self, args, state, control, **kwargs):
        if is_restarted:
            (folder / "returned").touch()

    def on_step_end(self, args, state, control, **kwargs):
        step, outcome = state.global_step, trainer.manager.last_outcome
        if outcome.refused:
            return
        note("steps", step=step, contributed=outcome.contributed)
        if step == options["kill"] and not name.startswith("replica_0"):
            (folder / "committed").touch()
        elif step == options["kill"] and not is_restarted:
            wait_for("committed")  # Otherwise the other group might repeat this step alone.
            (folder / f"killed-{name}").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if step == options["kill"] + 1:  # The next checkpoint may replace the one that it loads.
            wait_for("returned")
        if outcome.contributed and outcome.contributors == 1:
            self.pause_s = min(5.0, self.pause_s * 1.6)
            time.sleep(self.pause_s)


class Trainer(trl.GRPOTrainer if stock else GRPOTrainer):
    def _generate_and_score_completions(self, inputs):
        if options.get("same_samples"):
            rank = int(os.environ["RANK"]) if stock else self.manager.data_rank()
            torch.manual_seed(1000 * rank + self.state.global_step)
        return super()._generate_and_score_completions(inputs)


def reward(prompts, completions, **_):
    scores = [text.split().count("a") / LENGTH for text in completions]
    note(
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
texts = [f"{a} {b} {c}" for a in LETTERS for b in LETTERS for c in LETTERS]
arguments = trl.GRPOConfig(
    folder / "out",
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
)
data = Dataset.from_dict({"prompt": texts})
callbacks = [Kill()] if "kill" in options else []
trainer = Trainer(model, reward, arguments, data, processing_class=tokenizer, callbacks=callbacks)
trainer.train(resume_from_checkpoint=options.get("resume"))
torch.save(model.state_dict(), folder / f"weights-{name}.pt")
