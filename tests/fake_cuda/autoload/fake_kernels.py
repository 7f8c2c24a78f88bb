"""torch calls ``install`` at the end of its import, as for any device plugin: programs run on the rig as they are."""

from __future__ import annotations

import ctypes
import importlib
import sys
import warnings

import torch

_library = torch.library.Library("aten", "IMPL")


def install() -> None:
    """Let the CPU's kernels compute for the fake devices."""
    ctypes.CDLL("libfake_kernels.so").fake_install_kernels()
    if ctypes.CDLL("libtorch_hip.so").fake_get(b"rocm"):
        torch.version.hip = "7.2"
    # The fake devices cannot run what triton compiles, so it is hidden even if installed.
    sys.modules["triton"] = None
    # These choose fused kernels that have no CPU version, so they are decomposed before autograd sees them.
    for key in ("AutogradCUDA", "CUDA"):
        _library.impl("scaled_dot_product_attention", _attention, key)
        _library.impl("rms_norm", _rms_norm, key)
    # torchtitan 0.4 uses these, which have no CPU kernel either.
    with warnings.catch_warnings(action="ignore"):
        _library.impl("mm.dtype", lambda left, right, dtype: left.to(dtype) @ right.to(dtype), "CUDA")
        for name in ("addmm.dtype", "addmm.dtype_out"):
            _library.impl(name, _addmm, "CUDA")
    importlib.import_module("torch.nn.attention.varlen").varlen_attn = _varlen_attention


def _addmm(bias, left, right, dtype, **named) -> torch.Tensor:
    return torch.addmm(bias.to(dtype), left.to(dtype), right.to(dtype), **named)


def _varlen_attention(
    query, key, value, bounds, *_, scale=None, window_size, enable_gqa=False, num_splits=None
):
    assert tuple(window_size) == (-1, 0), "only causal attention is imitated"
    tokens = torch.arange(len(query), device=query.device)
    document = (tokens[:, None] >= bounds).sum(1)
    visible = (document[:, None] == document) & (tokens[:, None] >= tokens)
    mask = torch.zeros_like(visible, dtype=query.dtype).masked_fill(~visible, -torch.inf)
    heads_first = (one.transpose(0, 1)[None] for one in (query, key, value))
    return _attention(*heads_first, mask, scale=scale, enable_gqa=enable_gqa)[0].transpose(0, 1).contiguous()


def _attention(*arguments: object, **named: object) -> torch.Tensor:
    return torch.ops.aten._scaled_dot_product_attention_math(*arguments, **named)[0]


def _rms_norm(input, shape, weight=None, eps=None) -> torch.Tensor:
    return torch.ops.aten._fused_rms_norm.default.decompose(input, shape, weight, eps)[0]
