"""The production communicator over the fake NCCL. No test may break a library rule or leak."""

from __future__ import annotations

import dataclasses
import gc
import math
import random
import threading
import time
import weakref
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from torch.distributed import HashStore, ReduceOp

from fake_cuda.build import BLOCKING_RCCLS, NCCL_LACKS
from fake_cuda.control import broken_links, eventually
from fake_cuda.members import Make, Member, begin_build, build, checked_members, outcome
from torchft_plus.core.communicators.base import CommunicatorSpec
from torchft_plus.core.communicators.errors import CommunicatorError, CommunicatorTimeout
from torchft_plus.core.communicators.nccl import backend
from torchft_plus.core.communicators.nccl.api import DTYPES
from torchft_plus.core.communicators.nccl.handle import hung_aborts
from torchft_plus.core.communicators.nccl.leaks import (
    MAX_BLOCKED_BUILDS,
    MAX_HUNG_ABORTS,
    may_restart_in_turn,
)

FOR_EVER_MS = 600_000
libraries = pytest.mark.parametrize("nccl", NCCL_LACKS)
# The first test may have to download and compile the fakes.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture
def make(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Make]:
    yield from checked_members(tmp_path, monkeypatch)


def test_every_dtype_and_reduction_gives_the_expected_result(make: Make) -> None:
    build(members := make(3))
    folds = {
        ReduceOp.SUM: torch.sum,
        ReduceOp.PRODUCT: torch.prod,
        ReduceOp.MAX: torch.amax,
        ReduceOp.MIN: torch.amin,
    }
    for dtype in DTYPES:
        for (op, fold), size in zip(folds.items(), (300_001, 7, 100, 100), strict=True):
            rows = torch.randint(-3 * dtype.is_signed, 4, (3, size)).to(dtype)
            expected = fold(rows, 0).to(dtype)
            assert not any(
                [
                    *map(
                        outcome,
                        [one.communicator.allreduce(row, op) for one, row in zip(members, rows, strict=True)],
                    )
                ]
            )
            assert all(torch.equal(row, expected) for row in rows), (dtype, op)
    assert members[0].fake["priority"] == -5


@pytest.mark.parametrize("kernel_ends", [0, 1])
def test_an_asynchronous_error_fails_operations_even_if_their_event_completed(
    make: Make, kernel_ends: int
) -> None:
    build(members := make(2))
    members[0].fake["errors_end_kernels"], members[0].fake["kernel.error"] = kernel_ends, 1
    with members[0].fake.holding(
        0
    ):  # The error is raised after everything is posted, so that the launcher thread does not see it.
        operations = [members[0].communicator.allreduce(torch.ones(4)) for _ in range(3)]
        eventually(lambda: len(members[0].communicator._running) == 3)
    assert all(map(outcome, operations))
    assert build(members) == "init"


def test_a_sticky_error_ends_the_process_with_a_clear_message(make: Make) -> None:
    build(members := make(2, abort_timeout_ms=100, stuck_timeout_ms=100))
    operation = members[0].spin()
    members[0].fake.library.fake_poison(members[0].device, 700)
    eventually(lambda: members[0].fatal_messages)
    assert operation.error or not operation.poll()
    assert (
        "must be restarted" in members[0].fatal_messages[0]
        and "illegal memory access" in members[0].fatal_messages[0]
    )
    members[0].communicator.stopped.wait(20)
    members[0].fatal_messages.clear()


def test_a_sticky_error_while_an_operation_is_posted_leaves_no_thread(make: Make, monkeypatch) -> None:
    build(members := make(2, abort_timeout_ms=100, stuck_timeout_ms=100))
    first, post = members[0], members[0].communicator._post

    def post_and_fail(task):
        post(task)
        first.fake.library.fake_poison(first.device, 700)

    monkeypatch.setattr(first.communicator, "_post", post_and_fail)
    first.communicator.allreduce(torch.ones(4))
    eventually(lambda: first.fatal_messages)
    waiter = f"nccl wait {first.communicator.spec.quorum_id}"
    eventually(lambda: waiter not in [one.name for one in threading.enumerate()], 5)
    first.communicator.stopped.wait(20)
    first.fatal_messages.clear()


def test_a_member_that_does_not_arrive_is_named(make: Make) -> None:
    first, second = make(2)
    for future in begin_build([first, None, second], build_timeout_ms=500):
        with pytest.raises(CommunicatorTimeout, match="rank 1 did not arrive") as caught:
            future.result(20)
        assert caught.value.peer_rank == 1
    build([first, second])


