"""torch calls ``install`` at the end of its import, as for any device plugin: programs run on the rig as they are."""

from __future__ import annotations

import ctypes
import sys

import torch

_library = torch.library.Library("aten", "IMPL")


def install() -> None:
    """Let the CPU's kernels compute for the fake devices."""
    ctypes.CDLL("libfake_kernels.so").fake_install_kernels()
    if ctypes.CDLL("libtorch_hip.so").fake_get(b"rocm"):
        torch.version.hip = "7.2"
    # The fake devices cannot run what triton compiles, so nobody finds it, also where it is installed.
    sys.modules["triton"] = None
    # These choose fused kernels that have no twin on the CPU, so they are taken apart before autograd sees them.
    for key in ("AutogradCUDA", "CUDA"):
        _library.impl("scaled_dot_product_attention", _attention, key)
        _library.impl("rms_norm", _rms_norm, key)


def _attention(*arguments: object, **named: object) -> torch.Tensor:
    return torch.ops.aten._scaled_dot_product_attention_math(*arguments, **named)[0]


def _rms_norm(input, shape, weight=None, eps=None) -> torch.Tensor:
    return torch.ops.aten._fused_rms_norm.default.decompose(input, shape, weight, eps)[0]
