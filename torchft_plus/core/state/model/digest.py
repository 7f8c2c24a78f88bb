"""Tensor digests, computed from the raw bits on the tensor's own device.

On an accelerator, the bits are read as int32 words, multiplied by a table of random odd 64-bit numbers, and summed
modulo 2^64 per chunk. Each chunk's sum is then mixed with the chunk's index, and the results are added. A change
within one word is always detected (the factors are odd and ``mix`` is a bijection); other changes are missed with a
probability of about 2^-32. Sums modulo 2^64 do not depend on the order in which a device adds.

On the host, the digest is xxh3, which is five to fifteen times as fast there. Groups never compare one kind with
the other, because the device type is part of the layout.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate

import torch
import xxhash

from torchft_plus.core.state.model.memory import bytes_of, is_plain_memory

MASK = (1 << 64) - 1
WORD_BYTES = 4
TABLE_WORDS = 256 << 10
"""Words per chunk. The resulting 2 MB table fits in the level-2 cache of a CPU or an accelerator."""
_ROWS = 16
"""Chunks per call on an accelerator, which produce 32 MB of intermediate products."""
_GAMMA = 0x9E3779B97F4A7C15
_FIRST = 0xBF58476D1CE4E5B9
_SECOND = 0x94D049BB133111EB
_SEED = 0x7463_6865_636B_6572


def mix(value: int) -> int:
    """Apply splitmix64's finalizer, a 64-bit bijection in which each input bit flips about half of the output bits."""
    value &= MASK
    value = ((value ^ (value >> 30)) * _FIRST) & MASK
    value = ((value ^ (value >> 27)) * _SECOND) & MASK
    return value ^ (value >> 31)


def combine(digests: Sequence[int]) -> int:
    """Combine several digests into one that also depends on their positions."""
    return sum(mix(digest ^ mix(place)) for place, digest in enumerate(digests)) & MASK


def unsigned(value: int) -> int:
    """Reinterpret a signed 64-bit integer as unsigned."""
    return value & MASK


def plain(local: torch.Tensor) -> torch.Tensor:
    """Return the bytes of a tensor in row-major order.

    Args:
        local: Any strided tensor other than a DTensor. It may be transposed, conjugated or zero-dimensional.

    Returns:
        A 1-D uint8 tensor: a view if the memory is already in that order, otherwise a copy.
    """
    if not is_plain_memory(local):
        local = local.resolve_conj().resolve_neg().contiguous()
    return bytes_of(local)


def host_digest(data: Sequence[torch.Tensor]) -> int:
    """Return the digest of the concatenation of host byte tensors. Releases the GIL while hashing."""
    state = xxhash.xxh3_64()
    for tensor in data:
        state.update(tensor.numpy().data)
    return state.intdigest()


def device_digest(data: torch.Tensor) -> torch.Tensor:
    """Compute a digest using only torch operations, on the current stream of the data's device.

    Args:
        data: A 1-D uint8 tensor.

    Returns:
        A scalar int64 tensor on the same device. The digest is ``unsigned`` of its value.
    """
    sums = chunk_sums(data)
    places = torch.arange(len(sums), dtype=torch.int64, device=data.device)
    return _mix(sums ^ _mix(places)).sum()


def digests_from_sums(parts: Sequence[torch.Tensor]) -> list[int]:
    """Return the unsigned ``device_digest`` for each result of ``chunk_sums``, with one read. All share a device."""
    lengths = [len(part) for part in parts]
    places = torch.tensor([place for n in lengths for place in range(n)], dtype=torch.int64, device="cpu")
    mixed = _mix(torch.cat(list(parts)).cpu() ^ _mix(places)).numpy()
    ends = accumulate(lengths)
    return [unsigned(sum(mixed[end - n : end].tolist())) for n, end in zip(lengths, ends, strict=True)]


def chunk_sums(data: torch.Tensor, lane: int = 0) -> torch.Tensor:
    """Return an int64 sum for each chunk of a 1-D uint8 tensor. Each ``lane`` has its own table of factors."""
    words_count, tail_bytes = divmod(len(data), WORD_BYTES)
    body = data[: words_count * WORD_BYTES]
    table = factors(data.device, lane)
    if body.storage_offset() % WORD_BYTES:
        body = body.clone()  # unaligned memory cannot be viewed as int32
    sums = _chunk_sums(body.view(torch.int32), table)
    return _add_tail(sums, data[-tail_bytes:], words_count, table) if tail_bytes else sums


def range_digest(data: Sequence[torch.Tensor], device: str) -> int:
    """Return the digest of a byte range, blocking until it is computed.

    Args:
        data: 1-D uint8 tensors that make up the range, in order.
        device: Device type of the original tensor, which selects the algorithm. ``data`` may be a copy on the host.
    """
    if device == "cpu":
        return host_digest([tensor.cpu() for tensor in data])
    if device == "cuda" and torch.cuda.is_initialized():  # This algorithm is many times slower on a CPU.
        data = [tensor if tensor.is_cuda else tensor.cuda(non_blocking=True) for tensor in data]
    return unsigned(int(device_digest(data[0] if len(data) == 1 else torch.cat(list(data))).item()))


def _chunk_sums(words: torch.Tensor, table: torch.Tensor) -> torch.Tensor:
    """Return the int64 dot product of each chunk of ``words`` with ``table``."""
    whole = len(words) // TABLE_WORDS
    rows = 1 if words.device.type == "cpu" else _ROWS
    sums: list[torch.Tensor] = []
    for first in range(0, whole, rows):
        last = min(whole, first + rows)
        block = words[first * TABLE_WORDS : last * TABLE_WORDS].view(last - first, TABLE_WORDS)
        sums.append(torch.mul(block, table).sum(1))
    rest = words[whole * TABLE_WORDS :]
    if len(rest):
        sums.append(torch.mul(rest, table[: len(rest)]).sum().reshape(1))
    return torch.cat(sums) if sums else torch.zeros(0, dtype=torch.int64, device=words.device)


def _add_tail(sums: torch.Tensor, tail: torch.Tensor, words_count: int, table: torch.Tensor) -> torch.Tensor:
    """Add the last one to three bytes as one more word."""
    shifts = 8 * torch.arange(len(tail), dtype=torch.int64, device=tail.device)
    word = (tail.to(torch.int64) << shifts).sum() * table[words_count % TABLE_WORDS]
    if words_count % TABLE_WORDS == 0:
        return torch.cat([sums, word.reshape(1)])
    sums[-1] += word
    return sums


def _mix(values: torch.Tensor) -> torch.Tensor:
    """``mix`` of each element of an int64 tensor."""
    values = (values ^ _shifted(values, 30)) * _signed(_FIRST)
    values = (values ^ _shifted(values, 27)) * _signed(_SECOND)
    return values ^ _shifted(values, 31)


def _shifted(values: torch.Tensor, bits: int) -> torch.Tensor:
    """Shift right logically; torch's shift is arithmetic for int64."""
    return (values >> bits) & ((1 << (64 - bits)) - 1)


def _signed(value: int) -> int:
    return value - (1 << 64) if value >> 63 else value


def factors(device: torch.device, lane: int = 0) -> torch.Tensor:
    """Return the table of random odd numbers, which is the same on all devices."""
    return _table(device, lane)


@lru_cache(maxsize=16)
def _table(device: torch.device, lane: int = 0) -> torch.Tensor:
    steps = (torch.arange(1, TABLE_WORDS + 1, dtype=torch.int64) + lane * TABLE_WORDS) * _signed(
        _GAMMA
    ) + _SEED
    return (_mix(steps) | 1).to(device)