@pytest.mark.parametrize(
    ("nccl", "way", "ending"),
    [
        ("new", "init", "deadline"),
        ("new", "shrink", "cancel"),
        ("new", "grow", "cancel"),
        ("rccl-2.30.7", "init", "cancel"),
        ("rccl-2.30.7", "shrink", "deadline"),
    ],
)
def test_a_hung_build_is_abandoned_and_freed(make: Make, nccl: str, way: str, ending: str) -> None:
    members = make(4, nccl)
    build(members[:3])
    members, cancelled = members[: {"shrink": 2, "init": 3, "grow": 4}[way]], threading.Event()
    members[1].fake[f"{way}.hang_ms"] = FOR_EVER_MS
    builds = begin_build(
        members, cancelled=cancelled, build_timeout_ms=1_000 if ending == "deadline" else FOR_EVER_MS
    )
    eventually(lambda: not members[1].fake[f"{way}.hang_ms"])
    if ending == "cancel":
        cancelled.set()
    assert all(isinstance(future.exception(20), CommunicatorError) for future in builds)
    assert build(members) == "init"
    eventually(lambda: all(one.fake["communicators"] == 1 for one in members))


def _abandon_build(members: list[Member], way: str, **options: object) -> None:
    """The last member stops responding inside the library, and the quorum is then cancelled."""
    cancelled, blocked = threading.Event(), [one.fake["blocked_calls"] for one in members]
    members[-1].fake[f"{way}.hang_ms"] = FOR_EVER_MS
    builds = begin_build(members, cancelled=cancelled, build_timeout_ms=FOR_EVER_MS, **options)
    eventually(
        lambda: all(one.fake["blocked_calls"] > count for one, count in zip(members, blocked, strict=True))
    )
    cancelled.set()
    assert all(isinstance(future.exception(20), CommunicatorError) for future in builds)


@pytest.mark.parametrize(
    ("rccl", "way", "ending"),
    [
        ("rccl", "init", "deadline"),
        ("rccl", "shrink", "cancel"),
        ("rccl-2.30", "init", "cancel"),
        ("rccl-2.30", "shrink", "deadline"),
    ],
)
def test_nothing_is_aborted_under_a_build_that_blocks_in_rccl(
    make: Make, rccl: str, way: str, ending: str
) -> None:
    members = make(4, rccl, grace_ms=50)
    build(members if way == "shrink" else members[:3])
    if ending == "cancel":
        _abandon_build(members[:3], way)
    else:
        members[2].fake[f"{way}.hang_ms"] = FOR_EVER_MS
        builds = begin_build(members[:3], build_timeout_ms=2_000)
        assert all(isinstance(future.exception(20), CommunicatorTimeout) for future in builds)
    eventually(lambda: "nccl abort" not in [one.name for one in threading.enumerate()])
    survivors = members[:2]
    assert build(survivors) == "init"
    # The blocked call keeps its own communicator and a shrink's parent. All is freed when it returns.
    assert [one.fake["communicators"] for one in survivors] == [2 + (way == "shrink")] * 2
    for one in survivors:
        one.fake["fail_builds"] = 1
    eventually(lambda: all(one.fake["communicators"] == 1 for one in survivors))


@pytest.mark.parametrize("contributors", [3, 4])
def test_blocked_builds_restart_only_the_oldest_member_and_only_if_others_hold_the_state(
    make: Make, contributors: int
) -> None:
    members = make(3, "rccl", grace_ms=50)
    for _ in range(MAX_BLOCKED_BUILDS + 1):
        assert not any(one.fatal_messages for one in members)
        _abandon_build(members, "init", contributors=contributors)
    assert [len(one.fatal_messages) for one in members] == [int(contributors == 4), 0, 0]
    members[0].fatal_messages.clear()


def test_blocked_link_tests_restart_no_group_until_they_exceed_their_own_bound(
    make: Make, monkeypatch
) -> None:
    members = make(2, "rccl", grace_ms=50)
    for _ in range(MAX_BLOCKED_BUILDS + 1):
        _abandon_build(members, "init", contributors=4, ahead=True, is_test=True)
    monkeypatch.setattr(backend, "may_restart_in_turn", lambda spec: True)
    _abandon_build(members, "init", contributors=4)
    assert not any(one.fatal_messages for one in members)
    monkeypatch.setattr(backend, "MAX_BLOCKED_TESTS", MAX_BLOCKED_BUILDS)
    build(members, contributors=4)
    assert all("5 build(s) of link tests" in one.fatal_messages.pop() for one in members)


