"""Finds the tensors of a model by name, and lays out the ones that a rank publishes."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple, cast

import torch
import xxhash
from torch import nn
from torch.distributed.tensor import DTensor
from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

from torchft_plus.core.state.errors import UnsupportedStateError
from torchft_plus.core.state.model.digest import plain
from torchft_plus.core.state.model.fsdp import parameter_groups
from torchft_plus.core.state.model.memory import CACHE_LINE_BYTES, dtype_name, local_tensor
from torchft_plus.core.weights import manifest
from torchft_plus.core.weights.manifest import Manifest, Shard, identity

Tensors = nn.Module | Mapping[str, "torch.Tensor | Tensors"] | Callable[[], "Tensors"]
"""A module, a mapping of tensors and modules, or a function that returns either."""
_WRAPPED = ("_orig_mod", "_checkpoint_wrapped_module")
"""The attributes in which torch.compile and activation checkpointing keep a module."""
_SAMPLE_VALUES = 256


class ModelTensor(NamedTuple):
    """A tensor of a model."""

    name: str
    tensor: torch.Tensor
    is_buffer: bool = False


def named_tensors(source: Tensors) -> list[ModelTensor]:
    """Return the parameters, persistent buffers and listed tensors of ``source``, without wrappers' prefixes.

    This does not call ``state_dict``, whose hooks may return copies, run collectives or reshard a module.

    Raises:
        TypeError: ``source`` holds something else.
        ValueError: It has no tensors, or two with the same name.
    """
    found: dict[str, ModelTensor] = {}
    for named in _walk(source, ""):
        if found.setdefault(named.name, named) is not named:
            raise ValueError(f"two tensors of the weights are named {named.name!r}: rename one")
    if not found:
        raise ValueError(
            "the weights have no tensors: pass a module with parameters, or a mapping of tensors"
        )
    return list(found.values())


def _walk(source: object, prefix: str) -> Iterator[ModelTensor]:
    if isinstance(source, torch.Tensor) and prefix:
        yield ModelTensor(prefix[:-1], source)
    elif isinstance(source, nn.Module):
        yield from _walk_module(source, prefix, _sharded_parameters(source))
    elif isinstance(source, Mapping):
        for key, value in cast("Mapping[object, object]", source).items():
            yield from _walk(value, f"{prefix}{key}.")
    elif callable(source) and not prefix:
        yield from _walk(source(), prefix)
    else:
        what = repr(prefix[:-1]) if prefix else "the argument"
        raise TypeError(
            f"{what} is a {type(source).__name__}: weights are a module, or a mapping of tensors and modules"
        )


def _walk_module(module: Any, prefix: str, sharded: Mapping[int, torch.Tensor]) -> Iterator[ModelTensor]:
    for key, parameter in module._parameters.items():
        if parameter is not None:
            yield ModelTensor(prefix + key, sharded.get(id(parameter), parameter))
    for key, buffer in module._buffers.items():
        if buffer is not None and key not in module._non_persistent_buffers_set:
            yield ModelTensor(prefix + key, buffer, is_buffer=True)
    is_ddp = isinstance(module, nn.parallel.DistributedDataParallel)
    for key, child in module._modules.items():
        if child is not None:
            is_wrapped = key in _WRAPPED or (is_ddp and key == "module")
            yield from _walk_module(child, prefix if is_wrapped else f"{prefix}{key}.", sharded)


def _sharded_parameters(root: nn.Module) -> dict[int, torch.Tensor]:
    """Map each parameter that FSDP2 has gathered, by its id, to the shard that the optimizer updates."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    found: dict[int, torch.Tensor] = {}
    for module in cast("Iterator[Any]", root.modules()):
        if fsdp is not None and isinstance(module, fsdp.FSDPModule):
            for group in parameter_groups(module._get_fsdp_state()):
                if not group.is_sharded:
                    for parameter in group.fsdp_params:
                        found[
                            id(getattr(parameter._module_info.module, parameter._module_info.param_name))
                        ] = parameter.sharded_param
    return found


def lay_out(
    source: Tensors, dtype: torch.dtype | None, rank: int, ranks: int
) -> tuple[Manifest, list[tuple[Shard, torch.Tensor]]]:
    """Return the manifest of a rank's part, without checksums, and the tensors to copy into the part.

    Raises:
        UnsupportedStateError: A tensor cannot be published.
    """
    shards: list[Shard] = []
    samples: dict[str, str] = {}
    copies: dict[object, tuple[Shard, torch.Tensor]] = {}
    size_bytes = 0
    for name, tensor, is_buffer in named_tensors(source):
        local = local_tensor(tensor, name)
        start = (0,) * tensor.dim()
        sample = ""
        if isinstance(tensor, DTensor):
            if (start := _start_of(tensor, local, name)) is None:
                continue
            # A rank outside the mesh may publish another tensor under this name. ``manifest.join`` compares the samples.
            if tensor.device_mesh.size() < ranks and not is_buffer:
                sample = _sample(local)
        elif ranks > 1 and not is_buffer:
            samples[name] = _sample(local)
            if rank:
                continue
        kind = dtype if dtype is not None and local.is_floating_point() and not is_buffer else local.dtype
        # Tied tensors are stored once.
        key = (identity(local), kind)
        offset = copies[key][0].offset if key in copies else size_bytes
        shards.append(
            Shard(name, dtype_name(kind), tuple(tensor.shape), start, tuple(local.shape), offset, sample)
        )
        if key not in copies:
            copies[key] = (shards[-1], local)
            size_bytes += -(-local.numel() * kind.itemsize // CACHE_LINE_BYTES) * CACHE_LINE_BYTES
    return Manifest(shards, samples, size_bytes, manifest.PIECE_BYTES), list(copies.values())


def _start_of(tensor: DTensor, local: torch.Tensor, name: str) -> tuple[int, ...] | None:
    """Return where this rank's shard starts in the whole tensor, or None if another rank publishes the same shard."""
    mesh = tensor.device_mesh
    placements = tensor.placements
    coordinate = mesh.get_coordinate()
    if coordinate is None or any(
        at and placement.is_replicate() for at, placement in zip(coordinate, placements, strict=True)
    ):
        return None
    sizes, start = compute_local_shape_and_global_offset(tensor.shape, mesh, placements)
    if any(placement.is_partial() for placement in placements) or (
        local.numel() and tuple(sizes) != local.shape
    ):
        raise UnsupportedStateError(
            f"{name!r} has the placements {placements}, so its shards are not blocks of the whole tensor: "
            "leave it out of what is published"
        )
    return tuple(start)


def _sample(local: torch.Tensor) -> str:
    values = local.reshape(-1)[:: max(1, local.numel() // _SAMPLE_VALUES)]
    return xxhash.xxh3_64_hexdigest(plain(values.cpu()).numpy().data)
