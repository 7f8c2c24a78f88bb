from __future__ import annotations

import gc
import operator
import os
import queue
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from support import offline
from support.rank_processes import Rank, mesh_over, run_ranks, start_ranks, wait_ended
from torch._C._distributed_c10d import HashStore, Store
from torch.distributed import ReduceOp
from torch.multiprocessing.reductions import StorageWeakRef

from torchft_plus.core.communicators import backends, gloo, gloo_waits
from torchft_plus.core.communicators.base import CommunicatorSpec
from torchft_plus.core.communicators.errors import CommunicatorError, CommunicatorTimeout
from torchft_plus.core.communicators.gloo import GlooBackend


def _sums(rank: Rank) -> list[float]:
    communicator = rank.communicator()
    # Each must appear once. With duplicates, a broken one could not be attributed to a peer.
    assert (
        isinstance(communicator, gloo.GlooCommunicator) and len(communicator._group.sockets) == rank.size - 1
    )
    tensors = [torch.full((1000,), float(rank.rank + i)) for i in range(3)]
    operations = [communicator.allreduce(tensor) for tensor in tensors]
    largest = torch.tensor([rank.rank])
    operations.append(communicator.allreduce(largest, ReduceOp.MAX))
    wait_ended(operations)
    assert [operation.error for operation in operations] == [None] * 4
    return [float(tensor[-1]) for tensor in [*tensors, largest]]


def test_reduces_in_order_over_three_processes() -> None:
    assert run_ranks(_sums, 3) == [[3.0, 6.0, 9.0, 2.0]] * 3


def _kill_in_the_middle(rank: Rank) -> list[float | int]:
    """Every member except the victim (the last) has an operation pending when the victim dies."""
    communicator = rank.communicator()
    operation = communicator.allreduce(torch.ones(4))
    wait_ended([operation])
    if rank.rank == rank.size - 1:
        rank.say("ready")
        rank.hear()
        return []
    pending = [communicator.allreduce(torch.ones(500_000)) for _ in range(3)]
    rank.say("ready")
    wait_ended(pending)
    noticed = time.time()
    assert all(operation.error is not None for operation in pending)
    assert communicator.error is not None
    old = communicator
    communicator = rank.communicator(quorum_id=2, world_size=rank.size - 1)
    again = torch.ones(500_000)
    operation = communicator.allreduce(again)
    wait_ended([operation])
    assert operation.error is None
    old.retire()
    return [noticed, float(again.sum())]


@pytest.mark.parametrize("size", [2, 4])
def test_all_survivors_detect_a_killed_peer_promptly_and_continue_in_a_new_communicator(size: int) -> None:
    with start_ranks(_kill_in_the_middle, size) as ranks:
        for rank in range(size):
            assert ranks.message(rank) == "ready"
        killed = time.time()
        ranks.signal(size - 1, signal.SIGKILL)
        for rank in range(size - 1):
            noticed, total = ranks.result(rank)
            # the operation's own timeout is 20 s; only ring neighbours see the death itself
            assert noticed - killed < 10
            assert total == 500_000 * (size - 1)


def _fork_a_worker(rank: Rank) -> str:
    """Like a data loader: the victim's child outlives it, with copies of all its descriptors."""
    communicator = rank.communicator()
    wait_ended([communicator.allreduce(torch.ones(1))])
    if rank.rank == 1:
        worker = os.fork()
        if worker == 0:
            time.sleep(30)
            os._exit(0)
        wait_ended([communicator.allreduce(torch.ones(1))])  # the fork did not disturb the communicator
        rank.say(worker)
        rank.hear()
    wait_ended([communicator.allreduce(torch.ones(1))])
    operation = communicator.allreduce(torch.ones(100_000))
    rank.say("ready")
    wait_ended([operation])
    return str(operation.error)


def test_a_death_is_seen_though_a_forked_worker_outlives_it() -> None:
    with start_ranks(_fork_a_worker, 2) as ranks:
        worker = ranks.message(1)
        assert ranks.message(0) == "ready"
        killed = time.monotonic()
        ranks.signal(1, signal.SIGKILL)
        assert ranks.result(0) != "None"
        assert time.monotonic() - killed < 10
        os.kill(worker, 0)  # still there
        os.kill(worker, signal.SIGKILL)


