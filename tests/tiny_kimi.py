"""A recipe for torchtitan 0.4 and 0.5: a narrow Moonlight with DistMuon, whose attention is clipped in every step."""

import os
from dataclasses import dataclass, fields
from functools import partial
from unittest import mock

import torch
from tiny_llama import narrow_rest, tiny_llama
from torchtitan.components.optim import DistMuon, Optim
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.distributed.flex_shard import BucketConfig, ComputeLayout, Owned
from torchtitan.models.kimi_k2_7 import flavors

from torchft_plus.titan.v04.installed import TITAN

_SIZES = {
    "n_layers": 2,
    "dim": 32,
    "n_heads": 4,
    "kv_lora_rank": 16,
    "qk_nope_head_dim": 8,
    "v_head_dim": 8,
    "dense_hidden_dim": 32,
    "moe_hidden_dim": 32,
    "num_experts": 4,
    "router_top_k": 2,
}


class Growing(Optim):
    """Enlarges the queries in each update, so that the logits exceed the limit again. Skips ``KIMI_SKIPPED_STEP``."""

    @dataclass(kw_only=True, slots=True)
    class Config(Optim.Config):
        pass

    def __init__(self, config, *, model_parts, **named):
        super().__init__(config, model_parts=model_parts, **named)
        parameters = (pair for part in model_parts for pair in part.named_parameters())
        self._queries = [parameter for name, parameter in parameters if name.endswith(".wq.weight")]
        self.optimizers.register_step_pre_hook(self._grow)

    @torch.no_grad()
    def _grow(self, *_):
        for weight in self._queries:
            weight.mul_(1.2)

    def step(self, loss, *, current_step):
        if str(current_step) != os.environ.get("KIMI_SKIPPED_STEP"):
            return super().step(loss, current_step=current_step)
        self.lr_schedulers.step()
        return torch.zeros(())


def tiny_kimi(seq_len):
    build = flavors._build_kimi_layers
    with mock.patch.object(flavors, "_build_kimi_layers", lambda **sizes: build(**sizes | _SIZES)):
        model = flavors.build_model_config(
            "moonlight-16B-A3B", seq_len=seq_len, parallelism=ParallelismConfig()
        )
    for layer in model.layers:
        layer.attention.wq.param_init = {"weight": partial(torch.nn.init.normal_, std=100.0)}
    config = tiny_llama(seq_len)
    config.model = narrow_rest(model)
    TITAN.set_value(config, "model.local_compile_regions", [])
    config.optim = Growing.Config(
        **{one.name: getattr(config.optim, one.name) for one in fields(config.optim)}
    )
    names = [f"layers.{index}.attention.wq.weight" for index in range(len(model.layers))]
    layout = ComputeLayout(shardings_by_mesh_axis={"dp_shard": Owned()}, compute_dtype=torch.bfloat16)
    muon = DistMuon.Config(
        pattern=r"attention\.wq\.weight$",
        compute_sharding_by_fqn=dict.fromkeys(names, layout),
        bucket_configs=(BucketConfig(name="all", patterns=tuple(names)),),
    )
    config.optim.optimizer.optimizers.insert(0, muon)
    return config