def test_hung_aborts_restart_their_member_but_only_if_others_hold_the_state(make: Make) -> None:
    build(members := make(4, "old", grace_ms=10, abort_timeout_ms=10))
    leaking = members[2]
    for count in range(1, MAX_HUNG_ABORTS + 2):
        leaking.fake["free.hang_ms"] = FOR_EVER_MS
        build(members, contributors=4)
        eventually(lambda count=count: leaking.fake["free.reached"] == hung_aborts(leaking.settings) == count)
    for _ in range(12):
        build(members, contributors=3)
    assert not any(one.fatal_messages for one in members)
    eventually(lambda: build(members, contributors=4) and leaking.fatal_messages, 60)
    assert "abort(s)" in leaking.fatal_messages.pop()
    leaking.fake["end_hangs"] = 1
    eventually(lambda: not leaking.settings.overdue_s)


@pytest.mark.parametrize("size", range(2, 12))
def test_restarts_in_turn_reach_every_member_and_leave_three_holders(size: int) -> None:
    for holders in range(size + 1):
        spec = CommunicatorSpec(HashStore(), 0, size, 0, 1, contributors=holders)
        reached = set()
        for quorum_id in range(0, 80, 4):
            specs = [dataclasses.replace(spec, rank=rank, quorum_id=quorum_id) for rank in range(size)]
            restarting = {one.rank for one in specs if may_restart_in_turn(one)}
            assert not restarting or holders - len(restarting) >= 3
            reached |= restarting
    assert len(reached) == (size if size >= 4 else 0)


@pytest.mark.parametrize("nccl", ["new", "rccl"])
def test_the_old_communicator_is_freed_first_only_if_memory_is_short(make: Make, nccl: str) -> None:
    build(members := make(2, nccl))
    fake = members[0].fake
    fake["abort.hang_ms"] = FOR_EVER_MS
    build(members)
    assert fake["communicators"] == 2
    fake["end_hangs"] = 1
    eventually(lambda: fake["communicators"] == 1)
    fake["memory_mb"] = fake["library_mb"] + 1
    build(members)
    assert fake["out_of_memory"] == 0


def test_a_lack_of_memory_is_named_and_the_next_build_makes_room(make: Make, monkeypatch) -> None:
    members = make(2, grace_ms=50)
    fake = members[0].fake
    fake["memory_mb"] = 15  # All of it is free, so it does not look short.
    error = begin_build(members)[0].exception(20)
    assert "GPU memory may be the cause: cpu:1 had 15 MB free" in str(error)
    eventually(lambda: not fake["communicators"])
    monkeypatch.setattr(torch.cuda, "empty_cache", lambda: fake.__setitem__("memory_mb", 17))
    assert not any(future.exception(20) for future in begin_build(members))
    assert "cpu:1 had 1 MB free" in str(outcome(members[0].communicator.allreduce(torch.ones(4))))


def test_the_cache_is_not_emptied_while_a_kernel_waits_for_a_peer(make: Make, monkeypatch) -> None:
    build(members := make(2))
    emptied = threading.Event()
    memory = members[0].settings.memory
    monkeypatch.setattr(torch.cuda, "empty_cache", emptied.set)
    members[0].settings.enter_thread()
    members[0].fake["memory_mb"] = members[0].fake["library_mb"]
    operation = members[0].spin()
    memory.make_room(0.1, lambda: False)
    assert not emptied.is_set()
    assert not outcome(members[1].communicator.allreduce(torch.ones(4))) and not outcome(operation)
    memory.make_room(20, lambda: False)
    assert emptied.is_set()


def test_a_build_does_not_depend_on_the_cache_being_emptied(make: Make, monkeypatch) -> None:
    members = make(2)
    device_is_idle = threading.Event()
    monkeypatch.setattr(torch.cuda, "empty_cache", device_is_idle.wait)
    monkeypatch.setattr(members[0].settings.memory, "is_short", lambda: True)
    try:
        assert not any(future.exception(20) for future in begin_build(members, build_timeout_ms=3_000))
        assert "nccl memory" in [one.name for one in threading.enumerate()]
    finally:
        device_is_idle.set()


