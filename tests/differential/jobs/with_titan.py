"""TorchTitan 0.4 with its own loader, and a Llama of one narrow layer. A pipeline has two, and experts have a DeepSeek-V3.

TorchTitan cannot train without a GPU. So on CPUs the stock job has the product's kernels for CPUs, but not its trainer.
"""

import dataclasses
import functools
import itertools
import os
import sys
import time
from types import SimpleNamespace
from unittest import mock

import torch

if not torch.cuda.is_available():
    from torchft_plus.titan import cpu

    cpu.prepare((0, 4))
elif "torchft_plus" not in sys.modules:
    from torchtitan.tools import utils

    utils.get_cuda_flash_attention_impl = lambda: None  # It would ask for FlashAttention 3 on the fake H100.

import numpy as np
import spmd_types
import torchtitan.train
import torchtitan.trainer
from grain import ReadOptions
from tiny_llama import narrow_rest, tiny_llama
from torch.nn.attention import varlen
from torchtitan.components import data
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data.text_datasets import TextProcessor
from torchtitan.components.validator import Validator
from torchtitan.config.transform import ContextParallelTransform, LoRATransform, apply_transforms
from torchtitan.models.base.sharding import ShardingConfig
from torchtitan.models.common.attention import VarlenInnerAttention
from torchtitan.models.common.attention.cp_attention import UlyssesVarlenInnerAttention
from torchtitan.models.common.decoder import Decoder
from torchtitan.models.common.decoder_sharding import dense_param_placement
from torchtitan.models.common.linear import Linear
from torchtitan.models.deepseek_v3 import flavors as deepseek
from torchtitan.training_engine import TrainingEngine

from differential.jobs import (
    HOOK_STEP,
    IGNORED,
    LATE_STEP,
    SAVE_EVERY,
    STEPS,
    VALIDATE_EVERY,
    VALIDATED,
    tally,
)

_TOKENS = 16
_PIPELINES = {
    "pipeline": ("1F1B", [["tok_embeddings", "tally", "layers.0"], ["layers.1", "norm", "lm_head"]]),
    "interleaved": (
        "Interleaved1F1B",
        [["tok_embeddings", "tally"], ["layers.0"], ["layers.1"], ["norm", "lm_head"]],
    ),
}
"""The schedule, and the modules of each stage."""


class MaskingProcessor(TextProcessor):
    """Masks two in five of the vocabulary's tokens, so that the number of labels varies from batch to batch."""

    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(TextProcessor.Config):
        pass

    def __call__(self, sample, rng):
        text = super().__call__(sample, rng)
        return text and dataclasses.replace(text, labels=np.where(text.labels % 5 < 2, IGNORED, text.labels))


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


def make_experts(width, parallelism):
    """Return a DeepSeek-V3 of one narrow layer, with its auxiliary loss and its bias that balances the experts."""
    build_layers = deepseek._build_dsv3_layers
    narrow = {"n_layers": 1, "n_dense_layers": 0, "dim": width, "n_heads": 2, "moe_hidden_dim": width}
    narrow |= {"num_experts": 4, "router_top_k": 2}
    narrow |= dict.fromkeys(("kv_lora_rank", "qk_nope_head_dim", "qk_rope_head_dim"), 8) | {"v_head_dim": 16}

    def build(**sizes):
        sizes["rope"].dim = narrow["qk_rope_head_dim"]
        return build_layers(**sizes | narrow)

    with mock.patch.object(deepseek, "_build_dsv3_layers", build):
        model = deepseek.build_model_config("debugmodel", seq_len=_TOKENS, parallelism=parallelism)
    model.local_compile_regions = []
    return narrow_rest(model)


def idle_layers(case):
    """Return the names of the layers that get no gradient, or none at first."""
    return ("never", "late") if case.idle_parameters else ()


def set_parallelism(case, parallelism):
    """Each kind spans the ranks of one group. The stock job has a replica for each group."""
    if case.parallel in ("fsdp2", "expert"):
        parallelism.data_parallel_shard_degree = case.ranks
    else:
        parallelism.data_parallel_shard_degree = 1
    if case.parallel in ("tensor", "expert", "context"):
        setattr(parallelism, f"{case.parallel}_parallel_degree", case.ranks)
    if case.parallel in _PIPELINES:
        schedule, (first, *later) = _PIPELINES[case.parallel]
        stages = [[*first, *idle_layers(case)], *later]
        parallelism.pipeline_parallel_degree = parallelism.num_pp_microbatches = case.ranks
        parallelism.pipeline_parallel_schedule = schedule
        parallelism.pipeline_parallel_module_fqns_per_model_part = stages
    ranks_of_replica = 1 if case.parallel == "ddp" else case.ranks
    parallelism.data_parallel_replicate_degree = int(os.environ["WORLD_SIZE"]) // ranks_of_replica


