"""Managers in threads, with a real Lighthouse and real gloo: what a script sees when a step fails midway."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest
import torch
from torch import nn
from torch._C._distributed_c10d import TCPStore
from torch.distributed import ReduceOp

from lighthouse.common.timeouts import Timeouts
from lighthouse.core.failure_detector import FailureDetector
from torchft_plus import ManagedProcessGroup, Manager
from torchft_plus.scripting.torchft_api.coordination import LighthouseServer
from torchft_plus.scripting.torchft_api.process_group import FakeProcessGroupWrapper, ProcessGroupGloo

SUM = ReduceOp.SUM


class Member:
    """One rank of one group."""

    def __init__(
        self, group: int, rank: int, manager: Manager, pg: FakeProcessGroupWrapper, meet: threading.Barrier
    ):
        self.group, self.rank, self.manager, self.pg = group, rank, manager, pg
        self._meet = meet

    def fail_next(self) -> None:
        """Make the next reduction break this communicator, without ending any process."""
        self.pg.report_future_error(RuntimeError("on demand"))

    def meet(self) -> None:
        """A collective inside the group."""
        self._meet.wait(60)


def run_groups(
    run: Callable[[Member], Any], groups: int = 2, ranks: int = 1, timeout_s: float = 40, **options: Any
) -> list[list[Any]]:
    """Call ``run`` on all ranks of all groups, and return the results by group and rank."""
    lighthouse = LighthouseServer("127.0.0.1:0", groups, timeout_ms=int(1000 * timeout_s))
    stores = [TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False) for _ in range(groups)]
    barriers = [threading.Barrier(ranks) for _ in range(groups)]

    def one(group: int, rank: int) -> Any:
        pg = FakeProcessGroupWrapper(ProcessGroupGloo(timeout=timedelta(seconds=10)))
        manager = Manager(
            pg,
            min_replica_size=groups,
            timeout=timedelta(seconds=timeout_s),
            rank=rank,
            world_size=ranks,
            store_addr="127.0.0.1",
            store_port=stores[group].port,
            lighthouse_addr=lighthouse.address(),
            replica_id=f"replica_{group}",
            **options,
        )
        try:
            return run(Member(group, rank, manager, pg, barriers[group]))
        finally:
            manager.shutdown()

    try:
        with ThreadPoolExecutor(groups * ranks) as pool:
            futures = [[pool.submit(one, group, rank) for rank in range(ranks)] for group in range(groups)]
            return [[future.result(100) for future in row] for row in futures]
    finally:
        lighthouse.shutdown()


def test_a_failed_operation_is_retried_while_the_script_waits() -> None:
    def run(member: Member) -> tuple[list[float], bool, int]:
        manager, copies = member.manager, list[float]()
        manager.start_quorum()
        for index in range(6):
            if index == 3 and member.group == 0:
                member.fail_next()
            tensor = torch.tensor([1.0 + member.group + index])
            assert manager.allreduce(tensor, reduce_op=SUM).wait()
            copies.append(float(tensor))
        committed = manager.should_commit()
        manager.start_quorum()
        tensor = torch.ones(1)
        manager.allreduce(tensor, reduce_op=SUM).wait()
        assert manager.should_commit()
        return copies, committed, manager.batches_committed()

    (first,), (second,) = run_groups(run)
    assert first == second
    copies, committed, batches = first
    assert copies == [3.0 + 2 * index for index in range(6)], (
        "no retry is seen in the values: members are the same"
    )
    # Results 0 to 2 were shown and then reposted, so all groups discard the step and its batches do not count.
    assert not committed and batches == 2


def test_results_that_no_script_has_read_are_retried_and_committed() -> None:
    def run(member: Member) -> tuple[list[float], bool, int]:
        manager = member.manager
        manager.start_quorum()
        tensors = [torch.tensor([1.0 + member.group + index]) for index in range(6)]
        works = []
        for index, tensor in enumerate(tensors):
            if index == 3 and member.group == 0:
                member.fail_next()
            works.append(manager.allreduce(tensor, reduce_op=SUM))
        works[-1].wait()  # The first three may have finished before the failure, and must not be read yet.
        copies = [float(work.wait() and tensor) for work, tensor in zip(works, tensors, strict=True)]
        committed = manager.should_commit()
        assert manager.last_outcome is not None
        return copies, committed, manager.last_outcome.retries

    (first,), (second,) = run_groups(run)
    assert first[:2] == second[:2] == ([3.0 + 2 * index for index in range(6)], True)
    assert first[2] >= 1, "the group whose communicator broke posted twice"


@pytest.mark.slow
def test_ranks_that_wait_for_each_other_in_a_cycle_do_not_deadlock() -> None:
    """Rank 0 of one group and rank 1 of the other fail in operation 7 of 40.

    Their partners have its result, and block in a collective inside their own group with a rank that is
    waiting. The retry therefore cannot run on any of these threads.
    """

    def run(member: Member) -> list[tuple[float, bool]]:
        manager, found = member.manager, list[tuple[float, bool]]()
        for step in range(3):
            manager.start_quorum()
            total = 0.0
            for index in range(40):
                if step == 1 and index == 7 and member.group == member.rank:
                    member.fail_next()
                tensor = torch.tensor([1.0 + member.group])
                manager.allreduce(tensor, reduce_op=SUM).wait()
                total += float(tensor)
                member.meet()
            found.append((total, manager.should_commit()))
        return found

    started = time.monotonic()
    results = run_groups(run, ranks=2)
    assert time.monotonic() - started < 38, "no deadline was needed"
    assert all(found == results[0][0] for group in results for found in group)
    assert results[0][0] == [(120.0, True), (120.0, False), (120.0, True)]


@pytest.mark.parametrize("looked", ["one", "none"])
def test_all_groups_refuse_a_step_if_one_script_read_a_result_that_was_replaced(looked: str) -> None:
    def run(member: Member) -> tuple[bool, int, int, int, bool]:
        manager = member.manager
        manager.start_quorum()
        tensor = torch.tensor([1.0 + member.group])
        work = manager.allreduce(tensor)
        if looked == "one" and member.group == 0:
            assert work.wait()
        if member.group == 0:
            member.fail_next()
        later = manager.allreduce(torch.ones(1))
        later.wait()
        committed = manager.should_commit()
        outcome = manager.last_outcome
        assert outcome is not None and not outcome.refused
        return (
            committed,
            manager.current_step(),
            manager.batches_committed(),
            manager.uncommitted_steps(),
            outcome.replaced,
        )

    (first,), (second,) = run_groups(run)
    assert first == second
    assert first == ((False, 1, 0, 1, True) if looked == "one" else (True, 1, 2, 0, False))


def test_consecutive_refused_steps_raise_at_max_retries() -> None:
    def run(member: Member) -> int:
        manager = member.manager
        for turn in range(5):
            manager.start_quorum()
            manager.allreduce(torch.ones(1)).wait()
            if member.group == 0:
                member.fail_next()
            manager.allreduce(torch.ones(1)).wait()
            try:
                assert not manager.should_commit()
            except RuntimeError as error:
                assert "more than max_retries=2" in str(error)
                return turn
        return -1

    assert run_groups(run, max_retries=2) == [[2], [2]]


def test_a_wait_that_times_out_early_makes_all_groups_refuse_the_step() -> None:
    gave_up = threading.Event()

    def run(member: Member) -> tuple[bool, bool, float]:
        manager = member.manager
        manager.start_quorum()
        tensor = torch.tensor([1.0 + member.group])
        shown = True
        if member.group == 0:
            shown = manager.allreduce(tensor, reduce_op=SUM).wait(timedelta(milliseconds=20))
            gave_up.set()
        else:
            assert gave_up.wait(30)
            manager.allreduce(tensor, reduce_op=SUM).wait()
        return shown, manager.should_commit(), float(tensor)

    (first,), (second,) = run_groups(run)
    assert first == (False, False, 1.0) and second == (True, False, 3.0)


def test_an_abstention_after_results_were_shown_makes_all_groups_refuse_the_step() -> None:
    def run(member: Member) -> tuple[float, bool, bool]:
        manager = member.manager
        manager.start_quorum()
        tensor = torch.tensor([1.0 + member.group])
        manager.allreduce(tensor, reduce_op=SUM).wait()
        seen = float(tensor)
        if member.group == 1:
            manager.report_error(ValueError("local trouble"))
        first = manager.should_commit()
        manager.start_quorum()
        manager.allreduce(tensor, reduce_op=SUM).wait()
        return seen, first, manager.should_commit()

    assert run_groups(run) == [[(3.0, False, True)]] * 2


def test_a_change_of_weight_scale_repeats_the_gradients_and_keeps_shown_results() -> None:
    """The first step's weights are known too late: a round is repeated, and no script notices."""

    def run(member: Member) -> tuple[float, bool]:
        manager = member.manager
        manager.set_weight(1.0)
        manager.start_quorum()
        manager.should_commit()
        manager.set_weight(1e6 * (1 + member.group))
        manager.start_quorum()
        tensor = torch.tensor([1.0 + member.group])
        manager.allreduce(tensor).wait()
        return float(tensor), manager.should_commit()

    assert run_groups(run) == [[(1.5, True)]] * 2


