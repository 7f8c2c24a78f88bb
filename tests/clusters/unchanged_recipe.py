"""A TorchTitan recipe whose first checkpoint is due after its last step. As a script, it is the stock job."""

import sys
import time
from pathlib import Path

from torchft_plus.titan import cpu

cpu.prepare((0, 4))  # TorchTitan has no kernels for CPUs.

import torchtitan.train  # noqa: E402
from tiny_llama import tiny_llama  # noqa: E402
from torchtitan.components import data  # noqa: E402
from torchtitan.components.checkpointer import CheckpointManager  # noqa: E402
from torchtitan.components.data.text_datasets import TextProcessor  # noqa: E402
from torchtitan.training_engine import TrainingEngine  # noqa: E402

from torchft_plus.titan.v04.attention import use_plain_attention  # noqa: E402

STEPS = 50
TOKENS = 16
IS_STOCK = __name__ == "__main__"


def small_llama():
    config = tiny_llama(TOKENS)
    config.dump_folder = "stock" if IS_STOCK else "ours"
    config.hf_assets_path = "assets/tokenizer"
    source = data.IndexedJsonlSource.Config(patterns=("assets/text/data.json",))
    texts = data.SingleDatasetConfig(source=source, processor=TextProcessor.Config())
    config.dataloader.dataset = data.ConcatThenSplitPackingConfig(dataset=texts)
    config.training.steps = STEPS
    config.training.num_tokens_per_train_step = 2 * TOKENS
    config.training.mixed_precision_param = "float32"
    config.training.disable_cuda_graphs = True
    config.parallelism.data_parallel_shard_degree = 1
    [optimizer] = config.optim.optimizer.optimizers
    optimizer.lr = 0.01
    optimizer.eps = 0.01  # Rounding errors must not become whole updates.
    config.checkpointer = CheckpointManager.Config(folder="checkpoints", interval=10 * STEPS)
    if IS_STOCK:
        config.parallelism.data_parallel_replicate_degree = 2
        use_plain_attention(config.model)
    else:
        TrainingEngine.optim_step = paced_step
    return config


def paced_step(engine, optim_step=TrainingEngine.optim_step):
    """While the file ``slow`` exists, each step takes longer than the last, so the run outlasts even a slow recovery."""
    norm = optim_step(engine)
    end_s = time.monotonic() + (engine.num_completed_steps - 4) / 4
    while Path("slow").exists() and time.monotonic() < end_s:
        time.sleep(0.05)
    while Path("crawl").exists() and time.monotonic() < end_s + 30:  # A new host may take minutes.
        time.sleep(0.05)
    return norm


if IS_STOCK:
    sys.argv[1:] = ["--module", __name__, "--config", "small_llama"]
    torchtitan.train.main()