@pytest.mark.parametrize("is_running", [True, False])
def test_a_link_test_leaves_other_communicators_alone_and_frees_itself(make: Make, is_running: bool) -> None:
    members = make(3, grace_ms=50)
    build(members, timeout_ms=FOR_EVER_MS)
    quorum = [one.communicator for one in members]
    for one in members:
        if not is_running:
            one.communicator.retire()
        one.communicator = None
    assert build(members[:2], timeout_ms=FOR_EVER_MS, ahead=True, is_test=True) == "init"
    tests = [one.communicator for one in members[:2]]
    for test in tests:
        test.retire()
    eventually(lambda: all(test.handle.gone.is_set() for test in tests))
    assert [one.fake["communicators"] for one in members] == [1, 1, 1]
    if is_running:
        assert not any([*map(outcome, [one.allreduce(torch.ones(4)) for one in quorum])])
    # A test that has only just ended is no parent either.
    build(members[:2], ahead=True, is_test=True)
    for communicator in quorum:
        communicator.retire()
    assert build(members[:2]) == "shrink"


@pytest.mark.parametrize("nccl", ["new", "rccl"])
def test_after_a_failed_shrink_the_parent_is_aborted_before_its_child(make: Make, nccl: str) -> None:
    build(members := make(3, nccl, grace_ms=50))
    for one in members[:2]:
        one.fake["shrink.error"] = 1
    assert all(isinstance(future.exception(20), CommunicatorError) for future in begin_build(members[:2]))
    eventually(lambda: not any(one.fake["communicators"] for one in members[:2]))
    assert build(members[:2]) == "init"


def test_the_timeout_counts_from_the_last_progress(make: Make) -> None:
    build(members := make(2), timeout_ms=1_000, build_timeout_ms=30_000)
    communicator = members[0].communicator
    assert communicator.progress() == 1 and communicator.renewed_s > 0
    communicator.renewed_s = math.inf
    operation = members[0].spin()
    assert not communicator.stopped.wait(1.2)
    communicator.renew_deadline()
    assert isinstance(outcome(operation), CommunicatorTimeout) and communicator.progress() == 1


def test_a_handle_that_the_library_returns_too_late_is_freed(make: Make) -> None:
    members = make(2)
    members[0].fake["init_call.hang_ms"] = FOR_EVER_MS
    assert all(
        isinstance(future.exception(20), CommunicatorTimeout)
        for future in begin_build(members, build_timeout_ms=700)
    )
    build(members)


@libraries
@pytest.mark.parametrize(
    ("size", "told"), [(4, False), (1 << 20, True)], ids=["in flight, deadline", "first use, told"]
)
def test_operations_end_when_their_peer_is_gone(make: Make, nccl: str, size: int, told: bool) -> None:
    members = make(3, nccl)
    build(members, timeout_ms=FOR_EVER_MS if told else 1_500, build_timeout_ms=30_000)
    survivors = members[1:]
    before = survivors[0].fake["kernel.reached"] + survivors[0].fake["connect.reached"]
    operations = [
        one.communicator.allreduce(torch.ones(count)) for one in survivors for count in (size, 4, 1 << 20)
    ]
    eventually(
        lambda: all(one.fake["kernel.reached"] + one.fake["connect.reached"] > before for one in survivors)
    )
    for one in survivors if told else ():
        one.communicator.abort("the mesh says so")
        one.communicator.abort("a second time")
    for operation in operations:
        assert ("the mesh says so" if told else "1500 ms") in str(outcome(operation))
    assert not any(one.fake["kernels_running"] for one in survivors)
    assert build(survivors) == ("shrink" if (nccl, size) == ("new", 4) or "2.30" in nccl else "init")


@pytest.mark.parametrize("late", ["next post", "end of the post"])
def test_a_post_that_overlaps_the_revoke_does_not_cost_the_shrink(make: Make, monkeypatch, late: str) -> None:
    build(members := make(3, "rccl-2.30.7", grace_ms=3_000))
    fake, communicator = members[1].fake, members[1].communicator
    fake["revoke.hang_ms"] = 300
    if late == "next post":
        post = communicator._post

        def post_during_the_revoke(task):
            eventually(lambda: fake["revoke.reached"])
            post(task)

        monkeypatch.setattr(communicator, "_post", post_during_the_revoke)
        operation = communicator.allreduce(torch.ones(4))
        eventually(lambda: communicator._posting)
        communicator.abort("now")
    else:
        fake["launch.hang_ms"] = 300
        operation = members[1].spin()
        communicator.abort("now")
    assert outcome(operation)
    assert build(members[1:]) == "shrink"


