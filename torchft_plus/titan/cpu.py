"""Patches that let torchtitan run without a GPU, without triton or FlashAttention 3 and 4, or on an older torch.

Each patch takes effect only where it is needed. Call ``prepare`` before importing torchtitan.
"""

from __future__ import annotations

import functools
import importlib
import importlib.util
import logging
import os
import runpy
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, NoReturn, cast

import torch
import torch._utils
import torch.distributed as dist
from torch.distributed.fsdp import FSDPModule

from torchft_plus.core.process.patching import replaced

logger = logging.getLogger(__name__)

FLASH_MODULES = {"FA3": "flash_attn_interface", "FA4": "flash_attn.cute.interface"}
"""The module that torch imports for each optional FlashAttention implementation."""
TRITON_MODULES = {
    (0, 2): "torchtitan.models.moe.kernels",
    (0, 3): "torchtitan.distributed.minimal_async_ep.kernels",
}
"""For each torchtitan version before 0.4, the only module that imports triton at import time."""


def prepare(torchtitan: tuple[int, int]) -> list[str]:
    """Apply the patches that this machine needs. Idempotent; call it before ``import torchtitan``.

    Args:
        torchtitan: The (major, minor) version of the installed torchtitan.

    Returns:
        A short description of each patch that was applied.
    """
    applied: list[str] = []
    if importlib.util.find_spec("triton") is None and torchtitan in TRITON_MODULES:
        name = TRITON_MODULES[torchtitan]
        if name not in sys.modules:
            # Do not stub triton itself: torch._inductor would find the stub and expect the whole package.
            sys.modules[name] = _Missing(name, "triton")
        applied.append(f"{name} is a stub, because triton is not installed")
    if not hasattr(dist, "set_timeout"):
        # torchtitan 0.3.0 lowers its timeouts with a function that is public since torch 2.14.
        private = cast(Callable[..., None], dist.distributed_c10d._set_pg_timeout)  # pyright: ignore[reportPrivateUsage, reportDeprecated]
        setattr(dist, "set_timeout", private)  # noqa: B010 (the attribute is unknown to type checkers)
        applied.append("torch.distributed.set_timeout is an alias of its private predecessor")
    if not torch.accelerator.is_available():
        _import_utilities_for_cpu()
        _sum_without_premultiplication()
        if torchtitan >= (0, 4):
            _multiply_into_another_dtype()
            _exchange_unequal_lists()
        if torchtitan == (0, 2):
            _route_tokens_on_cpu()
            _profile_without_a_gpu()
        applied.append("no accelerator: torchtitan's device is the CPU")
    elif torchtitan >= (0, 4):
        _fall_back_to_builtin_flash_attention()
    return applied


@functools.cache
def _fall_back_to_builtin_flash_attention() -> None:
    """Use torch's own FlashAttention 2 if the package that torchtitan requires on Hopper or Blackwell is missing.

    The choice is made when a model is built, because it initializes the GPU driver.
    """
    utilities: Any = importlib.import_module("torchtitan.tools.utils")
    preferred = getattr(utilities, "get_cuda_flash_attention_impl", lambda: None)

    @functools.cache
    def installed() -> str | None:
        try:
            name = preferred()  # Since 0.5, this raises ValueError if the package is missing.
            if name in FLASH_MODULES:
                importlib.import_module(FLASH_MODULES[name])
        except (ImportError, ValueError) as error:
            logger.warning(
                "the attention that torchtitan prefers on this GPU cannot be imported (%s): using torch's slower"
                " FlashAttention 2",
                error,
            )
            return None
        return name

    utilities.get_cuda_flash_attention_impl = installed


class _Missing(ModuleType):
    """A stub module whose functions raise an error that names the missing package."""

    def __init__(self, name: str, needs: str) -> None:
        super().__init__(name, f"Stub: {needs} is not installed.")
        self._needs = needs

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)

        def missing(*_: Any, **__: Any) -> NoReturn:
            raise RuntimeError(f"{self.__name__}.{name} needs {self._needs}, which is not installed.")

        return missing


class _CpuDevice(ModuleType):
    """``torch.cpu`` with the calls of ``torch.cuda`` that torchtitan makes on its device module."""

    def __init__(self) -> None:
        super().__init__("torchft_plus.titan.cpu_device")

    def __getattr__(self, name: str) -> Any:
        return getattr(torch.cpu, name)

    def current_device(self) -> int:
        """Return 0. torch.cpu returns "cpu", but the value is passed to ``barrier(device_ids=...)``, which needs an int."""
        return 0

    def device_count(self) -> int:
        """Return 1, since all ranks on this machine use the same CPU device."""
        return 1

    def get_device_name(self, device: Any = None) -> str:
        """Return the name that torchtitan logs."""
        return "CPU"

    def get_device_properties(self, device: Any = None) -> Any:
        """Return the name and the total memory in bytes."""
        return SimpleNamespace(
            name="CPU", total_memory=os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
        )

    def memory_stats(self, device: Any = None) -> dict[str, int]:
        """Return zeros, since memory is not measured."""
        return {
            "active_bytes.all.peak": 0,
            "reserved_bytes.all.peak": 0,
            "num_alloc_retries": 0,
            "num_ooms": 0,
        }

    def reset_peak_memory_stats(self, device: Any = None) -> None:
        """Do nothing, since memory is not measured."""

    def empty_cache(self) -> None:
        """Do nothing, since there is no caching allocator."""


