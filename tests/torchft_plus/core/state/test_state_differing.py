"""A fetch that skips the tensors which the joiner already has, and the verification of what a script has loaded."""

from __future__ import annotations

import math
import time
from contextlib import closing, nullcontext

import pytest
import torch
import xxhash
from state_replicas import apply, fetch, head_at, serve

from torchft_plus.core.state.donor.server import StateServer
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.joiner.catch_up import CatchUp
from torchft_plus.core.state.model import checksums, digest
from torchft_plus.core.state.model.checksums import Hasher
from torchft_plus.core.state.model.load_plan import LoadPlan
from torchft_plus.core.state.model.manifest import PIECE_BYTES
from torchft_plus.core.state.transport.pieces import HttpChannel
from torchft_plus.state import StateRegistry


def state_of(tensors: dict[str, torch.Tensor]) -> StateRegistry:
    registry = StateRegistry()
    registry.register_tensors("shared", lambda: {name: tensors[name] for name in "abc"})
    registry.register_tensors("unshared", lambda: {"d": tensors["d"]}, shared=False)
    return registry


def transfer(donor: StateRegistry, joiner: StateRegistry) -> int:
    """Return the bytes fetched."""
    with closing(StateServer(donor)) as server:
        serve(server, head_at(1))
        report = fetch(joiner, head_at(1), server.address)
        assert server.before_update() == 0, "the donor copies nothing for a reader that has everything"
    apply(joiner, report)
    return report.size_bytes


def bits(tensor: torch.Tensor) -> bytes:
    return tensor.detach().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()


@pytest.mark.each_row_once
@pytest.mark.parametrize("place", [0, -1])
@pytest.mark.parametrize("changed", ["", "a", "b", "ac", "abcd", "d"])
def test_only_differing_and_unshared_tensors_are_fetched(changed: str, place: int) -> None:
    """Each tensor takes one piece and a half, and a single bit differs."""
    torch.manual_seed(0)
    theirs = {name: torch.rand(3 * PIECE_BYTES // 8) for name in "abcd"}
    ours = {name: tensor.clone() for name, tensor in theirs.items()}
    for name in changed:
        ours[name].view(torch.int32)[place] ^= 1
    assert transfer(state_of(theirs), state_of(ours)) == len({*changed, "d"}) * 3 * PIECE_BYTES // 2
    assert all(torch.equal(ours[name], theirs[name]) for name in theirs)


@pytest.mark.parametrize("layers", [3, 40])
def test_only_the_adapters_of_a_frozen_base_are_fetched(layers: int) -> None:
    """The base has buffers and transposed weights. With 40 layers, its biases and the adapters travel in batches."""

    def replica(trained: bool):
        torch.manual_seed(0)
        model = torch.nn.ModuleList(torch.nn.Linear(128, 64).requires_grad_(False) for _ in range(layers))
        for layer in model:
            layer.transposed = torch.nn.Parameter(torch.rand(96, 64).t(), requires_grad=False)
            layer.register_buffer("table", torch.rand(5_000))
            layer.lora = torch.nn.Parameter(torch.rand(16))
        optimizer, registry = torch.optim.Adam([layer.lora for layer in model]), StateRegistry()
        if trained:
            sum(layer.lora.square().sum() for layer in model).backward()
            optimizer.step()
        registry.register_module("model", model)
        registry.register_optimizer("optimizer", optimizer)
        return registry, model, optimizer

    (donor, model, optimizer), (joiner, own_model, own_optimizer) = replica(True), replica(False)
    assert transfer(donor, joiner) == layers * (3 * 64 + 4)
    torch.testing.assert_close(own_model.state_dict(), model.state_dict(), rtol=0, atol=0)
    torch.testing.assert_close(
        own_optimizer.state_dict()["state"], optimizer.state_dict()["state"], rtol=0, atol=0
    )


def small_tensors(seed: int) -> dict[str, torch.Tensor]:
    """Random bits, including NaNs, in interleaved dtypes, shapes and layouts. The float64 ones fill two batches."""
    generator, tensors = torch.Generator().manual_seed(seed), {}
    kinds = [(torch.float64, (32, 64)), (torch.bfloat16, (3, 5)), (torch.float32, ()), (torch.int8, (7,))]
    for index in range(65 * 6):
        dtype, shape = [*kinds, (torch.complex64, (2,)), (torch.float32, (0, 2))][index % 6]
        size_bytes = math.prod(shape) * dtype.itemsize
        data = torch.randint(256, (size_bytes + 8,), dtype=torch.uint8, generator=generator)[:size_bytes]
        tensor = data.view(dtype).view(shape)
        tensors[str(index)] = tensor.t().contiguous().t() if (index + seed) % 5 == 0 else tensor
    return tensors


def test_small_tensors_arrive_bit_for_bit_in_a_few_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    theirs, ours = small_tensors(1), small_tensors(2)
    donor, joiner, buffers = StateRegistry(), StateRegistry(), []
    donor.register_tensors("x", lambda: theirs)
    joiner.register_tensors("x", lambda: ours)
    send = HttpChannel.send
    monkeypatch.setattr(HttpChannel, "send", lambda *given: (buffers.extend(given[2]), send(*given)))
    assert transfer(donor, joiner) == sum(tensor.nbytes for tensor in theirs.values())
    assert all(bits(ours[name]) == bits(theirs[name]) for name in theirs if theirs[name].numel())
    assert len(buffers) == 65 + 5, "the complex tensors are sent one by one"
    assert transfer(donor, joiner) == 0
    ours["1"].view(torch.int16)[2, 4] ^= 1
    assert transfer(donor, joiner) == 65 * 30


@pytest.mark.each_row_once
@pytest.mark.parametrize("elements", [1024, 1000])
@pytest.mark.parametrize("changed", [None, 0, 15, 16, 17, 39])
def test_a_batch_larger_than_its_probe_is_skipped_only_if_equal(changed: int | None, elements: int) -> None:
    """The probe ends with tensor 15, or within tensor 16. Every other tensor of the joiner has gaps."""
    torch.manual_seed(0)
    theirs = {f"{index:02}": torch.rand(elements) for index in range(40)}
    ours = {
        name: one.repeat_interleave(1 + int(name) % 2)[:: 1 + int(name) % 2] for name, one in theirs.items()
    }
    if changed is not None:
        ours[f"{changed:02}"][-1] += 1
    donor, joiner = StateRegistry(), StateRegistry()
    donor.register_tensors("x", lambda: theirs)
    joiner.register_tensors("x", lambda: ours)
    assert transfer(donor, joiner) == (0 if changed is None else 40 * 4 * elements)
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)


@pytest.mark.parametrize("shape", [(4,), (2, 2)])
def test_a_batch_of_float16_tensors_arrives_under_bfloat16_autocast(shape) -> None:
    theirs = {f"{index:02}": torch.full(shape, index / 3, dtype=torch.float16) for index in range(40)}
    ours = {name: torch.zeros_like(one) for name, one in theirs.items()}
    donor, joiner = StateRegistry(), StateRegistry()
    donor.register_tensors("x", lambda: theirs)
    joiner.register_tensors("x", lambda: ours)
    with torch.autocast("cpu", torch.bfloat16):
        transfer(donor, joiner)
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)


