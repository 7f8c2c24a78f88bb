"""A GPT-2 of one layer, and its data."""

import torch
from transformers import GPT2Config, GPT2LMHeadModel


def make_model():
    torch.manual_seed(0)
    dropouts = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
    sizes = {"vocab_size": 32, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2}
    return GPT2LMHeadModel(GPT2Config(**sizes, **dropouts, bos_token_id=0, eos_token_id=0))


def make_data():
    tokens = torch.randint(32, (44, 8), generator=torch.Generator().manual_seed(1))
    return [{"input_ids": one, "labels": one} for one in tokens]


def make_optimizer(model):
    return torch.optim.AdamW(model.parameters(), 0.01)