def make_config(job):
    case = job.case
    config = tiny_llama(_TOKENS, layers=8 if job.counts_work else 1 + (case.parallel in _PIPELINES))
    set_parallelism(case, config.parallelism)
    if case.parallel == "expert":
        config.model = make_experts(config.model.dim, config.parallelism)
    if case.has(parallel="expert", precision="float32"):
        torch.Tensor.bfloat16 = lambda tensor: (
            tensor
        )  # The experts would round too: see ``attend_in_float32``.
    if job.is_stock and job.on_cpu:
        from torchft_plus.titan.v04.attention import use_plain_attention

        use_plain_attention(config.model)
    if case.has(device="cuda", precision="float32", rounds_attention=False):
        VarlenInnerAttention.forward = attend_in_float32
    config.dump_folder = str(job.folder / "dump")
    config.hf_assets_path = str(job.assets / "tokenizer")
    processor = MaskingProcessor if case.masked else TextProcessor
    texts = data.SingleDatasetConfig(source=make_source(job), processor=processor.Config())
    config.dataloader.dataset = data.ConcatThenSplitPackingConfig(dataset=texts)
    config.dataloader.read_options = ReadOptions(num_threads=2, prefetch_buffer_size=8)
    config.training.steps = STEPS
    if case.windows == "none":
        batches = case.groups if case.parallel in ("tensor", "context") else case.world_size
        config.training.num_tokens_per_train_step = _TOKENS * case.accumulate * batches
    config.training.mixed_precision_param = "bfloat16" if case.precision == "bf16" else "float32"
    config.training.disable_cuda_graphs = True
    [optimizer] = config.optim.optimizer.optimizers
    optimizer.lr = 0.01
    optimizer.eps = 0.01  # See ``recipe.EPSILON``.
    config.checkpointer = CheckpointManager.Config(folder=str(job.output), interval=SAVE_EVERY)
    config.metrics.log_freq = SAVE_EVERY if job.counts_work else 1
    config.metrics.enable_tensorboard = case.windows == "none" and not job.counts_work
    if case.validates:
        config.validator = Validator.Config(freq=VALIDATE_EVERY, steps=2, dataloader=config.dataloader)
        config.debug.enable_structured_logging = True
        config.debug.save_config_file = "config.json"
        config.profiler.enable_profiling = job.on_cpu
        config.profiler.profile_freq = STEPS // 2
        config.profiler.profiler_warmup = 1
    transforms = []
    if case.parallel == "context":
        # The other kernels gather keys and values for flex attention, which needs triton and a real GPU.
        kernels = {VarlenInnerAttention: UlyssesVarlenInnerAttention}
        transforms.append(ContextParallelTransform(inner_attention_map=kernels))
    if case.lora:
        transforms.append(LoRATransform(rank=2, alpha=4.0, target_modules=["wqkv", "wo"]))
    return apply_transforms(config, transforms) if transforms else config


def add_hooks(job):
    forward_backward = TrainingEngine.forward_backward
    optim_step = TrainingEngine.optim_step
    validate = Validator.validate

    def reporting(engine, *, microbatch_groups, **named):
        for batch in itertools.chain.from_iterable(microbatch_groups):
            job.report(engine.num_completed_steps + 1, batch.input.tolist())
        return forward_backward(engine, microbatch_groups=microbatch_groups, **named)

    def reporting_validation(validator, model_parts, step):
        def computing(model_parts, prepared):
            for _, labels, _ in prepared:
                job.report(step, [VALIDATED, *labels.tolist()])
            return Validator._validate_body(validator, model_parts, prepared)

        validator._validate_body = computing
        validate(validator, model_parts, step)

    def changing_once(engine):
        norm = optim_step(engine)
        layer = engine.model_parts[-1].norm  # In a pipeline, only the last stage has it.
        if engine.num_completed_steps != HOOK_STEP or layer is None:
            return norm
        if job.case.hook == "attribute":
            layer.eps = 1000.0
        if job.case.hidden_state:
            layer.register_forward_hook(lambda module, inputs, output: 2 * output)
        return norm

    TrainingEngine.forward_backward = reporting
    TrainingEngine.optim_step = changing_once
    Validator.validate = reporting_validation


class AddToLoss(torch.autograd.Function):
    """Returns ``output``, whose backward treats ``term`` as a part of the loss. TorchTitan computes that outside the model."""

    @staticmethod
    def forward(context, output, term):
        return output.clone()

    @staticmethod
    def backward(context, gradient):
        return gradient, gradient.new_ones((), dtype=torch.float32)


def add_tally(case):
    """A micro-batch is one sample, whose number is the hash of the rank's tokens. A pipeline counts in its first stage."""
    build = Decoder.__init__
    compute = TrainingEngine._forward_backward_body

    def building(model, config):
        build(model, config)
        for name in ("tally", *idle_layers(case)):
            layer = Linear.Config(
                in_features=tally.COLUMNS,
                out_features=STEPS,
                param_init={"weight": torch.nn.init.zeros_ if name == "tally" else torch.nn.init.ones_},
                sharding_config=ShardingConfig(
                    state_shardings={"weight": dense_param_placement(tp=spmd_types.R)}
                ),
            )
            setattr(model, name, layer.build())

    def counting(engine, microbatch_groups, token_counts, **named):
        def add_term(model, arguments, output):
            if model.tally is None:
                return output
            sample = hash(tuple(arguments[0].tolist()))
            term = tally.term(model.tally, engine.num_completed_steps, [sample], like=output)
            if case.idle_parameters and engine.num_completed_steps + 1 >= LATE_STEP:
                term = term + tally.term(model.late, engine.num_completed_steps, [sample], like=output)
            return AddToLoss.apply(output, term * _TOKENS / token_counts.sum())

        with engine.model_parts[0].register_forward_hook(add_term, prepend=True):
            return compute(engine, microbatch_groups, token_counts, **named)

    Decoder.__init__ = building
    TrainingEngine._forward_backward_body = counting


def train(job):
    job.report_start()
    add_hooks(job)
    add_tally(job.case)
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
