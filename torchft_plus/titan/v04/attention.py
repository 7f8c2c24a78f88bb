"""Attention for torchtitan 0.4 and later on CPUs, where varlen attention has no kernel and flex attention has no backward."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import Any

import torch
from torchtitan.models.common.attention import (
    FlexInnerAttention,
    SlidingWindowFlexInnerAttention,
    VarlenInnerAttention,
)

from torchft_plus.titan.v04.installed import TITAN


def use_plain_attention(model: Any) -> None:
    """Make the model config ``model`` trainable on a CPU, with the same document masks, windows and sinks.

    Other subclasses of flex attention (sparse attention, all-gather context parallelism) still need a GPU.
    """
    VarlenInnerAttention.forward = _forward
    for _, found, parent, key in list(model.traverse(FlexInnerAttention.Config)):
        if type(found) in (FlexInnerAttention.Config, SlidingWindowFlexInnerAttention.Config):
            setattr(parent, key, _as_varlen(found))


def _as_varlen(flex: Any) -> Any:
    if type(flex) is FlexInnerAttention.Config:
        return VarlenInnerAttention.Config(sharding_config=flex.sharding_config)
    return TITAN.sliding_window_as_varlen(flex)


def _forward(
    self: Any,
    q_THK: torch.Tensor,
    k_THK: torch.Tensor,
    v_THV: torch.Tensor,
    *,
    attention_metadata: Any,
    scale: float | None = None,
    out_transform: Callable[[torch.Tensor, torch.Tensor], torch.Tensor] | None = None,
    **_: Any,
) -> torch.Tensor:
    """Replace ``VarlenInnerAttention.forward``. torchtitan's sharding rules refer to the argument names."""
    bounds = sorted({0, *attention_metadata.cu_seq_q.tolist(), len(q_THK)})
    lengths = [end - start for start, end in pairwise(bounds)]
    heads = q_THK.shape[1]
    q, k, v = (
        tensor.float()
        .repeat_interleave(heads // tensor.shape[1], dim=1)
        .transpose(0, 1)
        .split(lengths, dim=1)
        for tensor in (q_THK, k_THK, v_THV)
    )
    factor: float = q_THK.shape[-1] ** -0.5 if scale is None else scale
    outputs: list[torch.Tensor] = []
    normalizers: list[torch.Tensor] = []
    for query, key, value in zip(q, k, v, strict=True):
        mask = _window_mask(query.shape[1], *TITAN.attention_window(self, attention_metadata))
        # With a batch dimension torch picks a kernel that does not store the scores.
        attended = torch.nn.functional.scaled_dot_product_attention(
            query[None], key[None], value[None], attn_mask=mask, scale=factor
        )
        outputs.append(attended[0])
        if out_transform is not None:
            normalizers.append((query @ key.mT * factor).masked_fill(~mask, -torch.inf).logsumexp(-1))
    output = torch.cat(outputs, dim=1).transpose(0, 1).contiguous().to(q_THK.dtype)
    return output if out_transform is None else out_transform(output, torch.cat(normalizers, dim=1).T)


def _window_mask(length: int, left: int, right: int) -> torch.Tensor:
    """Return which keys each query of one document sees. A negative bound means no limit."""
    mask = torch.ones(length, length, dtype=torch.bool)
    mask = mask.triu(-left) if left >= 0 else mask
    return mask.tril(right) if right >= 0 else mask