def test_an_abort_ends_a_call_that_is_stuck_in_the_library(make: Make) -> None:
    build(members := make(2))
    fake = members[0].fake
    fake["call.hang_ms"] = FOR_EVER_MS
    operation = members[0].communicator.allreduce(torch.ones(4))
    eventually(lambda: not fake["call.hang_ms"])
    members[0].communicator.abort("now")
    assert outcome(operation)
    assert fake["violations"] == 1, "as a last resort the abort goes under the call"
    fake["violations"] = 0
    build(members)


def test_no_member_frees_its_communicator_before_the_slowest_has_stopped(make: Make) -> None:
    build(members := make(3))
    fast, slow = members[:2]
    for one in (fast, slow):
        one.spin()
        one.communicator.allreduce(
            torch.ones(1 << 20)
        )  # Its first use must not make the kernel before it irrevocable.
    store = torch.distributed.HashStore()
    builder = threading.Thread(target=fast.build, args=(store, 0, 2))
    builder.start()
    builder.join(1.5)
    assert (fast.fake["revoke.reached"], fast.fake["abort.reached"], slow.fake["kernels_running"]) == (
        1,
        0,
        1,
    )
    slow.build(store, 1, 2)
    builder.join(20)
    eventually(lambda: fast.fake["communicators"] == slow.fake["communicators"] == 1)


def test_a_failed_call_whose_kernel_runs_does_not_count_as_stopped(make: Make, monkeypatch) -> None:
    build(members := make(2, grace_ms=4_000))
    fake, communicator = members[0].fake, members[0].communicator
    post, resumed = communicator._post, threading.Event()

    def post_and_pause(task):
        post(task)
        resumed.wait(60)

    monkeypatch.setattr(communicator, "_post", post_and_pause)
    fake["launch.error"] = 1
    members[0].spin()
    eventually(lambda: communicator.error)
    stopped_early = communicator.stopped.wait(0.5)
    resumed.set()
    assert not stopped_early and communicator.stopped.wait(20)


def test_the_fake_faults_a_peer_on_an_early_abort(make: Make) -> None:
    build(members := make(3, abort_timeout_ms=100, stuck_timeout_ms=100))
    members[1].spin()
    members[0].communicator.handle.abort()
    assert members[1].communicator.stopped.wait(20)
    assert "illegal memory access" in members[1].fatal_messages[0]
    members[1].fatal_messages.clear()


@pytest.mark.parametrize(
    ("nccl", "blocked"),
    [
        ("new", "in the call"),
        ("old", "before the call"),
        ("rccl", "in the call"),
        ("rccl-2.30", "before the call"),
        ("rccl-2.30.7", "in the call"),
    ],
)
def test_a_deadline_holds_while_the_context_is_locked(
    make: Make, nccl: str, blocked: str, monkeypatch
) -> None:
    build(members := make(2, nccl))
    fake, runtime, communicator = members[0].fake, members[0].settings.runtime, members[0].communicator
    fake["context_lock"] = 1
    operations, follow, arrived = [members[0].spin()], runtime.follow, threading.Event()

    def follow_around_the_lock(stream: int, event: int) -> None:
        """The launcher calls this before each launch. Both need the context."""
        monkeypatch.setattr(runtime, "follow", follow)
        if blocked == "in the call":
            follow(stream, event)
        arrived.set()
        eventually(lambda: fake["device_syncs_waiting"])
        communicator.renew_deadline()
        communicator.spec = dataclasses.replace(communicator.spec, timeout_ms=1_500)
        if blocked == "before the call":
            follow(stream, event)

    monkeypatch.setattr(runtime, "follow", follow_around_the_lock)
    operations += [communicator.allreduce(torch.ones(4)) for _ in range(30)]
    eventually(arrived.is_set)
    assert fake.library.cudaDeviceSynchronize() == 0
    assert all(map(outcome, operations))
    if nccl in BLOCKING_RCCLS and blocked == "in the call":
        # RCCL launches on the caller's thread, so only the last resort ends the deadlock: an abort under the call.
        eventually(lambda: fake["violations"] == 2)
        fake["violations"] = 0
    build(members)