@pytest.mark.parametrize("count", [2, 40])
@pytest.mark.parametrize("layout", [torch.clone, torch.t])
def test_tensors_created_in_inference_mode_are_received(count: int, layout) -> None:
    theirs = {str(index): torch.full((2, 2), index + 1.0).tril() for index in range(count)}
    with torch.inference_mode():
        ours = {name: layout(torch.zeros(2, 2)) for name in theirs}
    donor, joiner = StateRegistry(), StateRegistry()
    donor.register_tensors("x", lambda: theirs)
    joiner.register_tensors("x", lambda: ours)
    assert transfer(donor, joiner) == 16 * count
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)
    assert transfer(joiner, donor) == 0


@pytest.mark.parametrize("count", [1, 40])
@pytest.mark.parametrize("changed", [False, True])
def test_tied_and_overlapping_tensors_arrive_whole(count: int, changed: bool) -> None:
    def tensors(last: float) -> dict[str, torch.Tensor]:
        flat = torch.arange(40_000.0)
        flat[-1] = last
        views = {f"view {index}": flat[-10 * (index + 1) :][:10] for index in range(count)}
        return {"a": flat, "b": flat, "c": flat.view(200, 200).t(), "first": flat[:20_000], **views}

    theirs, ours = tensors(1), tensors(2 if changed else 1)
    donor, joiner = StateRegistry(), StateRegistry()
    donor.register_tensors("x", lambda: theirs)
    joiner.register_tensors("x", lambda: ours)
    assert transfer(donor, joiner) == (3 * 160_000 + 40 * count if changed else 0)
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)


@pytest.mark.parametrize("change", [lambda one: one.data.zero_(), lambda one: setattr(one, "data", -one)])
def test_a_skipped_tensor_that_changes_during_the_fetch_fails_it(change) -> None:
    theirs = {name: torch.ones(100) for name in "abcd"}
    ours = {name: torch.ones(100) for name in "abcd"}
    with closing(StateServer(state_of(theirs))) as server, pytest.raises(StateError, match="digest differs"):
        serve(server, head_at(1))
        fetch(state_of(ours), head_at(1), server.address, on_progress=lambda *_: change(ours["a"]))


