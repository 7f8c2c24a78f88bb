"""Importing this module adds the bench's sizes of Llama 3 to torchtitan 0.2 or 0.4."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any
from unittest import mock

from torchtitan.models import llama3

from benchmarks.gpu.jobs import is_titan_02

_HEAD_WIDTH = 64
_WORDS = 32_000


@dataclass(frozen=True, slots=True)
class Size:
    width: int
    layers: int
    widening: float | None = None
    """Of the feed-forward layers."""


SIZES = {
    "1B": Size(2048, 16, 1.3),
    "200M": Size(1024, 12),
    # A layer has nine tensors in torchtitan 0.2, and six since it fuses some.
    "2000_tensors": Size(256, 222 if is_titan_02() else 333),
    "tiny": Size(64, 1),
}


def _arguments_for_02(size: Size) -> Any:
    heads = size.width // _HEAD_WIDTH
    return llama3.TransformerModelArgs(
        dim=size.width,
        n_layers=size.layers,
        n_heads=heads,
        n_kv_heads=min(heads, 8),
        ffn_dim_multiplier=size.widening,
        vocab_size=_WORDS,
        rope_theta=500_000,
    )


def _resized_debug_model(size: Size, **options: Any) -> Any:
    flavors = llama3.flavors
    build_layers = flavors._build_llama3_layers
    heads = size.width // _HEAD_WIDTH

    def build(**sizes: Any) -> Any:
        sizes["rope"].dim = _HEAD_WIDTH
        sizes["hidden_dim"] = flavors.compute_ffn_hidden_dim(size.width, multiple_of=256)
        sizes |= {"dim": size.width, "n_layers": size.layers, "n_heads": heads, "n_kv_heads": min(heads, 8)}
        return build_layers(**sizes)

    with mock.patch.object(flavors, "_build_llama3_layers", build):
        model = flavors._debugmodel(**options)
    model.dim = model.tok_embeddings.embedding_dim = model.lm_head.in_features = size.width
    model.norm.normalized_shape = size.width
    model.vocab_size = model.tok_embeddings.num_embeddings = model.lm_head.out_features = _WORDS
    return model


for _name, _size in SIZES.items():
    if is_titan_02():
        llama3.llama3_args[_name] = _arguments_for_02(_size)
    else:  # Its own 1B stays, which the launcher can run without this module.
        llama3.MODEL_FLAVORS.setdefault(_name, (partial(_resized_debug_model, _size), 1 << 17))