def poll(work: Any) -> None:
    while not work.is_done():
        time.sleep(0.001)


WAITS: dict[str, Callable[[Any], object]] = {
    "wait": lambda work: work.wait(),
    "future": lambda work: work.get_future().wait(),
    "poll": poll,
}


@pytest.mark.variants(ci=1)
@pytest.mark.slow
@pytest.mark.parametrize("way", list(WAITS))
def test_a_group_that_blocks_a_script_is_named_at_the_step_deadline(
    way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its control thread is alive and its training thread hangs. The communicator's own deadline could not name it."""
    # The Lighthouse has the same deadline and may come first. The derived ones would be too short for a busy machine.
    monkeypatch.setattr(FailureDetector, "find_overdue", lambda _: None)
    for name in ("heartbeat_timeout_ms", "configure_ms", "vote_ms", "shutdown_ms"):
        monkeypatch.setattr(Timeouts, name, 6_000)
    managers: list[Manager] = []
    told: list[str] = []

    def is_named() -> bool:
        told.extend(line for one in managers for line in one.decision_log() if "timed out in step" in line)
        return bool(told)

    def run(member: Member) -> int:
        manager = member.manager
        managers.append(manager)
        manager.start_quorum()
        deadline = time.monotonic() + 60
        while member.group == 2 and not is_named() and time.monotonic() < deadline:
            time.sleep(0.1)
        WAITS[way](manager.allreduce(torch.ones(1)))
        return int(manager.should_commit())

    results = run_groups(run, groups=3, timeout_s=6)
    assert [row[0] for row in results][:2] == [1, 1]
    assert told and all("for replica_2" in sentence for sentence in told)


def test_torchs_own_distributed_data_parallel_is_shown_final_averages() -> None:
    """It waits in C++, and copies the averages into ``.grad`` at the end of the backward."""

    def run(member: Member) -> tuple[list[float], bool]:
        manager = member.manager
        model = nn.Linear(3, 1, bias=False)
        nn.init.ones_(model.weight)
        group = ManagedProcessGroup(manager).register(f"replicas of {member.group}")
        wrapped = nn.parallel.DistributedDataParallel(model, process_group=group, init_sync=False)
        manager.start_quorum()
        if member.group == 0:
            member.fail_next()
        wrapped(torch.full((1, 3), 1.0 + member.group)).sum().backward()
        assert model.weight.grad is not None
        return model.weight.grad.flatten().tolist(), manager.should_commit()

    assert run_groups(run) == [[([3.0] * 3, True)]] * 2, (
        "it asks for sums, and divides by the size at its making"
    )


def test_the_retrier_thread_ends_with_its_manager() -> None:
    before = set(threading.enumerate())

    def run(member: Member) -> None:
        member.manager.start_quorum()
        member.fail_next()
        member.manager.allreduce(torch.ones(1)).wait()
        assert any(thread.name == "retrier" for thread in set(threading.enumerate()) - before)
        member.manager.should_commit()

    run_groups(run)
    assert not any(thread.name == "retrier" for thread in set(threading.enumerate()) - before)
