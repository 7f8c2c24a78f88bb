"""all_to_all, all_gather and exchange of real gloo communicators: they time out and abort like allreduce."""

from __future__ import annotations

import os
import signal
import threading
import time
from pathlib import Path

import pytest
import torch
from support.rank_processes import Rank, run_ranks, start_ranks, wait_ended
from torch._C._distributed_c10d import HashStore

from torchft_plus.core.communicators.base import Communicator, CommunicatorSpec, Operation, StateLink
from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.communicators.gloo import GlooBackend, GlooCommunicator
from torchft_plus.core.communicators.nccl.communicator import NcclCommunicator


def _start(communicator: Communicator, stage: str, part: int) -> tuple[torch.Tensor, Operation]:
    size = communicator.spec.world_size
    output = torch.zeros(size * part, dtype=torch.uint8)
    if stage == "all_to_all":
        return output, communicator.all_to_all(
            output, torch.full((size * part,), communicator.spec.rank, dtype=torch.uint8)
        )
    return output, communicator.all_gather(
        output, torch.full((part,), communicator.spec.rank, dtype=torch.uint8)
    )


def _content(rank: Rank) -> None:
    communicator = rank.communicator()
    for part in (0, 1, 5, 4096):
        numbers = torch.arange(rank.size * part) + 1_000_000 * rank.rank
        exchanged = torch.empty_like(numbers)
        gathered = torch.empty(rank.size * part)
        operations = [
            communicator.all_to_all(exchanged, numbers),
            communicator.allreduce(torch.ones(3)),
            communicator.all_gather(gathered, torch.full((part,), float(rank.rank))),
        ]
        wait_ended(operations)
        assert [operation.error for operation in operations] == [None] * 3
        mine = slice(rank.rank * part, (rank.rank + 1) * part)
        expected = [torch.arange(rank.size * part)[mine] + 1_000_000 * peer for peer in range(rank.size)]
        assert torch.equal(exchanged, torch.cat(expected))
        assert torch.equal(gathered, torch.arange(rank.size).repeat_interleave(part).float())


@pytest.mark.parametrize("size", [2, 3])
def test_each_part_reaches_its_destination_rank(size: int) -> None:
    run_ranks(_content, size)


def _kill(rank: Rank, stage: str) -> list[float]:
    """The last rank dies while the others have the exchange pending; they continue in a new communicator."""
    communicator = rank.communicator()
    wait_ended([communicator.allreduce(torch.ones(1))])
    if rank.rank == rank.size - 1:
        rank.say("ready")
        rank.hear()
        return []
    pending = [_start(communicator, stage, 300_000)[1] for _ in range(3)]
    rank.say("ready")
    wait_ended(pending)
    noticed = time.time()
    assert all(operation.error is not None for operation in pending) and communicator.error is not None
    fresh = rank.communicator(quorum_id=2, world_size=rank.size - 1)
    output, operation = _start(fresh, stage, 300_000)
    wait_ended([operation])
    assert operation.error is None
    return [noticed, float(output[-1])]


@pytest.mark.each_row_once
@pytest.mark.parametrize("stage", ["all_to_all", "all_gather"])
@pytest.mark.parametrize("size", [2, 3, 4])
def test_a_killed_peer_ends_an_exchange_on_all_members(stage: str, size: int) -> None:
    with start_ranks(_kill, size, stage) as ranks:
        for rank in range(size):
            assert ranks.message(rank) == "ready"
        killed = time.time()
        ranks.signal(size - 1, signal.SIGKILL)
        for rank in range(size - 1):
            noticed, last = ranks.result(rank)
            assert noticed - killed < 10, "the timeout is 20 s"
            assert last == size - 2


def _frozen(rank: Rank, stage: str) -> tuple[float, str] | None:
    communicator = rank.communicator()
    wait_ended([communicator.allreduce(torch.ones(1))])
    if rank.rank == 2:
        rank.say("ready")
        rank.hear()
        return None
    _, operation = _start(communicator, stage, 100_000)
    rank.say("ready")
    if rank.rank == 0:
        rank.hear()
        communicator.abort("told that replica 2 is frozen")
    wait_ended([operation])
    return time.time(), str(operation.error)


@pytest.mark.parametrize("stage", ["all_to_all", "all_gather"])
def test_an_abort_unblocks_all_members_from_a_frozen_peer_in_an_exchange(stage: str) -> None:
    with start_ranks(_frozen, 3, stage) as ranks:
        for rank in range(3):
            assert ranks.message(rank) == "ready"
        ranks.signal(2, signal.SIGSTOP)
        told = time.time()
        ranks.tell("abort", 0)
        results = [ranks.result(0), ranks.result(1)]
        assert all(ended - told < 10 and error != "None" for ended, error in results)
        assert results[0][1] == "told that replica 2 is frozen"


