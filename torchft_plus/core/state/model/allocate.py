"""Allocation of tensors that only the donor has, with the layout that its manifest describes."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable

import torch
from torch import nn
from torch.distributed.tensor import DTensor

from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.composite import local_of, parts_of
from torchft_plus.core.state.model.digest import plain
from torchft_plus.core.state.model.manifest import TensorSpec
from torchft_plus.core.state.model.memory import dtype_by_name
from torchft_plus.core.state.model.pages import with_huge_pages
from torchft_plus.core.state.model.placement import as_dtensor, placement_names
from torchft_plus.core.state.model.strides import span, unusual_strides, with_strides


def fits(local: torch.Tensor, spec: TensorSpec) -> bool:
    """Return whether ``local`` has the shape and dtype of ``spec``."""
    return local.dtype == dtype_by_name(spec.dtype) and local.shape == spec.shape


def allocate(spec: TensorSpec, known: Iterable[torch.Tensor]) -> torch.Tensor:
    """Return an uninitialised tensor to receive ``spec`` into; ``arrange`` finishes it.

    Args:
        spec: the donor's tensor.
        known: tensors that show this rank's device and meshes, the most closely related first. Without one on the
            donor's type of device, the tensor is put on the CPU.

    Raises:
        StateError: the manifest's placements cannot be made here.
    """
    dtype = dtype_by_name(spec.dtype)
    on_host = spec.device == "cpu" and spec.placements is None
    if on_host and spec.strides is None:
        return with_huge_pages(torch.empty(spec.shape, dtype=dtype, device="cpu"))
    known, again = itertools.tee(known)
    candidates = itertools.islice(known, 1 if on_host else None)
    like = next((tensor for tensor in candidates if tensor.device.type == spec.device), None)
    if like is not None and _laid_out_alike(spec, like):
        return torch.empty_like(like, dtype=dtype, requires_grad=False)
    local = torch.empty(spec.shape, dtype=dtype, device="cpu" if like is None else like.device)
    if spec.placements is None or spec.global_shape is None:
        return local
    return as_dtensor(local, spec.name, spec.placements, spec.global_shape, again)


def _laid_out_alike(spec: TensorSpec, like: torch.Tensor) -> bool:
    local = local_of(like)
    if (
        parts_of(like) is not None
        or tuple(local.shape) != spec.shape
        or unusual_strides(local) != spec.strides
    ):
        return False
    if not isinstance(like, DTensor):
        return spec.placements is None and type(like) in (torch.Tensor, nn.Parameter)
    return spec.placements == placement_names(like) and spec.global_shape == tuple(like.shape)


def arrange(spec: TensorSpec, received: torch.Tensor, base: Callable[[str], torch.Tensor]) -> torch.Tensor:
    """Return a tensor from ``allocate`` as the donor holds it: with its strides, as a view, as a parameter.

    Args:
        spec: the donor's tensor.
        received: holds its values.
        base: returns the finished tensor that it is a view of.

    Raises:
        StateError: the view does not lie within its base.
    """
    local = local_of(received)
    if spec.view_of is not None:
        base_name, offset_bytes = spec.view_of
        whole = base(base_name)
        view = _view(spec, local_of(whole).detach(), offset_bytes)
        # A conjugate view has other values than its memory, and stays a copy.
        arranged = view if torch.equal(plain(view), plain(local)) else local
        same = arranged.is_set_to(local_of(whole).detach()) and arranged.dtype == whole.dtype
        if same and _kind(whole) == (spec.placements, spec.requires_grad, spec.is_parameter):
            return whole
    else:
        arranged = with_strides(local, spec.strides)
    if arranged is not local and isinstance(received, DTensor):
        shape = tuple(received.shape)
        placements = placement_names(received) or ()
        received = as_dtensor(arranged, spec.name, placements, shape, [received], received.stride())
    elif arranged is not local:
        received = arranged
    if spec.is_parameter:
        return nn.Parameter(received, spec.requires_grad)
    return received.requires_grad_() if spec.requires_grad else received


def _view(spec: TensorSpec, whole: torch.Tensor, offset_bytes: int) -> torch.Tensor:
    dtype = dtype_by_name(spec.dtype)
    strides = spec.strides or torch.empty(spec.shape, device="meta").stride()
    end_bytes = offset_bytes + span(spec.shape, strides) * dtype.itemsize
    if end_bytes > span(whole.shape, whole.stride()) * whole.element_size():
        raise StateError(f"tensor {spec.name!r} is a view at the donor, and does not fit into its base here")
    start = (int(whole.storage_offset()) * whole.element_size() + offset_bytes) // dtype.itemsize
    if dtype == whole.dtype:
        return whole.as_strided(spec.shape, strides, start)  # This shares the version counter, too.
    return whole.new_empty(0, dtype=dtype).set_(whole.untyped_storage(), start, spec.shape, strides)


def _kind(tensor: torch.Tensor) -> tuple[object, ...]:
    return placement_names(tensor), tensor.requires_grad, isinstance(tensor, nn.Parameter)
