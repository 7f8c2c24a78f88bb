"""A rank's part of an audit: compute a gradient without side effects, and summarise it in a few numbers."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import torch
from torch import nn

from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.reduce.local_tensors import local_part
from torchft_plus.state.model.digest import combine, plain, range_digest

SKETCH_BINS = 16


def probe(model: nn.Module, backward: Callable[[], object], seed: int, sketch: bool) -> pb.Fingerprint:
    """Return the fingerprint of the gradient that ``backward`` computes.

    Gradients, buffers and torch's random generators are restored afterwards.

    Args:
        model: a model whose gradients are zero or None.
        backward: runs the forward and the backward.
        seed: seed for dropout and for the sketch. Must be equal in all groups.
        sketch: also compute the norm and the sketch, which a comparison within a tolerance needs.
    """
    parameters = list(model.parameters())
    had_none = [parameter.grad is None for parameter in parameters]
    buffers = {name: local_part(buffer).clone() for name, buffer in model.named_buffers()}
    device = parameters[0].device
    with torch.random.fork_rng(devices=[device] if device.type == "cuda" else []):
        torch.default_generator.manual_seed(seed)
        if device.type == "cuda":
            torch.cuda.manual_seed(seed)
        backward()
        gradients = [
            torch.zeros(0) if tensor.grad is None else local_part(tensor.grad) for tensor in parameters
        ]
        found = fingerprint(gradients, sketch)
    for parameter, gradient, none in zip(parameters, gradients, had_none, strict=True):
        if none:
            parameter.grad = None
        else:
            gradient.zero_()  # A captured CUDA graph writes to this very tensor.
    for name, buffer in model.named_buffers():
        if name in buffers and not torch.equal(local_part(buffer), buffers[name]):
            local_part(buffer).copy_(buffers[name])
    return found


def fingerprint(gradients: Sequence[torch.Tensor], sketch: bool) -> pb.Fingerprint:
    """Return a digest of the gradients' bits and, with ``sketch``, their norm and a count sketch.

    The sketch's signs are derived from torch's seed. The distance between two sketches estimates the distance between
    their gradients (Charikar, Chen and Farach-Colton, 2002). All-zero gradients are skipped, because one group may have
    None where another has kept a cleared tensor.
    """
    present = [gradient for gradient in gradients if gradient.any()]
    digest = combine([range_digest([plain(gradient)], gradient.device.type) for gradient in present])
    bins, norms = torch.zeros(SKETCH_BINS, dtype=torch.float64), list[float]()
    if sketch:
        for index, gradient in enumerate(gradients):
            values = nn.functional.pad(gradient.flatten().float(), (0, -gradient.numel() % SKETCH_BINS))
            # Seed each tensor separately, so that a tensor missing in one group does not shift the signs of the others.
            generator = torch.Generator(values.device).manual_seed((torch.initial_seed() + index) % 2**63)
            signed = torch.empty_like(values).random_(2, generator=generator).mul_(2).sub_(1).mul_(values)
            bins += signed.view(-1, SKETCH_BINS).sum(0).cpu()
            norms.append(float(values.norm()))
    return pb.Fingerprint(digest=digest, norm=math.hypot(*norms), sketch=bins.tolist() if sketch else [])
