"""The TorchTitan recipe of ``bench titan``, on which scripts/loss_curves.py builds too."""

from __future__ import annotations

import os

from torchtitan.components import data
from torchtitan.components.data.text_datasets import TextProcessor
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.trainer import Trainer
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel


def small_llama(seq_len: int = 128, parallelism: ParallelismConfig | None = None) -> Trainer.Config:
    """Llama 3's debug model in float32, with one sequence in a micro-batch.

    The variable ``ASSETS`` names a folder that ``torchft_plus.titan.assets`` has filled.
    """
    assets = os.environ["ASSETS"]
    config = llama3_debugmodel(seq_len, parallelism=parallelism)
    config.hf_assets_path = f"{assets}/tokenizer"
    source = data.IndexedJsonlSource.Config(patterns=(f"{assets}/text/data.json",))
    dataset = data.SingleDatasetConfig(source=source, processor=TextProcessor.Config())
    config.dataloader.dataset = data.ConcatThenSplitPackingConfig(dataset=dataset)
    config.training.num_tokens_per_microbatch_per_dp_rank = seq_len
    config.training.mixed_precision_param = "float32"
    config.training.disable_cuda_graphs = True
    config.activation_remat = None
    config.comm.trace_buf_size = 0
    config.debug.seed = 42
    return config
