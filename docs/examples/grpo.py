"""GRPO teaches a tiny Llama to say "a". Only the import of GRPOTrainer and batch= differ from a DDP script.

torchft-plus run configs/grpo.toml
"""

import os

import torch
from datasets import Dataset
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast
from trl import GRPOConfig

from torchft_plus.rl.trl import GRPOTrainer

LETTERS, LENGTH = "abcdefghijklmn", 6


def share_of_a(completions, **_):
    return [text.split().count("a") / LENGTH for text in completions]


vocabulary = {word: number for number, word in enumerate(["<pad>", "<eos>", *LETTERS])}
words = Tokenizer(models.WordLevel(vocabulary, "<pad>"))
words.pre_tokenizer = pre_tokenizers.Whitespace()
tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<eos>")
torch.manual_seed(0)
sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
model = LlamaForCausalLM(
    LlamaConfig(vocab_size=len(vocabulary), pad_token_id=0, eos_token_id=1, bos_token_id=None, **sizes)
)
prompts = Dataset.from_dict({"prompt": [f"{a} {b} {c}" for a in LETTERS for b in LETTERS for c in LETTERS]})

arguments = GRPOConfig(
    os.environ.get("CHECKPOINTS", "outputs/grpo"),
    max_steps=200,
    learning_rate=2e-3,
    per_device_train_batch_size=8,
    gradient_accumulation_steps=2,
    num_generations=4,
    max_completion_length=LENGTH,
    logging_steps=20,
    save_steps=100,
    use_cpu=not torch.cuda.is_available(),
    bf16=False,
)
trainer = GRPOTrainer(model, share_of_a, arguments, train_dataset=prompts, processing_class=tokenizer)
trainer.train(resume_from_checkpoint=True)  # starts from scratch if there is no checkpoint
trainer.save_model()
