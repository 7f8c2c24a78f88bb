"""Spares a restarted rank some work of ``torch.compile``, which takes most of its time before it can join."""

from __future__ import annotations

import contextlib
import importlib
import os
import sys
from typing import Any

_SOURCE_HASHES = {"torch._inductor.codecache": "torch_key", "triton.runtime.cache": "triton_key"}
_ATTENTION_CHOICE = ("torch.nn.attention._backend_from_string", "torch.nn.attention._sdpa_kernel")


def hash_sources() -> None:
    """Compute the hashes of torch and triton that are part of every cache key. Call in the zygote.

    Each process would otherwise read half a gigabyte for them. This imports nothing, because an import may use a GPU.
    """
    if "TORCH_TRACE" in os.environ:
        return  # torch would open its trace here, and all ranks would write to that one file.
    for module, function in _SOURCE_HASHES.items():
        if source_hash := getattr(sys.modules.get(module), function, None):
            with contextlib.suppress(Exception):  # A rank that needs the hash reports the error.
                source_hash()


def cache_chosen_attention() -> None:
    """Let AOTAutograd cache graphs that contain ``sdpa_kernel``, as the layers of torchtitan 0.2 and 0.3 do.

    torch refuses them only because two functions of that context manager are private, so each process traces and
    partitions the layer again. Their arguments are constants in the graph, and therefore part of the cache's key.
    """
    config: Any = importlib.import_module("torch._inductor.config")
    marked = config.unsafe_marked_cacheable_functions
    config.unsafe_marked_cacheable_functions = dict.fromkeys(_ATTENTION_CHOICE, "1") | marked
