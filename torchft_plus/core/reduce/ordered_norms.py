"""Makes the norm of sharded gradients independent of the order in which NCCL adds.

DTensor completes a norm with a collective within the group, whose order of addition follows the node's topology. Groups on
unlike nodes would then clip by factors that differ in the last bit, and diverge. gloo's order depends only on the ranks.
"""

# torch has no public hook for the reduction of a norm.
# pyright: reportPrivateUsage=false

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

import torch
from torch.distributed.device_mesh import DeviceMesh

from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.process.patching import replaced


def ordered_norms() -> AbstractContextManager[None]:
    """Within the block, add the ranks' parts of a DTensor's norm in a fixed order. Enter it on all ranks of the group."""
    require(Feature.ORDERED_NORMS)
    from torch.distributed.tensor import Partial
    from torch.distributed.tensor._ops._math_ops import _NormPartial

    stock_value = _NormPartial._reduce_value
    stock_shard = _NormPartial._reduce_shard_value

    def reduce_value(self: Any, tensor: torch.Tensor, mesh: DeviceMesh, mesh_dim: int) -> torch.Tensor:
        if not _needs_order(self.reduce_op, tensor, mesh.size(mesh_dim)):
            return stock_value(self, tensor, mesh, mesh_dim)
        own: torch.Tensor = self._pre_reduce_transform(tensor)
        parts = own.new_zeros(mesh.size(mesh_dim), *own.shape)
        parts[mesh.get_local_rank(mesh_dim)] = own
        parts = Partial._reduce_value(self, parts, mesh, mesh_dim)  # Adding zeros is exact in any order.
        return self._post_reduce_transform(_sum_in_pairs(parts)).to(tensor.dtype)

    def reduce_shard(
        self: Any, tensor: torch.Tensor, mesh: DeviceMesh, mesh_dim: int, shard_spec: Any
    ) -> torch.Tensor:
        if not _needs_order(self.reduce_op, tensor, mesh.size(mesh_dim)):
            return stock_shard(self, tensor, mesh, mesh_dim, shard_spec)
        whole = reduce_value(self, tensor, mesh, mesh_dim)
        return shard_spec._replicate_to_shard(whole, mesh, mesh_dim, mesh.get_local_rank(mesh_dim))

    return replaced(_NormPartial, _reduce_value=reduce_value, _reduce_shard_value=reduce_shard)


def _needs_order(reduction: str, norms: torch.Tensor, ranks: int) -> bool:
    """Clipping reduces one norm, or a vector with one for each parameter. Two terms have the same sum in either order.

    An older torch also uses ``_NormPartial`` for the infinity norm, which is a maximum.
    """
    return reduction == "sum" and ranks > 2 and not norms.is_cpu and norms.dim() <= 1


def _sum_in_pairs(parts: torch.Tensor) -> torch.Tensor:
    """Sum over the first dimension. The order of ``Tensor.sum`` depends on the device."""
    while (count := len(parts)) > 1:
        half = count // 2
        parts = torch.cat([parts[:half] + parts[half : 2 * half], parts[2 * half :]])
    return parts[0]
