"""Tensors as bytes: local shards, dtypes by name, views of memory without a copy."""

from __future__ import annotations

import functools
from typing import Any, cast

import torch
from torch.distributed.tensor import DTensor

from torchft_plus.core.state.errors import StateError, UnsupportedStateError
from torchft_plus.core.state.model.composite import local_of

CACHE_LINE_BYTES = 64
"""Some CPUs copy at half speed if source and destination have different offsets within a cache line. The kernel
packs the bytes that a thread sends back to back, so a tensor keeps its alignment if everything sent before it is a
multiple of this size."""

# The safetensors names of dtypes. Other dtypes are sent as bytes, and only our manifest records their real dtype.
SAFETENSORS_DTYPES: dict[torch.dtype, str] = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.float8_e4m3fn: "F8_E4M3",
    torch.float8_e5m2: "F8_E5M2",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint8: "U8",
    torch.uint16: "U16",
    torch.uint32: "U32",
    torch.uint64: "U64",
    torch.bool: "BOOL",
    torch.complex64: "C64",
}

_DTYPES: dict[str, torch.dtype] = {
    str(dtype).removeprefix("torch."): dtype
    for dtype in (
        *SAFETENSORS_DTYPES,
        torch.complex128,
        torch.complex32,
        torch.float8_e4m3fnuz,
        torch.float8_e5m2fnuz,
        torch.float8_e8m0fnu,
    )
}
_SENDABLE = frozenset(_DTYPES.values())


@functools.cache
def dtype_name(dtype: torch.dtype) -> str:
    """Name of a dtype on the wire, for example ``"bfloat16"``."""
    return str(dtype).removeprefix("torch.")


def dtype_by_name(name: str) -> torch.dtype:
    """Inverse of ``dtype_name``.

    Raises:
        StateError: ``name`` is not a dtype that can be sent.
    """
    try:
        return _DTYPES[name]
    except KeyError:
        raise StateError(f"dtype {name[:40]!r} is not one of the dtypes that can be sent") from None


def local_tensor(tensor: torch.Tensor, name: str) -> torch.Tensor:
    """Return the local shard of a DTensor, or the tensor itself, as a detached plain tensor.

    Raises:
        StateError: The tensor has no memory of its own that can be sent. ``composite`` decomposes some such
            tensors.
    """
    # An operation on a DTensor takes twenty times as long. Like its ``detach``, ``data`` has its own version counter.
    is_plain_shard = type(tensor) is DTensor and type(local_of(tensor)) is torch.Tensor
    local = local_of(tensor).data if is_plain_shard else tensor.detach()
    if type(local) is not torch.Tensor:
        if isinstance(local, DTensor):
            local = local.to_local()
        if cast("Any", type(local)).__torch_dispatch__ is not cast("Any", torch.Tensor).__torch_dispatch__:
            raise UnsupportedStateError(
                f"{name} is a {type(local).__name__}, which wraps other tensors: give the class __tensor_flatten__ and "
                "__tensor_unflatten__, or register its parts with register_tensors"
            )
        local = local.as_subclass(torch.Tensor)
    if local.layout is not torch.strided or local.is_quantized or local.is_meta or local.is_nested:
        raise UnsupportedStateError(
            f"{name} is a {local.layout} tensor of dtype {local.dtype} on {local.device.type}, which has no "
            "bytes to send: "
            "register it after it was materialised, or as its dense parts with register_tensors"
        )
    if local.dtype not in _SENDABLE:
        raise UnsupportedStateError(
            f"{name} has dtype {local.dtype}, which cannot be sent: register a view of a plain dtype"
        )
    return local


def lies_on_host(tensor: torch.Tensor) -> bool:
    """Return whether ``tensor`` is in host memory."""
    return tensor.is_cpu


def is_plain_memory(local: torch.Tensor) -> bool:
    """Return whether the memory of ``local`` holds exactly its values, contiguously and in row-major order."""
    return local.is_contiguous() and not local.is_conj() and not local.is_neg()


def is_expanded(local: torch.Tensor) -> bool:
    """Return whether several elements of ``local`` share one memory location."""
    if local.is_contiguous():
        return False
    return any(stride == 0 and size > 1 for stride, size in zip(local.stride(), local.shape, strict=True))


def contiguous_local(tensor: torch.Tensor, name: str) -> torch.Tensor:
    """Return ``local_tensor(tensor)`` in contiguous memory, copying it if necessary."""
    local = local_tensor(tensor, name)
    if is_plain_memory(local):
        return local
    return local.resolve_conj().resolve_neg().contiguous()


def bytes_of(local: torch.Tensor) -> torch.Tensor:
    """Return a 1-D uint8 view of a tensor that satisfies ``is_plain_memory``."""
    # reshape would keep the stride of a single element, which view refuses.
    return local.as_strided((local.numel(),), (1,)).view(torch.uint8)


def memory_of(local: torch.Tensor) -> memoryview:
    """Return a memoryview of a CPU tensor that satisfies ``is_plain_memory``. Autograd does not see writes to it."""
    return bytes_of(local).numpy().data