def _pair(timeout_ms: int) -> list[Communicator]:
    store = HashStore()
    communicators: dict[int, Communicator] = {}

    def build(rank: int) -> None:
        communicators[rank] = GlooBackend().create(
            CommunicatorSpec(store, rank, 2, 7, timeout_ms, build_timeout_ms=20_000)
        )

    threads = [threading.Thread(target=build, args=(rank,)) for rank in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(20)
    return [communicators[0], communicators[1]]


@pytest.mark.parametrize("stage", ["all_to_all", "all_gather"])
def test_an_exchange_uses_the_communicators_timeout(stage: str) -> None:
    communicators = _pair(1_000)
    _, operation = _start(communicators[0], stage, 8)
    wait_ended([operation], 10)
    assert "1000ms" in str(operation.error)
    for communicator in communicators:
        communicator.retire()


def test_queued_operations_fail_when_the_communicator_is_aborted() -> None:
    communicators = _pair(20_000)
    output, operation = _start(communicators[0], "all_to_all", 8)
    place = communicators[0].reserve(last=True)
    behind = communicators[0].allreduce(torch.ones(1))
    assert not behind.poll() and not operation.poll()
    communicators[0].abort("for the test")
    wait_ended([operation, behind], 5)
    assert str(behind.error) == "for the test"
    late = communicators[0].all_gather(torch.empty(32, dtype=torch.uint8), output, place)
    assert str(late.error) == "for the test"
    for communicator in communicators:
        communicator.retire()


def test_an_exchange_with_one_member_is_a_copy() -> None:
    communicator = GlooBackend().create(CommunicatorSpec(HashStore(), 0, 1, 1, 1_000))
    output = torch.zeros(3)
    assert communicator.all_to_all(output, torch.ones(3)).poll()
    assert (
        communicator.all_gather(output, torch.full((3,), 2.0), communicator.reserve(last=True)).error is None
    )
    assert output.tolist() == [2.0] * 3
    communicator.abort("enough")
    assert communicator.all_gather(output, torch.ones(3)).error is communicator.error


def test_an_exchange_of_unequal_parts_is_rejected() -> None:
    communicators = _pair(5_000)
    flat = torch.zeros(4)
    for output, input, sentence in [
        (flat, torch.zeros(2, 2), r"shape \(2, 2\).*pass flat"),
        (flat, torch.zeros(8)[::2], "pass flat, contiguous"),
        (flat, torch.zeros(4, device="meta"), "on meta"),
        (flat, torch.zeros(4, dtype=torch.float64), "do not fit"),
        (torch.zeros(3), torch.zeros(3), "3 elements are not 2 equal parts: pad them"),
    ]:
        with pytest.raises(ValueError, match=sentence):
            communicators[0].all_to_all(output, input)
    with pytest.raises(ValueError, match="one must hold 2 times"):
        communicators[0].all_gather(flat, flat)
    results = [_start(communicator, "all_gather", 2) for communicator in communicators]
    wait_ended([operation for _, operation in results], 5)
    assert results[0][0].tolist() == [0, 0, 1, 1]
    for communicator in communicators:
        communicator.retire()


def test_the_transfer_of_state_adds_no_public_member_to_a_communicator() -> None:
    """A script can reach the communicator through its process group."""
    for kind in (GlooCommunicator, NcclCommunicator):
        assert not {"device", "exchange"} & set(dir(kind))


def _frozen_within_a_message(rank: Rank, first_sends: bool) -> str | None:
    communicator = rank.communicator()
    parcels = [(torch.empty(1 << 30, dtype=torch.uint8), 1 - rank.rank)]
    arguments = (parcels, []) if first_sends == (rank.rank == 0) else ([], parcels)

    def act_within_the_message() -> None:
        while communicator.progress() < 1 << 20:
            time.sleep(0.0005)
        if rank.rank:
            signal.raise_signal(signal.SIGSTOP)
        else:
            rank.hear()
            communicator.abort("told that replica 1 is frozen")

    threading.Thread(target=act_within_the_message, daemon=True).start()
    rank.say(os.getpid())
    with pytest.raises(CommunicatorError) as failure:
        StateLink(communicator).exchange(*arguments)
    return str(failure.value)


@pytest.mark.parametrize("first_sends", [False, True])
def test_an_abort_ends_a_transfer_whose_peer_froze_within_a_message(first_sends: bool) -> None:
    """gloo itself would wait until its timeout."""
    with start_ranks(_frozen_within_a_message, 2, first_sends) as ranks:
        ranks.message(0)
        status = Path(f"/proc/{ranks.message(1)}/status")
        while "(stopped)" not in status.read_text():
            time.sleep(0.01)
        ranks.tell("abort", 0)
        assert ranks.result(0) == "told that replica 1 is frozen"
