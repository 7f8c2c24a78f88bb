"""Hugging Face's Trainer teaches a small GPT-2 to count. Only the import of Trainer differs from a DDP script.

torchft-plus run configs/frameworks.toml
"""

import os

import torch
from transformers import GPT2Config, GPT2LMHeadModel, TrainingArguments

from torchft_plus.integrations.transformers import Trainer

torch.manual_seed(0)
model = GPT2LMHeadModel(
    GPT2Config(vocab_size=64, n_embd=32, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
)
rows = (torch.randint(64, (4_000, 1)) + torch.arange(16)) % 64
data = [{"input_ids": row, "labels": row} for row in rows]

arguments = TrainingArguments(
    os.environ.get("CHECKPOINTS", "outputs/hf_trainer"),
    num_train_epochs=2,
    learning_rate=1e-3,
    logging_steps=100,
    save_steps=200,
    save_total_limit=2,
    use_cpu=not torch.cuda.is_available(),
)
trainer = Trainer(model, arguments, train_dataset=data)
trainer.train(resume_from_checkpoint=True)  # starts from scratch if there is no checkpoint
trainer.save_model()
