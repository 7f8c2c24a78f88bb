"""Codecs that compress numbers for the wire, using plain torch operations on any device.

Measured on one CPU core, per 2^20 values: bf16 0.1 ms each way; int8 0.6 ms to encode, 0.1 ms to decode; fp8 1 and 3 ms (a
float32 copy: 0.1 ms). ``torch.compile`` decoded int8 as fast and encoded it twenty times slower, so nothing is compiled.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable
from typing import Protocol

import torch

BLOCK = 256
"""Number of values that share a scale."""
_INT8_MOST = 127.0
_FP8_MOST = 448.0
_SCALE_BYTES = 4


class Codec(Protocol):
    """A deterministic block codec: the encoding of a value depends only on its own block.

    Non-finite values must stay non-finite. A block with an infinity or NaN may become all NaN, but never finite.
    """

    @property
    def name(self) -> str: ...

    @property
    def block(self) -> int:
        """Number of values that are encoded together. Split data only at block boundaries."""
        ...

    def payload_bytes(self, elements: int) -> int:
        """Return the encoded size of ``elements`` values."""
        ...

    def encode(self, values: torch.Tensor, payload: torch.Tensor) -> None:
        """Write ``values`` (flat, float32) into ``payload`` (uint8, ``payload_bytes`` long, aligned to 4 bytes)."""
        ...

    def decode(self, payload: torch.Tensor, values: torch.Tensor) -> None:
        """Decode ``payload`` into ``values`` (flat, float32), which must have as many elements as were encoded."""
        ...


class Bf16Codec:
    """bfloat16: half the size of float32, with a relative error of up to 2^-8. Values out of range become infinite."""

    name = "bf16"
    block = 1

    def payload_bytes(self, elements: int) -> int:
        return 2 * elements

    def encode(self, values: torch.Tensor, payload: torch.Tensor) -> None:
        payload.view(torch.bfloat16).copy_(values)

    def decode(self, payload: torch.Tensor, values: torch.Tensor) -> None:
        values.copy_(payload.view(torch.bfloat16))


class _ScaledCodec:
    """A payload of one float32 scale per block, followed by one byte per value. The last block may be short."""

    block = BLOCK

    def __init__(self, name: str, dtype: torch.dtype, most: float) -> None:
        self.name = name
        self._dtype = dtype
        self._most = most

    def payload_bytes(self, elements: int) -> int:
        return _SCALE_BYTES * -(-elements // BLOCK) + elements

    def encode(self, values: torch.Tensor, payload: torch.Tensor) -> None:
        for scales, numbers, part in self._parts(payload, values):
            scale = part.abs().amax(1).div_(self._most)
            scale.masked_fill_(~torch.isfinite(scale), float("nan"))
            scales.copy_(scale)
            scaled = part / torch.where(scale > 0, scale, 1.0).unsqueeze(1)
            if self._dtype == torch.int8:
                scaled.round_()
            # Clamp because a subnormal scale is coarse. An infinity has no integer encoding; its block decodes to NaN.
            scaled.nan_to_num_(nan=0.0).clamp_(-self._most, self._most)
            numbers.copy_(scaled)

    def decode(self, payload: torch.Tensor, values: torch.Tensor) -> None:
        for scales, numbers, part in self._parts(payload, values):
            part.copy_(numbers)
            part.mul_(scales.unsqueeze(1))

    def _parts(
        self, payload: torch.Tensor, values: torch.Tensor
    ) -> list[tuple[torch.Tensor, torch.Tensor, torch.Tensor]]:
        """Return (scales, numbers, values) for the full blocks, then for the short block. Each row is one block."""
        elements = values.numel()
        blocks, rest = divmod(elements, BLOCK)
        scale_count = blocks + 1 if rest else blocks
        start = _SCALE_BYTES * scale_count
        scales = payload[:start].view(torch.float32)
        numbers = payload[start : start + elements].view(self._dtype)
        parts: list[tuple[torch.Tensor, torch.Tensor, torch.Tensor]] = []
        if blocks:
            full = blocks * BLOCK
            parts.append((scales[:blocks], numbers[:full].view(-1, BLOCK), values[:full].view(-1, BLOCK)))
        if rest:
            parts.append((scales[blocks:], numbers[-rest:].view(1, -1), values[-rest:].view(1, -1)))
        return parts


class Int8Codec(_ScaledCodec):
    """Blocks of 256 signed bytes with a scale: error up to 1/254 of the block's largest magnitude.

    Blocks whose largest magnitude is below 1e-36 have a coarser scale. Their error is at most that magnitude.
    """

    def __init__(self) -> None:
        super().__init__("int8", torch.int8, _INT8_MOST)


class Fp8Codec(_ScaledCodec):
    """Blocks of 256 float8_e4m3fn values with a scale. The relative error is at most 2^-4.

    Values more than a factor of 2^14 below the block's largest magnitude instead have an absolute error of up to 2^-10
    / 448 of that magnitude.

    Raises:
        ValueError: this build of torch lacks float8_e4m3fn.
    """

    def __init__(self) -> None:
        dtype = _float8()
        if dtype is None:
            raise ValueError("codec is 'fp8', but this version of torch has no float8_e4m3fn: use 'int8'")
        super().__init__("fp8", dtype, _FP8_MOST)


_CODECS: dict[str, Callable[[], Codec]] = {"bf16": Bf16Codec, "int8": Int8Codec, "fp8": Fp8Codec}
NAMES = tuple(_CODECS)


def codec(name: str) -> Codec:
    """Return the codec called ``name``.

    Raises:
        ValueError: the name is unknown, or this build of torch does not support the codec.
    """
    if name not in _CODECS:
        near = difflib.get_close_matches(name.lower(), NAMES, n=1, cutoff=0.4)
        hint = f"did you mean {near[0]!r}?" if near else f"choose from {', '.join(NAMES)}"
        raise ValueError(f"codec {name!r} is unknown: {hint}")
    return _CODECS[name]()


def _float8() -> torch.dtype | None:
    dtype = getattr(torch, "float8_e4m3fn", None)
    if dtype is None:
        return None
    try:
        torch.ones(1).to(dtype).to(torch.float32)
    except RuntimeError:
        return None
    return dtype
