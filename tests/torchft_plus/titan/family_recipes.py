"""One of torchtitan's own recipes, which ``FAMILY`` names, made small enough for a CPU. ``FAMILY_FOLDER`` has the assets."""

import functools
import importlib
import os
from unittest import mock

from torchtitan.components import data
from torchtitan.components.data.text_datasets import TextProcessor

from torchft_plus.titan.v04.installed import TITAN

TOKENS = 32
SMALL = {
    "n_layers": 2,
    "hidden_dim": 64,
    "dense_hidden_dim": 64,
    "moe_hidden_dim": 32,
    "num_experts": 8,
    "top_k": 2,
}


def build_small(build, sizes, **named):
    return build(**{key: sizes.get(key, value) for key, value in named.items()})


def recipe():
    family, function = os.environ["FAMILY"].split(":")
    flavors = importlib.import_module(f"torchtitan.models.{family}.flavors")
    stock = getattr(importlib.import_module(f"torchtitan_recipes.tests.models.{family}"), function)
    sizes = dict(SMALL)
    if family == "deepseek_v4":
        del sizes["n_layers"]  # Each of its layers has another attention.
    builders = {
        name: functools.partial(build_small, build, sizes)
        for name, build in vars(flavors).items()
        if name.startswith("_build_") and name.endswith("_layers") and "mtp" not in name
    }
    with mock.patch.dict(vars(flavors), builders):
        return _for_this_test(stock(TOKENS))


def kimi():
    """torchtitan's own recipes for this family need torchvision."""
    return _for_this_test(importlib.import_module("tiny_kimi").tiny_kimi(TOKENS))


def _for_this_test(config):
    folder = os.environ["FAMILY_FOLDER"]
    source = data.IndexedJsonlSource.Config(patterns=(f"{folder}/text/data.json",))
    dataset = data.SingleDatasetConfig(source=source, processor=TextProcessor.Config())
    config.dataloader.dataset = data.ConcatThenSplitPackingConfig(dataset=dataset)
    config.hf_assets_path = f"{folder}/tokenizer"
    config.dump_folder = f"{folder}/dump"
    config.checkpointer = None
    config.debug.seed = 1
    config.comm.trace_buf_size = 0
    config.training.num_tokens_per_microbatch_per_dp_rank = TOKENS
    config.training.num_tokens_per_train_step = 4 * TOKENS
    TITAN.set_value(config, "training.mixed_precision_param", "float32")
    TITAN.set_value(config, "training.disable_cuda_graphs", True)
    return config


def with_features_of_0_5():
    config = recipe()
    config.dataloader.balancer = data.LocalBalancer.Config(window_size=4)
    config.loss.loss_fn.z_loss_weight = 1e-3
    return config