@pytest.mark.parametrize(
    ("nccl", "point"), [("new", "revoke"), ("new", "abort"), ("old", "abort"), ("old", "free")]
)
def test_a_hung_abort_blocks_nothing_and_eventually_releases_its_tensors(
    make: Make, nccl: str, point: str
) -> None:
    build(members := make(3, nccl, abort_timeout_ms=300))
    fake, tensor = members[0].fake, torch.ones(4)
    fake[f"{point}.hang_ms"] = FOR_EVER_MS
    operation, alive = members[0].communicator.allreduce(tensor), weakref.ref(tensor)
    del tensor
    eventually(lambda: fake["kernels_running"])
    build(members[:2], build_timeout_ms=4_000)
    assert outcome(operation)
    if (nccl, point) == ("old", "abort"):
        assert alive() is not None, "its kernel still runs"
        fake["end_hangs"] = 1
    eventually(lambda: (gc.collect(), alive())[1] is None)


@pytest.mark.parametrize("rccl", ["rccl-2.30", "rccl-2.30.7"])
@pytest.mark.parametrize("is_missed", [False, True])
def test_a_queued_kernel_is_aborted_only_if_the_revoke_has_missed_it(
    make: Make, rccl: str, is_missed: bool
) -> None:
    build(members := make(2, rccl, abort_timeout_ms=FOR_EVER_MS))
    fake, communicator = members[0].fake, members[0].communicator
    fake["revoke_misses_queued"] = is_missed
    with fake.holding(0):
        operations = [communicator.allreduce(torch.ones(4)) for _ in range(3)]
        assert communicator.wait_for_launches(20)
        communicator.abort("now")
        eventually(lambda: fake["revoke.reached"] and (not is_missed or communicator.handle.poll()))
    assert all(map(outcome, operations)) and communicator.stopped.wait(20)
    assert fake["abort.reached"] == is_missed
    build(members)


def test_a_kernel_that_ignores_its_abort_ends_the_process(make: Make) -> None:
    build(members := make(2, abort_timeout_ms=100, stuck_timeout_ms=200))
    members[0].fake["deaf_kernel.hang_ms"] = FOR_EVER_MS
    members[0].spin()
    members[0].communicator.abort("now")
    eventually(lambda: members[0].fatal_messages)
    assert "still runs" in members[0].fatal_messages.pop()


@libraries
def test_parts_stay_in_replica_rank_order_as_members_join_and_leave(make: Make, nccl: str) -> None:
    a, b, c, d = make(4, nccl)
    ways = []
    for members in ([a, b], [a, b, c, d], [a, c, d], [d, a], [b, d, a]):
        ways.append(build(members))
        size = len(members)
        given = torch.arange(size * size, dtype=torch.float32).view(size, size)
        gathered, exchanged, summed = (
            torch.zeros(size, size * size),
            torch.zeros(size, size),
            torch.zeros(size, 1),
        )
        works = []
        for rank, one in enumerate(members):
            one.communicator.all_gather(gathered[rank], given[rank])
            one.communicator.all_to_all(exchanged[rank], given[rank])
            works.append(
                one.communicator.process_group().reduce_scatter([summed[rank]], [given[rank]], ReduceOp.SUM)
            )
        assert all(work.wait() for work in works)
        assert (
            gathered.eq(given.flatten()).all()
            and exchanged.equal(given.t())
            and summed.flatten().equal(given.sum(0))
        )
    assert ways == [
        "init",
        "grow" if nccl == "new" else "init",
        "init" if nccl == "old" else "shrink",
        "init",
        "init",
    ]


def test_members_with_different_libraries_build_by_init(make: Make) -> None:
    members = make(1, "old") + make(2)
    assert [build(members[:2]), build(members), build(members[:2])] == ["init"] * 3


@libraries
def test_aborts_at_random_moments_break_no_rule_and_pass_no_garbage(make: Make, nccl: str) -> None:
    members, draw = make(4, nccl), random.Random(0)
    for _ in range(10):
        build(some := draw.sample(members, draw.randint(2, 4)))
        sizes, started = [draw.choice([4, 20_000]) for _ in range(8)], []
        for one in some:
            one.fake["call_us"] = draw.choice([0, 200])
            started += [(tensor := torch.ones(size), one.communicator.allreduce(tensor)) for size in sizes]
        for one in some:
            time.sleep(draw.random() * 0.01)
            one.communicator.abort("now")
        assert all(outcome(operation) or tensor.eq(len(some)).all() for tensor, operation in started)