def _frozen_peer(rank: Rank) -> tuple[float, str] | None:
    communicator = rank.communicator()
    wait_ended([communicator.allreduce(torch.ones(1))])
    if rank.rank == 2:
        rank.say("ready")
        rank.hear()
        return None
    operation = communicator.allreduce(torch.ones(100_000))
    rank.say("ready")
    if rank.rank == 0:
        rank.hear()
        communicator.abort("told that replica 2 is frozen")
    wait_ended([operation])
    ended = time.time()
    assert communicator.error is not None
    return ended, str(communicator.error)


def test_an_abort_unblocks_all_members_from_a_frozen_peer() -> None:
    with start_ranks(_frozen_peer, 3) as ranks:
        for rank in range(3):
            assert ranks.message(rank) == "ready"
        ranks.signal(2, signal.SIGSTOP)
        told = time.time()
        ranks.tell("abort", 0)
        results = [ranks.result(0), ranks.result(1)]
        assert all(ended - told < 10 for ended, _ in results)
        assert results[0][1] == "told that replica 2 is frozen"


_EXIT_SCRIPT = """
import threading, torch
from torch._C._distributed_c10d import HashStore
from torchft_plus.core.communicators.gloo import GlooBackend
from torchft_plus.core.communicators.rendezvous import MeshRendezvous
from torchft_plus.core.communicators.base import CommunicatorSpec
communicators = {}
def build(store, pair, rank):
    communicators[pair, rank] = GlooBackend().create(CommunicatorSpec(store, rank, 2, pair, timeout_ms=40_000))
threads = []
for pair in range(2):
    store = HashStore()
    threads += [threading.Thread(target=build, args=(store, pair, rank)) for rank in range(2)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
communicators[0, 0].allreduce(torch.ones(3)).add_done_callback(lambda: None)  # nobody answers
communicators[1, 0].retire()  # under way while the interpreter ends
"""


@pytest.mark.slow
def test_a_process_with_a_pending_operation_exits_promptly_and_cleanly() -> None:
    script = subprocess.Popen([sys.executable, "-c", _EXIT_SCRIPT], stderr=subprocess.PIPE, text=True)
    _, errors = script.communicate(timeout=35)  # below the operation's timeout
    assert (script.returncode, errors) == (0, "")


def _rebuild(rank: Rank, rounds: int) -> list[tuple[int, int]]:
    counts, ended = [], rank.store("ended")
    for quorum_id in range(1, rounds + 1):
        communicator = rank.communicator(quorum_id=quorum_id, timeout_ms=10_000)
        operation = communicator.allreduce(torch.ones(1000))
        wait_ended([operation])
        assert operation.error is None
        ended.set(f"{quorum_id}/{rank.rank}", "yes")
        ended.wait([f"{quorum_id}/{1 - rank.rank}"])  # Retiring earlier could fail the other's operation.
        if quorum_id % 10 == 0:
            communicator.allreduce(torch.ones(1000)) if rank.rank == 0 else None
        communicator.retire()
        del communicator
        if quorum_id in (10, rounds):
            most = tuple(count + 1 for count in counts[0]) if counts else None
            deadline = time.monotonic() + 10
            while (
                gloo._live_groups or (most and any(map(operator.gt, _held(), most)))
            ) and time.monotonic() < deadline:
                time.sleep(0.01)  # On a busy machine the last threads are slow to end.
            assert not gloo._live_groups
            counts.append(_held())
    return counts


def _held() -> tuple[int, int]:
    """Descriptors and threads of this process."""
    return len(os.listdir("/proc/self/fd")), len(os.listdir("/proc/self/task"))


@pytest.mark.slow
def test_hundred_rebuilds_leave_no_threads_and_no_descriptors() -> None:
    for early, late in run_ranks(_rebuild, 2, 100):
        assert late[0] <= early[0] + 1
        assert late[1] <= early[1] + 1


