"""The digest detects every bit flip and the changes that simpler sums miss, regardless of memory layout."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from collections.abc import Callable
from importlib.util import find_spec

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from torchft_plus.core.sentinel.shared import SharedState, _kind
from torchft_plus.core.state.model import batched_sums
from torchft_plus.core.state.model import digest as digests
from torchft_plus.core.state.model.composite import version_of
from torchft_plus.core.state.model.digest import combine, device_digest, host_digest, mix, plain, unsigned
from torchft_plus.core.state.model.memory import _DTYPES
from torchft_plus.core.state.model.registry import StateRegistry

QuorumFormed = Callable[[torch.Tensor], int]


def device_form(tensor: torch.Tensor) -> int:
    return unsigned(int(device_digest(plain(tensor)).item()))


def host_form(tensor: torch.Tensor) -> int:
    return host_digest([plain(tensor)])


FORMS: list[QuorumFormed] = [device_form, host_form]
DTYPES = [dtype for dtype in _DTYPES.values() if dtype is not torch.complex32]


def of_bytes(data: bytes, dtype: torch.dtype) -> torch.Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8).view(dtype)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_every_bit_of_every_dtype_counts(form: QuorumFormed, dtype: torch.dtype) -> None:
    """Sizes of 1 to 7 elements cover tails of any number of bytes."""
    for elements in (1, 3, 7):
        size = elements * dtype.itemsize
        data = random.Random(size).randbytes(size)
        seen = {form(of_bytes(data, dtype))}
        for bit in range(8 * size):
            changed = bytearray(data)
            changed[bit // 8] ^= 1 << bit % 8
            seen.add(form(of_bytes(bytes(changed), dtype)))
        assert len(seen) == 8 * size + 1


@pytest.mark.parametrize("form", FORMS)
@given(data=st.data())
@settings(max_examples=25, deadline=None)
def test_a_flipped_bit_anywhere_is_seen(form: QuorumFormed, data: st.DataObject) -> None:
    size = data.draw(st.integers(1, 5_000))
    raw = torch.randint(0, 256, (size,), dtype=torch.uint8)
    before = form(raw)
    bit = data.draw(st.integers(0, 8 * size - 1))
    raw[bit // 8] ^= 1 << bit % 8
    assert form(raw) != before
    raw[bit // 8] ^= 1 << bit % 8
    assert form(raw) == before


WORDS = 8_192


def _sign_pair(values: torch.Tensor, chance: random.Random) -> None:
    for index in chance.sample(range(WORDS), 2):
        values[index] = -values[index]


def _same_bit_pair(values: torch.Tensor, chance: random.Random) -> None:
    bits = values.view(torch.int32)
    bit = chance.randrange(31)
    for index in chance.sample(range(WORDS), 2):
        bits[index] ^= 1 << bit


def _swap(values: torch.Tensor, chance: random.Random) -> None:
    a, b = chance.sample(range(WORDS), 2)
    values[[a, b]] = values[[b, a]]


def _negate_rows(values: torch.Tensor, chance: random.Random) -> None:
    rows = values.view(64, 128)
    for index in chance.sample(range(64), 2):
        rows[index].neg_()


def _signs_on_grid(values: torch.Tensor, chance: random.Random) -> None:
    a, b = chance.randrange(1, 6), chance.randrange(6, 12)
    start = chance.randrange(WORDS // 4)
    for index in (start, start + (1 << a), start + (1 << b), start + (1 << a) + (1 << b)):
        values[index % WORDS] = -values[index % WORDS]


def _thue_morse(values: torch.Tensor, chance: random.Random) -> None:
    """Four equal differences whose signs follow Thue-Morse: sums of polynomials of the index miss it."""
    start, step = chance.randrange(WORDS // 2), 1 << chance.randrange(6)
    bits = values.view(torch.int32)
    for index in range(16):
        sign = -1 if bin(index).count("1") % 2 else 1
        bits[(start + index * step) % WORDS] += sign * 1024


CHANGES = [_sign_pair, _same_bit_pair, _swap, _negate_rows, _signs_on_grid, _thue_morse]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("change", CHANGES)
def test_changes_that_simpler_sums_miss_are_detected(
    form: QuorumFormed, change: Callable[[torch.Tensor, random.Random], None]
) -> None:
    chance = random.Random(change.__name__)
    values = torch.randn(WORDS, generator=torch.Generator().manual_seed(1))
    before = form(values)
    for _ in range(60):
        changed = values.clone()
        change(changed, chance)
        if not torch.equal(changed.view(torch.int32), values.view(torch.int32)):
            assert form(changed) != before


def test_the_factors_are_odd_and_random() -> None:
    """Factors of 2i + 1 would miss sign flips on a grid, and even factors would miss high bits."""
    table = digests._table(torch.device("cpu"))
    assert bool((table % 2 != 0).all()) and len(table.unique()) == len(table)
    known = [mix(digests._SEED + step * digests._GAMMA) | 1 for step in (1, 2, digests.TABLE_WORDS)]
    assert [unsigned(int(table[i])) for i in (0, 1, -1)] == known


def test_the_torch_implementation_computes_the_documented_sum(monkeypatch: pytest.MonkeyPatch) -> None:
    """Compared with plain integers, over several chunks and a tail, so the order of additions cannot matter."""
    monkeypatch.setattr(digests, "TABLE_WORDS", 16)
    digests._table.cache_clear()
    for size in (0, 1, 3, 4, 63, 64, 65, 128, 200, 259):
        raw = bytes(random.Random(size).randbytes(size))
        table = [mix(digests._SEED + step * digests._GAMMA) | 1 for step in range(1, 17)]
        whole = [int.from_bytes(raw[at : at + 4], "little", signed=True) for at in range(0, size - 3, 4)]
        if size % 4:
            whole.append(int.from_bytes(raw[size - size % 4 :], "little"))
        chunks = [whole[at : at + 16] for at in range(0, len(whole), 16)]
        sums = [sum(w * m for w, m in zip(chunk, table, strict=False)) & digests.MASK for chunk in chunks]
        expected = sum(mix(s ^ mix(c)) for c, s in enumerate(sums)) & digests.MASK
        for rows in (1, 16):
            monkeypatch.setattr(digests, "_ROWS", rows)
            data = torch.frombuffer(bytearray(raw or b"0"), dtype=torch.uint8)[:size]
            assert unsigned(int(device_digest(data).item())) == expected, size
    digests._table.cache_clear()


@pytest.mark.parametrize("lane", [0, 1])
def test_batched_sums_are_those_of_each_tensor(lane: int) -> None:
    raw = torch.randint(0, 256, (3 << 20,), dtype=torch.uint8)
    sizes = [8, 0, 8, 5, 1 << 20, 8, (2 << 20) + 6, 1 << 20, 3]
    data = [raw[start : start + size] for start, size in enumerate(sizes)]
    expected = [digests.chunk_sums(piece, lane) for piece in data]
    assert [len(sums) for sums in expected] == list(map(batched_sums.chunks_in, sizes))
    assert torch.equal(batched_sums.batched_sums(data, lane), torch.cat(expected))


_INTERPRETED = """
import torch
from torchft_plus.core.state.model import batched_sums

