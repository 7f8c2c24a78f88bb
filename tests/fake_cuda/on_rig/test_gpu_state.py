"""State between devices: torch's real allocators, streams and events, with a limit on the memory."""

from __future__ import annotations

import io
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
import safetensors.torch
import torch
from fake_cuda.control import Fake, eventually
from support.rank_processes import Rank, run_ranks

from lighthouse.common.messages import Head
from torchft_plus.core.device.threads import become_helper, note_training_thread
from torchft_plus.core.sentinel.whole_digest import WholeDigest
from torchft_plus.core.state.joiner import fetch_worker, preparation, siblings
from torchft_plus.core.state.model import checksums, digest
from torchft_plus.core.state.model.batched_sums import has_kernel
from torchft_plus.core.state.model.copies import written
from torchft_plus.core.state.model.digest import chunk_sums, device_digest, digests_from_sums, unsigned
from torchft_plus.core.state.model.manifest import PIECE_BYTES
from torchft_plus.core.state.transport.pieces import HttpChannel
from torchft_plus.scripting.checkpoints.contents import copied_contents
from torchft_plus.scripting.checkpoints.files import write_file
from torchft_plus.state import CatchUp, StateRegistry, StateServer, fetch_state

HEAD = Head(3, 1)
MB = 1 << 20


def _replica(value: float) -> tuple[StateRegistry, torch.nn.ParameterList]:
    """48 MiB on device 1."""
    torch.cuda.set_device(1)
    model = torch.nn.ParameterList(torch.arange(3 * MB, device="cuda") * value for _ in range(4))
    note_training_thread()
    registry = StateRegistry()
    registry.register_module("model", model)
    return registry, model


def _serve(registry: StateRegistry, update_follows: bool = False) -> StateServer:
    server = StateServer(registry)
    server.pin(HEAD)
    server.publish(HEAD, update_follows=update_follows)
    return server


@torch.no_grad()
def _donate(rank: Rank, memory_mb: int, ahead: bool) -> int:
    fake = Fake()
    fake["memory_mb"], fake["jitter_us"] = memory_mb, 2_000
    (donor, model), (joiner, received) = _replica(1.0), _replica(0.0)
    torch.cuda.empty_cache()
    torch.empty(180 * MB, dtype=torch.uint8, device="cuda")  # A forward, whose memory the allocator keeps.
    before = torch.cuda.memory_allocated()
    torch._foreach_add_(list(model), 1)
    server = _serve(donor, ahead)
    server.before_update()
    torch._foreach_add_(list(model), 1)
    added = torch.cuda.memory_allocated() - before
    torch.empty(180 * MB, dtype=torch.uint8, device="cuda")  # The next forward.
    assert fake["bytes_to_pageable"] == 0
    fetch_state(joiner, HEAD, [server.address])
    assert not joiner.overwritten()
    assert all(torch.equal(one + 1, theirs) for one, theirs in zip(received, model, strict=True))
    assert (fake["violations"], fake["helper_launches_on_default_stream"], fake["contexts"]) == (0, 0, 2)
    return added // MB


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize(
    ("memory_mb", "ahead", "added_mb"), [(320, False, 0), (320, True, 0), (4_000, True, 48)]
)
def test_a_version_stays_on_the_device_only_with_headroom(memory_mb: int, ahead: bool, added_mb: int) -> None:
    assert run_ranks(_donate, 1, memory_mb, ahead) == [added_mb]


@torch.no_grad()
def _save_a_copy(rank: Rank, memory_mb: int) -> int:
    fake = Fake()
    fake["memory_mb"], fake["jitter_us"] = memory_mb, 2_000
    registry, model = _replica(1.0)
    torch.empty(180 * MB, dtype=torch.uint8, device="cuda")  # A forward, whose memory the allocator keeps.
    before, file = torch.cuda.memory_allocated(), io.BytesIO()
    torch._foreach_add_(list(model), 1)
    contents = copied_contents(registry, HEAD)
    added = torch.cuda.memory_allocated() - before
    writer = threading.Thread(target=lambda: (become_helper("state"), write_file(contents, file)))
    writer.start()
    torch._foreach_add_(list(model), 1)
    writer.join(60)
    assert (fake["violations"], fake["helper_launches_on_default_stream"]) == (0, 0)
    saved = safetensors.torch.load(file.getvalue())
    assert len(saved) == 4 and all(torch.equal(one, torch.arange(3 * MB) + 1.0) for one in saved.values())
    return added // MB


