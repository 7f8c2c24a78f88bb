"""TorchTitan 0.4 with its own loader, and a Llama of one narrow layer.

TorchTitan cannot train without a GPU. So on CPUs the stock job has the product's kernels for CPUs, but not its trainer.
"""

import functools
import os
import sys
import time
from types import SimpleNamespace

import torch

if not torch.cuda.is_available():
    from torchft_plus.titan import cpu

    cpu.prepare((0, 4))
elif "torchft_plus" not in sys.modules:
    from torchtitan.tools import utils

    utils.get_cuda_flash_attention_impl = lambda: None  # It would ask for FlashAttention 3 on the fake H100.

import spmd_types
import torchtitan.train
import torchtitan.trainer
from grain import ReadOptions
from tiny_llama import tiny_llama
from torch.nn.attention import varlen
from torchtitan.components import data
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data.text_datasets import TextProcessor
from torchtitan.config.transform import LoRATransform, apply_transforms
from torchtitan.models.base.sharding import ShardingConfig
from torchtitan.models.common.attention import VarlenInnerAttention
from torchtitan.models.common.decoder import Decoder
from torchtitan.models.common.decoder_sharding import dense_param_placement
from torchtitan.models.common.linear import Linear
from torchtitan.training_engine import TrainingEngine

from differential.jobs import HOOK_STEP, SAVE_EVERY, STEPS, tally

_TOKENS = 16


def make_source(job):
    file = str(job.assets / "text/data.json")
    if job.case.data == "stream":
        return data.HuggingFaceStreamingSource.Config(path=os.path.dirname(file), split="train")
    return data.IndexedJsonlSource.Config(patterns=(file,))


def attend_in_float32(self, q_THK, k_THK, v_THV, *, attention_metadata, scale=None, enable_gqa=False):
    """Replace ``VarlenInnerAttention.forward``, which rounds its inputs to bf16 even in a float32 job.

    A group that trains alone adds the gradients in another order. Rounding to bf16 magnifies that difference in the last
    bit about a hundredfold, and the weights would sometimes exceed the tolerance for float32.
    ``use_plain_attention`` would wait for the device in each layer, and distort the counts of work.
    """
    options = {"scale": scale, "window_size": self.window_size, "enable_gqa": enable_gqa}
    return varlen.varlen_attn(q_THK, k_THK, v_THV, attention_metadata.cu_seq_q, **options)


def make_config(job):
    case = job.case
    config = tiny_llama(_TOKENS, layers=8 if job.counts_work else 1)
    if job.is_stock and job.on_cpu:
        from torchft_plus.titan.v04.attention import use_plain_attention

        use_plain_attention(config.model)
    if case.has(device="cuda", precision="float32", rounds_attention=False):
        VarlenInnerAttention.forward = attend_in_float32
    config.dump_folder = str(job.folder / "dump")
    config.hf_assets_path = str(job.assets / "tokenizer")
    texts = data.SingleDatasetConfig(source=make_source(job), processor=TextProcessor.Config())
    config.dataloader.dataset = data.ConcatThenSplitPackingConfig(dataset=texts)
    config.dataloader.read_options = ReadOptions(num_threads=2, prefetch_buffer_size=8)
    config.training.steps = STEPS
    if case.windows == "none":
        config.training.num_tokens_per_train_step = _TOKENS * case.accumulate * case.world_size
    config.training.mixed_precision_param = "bfloat16" if case.precision == "bf16" else "float32"
    config.training.disable_cuda_graphs = True
    shards = case.ranks if case.parallel == "fsdp2" else 1
    config.parallelism.data_parallel_shard_degree = shards
    config.parallelism.data_parallel_replicate_degree = int(os.environ["WORLD_SIZE"]) // shards
    [optimizer] = config.optim.optimizer.optimizers
    optimizer.lr = 0.01
    optimizer.eps = 0.01  # See ``recipe.EPSILON``.
    config.checkpointer = CheckpointManager.Config(folder=str(job.output), interval=SAVE_EVERY)
    config.metrics.log_freq = SAVE_EVERY
    adapters = LoRATransform(rank=2, alpha=4.0, target_modules=["wqkv", "wo"])
    return apply_transforms(config, [adapters]) if case.lora else config


def add_hooks(job):
    forward_backward = TrainingEngine.forward_backward
    optim_step = TrainingEngine.optim_step

    def reporting(engine, *, microbatch_groups, **named):
        for [batch] in microbatch_groups:
            job.report(engine.num_completed_steps + 1, batch.input.tolist())
        return forward_backward(engine, microbatch_groups=microbatch_groups, **named)

    def changing_once(engine):
        norm = optim_step(engine)
        if engine.num_completed_steps == HOOK_STEP and job.case.hook == "attribute":
            engine.model_parts[0].norm.eps = 1000.0
        if engine.num_completed_steps == HOOK_STEP and job.case.hidden_state:
            engine.model_parts[0].norm.register_forward_hook(lambda module, inputs, output: 2 * output)
        return norm

    TrainingEngine.forward_backward = reporting
    TrainingEngine.optim_step = changing_once


class AddToLoss(torch.autograd.Function):
    """Returns ``output``, whose backward treats ``term`` as a part of the loss. TorchTitan computes that outside the model."""

    @staticmethod
    def forward(context, output, term):
        return output.clone()

    @staticmethod
    def backward(context, gradient):
        return gradient, gradient.new_ones((), dtype=torch.float32)


def add_tally():
    """A micro-batch is one sample, whose number is the hash of its tokens."""
    build = Decoder.__init__
    compute = TrainingEngine._non_pp_forward_backward_microbatch

    def building(model, config):
        build(model, config)
        model.tally = Linear.Config(
            in_features=tally.COLUMNS,
            out_features=STEPS,
            param_init={"weight": torch.nn.init.zeros_},
            sharding_config=ShardingConfig(
                state_shardings={"weight": dense_param_placement(tp=spmd_types.R)}
            ),
        ).build()

    def counting(engine, *, inputs, loss_kwargs, **named):
        def add_term(model, arguments, output):
            term = tally.term(
                model.tally, engine.num_completed_steps, [hash(tuple(inputs.tolist()))], like=output
            )
            return AddToLoss.apply(output, term * _TOKENS / loss_kwargs["global_loss_token_counts"].sum())

        with engine.model_parts[0].register_forward_hook(add_term, prepend=True):
            return compute(engine, inputs=inputs, loss_kwargs=loss_kwargs, **named)

    Decoder.__init__ = building
    TrainingEngine._non_pp_forward_backward_microbatch = counting


def train(job):
    job.report_start()
    add_hooks(job)
    add_tally()
    # Rank 0 would sleep for two seconds at the end.
    torchtitan.trainer.time = SimpleNamespace(perf_counter=time.perf_counter, sleep=lambda seconds: None)
    sys.modules[__name__].recipe = functools.partial(make_config, job)
    sys.argv[1:] = ["--module", __name__, "--config", "recipe"]
    if job.is_stock:
        torchtitan.train.main()
        return
    from torchft_plus.titan.__main__ import main

    if status := main([*sys.argv[1:], "--job.config_file", job.run_file]):
        sys.exit(status)