def _import_utilities_for_cpu() -> None:
    """Import torchtitan.tools.utils with torch patched to report "cpu". Without a GPU, torchtitan assumes "cuda"."""
    device = _CpuDevice()
    with replaced(
        torch._utils, _get_available_device_type=lambda: "cpu", _get_device_module=lambda _: device
    ):
        importlib.import_module("torchtitan.tools.utils")


@functools.cache
def _sum_without_premultiplication() -> None:
    """Force a plain sum. torchtitan sets FSDP2's gradient divisor to 1, and FSDP2 then uses PREMUL_SUM, which gloo lacks."""
    original = FSDPModule.set_gradient_divide_factor

    def set_gradient_divide_factor(self: FSDPModule, factor: float) -> None:
        self.set_force_sum_reduction_for_comms(True)
        original(self, factor)

    FSDPModule.set_gradient_divide_factor = set_gradient_divide_factor


@functools.cache
def _multiply_into_another_dtype() -> torch.library.Library:
    """Add CPU kernels for float32 products of bfloat16 matrices, which torchtitan 0.4 uses and torch has only for GPUs."""

    def addmm(bias: Any, left: Any, right: Any, dtype: torch.dtype, **named: Any) -> torch.Tensor:
        return torch.addmm(bias.to(dtype), left.to(dtype), right.to(dtype), **named)

    library = torch.library.Library("aten", "IMPL")
    library.impl("mm.dtype", lambda left, right, dtype: left.to(dtype) @ right.to(dtype), "CPU")
    library.impl("addmm.dtype", addmm, "CPU")
    library.impl("addmm.dtype_out", addmm, "CPU")
    return library  # The cache keeps the library alive, and with it the kernels.


@functools.cache
def _exchange_unequal_lists() -> None:
    """Implement ``all_to_all`` with one flat tensor. torchtitan 0.4's experts send unequal sizes, which gloo rejects."""
    stock = dist.all_to_all

    def all_to_all(outputs: list[Any], inputs: list[Any], group: Any = None, async_op: bool = False) -> Any:
        if async_op:
            return stock(outputs, inputs, group, async_op)
        received, sent = ([tensor.numel() for tensor in side] for side in (outputs, inputs))
        flat = inputs[0].new_empty(sum(received))
        dist.all_to_all_single(
            flat, torch.cat([tensor.reshape(-1) for tensor in inputs]), received, sent, group
        )
        for output, part in zip(outputs, flat.split(received), strict=True):
            output.copy_(part.view(output.shape))
        return None

    dist.all_to_all = all_to_all


@contextmanager
def _placeholder_triton() -> Generator[None]:
    """Let a file define triton kernels that will never be called, whether or not triton is installed."""
    language = SimpleNamespace(constexpr=object)
    triton = SimpleNamespace(jit=lambda kernel: kernel, language=language)
    placeholders: dict[str, Any] = {"triton": triton, "triton.language": language}
    before = {name: sys.modules[name] for name in placeholders if name in sys.modules}
    sys.modules.update(placeholders)
    try:
        yield
    finally:
        for name in placeholders:
            del sys.modules[name]
        sys.modules.update(before)


@functools.cache
def _route_tokens_on_cpu() -> None:
    """Patch the experts of torchtitan 0.2, whose integer histogram and triton sort both need a GPU."""
    histc = torch.histc

    def histogram(input: torch.Tensor, *arguments: Any, **named: Any) -> torch.Tensor:
        if input.is_floating_point():
            return histc(input, *arguments, **named)
        return histc(input.double(), *arguments, **named).to(input.dtype)

    torch.histc = histogram
    # The kernel's file also has a CPU implementation, which torchtitan never selects.
    file = Path(importlib.import_module("torchtitan").__path__[0], "models", "moe", "kernels.py")
    with _placeholder_triton():
        permute = runpy.run_path(str(file))["generate_permute_indices"]
    utilities: Any = importlib.import_module("torchtitan.models.moe.utils")
    utilities.generate_permute_indices = functools.partial(permute, use_cpu=True)


@functools.cache
def _profile_without_a_gpu() -> None:
    """Remove the None that torchtitan 0.2 passes as the activity of a missing GPU, which the profiler rejects."""
    profile: Any = torch.profiler.profile
    original = profile.__init__

    def initialise(self: Any, *, activities: Any = None, **named: Any) -> None:
        original(
            self,
            activities=activities and [activity for activity in activities if activity is not None],
            **named,
        )

    profile.__init__ = initialise
