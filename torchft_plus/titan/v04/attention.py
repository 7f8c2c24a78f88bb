"""Attention for torchtitan 0.4 and later on CPUs, where varlen attention has no kernel and flex attention has no backward."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import torch
from torchtitan.models.common.attention import (
    FlexInnerAttention,
    SlidingWindowFlexInnerAttention,
    VarlenInnerAttention,
)

from torchft_plus.titan.v04.installed import TITAN


def use_plain_attention(model: Any) -> None:
    """Make the model config ``model`` trainable on a CPU, with the same document masks, windows, sinks and QK clipping.

    Other subclasses of flex attention (sparse attention, all-gather context parallelism) still need a GPU.
    """
    VarlenInnerAttention.forward = _forward
    for _, found, parent, key in list(model.traverse(FlexInnerAttention.Config)):
        if type(found) in (FlexInnerAttention.Config, SlidingWindowFlexInnerAttention.Config):
            setattr(parent, key, _as_varlen(found))
        elif type(found).__qualname__ == "QKClipFlexInnerAttention.Config":
            # The class is changed in place, because the hook that clips looks for it.
            config: Any = type(found)
            config.build_attention_metadata = _causal_metadata
            config._owner.window_size = (-1, 0)
            config._owner.forward = _forward_with_maxima


def _causal_metadata(_: object, *arguments: Any, **named: Any) -> Any:
    return VarlenInnerAttention.Config().build_attention_metadata(*arguments, **named)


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
    factor: float = q_THK.shape[-1] ** -0.5 if scale is None else scale
    outputs: list[torch.Tensor] = []
    normalizers: list[torch.Tensor] = []
    for query, key, value, mask in _documents(self, attention_metadata, q_THK, k_THK, v_THV):
        # With a batch dimension torch picks a kernel that does not store the scores.
        attended = torch.nn.functional.scaled_dot_product_attention(
            query[None], key[None], value[None], attn_mask=mask, scale=factor
        )
        outputs.append(attended[0])
        if out_transform is not None:
            normalizers.append(_logits(query, key, mask, factor).logsumexp(-1))
    output = torch.cat(outputs, dim=1).transpose(0, 1).contiguous().to(q_THK.dtype)
    return output if out_transform is None else out_transform(output, torch.cat(normalizers, dim=1).T)


def _forward_with_maxima(
    self: Any,
    q_THK: torch.Tensor,
    k_THK: torch.Tensor,
    v_THV: torch.Tensor,
    *,
    attention_metadata: Any,
    scale: float | None = None,
    **named: Any,
) -> torch.Tensor:
    """Replace ``QKClipFlexInnerAttention.forward``, which also records the largest logit of each head."""
    factor: float = q_THK.shape[-1] ** -0.5 if scale is None else scale
    with torch.no_grad():
        documents = _documents(self, attention_metadata, q_THK, k_THK, v_THV)
        maxima = [_logits(query, key, mask, factor).amax(-1) for query, key, _, mask in documents]
    self._process_aux(SimpleNamespace(max_scores=torch.cat(maxima, dim=1)[None]))
    return _forward(self, q_THK, k_THK, v_THV, attention_metadata=attention_metadata, scale=scale, **named)


def _documents(
    attention: Any, metadata: Any, q_THK: torch.Tensor, k_THK: torch.Tensor, v_THV: torch.Tensor
) -> Iterator[tuple[torch.Tensor, torch.Tensor, torch.Tensor, torch.Tensor]]:
    """Yield the queries, keys and values of each document with the heads first, and its mask."""
    bounds = sorted({0, *metadata.cu_seq_q.tolist(), len(q_THK)})
    lengths = [end - start for start, end in pairwise(bounds)]
    heads = q_THK.shape[1]
    q, k, v = (
        tensor.float()
        .repeat_interleave(heads // tensor.shape[1], dim=1)
        .transpose(0, 1)
        .split(lengths, dim=1)
        for tensor in (q_THK, k_THK, v_THV)
    )
    for query, key, value in zip(q, k, v, strict=True):
        yield query, key, value, _window_mask(query.shape[1], *TITAN.attention_window(attention, metadata))


def _logits(query: torch.Tensor, key: torch.Tensor, mask: torch.Tensor, factor: float) -> torch.Tensor:
    return (query @ key.mT * factor).masked_fill(~mask, -torch.inf)


def _window_mask(length: int, left: int, right: int) -> torch.Tensor:
    """Return which keys each query of one document sees. A negative bound means no limit."""
    mask = torch.ones(length, length, dtype=torch.bool)
    mask = mask.triu(-left) if left >= 0 else mask
    return mask.tril(right) if right >= 0 else mask
