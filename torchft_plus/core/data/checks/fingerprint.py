"""Summarises a rank's gradients in a few numbers, which other groups compare with theirs in an audit or a proof."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import nn

from torchft_plus.core.state.model.digest import combine, plain, range_digest
from torchft_plus.pb import peer_pb2 as pb

SKETCH_BINS = 16
MAX_NORMS = 4096
"""A proof's message can name only this many parameters, from the first one on."""
_LARGEST_BUFFER_VALUE = 1e15
"""Larger values are those of a mask, and would hide all others."""
_SAMPLED_MATRICES = 16
_SAMPLED_VALUES = 256
_LEAST_VALUES = 16


def fingerprint(gradients: Sequence[torch.Tensor]) -> pb.Fingerprint:
    """Return a digest of the gradients' bits, their norm and a count sketch.

    The sketch's signs are derived from torch's seed. All-zero gradients are skipped, because one group may have None where
    another has kept a cleared tensor.
    """
    present = [gradient for gradient in gradients if gradient.any()]
    digest = combine([range_digest([plain(gradient)], gradient.device.type) for gradient in present])
    bins, norms = _count_sketch(gradients, torch.initial_seed())
    return pb.Fingerprint(
        digest=digest,
        norm=math.hypot(*norms),
        sketch=bins,
        on_accelerator=not all(gradient.is_cpu for gradient in gradients),
        low_precision=_has_low_precision(gradients),
    )


@torch.no_grad()
def gradient_result(
    gradients: Sequence[torch.Tensor], unit: float, buffers: Sequence[torch.Tensor], group_rank: int
) -> pb.TurnResult:
    """Return sketches of ``unit`` times the gradients, and of the floating-point buffers."""
    seed = group_rank << 32
    bins, norms = _count_sketch(gradients, seed)
    buffers = [
        buffer.where(buffer.abs().float() < _LARGEST_BUFFER_VALUE, 0)
        for buffer in buffers
        if buffer.is_floating_point()
    ]
    buffer_bins, buffer_norms = _count_sketch(buffers, seed)
    return pb.TurnResult(
        gradient=pb.Sketch(
            bins=[unit * one for one in bins],
            norm=unit * math.hypot(*norms),
            resolution=_resolution(gradients),
        ),
        buffers=pb.Sketch(bins=buffer_bins, norm=math.hypot(*buffer_norms), resolution=_resolution(buffers)),
        on_accelerator=not all(gradient.is_cpu for gradient in gradients),
        low_precision=_has_low_precision(gradients),
        norms=[unit * norm for norm in norms[:MAX_NORMS]],
    )


def _has_low_precision(gradients: Sequence[torch.Tensor]) -> bool:
    """Return whether most matrices among ``gradients`` were computed in 16 bits.

    Under autocast or FSDP's mixed precision they are stored in float32. Their last bits are then zero, even in a sum over
    some dozen ranks or batches.
    """
    matrices = [
        one.detach()
        for one in gradients
        if one.dim() > 1 and one.numel() and one.is_floating_point() and one.layout == torch.strided
    ]
    samples: dict[torch.device, list[torch.Tensor]] = {}
    for matrix in matrices[:: len(matrices) // _SAMPLED_MATRICES | 1]:
        sample = matrix.flatten()[:: matrix.numel() // _SAMPLED_VALUES | 1][:_SAMPLED_VALUES].float()
        samples.setdefault(matrix.device, []).append(
            nn.functional.pad(sample, (0, _SAMPLED_VALUES - len(sample)))
        )
    votes: list[bool] = []
    for rows in samples.values():
        for row in torch.stack(rows).cpu():
            last_bits = row[row != 0].view(torch.int32) & 0xF
            if len(last_bits) >= _LEAST_VALUES:
                votes.append(2 * int(last_bits.count_nonzero()) < len(last_bits))
    return 2 * sum(votes) > len(votes)


def _resolution(tensors: Sequence[torch.Tensor]) -> float:
    return max((torch.finfo(tensor.dtype).eps for tensor in tensors if tensor.numel()), default=0.0)


def _count_sketch(tensors: Sequence[torch.Tensor], seed: int) -> tuple[list[float], list[float]]:
    """Return a count sketch of all tensors and the norm of each, with one wait for each device.

    The distance between two sketches estimates that between their tensors (Charikar, Chen and Farach-Colton, 2002).
    """
    queued: dict[torch.device, dict[int, torch.Tensor]] = {}
    for index, tensor in enumerate(tensors):
        if tensor.numel():
            # Seed each tensor separately, so that a tensor missing in one group does not shift the signs of the others.
            queued.setdefault(tensor.device, {})[index] = _bins_and_norm(tensor, (seed + index) % 2**63)
    rows = torch.zeros(len(tensors), SKETCH_BINS + 1, dtype=torch.float64, device="cpu")
    for found in queued.values():
        rows[list(found)] = torch.stack(list(found.values())).cpu().double()
    return rows[:, :-1].sum(0).tolist(), rows[:, -1].tolist()  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]


def _bins_and_norm(tensor: torch.Tensor, seed: int) -> torch.Tensor:
    tensor = tensor.detach().to_dense() if tensor.is_sparse else tensor.detach()
    flat = (torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor).flatten().float()
    values = nn.functional.pad(flat, (0, -len(flat) % SKETCH_BINS))
    generator = torch.Generator(values.device).manual_seed(seed)
    signed = torch.empty_like(values).random_(2, generator=generator).mul_(2).sub_(1).mul_(values)
    return torch.cat([signed.view(-1, SKETCH_BINS).sum(0), values.norm().reshape(1)])  # pyright: ignore[reportUnknownMemberType, reportUnknownArgumentType]