def test_invalid_arguments_raise_and_leave_the_communicator_usable(make: Make) -> None:
    build(members := make(2))
    communicator, ones = members[0].communicator, torch.ones(4, dtype=torch.int32)
    for mistake in (
        *(
            lambda op=op: communicator.allreduce(ones, op)
            for op in (ReduceOp.BAND, ReduceOp.BOR, ReduceOp.BXOR, ReduceOp.AVG)
        ),
        lambda: communicator.allreduce(ones[::2]),
        lambda: communicator.allreduce(ones.short()),
        lambda: communicator.allreduce(ones.to("meta")),
        lambda: communicator.all_gather(ones, ones),
        lambda: communicator.all_to_all(ones[:3], ones[:3]),
        lambda: communicator.process_group().send([ones], 2),
        lambda: communicator.process_group().allgather([[ones]], [ones]),
    ):
        with pytest.raises(ValueError):
            mistake()
    assert not any([*map(outcome, [one.communicator.allreduce(torch.ones(0)) for one in members])])


def test_every_collective_has_a_deadline_and_a_communicator_without_successor_is_freed(
    make: Make,
) -> None:
    build(members := make(2), timeout_ms=1_000, build_timeout_ms=30_000)
    with pytest.raises(CommunicatorTimeout):
        members[0].communicator.process_group().recv([torch.ones(1)], 1).wait()
    eventually(lambda: members[0].fake["communicators"] == members[0].fake["streams"] == 0)


def test_an_operation_that_still_waits_for_its_inputs_ends_no_process(make: Make) -> None:
    build(members := make(2, abort_timeout_ms=100, stuck_timeout_ms=300, grace_ms=100))
    with members[0].fake.holding(0):
        operation = members[0].communicator.allreduce(torch.ones(4))
        eventually(lambda: members[0].communicator._running)
        members[0].communicator.abort("now")
        assert outcome(operation) and not members[0].communicator.quiet.wait(1.5)


def test_the_fake_counts_and_charges_the_bytes_of_a_ring_by_link(make: Make) -> None:
    members = make(3)  # On GPUs 1, 2 and 3, of which the last two share a node.
    for one in members:
        one.fake["gpus_per_node"], one.fake["network_bytes_per_s"] = 2, 1_000_000
    build(members)
    for one in members:
        one.fake["network_bytes"] = one.fake["nvlink_bytes"] = one.fake["network_charged_us"] = 0
    assert not any([*map(outcome, [one.communicator.allreduce(torch.ones(300)) for one in members])])
    names = ("builds", "network_bytes", "network_charged_us", "nvlink_bytes")
    assert [[one.fake[name] for name in names] for one in members] == [
        [1, 1600, 1600, 0],
        [1, 0, 0, 1600],
        [1, 1600, 1600, 0],
    ]


def test_the_charge_for_a_build_ends_with_its_quorum(make: Make) -> None:
    members, cancelled = make(2), threading.Event()
    for one in members:
        one.fake["build_ms"] = FOR_EVER_MS
    builds = begin_build(members, cancelled=cancelled, build_timeout_ms=FOR_EVER_MS)
    eventually(lambda: all(one.fake["builds"] for one in members))
    assert not any(future.done() for future in builds)
    cancelled.set()
    assert all(isinstance(future.exception(20), CommunicatorError) for future in builds)


@pytest.mark.parametrize(
    ("shows", "told"),
    [("culprit", [1]), ("neighbour", [2]), ("everywhere", [0, 1, 2]), ("silence", [])],
)
def test_a_broken_link_stops_every_member_and_only_some_get_an_error(
    make: Make, tmp_path: Path, shows: str, told: list[int]
) -> None:
    build(members := make(3, grace_ms=100), timeout_ms=1000, build_timeout_ms=30_000)
    with broken_links(tmp_path, shows, [members[1].device]):
        operations = [one.communicator.allreduce(torch.ones(4)) for one in members]
        errors = [outcome(one) for one in operations]
    assert all(errors)
    assert [rank for rank, error in enumerate(errors) if not isinstance(error, CommunicatorTimeout)] == told
    build(members)
