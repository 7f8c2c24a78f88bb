"""A record of each step that does not use the plugin's digests, and the recipes of the rows."""

from __future__ import annotations

import hashlib
import importlib
import itertools
import json
import time
from types import SimpleNamespace

import torch
import torchtitan.trainer
from torch.distributed.tensor import DTensor
from torchtitan.components.data import (
    ConcatThenSplitPackingConfig,
    HuggingFaceStreamingSource,
    SingleDatasetConfig,
)
from torchtitan.components.data.text_datasets import TextProcessor
from torchtitan.components.optim import DistMuon
from torchtitan.distributed.activation_remat import FullActivationRematConfig
from torchtitan.distributed.flex_shard import BucketConfig, ComputeLayout, Owned
from torchtitan.models.common import moe
from torchtitan.models.common.activation import Sigmoid
from torchtitan.models.deepseek_v3.model import DeepSeekV3Model
from torchtitan.observability.sdc_replayer import SDCReplayer
from torchtitan.training_engine import TrainingEngine
from torchtitan_recipes.tests.models.deepseek_v3 import deepseek_v3_debugmodel
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

from torchft_plus.titan.training.session import Session
from torchft_plus.titan.training.trainer_step import TrainerStep

# Neither the two seconds for which rank 0 sleeps at the end nor inductor's C++ compiler is under test.
torchtitan.trainer.time = SimpleNamespace(perf_counter=time.perf_counter, sleep=lambda seconds: None)


def compile_without_inductor(compile, function, *, options=None, **named):
    if function.__module__.startswith("torchtitan."):  # 0.5 always compiles torch's flex attention.
        print("compiling a region")
    return compile(function, **named | {"backend": "aot_eager"})


def sha(tensors):
    total = hashlib.sha256()
    for one in tensors:
        local = one.detach().to_local() if isinstance(one, DTensor) else one.detach()
        total.update(local.contiguous().reshape(-1).view(torch.uint8).numpy().tobytes())
    return total.hexdigest()[:16]


def hashes(engine):
    """Hashes of everything that a step changes, read from torchtitan's own objects."""
    optim, parts = engine.optim, engine.model_parts
    states = [
        optimizer.state[parameter]
        for optimizer in optim.optimizers
        for group in optimizer.param_groups
        for parameter in group["params"]
    ]
    averages = [
        state["ema_params"]
        for part in (optim.ema.optimizers if optim.ema else ())
        for state in part.state.values()
    ]
    return {
        "model": sha(one for part in parts for one in part.state_dict().values()),
        "parameters": sha(one for part in parts for one in part.parameters()),
        "optimizer": sha(state[key] for state in states for key in sorted(state)),
        "ema": sha(one for copies in averages for one in copies.values()) if averages else None,
        "rates": [float(group["lr"]) for one in optim.optimizers for group in one.param_groups],
        "tokens": engine.ntokens_seen,
    }


def watch(plot, wrap):
    """Install the scenario's backward, and write the hashes and the computed batches of each committed step."""
    computed = []

    def write(**line):
        with (plot.folder / f"{plot.replica}.{plot.rank}.own").open("a") as file:
            print(json.dumps({"returned": plot.returned, **line}), file=file)

    def backward(stock, engine, **named):
        result = stock(engine, **named)
        computed.extend(sha([one.input]) for group in named["microbatch_groups"] for one in group)
        engine.loss = plot.after_backward(engine, result.loss)
        return result._replace(loss=engine.loss)

    def step(ours, session):
        computed.clear()
        ours(session)
        if session.counts and session.manager.is_participating():
            write(step=session.step, batches=list(computed), **hashes(session.port._engine))

    def start_again(ours, trainer_step):
        computed.clear()
        ours(trainer_step)

    def close(ours, session):
        if session.context.joined and not session.plugin.is_constant:
            loader = session.build_loader(session.virtual_group)
            count = session.manager.positions.get(session.reader.name, 0)
            write(share=[sha([one.input]) for one in itertools.islice(loader, count)])
            loader.close()
        ours(session)

    wrap(TrainingEngine, "forward_backward", backward)
    wrap(Session, "train_step", step)
    wrap(TrainerStep, "_start_again", start_again)
    wrap(Session, "close", close)
    wrap(
        SDCReplayer,
        "run_fwd_bwd",
        lambda stock, *given, **named: print("SDC replay") or stock(*given, **named),
    )
    wrap(torch, "compile", compile_without_inductor)


# --- recipes -----------------------------------------------------------------------------------------------------------


def muon_on_a_stream(seq_len):
    config = llama3_debugmodel(seq_len)
    source = HuggingFaceStreamingSource.Config(path="set by the run file", split="train")
    dataset = SingleDatasetConfig(source=source, processor=TextProcessor.Config())
    config.dataloader.dataset = ConcatThenSplitPackingConfig(dataset=dataset)
    names = [f"layers.{index}.attention.wo.weight" for index in range(len(config.model.layers))]
    layout = ComputeLayout(shardings_by_mesh_axis={"dp_shard": Owned()}, compute_dtype=torch.bfloat16)
    first = DistMuon.Config(
        pattern=r"attention\.wo\.weight$",
        compute_sharding_by_fqn=dict.fromkeys(names, layout),
        bucket_configs=(BucketConfig(name="all", patterns=tuple(names)),),
    )
    config.optim.optimizer.optimizers.insert(0, first)
    return config


def quantiles(seq_len):
    """deepseek_v3 with the balancing of kimi_k3, which itself needs a GPU."""
    config = deepseek_v3_debugmodel(seq_len)
    for _, layer, _, _ in config.model.traverse(moe.MoE.Config):
        kept = {
            name: getattr(layer.router, name) for name in ("num_experts", "top_k", "gate", "sharding_config")
        }
        layer.router = moe.QuantileBalancedTopKRouter.Config(score_func=Sigmoid.Config(), num_bins=32, **kept)
    DeepSeekV3Model._register_optimizer_hooks = staticmethod(moe.register_moe_quantile_balancing_hook)
    return config


def kimi(seq_len):
    config = importlib.import_module("tiny_kimi").tiny_kimi(seq_len)
    config.activation_remat = FullActivationRematConfig()
    return config
