"""A script that knows nothing of torchft_plus, and trains until it is stopped: ``trainer_script.py OUTPUT``."""

import sys

import torch
import transformers

if __name__ == "__main__":
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=64, hidden_size=16, intermediate_size=16, num_hidden_layers=2, num_attention_heads=2
    )
    texts = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(64, (6000, 8))]
    arguments = transformers.TrainingArguments(
        sys.argv[1], use_cpu=True, max_steps=10_000_000, save_strategy="no", disable_tqdm=True, report_to=[]
    )
    transformers.Trainer(transformers.LlamaForCausalLM(config), arguments, train_dataset=texts).train()