def _threads_as_ranks(
    size: int, timeout_ms: int = 60_000, backend: str = "gloo", managed: bool = False
) -> list[gloo.GlooCommunicator]:
    store = HashStore()
    communicators: list[gloo.GlooCommunicator | None] = [None] * size

    def build(rank: int) -> None:
        rendezvous = mesh_over(store, rank) if managed else None
        spec = CommunicatorSpec(
            HashStore() if managed else store,
            rank,
            size,
            7,
            timeout_ms,
            build_timeout_ms=20_000,
            rendezvous=rendezvous,
        )
        communicators[rank] = backends.backend(backend).create(spec)  # type: ignore[assignment]

    threads = [threading.Thread(target=build, args=(rank,)) for rank in range(size)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(20)
    assert all(communicators)
    return communicators  # type: ignore[return-value]


def test_abort_affects_only_its_own_communicator_even_in_one_process() -> None:
    first, second = _threads_as_ranks(2), _threads_as_ranks(2)
    first[0].abort("for the test")
    operation = first[1].allreduce(torch.ones(3))
    wait_ended([operation])
    assert operation.error is not None
    tensors = [torch.ones(3), torch.ones(3)]
    operations = [
        communicator.allreduce(tensor) for communicator, tensor in zip(second, tensors, strict=True)
    ]
    wait_ended(operations, 5)
    assert [float(tensor[0]) for tensor in tensors] == [2.0, 2.0]
    for communicator in [*first, *second]:
        communicator.retire()
        communicator.retire()
        communicator.abort("again")


_BUCKET_ELEMENTS = 8 << 20
"""A quarter of it exceeds a socket's buffer, from which the kernel still sends after a shutdown."""


@pytest.fixture
def slow_link() -> Iterator[None]:
    if not offline.has_own_namespace():
        pytest.skip("network namespaces need root and iproute2")
    with offline.slow_loopback(4_000_000):
        yield


def _wait_until(condition: Callable[[], object]) -> None:
    """Return after 15 s at the latest. The caller checks the outcome."""
    deadline = time.monotonic() + 15
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.002)


def _await_transit(communicator: gloo.GlooCommunicator, kind: str = "") -> None:
    # An allreduce receives two segments of 1 MiB into one buffer, and gloo forgets only the wait for the last.
    moved_bytes = 3_000_000 if kind == "allreduce" else 200_000
    _wait_until(lambda: communicator.progress() > moved_bytes)


def _transfer(kind: str, communicator: gloo.GlooCommunicator, bucket: torch.Tensor) -> str:
    """Move a bucket between two ranks, and return how that has ended."""
    peer = 1 - communicator.spec.rank
    first, second = bucket.chunk(2)
    try:
        if kind == "exchange":
            communicator._exchange([(first, peer)], [(second, peer)])
            return "succeeded"
        if kind == "script":
            communicator.process_group().alltoall_base(first, second, [], []).wait()
            return "succeeded"
    except RuntimeError:
        return "failed"
    if kind == "allreduce":
        operation = communicator.allreduce(bucket[: 1 << 20])
    elif kind == "all_to_all":
        operation = communicator.all_to_all(first, second)
    else:
        operation = communicator.all_gather(first, second.chunk(2)[0])
    _wait_until(operation.poll)
    if not operation.poll():
        return "never ended"
    return "succeeded" if operation.error is None else "failed"


def _abort_in_transit(kind: str, backend: str) -> tuple[list[str], list[StorageWeakRef]]:
    """Rank 0 aborts, which looks like its death to rank 1. Return the outcomes and the buckets."""
    communicators = _threads_as_ranks(2, backend=backend, managed=True)
    buckets = [torch.zeros(_BUCKET_ELEMENTS) for _ in communicators]
    with ThreadPoolExecutor(2) as pool:
        outcomes = pool.map(_transfer, [kind] * 2, communicators, buckets)
        _await_transit(communicators[0], kind)
        communicators[0].abort("for the test")
    for communicator in communicators:
        communicator.retire()
    return list(outcomes), [StorageWeakRef(bucket.untyped_storage()) for bucket in buckets]


def _leaks_of_an_abort(rank: Rank, kind: str, backend: str) -> tuple[list[str], dict[str, int]]:
    gc.freeze()  # Makes the collections below quick.
    descriptors, threads = _held()
    outcomes, buckets = _abort_in_transit(kind, backend)

    def leaks() -> dict[str, int]:
        gc.collect()
        return {
            "descriptors": _held()[0] - descriptors,
            "threads": _held()[1] - threads,
            "buckets": sum(not bucket.expired() for bucket in buckets),
        }

    _wait_until(lambda: not any(leaks().values()))
    return outcomes, leaks()