@pytest.mark.parametrize("limit", ["_BATCH_BYTES", "_BATCH_RANGES", "_BATCH_COPIED_BYTES", None])
def test_the_hash_of_a_range_does_not_depend_on_its_batch(
    monkeypatch: pytest.MonkeyPatch, limit: str | None
) -> None:
    """Donor and joiner batch different ranges. The first range is hashed twice, and the later hash counts."""
    if limit:
        monkeypatch.setattr(checksums, limit, 2)
    memory = torch.randint(256, (3 << 20,), dtype=torch.uint8)
    spans = [(0, 64), (64, 128), (1, 8), (4, (2 << 20) + 7), (0, 1 << 20), (9, 10), (128, 192)]
    hasher = Hasher()
    hasher.add((0, *spans[0]), memory[-64:], "xpu")
    expected = {}
    for first, last in spans:
        hasher.add((0, first, last), memory[first:last], "xpu")
        sums = torch.cat([digest.chunk_sums(memory[first:last], lane) for lane in (0, 1)])
        expected[0, first, last] = xxhash.xxh3_128_digest(sums.numpy().tobytes())
    assert hasher.finish() == expected


def test_an_accelerators_checksum_catches_what_one_sum_misses() -> None:
    """Two words are changed so that their products with the first table cancel."""
    table = digest._table(torch.device("cpu"), 0).numpy()
    low = table % (1 << 33)
    order = low.argsort()
    pair = (low[order][1:] == low[order][:-1]).argmax()
    first, second = torch.zeros(2, len(table), dtype=torch.int32)
    first[order[pair]] = second[order[pair + 1]] = -(1 << 31)
    data = [first.view(torch.uint8), second.view(torch.uint8)]
    assert digest.chunk_sums(data[0]) == digest.chunk_sums(data[1])
    hasher = Hasher()
    for index, one in enumerate(data):
        hasher.add((index, 0, 0), one, "xpu")
    assert len(set(hasher.finish().values())) == 2


@pytest.mark.parametrize("layers", [1, 20])
@pytest.mark.parametrize("forgets", ["", "model", "optimizer"])
def test_a_callable_that_does_not_load_everything_is_refused(forgets: str, layers: int) -> None:
    def registered(trained: bool) -> StateRegistry:
        model, registry = (
            torch.nn.Sequential(*(torch.nn.Linear(3, 3) for _ in range(layers))),
            StateRegistry(),
        )
        optimizer = torch.optim.Adam(model.parameters())
        if trained:
            model(torch.ones(3)).sum().backward()
            optimizer.step()

        def load(state) -> None:
            model.load_state_dict(state["model"])
            if forgets == "model":
                model[0].bias.data.zero_()
            if forgets != "optimizer":
                optimizer.load_state_dict(state["optimizer"])

        registry.register_state_dict(
            "user", lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()}, load
        )
        return registry

    catch_up = CatchUp(registry := registered(trained=False), 1 << 20)
    catch_up.checks_load = True
    catch_up.begin(head_at(1))
    with closing(StateServer(registered(trained=True))) as server:
        serve(server, head_at(1))
        report = fetch(registry, head_at(1), server.address)
    assert catch_up.take_values(0)
    with pytest.raises(StateError, match=f"user/{forgets}") if forgets else nullcontext():
        assert catch_up.replay(report)


@pytest.mark.e2e
def test_a_comparison_that_outlasts_the_pin_does_not_lose_the_version(monkeypatch) -> None:
    """The donor keeps training. Its clock advances by more than a pin's lifetime during the comparison."""
    theirs = {name: torch.rand(100_000) for name in "abcd"}
    ours, expected = ({name: tensor.clone() for name, tensor in theirs.items()} for _ in range(2))
    joiner, now_s, reuse = state_of(ours), [0.0], LoadPlan.reuse

    def slow_reuse(*arguments):
        now_s[0] += 0.6 * server._linger
        deadline = time.monotonic() + 30
        while server._pins[head_at(1)].deadline < now_s[0] + server._linger and time.monotonic() < deadline:
            time.sleep(0.01)
        now_s[0] += 0.6 * server._linger
        server.before_update()
        theirs["d"] += 1
        server.publish(head_at(2))
        return reuse(*arguments)

    monkeypatch.setattr(LoadPlan, "reuse", slow_reuse)
    with closing(StateServer(state_of(theirs))) as server:
        server._clock = lambda: now_s[0]
        serve(server, head_at(1))
        apply(joiner, fetch(joiner, head_at(1), server.address, transfer_stall_ms=5_000))
    torch.testing.assert_close(ours, expected, rtol=0, atol=0)
