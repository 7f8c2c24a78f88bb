"""The tiny models of ``test_amd_jobs.py``. Each needs its own version of torchtitan, and so imports it late."""

from __future__ import annotations

import dataclasses
import os
import time
from typing import Any

from torchtitan.models import llama3

from torchft_plus.titan import versions
from torchft_plus.titan.training.session import Session


def float8() -> Any:
    """A recipe for torchtitan 0.3."""
    from torchao.float8 import Float8LinearConfig
    from torchtitan.components.quantization.float8 import Float8LinearConverter
    from torchtitan.models.llama3.config_registry import llama3_debugmodel

    config = llama3_debugmodel()
    model = config.model_spec.model
    rope = dataclasses.replace(model.layers[0].attention.rope, max_seq_len=16)
    model.layers = llama3._build_llama3_layers(
        n_layers=1, dim=32, n_heads=2, hidden_dim=32, rope=rope, attn_backend="flex"
    )
    model.dim = model.tok_embeddings.embedding_dim = model.lm_head.in_features = 32
    model.norm.normalized_shape = 32
    config.loss.num_chunks = 2
    converter = Float8LinearConverter.Config(emulate=True, filter_fqns=["lm_head"]).build()
    # torchtitan's emulation would scale whole tensors, although it scales rows on a GPU.
    converter.torchao_config = dataclasses.replace(
        Float8LinearConfig.from_recipe_name("rowwise"), emulate=True
    )
    converter.convert(model)
    return config


def plain(seq_len: int = 16, parallelism: Any = None) -> Any:
    """A recipe for torchtitan 0.5."""
    from tiny_llama import narrow_layers, narrow_rest
    from torchtitan.components import data
    from torchtitan.components.data.text_datasets import TextProcessor
    from torchtitan.components.validator import Validator
    from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

    with narrow_layers():
        config = llama3_debugmodel(seq_len, parallelism=parallelism)
    model = narrow_rest(config.model)
    model.local_compile.regions = []  # The fake runs no Triton kernel.
    config.loss.loss_fn.global_vocab_size = model.vocab_size
    config.loss.num_chunks = 2
    source = data.IndexedJsonlSource.Config(patterns=("text/data.json",))
    texts = data.SingleDatasetConfig(source=source, processor=TextProcessor.Config())
    config.dataloader.dataset = data.ConcatThenSplitPackingConfig(dataset=texts)
    config.training.num_tokens_per_microbatch_per_dp_rank = seq_len
    config.validator = Validator.Config(freq=4, steps=1, dataloader=config.dataloader)
    return config


def _slow_step(session: Session, step: Any = Session.train_step) -> None:
    """Leave the cores to the group that starts, and few steps to the stock job. No result depends on it."""
    step(session)
    time.sleep(0.3)


def _name_layers(session: Session, port: Any, built: Any = Session.built) -> None:
    built(session, port)
    for name, module in port.model_parts[0].named_modules():
        print(f"{name.replace('._checkpoint_wrapped_module', '')} is a {type(module).__name__}")


Session.built = _name_layers
if os.environ.get("REPLICA_ID") == "replica_0":
    Session.train_step = _slow_step
if versions.check_installed() == (0, 2):
    llama3.llama3_args["tiny"] = llama3.TransformerModelArgs(
        dim=32, n_layers=1, n_heads=2, vocab_size=512, multiple_of=32
    )