@pytest.mark.parametrize(
    ("kind", "backend"),
    [
        ("allreduce", "gloo"),
        ("all_to_all", "gloo"),
        ("all_gather", "gloo"),
        ("exchange", "gloo"),
        ("script", "gloo"),
        ("all_to_all", "torch_gloo"),
    ],
)
def test_an_abort_in_the_middle_of_a_message_frees_everything(
    slow_link: None, kind: str, backend: str
) -> None:
    [(outcomes, leaks)] = run_ranks(_leaks_of_an_abort, 1, kind, backend)
    assert outcomes == ["failed", "failed"]
    assert leaks == {"descriptors": 0, "threads": 0, "buckets": 0}


def test_waking_forgotten_waits_spares_other_communicators(slow_link: None) -> None:
    bystanders = _threads_as_ranks(2, managed=True)
    tensors = [torch.ones(3), torch.ones(3)]
    waiting = bystanders[0].allreduce(tensors[0])
    assert _abort_in_transit("all_to_all", "gloo")[0] == ["failed", "failed"]
    wait_ended([waiting, bystanders[1].allreduce(tensors[1])])
    assert waiting.error is None
    assert tensors[0].tolist() == [2.0] * 3
    for communicator in bystanders:
        communicator.retire()


def test_a_failed_exchange_returns_only_when_gloo_has_stopped_receiving(
    slow_link: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    communicators = _threads_as_ranks(2, managed=True)
    resources = communicators[0]._group
    with monkeypatch.context() as patch, ThreadPoolExecutor(2) as pool:
        # Data keeps arriving, as it does from the kernel's buffer after a shutdown.
        patch.setattr(resources.sockets, "shut_down", lambda: None)
        outcomes = pool.map(_transfer, ["exchange"] * 2, communicators, torch.zeros(2, _BUCKET_ELEMENTS))
        _await_transit(communicators[0])
        communicators[0].abort("for the test")
        try:
            assert next(outcomes) == "failed"
            with pytest.raises(RuntimeError, match="pair closure"):
                resources.group.recv([torch.zeros(1)], 1, 0)
        finally:
            patch.undo()
            resources.sockets.shut_down()
    for communicator in communicators:
        communicator.retire()


def _abort_without_gloos_symbols(rank: Rank) -> tuple[list[bool], str]:
    def missing() -> None:
        raise AttributeError("undefined symbol")

    gloo_waits._library = missing
    gloo.GLOO_ABORT_S = 0
    communicators = _threads_as_ranks(2, timeout_ms=200, managed=True)
    for communicator in communicators:
        communicator.renewed_s = time.monotonic() + 3_600
    operations = [one.all_to_all(*torch.zeros(2, _BUCKET_ELEMENTS)) for one in communicators]
    _await_transit(communicators[0])
    communicators[0].abort("for the test")
    wait_ended(operations, 15)
    return [operation.error is not None for operation in operations], str(operations[0].error)


def test_an_aborted_operation_ends_even_if_gloos_thread_cannot_be_woken(slow_link: None) -> None:
    assert run_ranks(_abort_without_gloos_symbols, 1) == [([True, True], "for the test")]


def test_a_communicator_without_found_connections_still_ends_its_operations(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(gloo, "parse_listener", lambda record: None)
    communicators = _threads_as_ranks(2, timeout_ms=2_000)
    operation = communicators[0].allreduce(torch.ones(3))
    assert not operation.poll()
    communicators[0].abort("for the test")
    assert operation.poll()
    assert str(operation.error) == "for the test"
    for communicator in communicators:
        communicator.retire()


def test_an_operation_uses_the_communicators_timeout() -> None:
    communicators = _threads_as_ranks(2, timeout_ms=1_000)
    operation = communicators[0].allreduce(torch.ones(3))
    heard: queue.SimpleQueue[str] = queue.SimpleQueue()
    operation.add_done_callback(lambda: heard.put(threading.current_thread().name))
    wait_ended([operation], 10)
    assert "1000ms" in str(operation.error)
    assert heard.get(timeout=30) != "MainThread"
    operation.add_done_callback(lambda: heard.put("at once"))
    assert heard.get_nowait() == "at once" and heard.empty()
    for communicator in communicators:
        communicator.retire()


def test_a_dropped_communicator_is_destroyed_without_being_retired() -> None:
    communicators = _threads_as_ranks(2)
    before = len(gloo._live_groups)
    assert before >= 2
    operation = communicators[0].allreduce(torch.ones(3))
    communicators.clear()
    wait_ended([operation], 5)
    assert operation.error is not None
    deadline = time.monotonic() + 10
    while len(gloo._live_groups) > before - 2 and time.monotonic() < deadline:
        time.sleep(0.01)
    assert len(gloo._live_groups) <= before - 2


def test_averages_are_refused_and_the_error_names_the_fix() -> None:
    communicator = GlooBackend().create(CommunicatorSpec(HashStore(), 0, 1, 1, 1_000))
    with pytest.raises(ValueError, match="divide by the number of contributors"):
        communicator.allreduce(torch.ones(1), ReduceOp.AVG)


def test_a_peer_that_does_not_arrive_is_named_within_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        gloo, "_BUILD_GRACE_MS", 30_000
    )  # A busy machine must not be mistaken for a hung store.
    started = time.monotonic()
    with pytest.raises(
        CommunicatorTimeout, match="timed out after 1 seconds; missing: replica rank 1"
    ) as caught:
        GlooBackend().create(
            CommunicatorSpec(HashStore(), 0, 2, 3, timeout_ms=60_000, build_timeout_ms=1_000)
        )
    assert caught.value.peer_rank == 1
    assert isinstance(caught.value, TimeoutError), "as torchft's groups in child processes raise"
    assert time.monotonic() - started < 10


class _SilentStore(Store):
    """A store whose host is frozen: calls hang, on whatever thread."""

    def set(self, key: str, value: str) -> None:
        threading.Event().wait(20)

    def check(self, keys: list[str]) -> bool:
        threading.Event().wait(20)
        return False


def test_a_store_that_hangs_does_not_hang_the_build() -> None:
    started = time.monotonic()
    with pytest.raises(CommunicatorError, match="did not return within"):
        GlooBackend().create(CommunicatorSpec(_SilentStore(), 0, 2, 3, timeout_ms=1_000))
    assert time.monotonic() - started < 10


def test_with_one_member_every_operation_completes_immediately() -> None:
    communicator = GlooBackend().create(CommunicatorSpec(HashStore(), 0, 1, 1, 1_000))
    tensor = torch.tensor([1.0, float("nan")])
    operation = communicator.allreduce(tensor)
    assert operation.poll() and operation.error is None
    assert tensor[0] == 1.0
    gathered = [torch.zeros(2)]
    communicator.process_group().allgather([gathered], [torch.ones(2)]).wait()
    assert gathered[0].tolist() == [1.0, 1.0]
    communicator.abort("enough")
    assert communicator.allreduce(tensor).error is communicator.error
    communicator.retire()


def test_a_tensor_that_gloo_cannot_reduce_is_rejected_and_the_communicator_stays_usable() -> None:
    communicators = _threads_as_ranks(2)
    for tensor, sentence in [
        (torch.ones(1, dtype=torch.int16), r"torch.int16, which gloo does not reduce: cast it"),
        (torch.ones(1, device="meta"), r"on meta, but gloo reduces cpu tensors: move it"),
        (torch.ones(4, 4)[:, :2], r"shape \(4, 2\) is not contiguous"),
    ]:
        with pytest.raises(ValueError, match=sentence):
            communicators[0].allreduce(tensor)
    tensors = [torch.ones(1), torch.ones(1)]
    wait_ended(
        [communicator.allreduce(tensor) for communicator, tensor in zip(communicators, tensors, strict=True)],
        5,
    )
    assert float(tensors[1]) == 2.0
    for communicator in communicators:
        communicator.retire()


def _renewed_deadline(rank: Rank) -> tuple[bool, bool, str] | None:
    """Rank 1 comes three timeouts late to the first operation, and never to the second."""
    mesh = mesh_over(rank.store("mesh"), rank.rank)
    communicator = rank.communicator(timeout_ms=1_000, build_timeout_ms=20_000, rendezvous=mesh)
    communicator.renewed_s = time.monotonic() + 3_600  # As if it were renewed all the time.
    before = communicator.progress()
    time.sleep(3 * rank.rank)
    first = communicator.allreduce(torch.ones(100_000))
    wait_ended([first])
    if rank.rank == 1:
        return None
    moved = communicator.progress() - before >= 400_000
    communicator.renew_deadline()
    second = communicator.allreduce(torch.ones(1))
    wait_ended([second])
    return first.error is None, moved, str(second.error)


@pytest.mark.e2e
def test_under_a_manager_only_time_without_progress_or_renewal_counts() -> None:
    assert run_ranks(_renewed_deadline, 2)[0] == (True, True, "gloo: an operation moved no data for 1000 ms")