batched_sums._BLOCK = 4096  # The interpreter takes as long for a small block.
batched_sums.check_kernel(torch.device("cpu"))
"""


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.skipif(find_spec("triton") is None, reason="Triton is not installed")
def test_the_triton_kernel_computes_the_same_sums_in_its_interpreter() -> None:
    """Triton chooses its interpreter when it is imported, so this needs a new process."""
    environment = os.environ | {"TRITON_INTERPRET": "1"}
    subprocess.run([sys.executable, "-c", _INTERPRETED], env=environment, check=True, timeout=280)


class _WrongKernel:
    def __getitem__(self, grid: object) -> Callable[..., object]:
        return lambda spans, table, out, *_, **__: out.zero_()


def test_a_kernel_with_wrong_sums_fails_its_check(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batched_sums, "_kernel", _WrongKernel)
    with pytest.raises(ArithmeticError, match="wrong sums"):
        batched_sums.check_kernel(torch.device("cpu"))


def _strided(values: torch.Tensor) -> torch.Tensor:
    return torch.stack([values, values.neg()], -1).flatten(-2)[..., ::2]


def _odd_offset(values: torch.Tensor) -> torch.Tensor:
    backing = torch.zeros(values.numel() + 1, dtype=values.dtype)
    backing[1:] = values.reshape(-1)
    return backing[1:].view(values.shape)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.uint8, torch.float32, torch.complex64])
def test_the_same_values_in_another_layout_have_the_same_digest(
    form: QuorumFormed, dtype: torch.dtype
) -> None:
    base = torch.arange(35).reshape(5, 7).to(dtype)
    expected = form(base)
    transposed = base.t().contiguous().t()
    assert not transposed.is_contiguous()
    for other in (
        transposed,
        _odd_offset(base),
        base.clone(),
        *([] if dtype is torch.uint8 else [_strided(base)]),
    ):
        assert torch.equal(other, base) and form(other) == expected
    if dtype is torch.complex64:
        lazy = base.conj().resolve_conj().conj()
        assert lazy.is_conj() and form(lazy) == expected
        imaginary = base.conj().imag
        assert imaginary.is_neg() and form(imaginary) == form(imaginary.resolve_neg())
    assert form(base[0, 1]) == form(base[0, 1].reshape(1))


def test_signs_of_zero_and_nan_payloads_are_distinguished() -> None:
    zeros, nans = torch.zeros(3), torch.full((3,), float("nan"))
    payload = nans.clone()
    payload.view(torch.int32)[1] |= 1
    for form in FORMS:
        assert form(zeros) != form(-zeros) and form(nans) != form(payload)


def test_a_dtensor_is_digested_by_its_local_shard() -> None:
    from torch.distributed import destroy_process_group, init_process_group
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import Shard, distribute_tensor
    from torch.testing._internal.distributed.fake_pg import FakeStore

    from torchft_plus.core.state.model.memory import local_tensor

    init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
    try:
        whole = torch.randn(6, 5)
        sharded = distribute_tensor(whole, init_device_mesh("cpu", (2,)), [Shard(0)], src_data_rank=None)
        local = local_tensor(sharded, "x")
        assert local.shape == (3, 5) and _kind(local) == "float32 [3, 5] cpu"
        for form in FORMS:
            assert form(local) == form(whole[:3])
    finally:
        destroy_process_group()


def test_the_order_and_position_of_parts_affect_the_digest() -> None:
    assert combine([1, 2]) != combine([2, 1])
    assert combine([]) == 0 and combine([5]) != combine([5, 0])


def test_a_write_increases_the_tensor_version() -> None:
    tensor = torch.zeros(3)
    before = version_of(tensor.detach())
    tensor.add_(1)
    assert version_of(tensor.detach()) > before
    with torch.inference_mode():
        assert version_of(torch.zeros(3)) == 0


@pytest.mark.parametrize(
    "change",
    [
        {"a": torch.ones(3, 2)},
        {"a": torch.ones(2, 3, dtype=torch.int32)},
        {"b": torch.ones(2, 3)},
        {"a": torch.ones(2, 3), "b": torch.ones(1)},
    ],
    ids=["shape", "dtype", "name", "a further tensor"],
)
def test_the_state_is_cut_again_only_when_its_layout_changes(change: dict[str, torch.Tensor]) -> None:
    tensors, registry = {"a": torch.zeros(2, 3)}, StateRegistry()
    registry.register_tensors("own", lambda: tensors)
    shared = SharedState(registry)
    first = shared.lay_out()
    tensors = {"a": torch.ones(2, 3)}
    assert shared.lay_out() is first
    [found] = shared.find(first.units[0])
    assert found.data.view(torch.float32).tolist() == [1.0] * 6
    tensors = change
    assert shared.lay_out() == SharedState(registry).lay_out() != first