@pytest.mark.parametrize(("memory_mb", "added_mb"), [(260, 0), (4_000, 48)])
def test_a_checkpoint_in_the_background_holds_the_state_of_its_step(memory_mb: int, added_mb: int) -> None:
    assert run_ranks(_save_a_copy, 1, memory_mb) == [added_mb]


def _pipeline(rank: Rank) -> None:
    fake, send, copied = Fake(), HttpChannel.send, []

    def watched(*arguments: object) -> None:
        copied.append(fake["bytes_to_host"] // PIECE_BYTES)
        send(*arguments)

    HttpChannel.send = watched
    fetch_state(_replica(0.0)[0], HEAD, [_serve(_replica(1.0)[0]).address], connections_per_donor=1)
    assert (copied[0], copied[-1]) == (2, 12)
    HttpChannel.send = send
    _count_a_download()


def _count_a_download() -> None:
    """32 MiB in 1,024 tensors, which are too large to form batches."""
    fake, calls, pieces = Fake(), Counter(), 8
    fetch_worker._GRACE_SECONDS = 600  # On a busy machine, a connection could count as too slow.

    def replica(value: int) -> tuple[StateRegistry, list[torch.Tensor]]:
        registry, whole = StateRegistry(), torch.arange(8 * MB, dtype=torch.int32, device="cuda") * value
        tensors = {str(place): part.clone() for place, part in enumerate(whole.chunk(1024))}
        registry.register_tensors("x", lambda: tensors)
        return registry, list(tensors.values())

    def count(owner: object, name: str) -> None:
        real = getattr(owner, name)
        setattr(owner, name, lambda *given, **named: (calls.update([name]), real(*given, **named))[1])

    for owner, name in ((torch, "_foreach_copy_"), (checksums, "batched_sums")):
        count(owner, name)
    donor, tensors = replica(1)
    for connections in (1, 4):
        (joiner, received), address = replica(0), _serve(donor).address
        calls.clear()
        before = {name: fake[name] for name in ("pinned_bytes", "helper_host_syncs")}
        fetch_state(joiner, HEAD, [address], only_differing=False, connections_per_donor=connections)
        assert torch.equal(torch.cat(received), torch.cat(tensors))
        assert calls["_foreach_copy_"] == 2 * pieces, "one at each end"
        assert calls["batched_sums"] == 4, "two lanes at each end"
        assert fake["helper_host_syncs"] - before["helper_host_syncs"] <= 2 * pieces + 2
        # The first connection finds the buffers of an earlier download, except for those that its donor still holds.
        assert fake["pinned_bytes"] - before["pinned_bytes"] <= (5 * connections - 3) * PIECE_BYTES
    assert (fake["violations"], fake["helper_launches_on_default_stream"]) == (0, 0)


def test_copies_overlap_the_wire_and_cost_one_call_a_piece() -> None:
    run_ranks(_pipeline, 1)


def _download_after_its_preparation(rank: Rank) -> None:
    fake, (joiner, received), (donor, model) = Fake(), _replica(0.0), _replica(1.0)
    address = _serve(donor).address
    preparation.cores_of_rank = lambda: 4  # The donor is in this process, and takes two of the six buffers.
    waits = fake["host_syncs"]
    preparation.prepare_download().join(60)
    assert (fake["pinned_bytes_by_trainer"], fake["host_syncs"]) == (0, waits)
    pinned_bytes = fake["pinned_bytes"]
    misses = has_kernel.cache_info().misses, digest._table.cache_info().misses
    fetch_state(joiner, HEAD, [address], connections_per_donor=1)
    assert all(map(torch.equal, received, model))
    assert fake["pinned_bytes"] - pinned_bytes < PIECE_BYTES
    assert (has_kernel.cache_info().misses, digest._table.cache_info().misses) == misses
    assert (fake["violations"], fake["helper_launches_on_default_stream"], fake["contexts"]) == (0, 0, 2)


def test_a_prepared_download_pins_no_buffer_and_compiles_nothing() -> None:
    run_ranks(_download_after_its_preparation, 1)


def _adapters(rank: Rank) -> None:
    def replica(value: float) -> tuple[StateRegistry, torch.nn.ParameterList]:
        registry, model = _replica(1.0)
        model.extend(torch.arange(5.0, device="cuda") * value + index for index in range(100))
        model[3].data[-1] += value * MB
        registry.register_tensors("small", lambda: dict(list(model.state_dict().items())[4:]))
        return registry, model

    Fake()["jitter_us"] = 200
    (donor, model), (joiner, received) = replica(1.0), replica(0.0)
    server, reads, cpu = _serve(donor), [], torch.Tensor.cpu
    torch.Tensor.cpu = lambda tensor: (reads.append(tensor.device.type), cpu(tensor))[1]
    torch.Tensor.item = torch.Tensor.tolist = None
    server.acquire(HEAD, 0, None).manifest()
    del torch.Tensor.cpu, torch.Tensor.item, torch.Tensor.tolist
    assert reads == ["cuda"]
    report = fetch_state(joiner, HEAD, [server.address])
    assert report.size_bytes == 12 * MB + 100 * 20 and not joiner.overwritten()
    joiner.apply_tensors(report.plan)
    assert all(torch.equal(one, theirs) for one, theirs in zip(received, model, strict=True))
    assert (Fake()["violations"], Fake()["helper_launches_on_default_stream"]) == (0, 0)


def test_one_read_digests_a_version_and_only_what_differs_is_fetched() -> None:
    run_ranks(_adapters, 1)


def _verify(rank: Rank) -> None:
    registry, model = _replica(1.0)
    data = model[0].detach().view(torch.uint8)
    parts = [data[:size] for size in (5, 0, MB, 2 * MB + 3)]
    expected = [unsigned(int(device_digest(part))) for part in parts]
    assert digests_from_sums([chunk_sums(part) for part in parts]) == expected
    whole = WholeDigest(registry)
    whole.step_begins(HEAD)
    before = Fake()["host_syncs"]
    digests = whole.digests(HEAD, 100)
    assert Fake()["host_syncs"] - before == 1 and len(digests) == 6
    model[3].data[-1] += MB
    whole.reset()
    whole.step_begins(HEAD)
    assert len(whole.digests(HEAD, 100).items() - digests.items()) == 1


def test_a_check_round_reads_the_device_once() -> None:
    run_ranks(_verify, 1)


def _record(rank: Rank, spare_mb: int) -> int:
    fake = Fake()
    joiner, model = _replica(0.0)
    catch_up, optimizer = (
        CatchUp(joiner, 200 * MB),
        torch.optim.SGD(model.parameters(), lr=1.0, foreach=False),
    )
    catch_up.begin(HEAD)
    report = fetch_state(joiner, HEAD, [_serve(_replica(1.0)[0]).address])
    eventually(lambda: catch_up.take_values(0))
    for one in model:
        one.grad = torch.zeros_like(one)
    fake["memory_mb"] = (torch.cuda.max_memory_reserved() // MB + spare_mb) * 10 // 9
    pinned, copied, fake["jitter_us"] = fake["pinned_bytes"], fake["bytes_to_host"], 2_000
    for _ in range(4):
        torch._foreach_add_([one.grad for one in model], 1)
        catch_up.record([optimizer])
    assert catch_up.is_full() and catch_up.peak[1] == 192 * MB
    assert fake["pinned_bytes"] - pinned <= 16 * MB and fake["violations"] == 0
    copied, fake["memory_mb"] = fake["bytes_to_host"] - copied, 4_000
    assert catch_up.replay(report)
    assert all(torch.equal(one.cpu(), torch.arange(3 * MB) - 10.0) for one in model)
    return copied // MB


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize(("spare_mb", "host_mb"), [(4, 192), (78, 120), (300, 0)])
def test_the_record_goes_through_the_ring_only_without_headroom(spare_mb: int, host_mb: int) -> None:
    assert run_ranks(_record, 1, spare_mb) == [host_mb]


def _update_while_sending(rank: Rank) -> None:
    (donor, model), (joiner, received) = _replica(1.0), _replica(0.0)
    server, send, updated = _serve(donor), HttpChannel.send, threading.Event()
    sending = threading.Event()

    def held(*arguments: object) -> None:
        sending.set()
        assert updated.wait(60)
        send(*arguments)

    HttpChannel.send = held
    with ThreadPoolExecutor(1) as pool, torch.no_grad():
        fetch = pool.submit(fetch_state, joiner, HEAD, [server.address], transfer_stall_ms=60_000)
        assert sending.wait(60)
        server.before_update()
        torch._foreach_add_(list(model), 1)
        torch.cuda.synchronize()
        updated.set()
        assert fetch.result(60).refetched_bytes == 0
    assert all(torch.equal(one + 1, theirs) for one, theirs in zip(received, model, strict=True))


def test_an_update_during_a_download_makes_no_piece_arrive_twice() -> None:
    run_ranks(_update_while_sending, 1)


def _donate_with_optimizer(rank: Rank, has_state: bool) -> int:
    registry, model = _replica(1.0)
    optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
    registry.register_optimizer("optimizer", optimizer)
    for one in model if has_state else ():
        optimizer.state[one]["momentum_buffer"] = torch.zeros_like(one)
    Fake()["memory_mb"] = (torch.cuda.max_memory_reserved() // MB + 120) * 10 // 9
    _serve(registry).before_update()
    assert Fake()["pinned_bytes"] <= 16 * MB
    return Fake()["bytes_to_host"] // MB


@pytest.mark.parametrize(("has_state", "host_mb"), [(False, 48), (True, 0)])
def test_a_donor_leaves_room_only_for_optimizer_state_that_is_missing(has_state: bool, host_mb: int) -> None:
    assert run_ranks(_donate_with_optimizer, 1, has_state) == [host_mb]


def _drop_elsewhere(rank: Rank, ours: bool) -> int:
    _, model = _replica(1.0)
    events = list(written(model))
    # The control shows that the fake notices a thread that uses its default device.
    (thread := threading.Thread(target=events.clear if ours else torch.cuda.synchronize)).start()
    thread.join()
    return Fake()["contexts"]


def test_the_thread_that_drops_a_version_creates_no_cuda_context() -> None:
    assert [run_ranks(_drop_elsewhere, 1, ours) for ours in (True, False)] == [[0b10], [0b11]]


def _share_a_download(rank: Rank) -> list[int]:
    fake = Fake()
    fake["jitter_us"], siblings.LEAST_BYTES, siblings.WAIT_S = 2_000, 1, 60
    (donor, model), joiners = _replica(1.0), [_replica(0.0), _replica(0.0)]
    addresses = [StateServer(registry).address for registry, _ in joiners]
    donors = [_serve(donor).address for _ in joiners]

    def fetch(place: int) -> int:
        become_helper("state")
        order = addresses[place:] + addresses[:place]
        return fetch_state(joiners[place][0], HEAD, [donors[place]], _siblings=order).sibling_bytes // MB

    shared_mb = list(ThreadPoolExecutor(2).map(fetch, range(2)))
    assert all(all(map(torch.equal, received, model)) for _, received in joiners)
    assert (fake["violations"], fake["helper_launches_on_default_stream"]) == (0, 0)
    return shared_mb


@pytest.mark.long
def test_ranks_pass_on_what_they_have_received_on_the_device() -> None:
    assert run_ranks(_share_a_download, 1) == [[24, 24]]
