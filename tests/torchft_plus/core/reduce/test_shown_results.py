"""A recorded reduction's result that a script has seen is final, or reported as replaced. The test controls when
operations finish.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
import torch
from held_communicator import HeldCommunicator
from torch.distributed import ReduceOp

from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.reduce.recorded import RecordedOperations

LOST = CommunicatorError("peer left")
SECOND = timedelta(seconds=20)


def plus(amount: float) -> Callable[[torch.Tensor, Any], None]:
    def add(tensor: torch.Tensor, op: Any) -> None:
        tensor.add_(amount)

    return add


class Helper:
    """Reposts on the next communicator, from its own thread, when it is notified that operations failed."""

    def __init__(self, recorded: RecordedOperations) -> None:
        self.recorded = recorded
        self.communicator: HeldCommunicator | None = None
        self.looks = 0
        recorded.repeat_by(self)

    def wake(self) -> None:
        self.looks += 1
        communicator = self.communicator
        if communicator is not None:
            thread = threading.Thread(target=self.turn)
            thread.start()

    def turn(self) -> None:
        assert self.communicator is not None
        if self.recorded.repost(self.communicator):
            self.recorded.deliver()


def begun(communicator: HeldCommunicator | None) -> tuple[RecordedOperations, Helper]:
    recorded = RecordedOperations()
    helper = Helper(recorded)
    recorded.begin(communicator, 1.0)
    return recorded, helper


def eventually(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline, "it never came about"
        time.sleep(0.001)


def in_background(call: Callable[[], Any]) -> tuple[threading.Thread, list[Any]]:
    results: list[Any] = []
    thread = threading.Thread(target=lambda: results.append(call()))
    thread.start()
    return thread, results


def test_a_failed_operation_is_retried_before_wait_returns() -> None:
    broken, fresh = HeldCommunicator(others=plus(5)), HeldCommunicator(others=plus(7))
    recorded, helper = begun(broken)
    first, second = torch.ones(3), torch.full((3,), 2.0)
    works = [recorded.start(tensor) for tensor in (first, second)]
    waiting, results = in_background(works[1].wait)
    helper.communicator = fresh
    broken.end(LOST)
    eventually(lambda: len(fresh.started) == 2)
    assert waiting.is_alive(), "nothing is shown of the broken communicator"
    assert [tensor.tolist() for tensor, _ in fresh.started] == [[1.0] * 3, [2.0] * 3]
    fresh.end()
    waiting.join(20)
    assert results == [True] and second.tolist() == [9.0] * 3
    assert works[0].wait() and first.tolist() == [8.0] * 3
    later = torch.full((3,), 4.0)
    recorded.start(later)
    assert fresh.started[2][0].tolist() == [4.0] * 3, "what is started later follows on the same communicator"
    fresh.end()
    recorded.post(fresh)
    assert not recorded.replaces_shown() and recorded.reposts == 1
    recorded.write_back(2.0)
    assert later.tolist() == [11.0] * 3


def test_a_retry_reposts_all_operations_and_reports_results_already_read() -> None:
    """One member has the first result and another has not: on the next communicator both post both, in one order."""
    broken, fresh = HeldCommunicator(others=plus(5)), HeldCommunicator(others=plus(7))
    recorded, helper = begun(broken)
    tensors = [torch.ones(3), torch.full((3,), 2.0)]
    works = [recorded.start(tensor) for tensor in tensors]
    broken.end(last=1)
    assert works[0].wait() and tensors[0].tolist() == [6.0] * 3
    helper.communicator = fresh
    broken.end(LOST, first=1)
    eventually(lambda: len(fresh.started) == 2)
    assert fresh.started[0][0].tolist() == [1.0] * 3
    fresh.end()
    assert works[1].wait()
    assert works[0].wait() and tensors[0].tolist() == [8.0] * 3, "asked again, it gives the new one"
    recorded.post(fresh)
    assert recorded.replaces_shown(), "the script may hold a copy of the first one"


@pytest.mark.parametrize("waited_again", [False, True])
def test_a_wait_that_times_out_counts_as_having_read_the_input(waited_again: bool) -> None:
    communicator = HeldCommunicator(others=plus(5))
    recorded, _ = begun(communicator)
    tensor = torch.ones(3)
    work = recorded.start(tensor)
    assert work.wait(timedelta(milliseconds=5)) is False and tensor.tolist() == [1.0] * 3
    communicator.end()
    if waited_again:
        assert work.wait(SECOND) and tensor.tolist() == [6.0] * 3
    recorded.post(communicator)
    assert recorded.replaces_shown() is not waited_again


def test_an_unread_result_may_be_replaced() -> None:
    broken, fresh = HeldCommunicator(others=plus(5)), HeldCommunicator(others=plus(7))
    recorded, _ = begun(broken)
    tensor = torch.ones(3)
    work = recorded.start(tensor)
    broken.end()
    assert work.exception() is None and work.result() == [tensor]
    recorded.post(fresh)
    fresh.end()
    assert not recorded.replaces_shown()
    recorded.write_back(2.0)
    assert tensor.tolist() == [8.0] * 3 and work.wait() and work.is_done()


@pytest.mark.parametrize("look", ["is_done", "is_completed", "is_success", "wait", "future"])
def test_every_way_to_read_a_result_marks_it_as_shown(look: str) -> None:
    communicator, fresh = HeldCommunicator(others=plus(5)), HeldCommunicator(others=plus(7))
    recorded, _ = begun(communicator)
    tensor = torch.ones(3)
    work = recorded.start(tensor)
    if look != "wait":
        assert not work.is_done() and not work.is_success()
    communicator.end()
    assert work.get_future().wait() if look == "future" else getattr(work, look)()
    assert tensor.tolist() == [6.0] * 3
    recorded.post(fresh)
    assert recorded.replaces_shown()


def test_a_future_stays_pending_across_a_failure_and_ignores_the_old_operation() -> None:
    broken, fresh = HeldCommunicator(others=plus(5)), HeldCommunicator(others=plus(7))
    recorded, helper = begun(broken)
    tensor = torch.ones(3)
    future = recorded.start(tensor).get_future()
    chained = future.then(lambda done: done.value()[0] + 1)
    _, old = broken.started[0]
    broken.error = LOST
    helper.communicator = fresh
    helper.turn()
    old.finish(LOST)  # late, on whatever thread
    assert not future.done()
    fresh.end()
    assert chained.wait().tolist() == [9.0] * 3 and tensor.tolist() == [8.0] * 3
    recorded.post(fresh)
    assert not recorded.replaces_shown()


def test_a_futures_callback_may_start_more_operations() -> None:
    communicator = HeldCommunicator(others=plus(5))
    recorded, _ = begun(communicator)
    more: list[Any] = []
    recorded.start(torch.ones(1)).get_future().then(lambda _: more.append(recorded.start(torch.ones(2))))
    communicator.end()
    assert len(communicator.started) == 2 and len(more) == 1
    communicator.end()
    assert more[0].wait(SECOND)


@pytest.mark.parametrize("committed", [True, False])
def test_without_a_result_in_this_step_all_waiters_continue_with_the_input(committed: bool) -> None:
    broken, fresh = HeldCommunicator(), HeldCommunicator(others=plus(7))
    recorded, _ = begun(broken)
    tensors = [torch.ones(3), torch.full((3,), 2.0)]
    works = [recorded.start(tensor) for tensor in tensors]
    waiting, results = in_background(works[0].wait)
    future = works[1].get_future()
    broken.end(LOST)
    assert waiting.is_alive() and not future.done()
    recorded.give_up()
    recorded.deliver()
    waiting.join(20)
    assert results == [False] and future.wait()[0].tolist() == [2.0] * 3
    assert isinstance(works[0].exception(), CommunicatorError)
    assert recorded.start(torch.ones(1)).wait() is False, "what comes later in this step has none either"
    if committed:
        recorded.post(fresh)
        fresh.end()
        assert recorded.replaces_shown(), "others were given results"
        recorded.write_back(2.0)
        assert tensors[0].tolist() == [8.0] * 3
    else:
        recorded.discard()
        assert tensors[0].tolist() == [1.0] * 3
    recorded.begin(fresh, 1.0)
    assert not recorded.replaces_shown(), "the next step begins anew"


def test_wait_blocks_until_a_communicator_exists() -> None:
    recorded, helper = begun(None)
    tensor = torch.ones(3)
    work = recorded.start(tensor)
    assert helper.looks
    waiting, results = in_background(work.wait)
    helper.communicator = HeldCommunicator(others=plus(5))
    helper.turn()
    helper.communicator.end()
    waiting.join(20)
    assert results == [True] and tensor.tolist() == [6.0] * 3
    assert recorded.reposts == 0, "it was posted once"


def test_a_round_that_is_repeated_without_an_abstention_keeps_what_was_shown() -> None:
    communicator = HeldCommunicator(others=plus(5))
    recorded, _ = begun(communicator)
    tensor = torch.ones(3)
    work = recorded.start(tensor)
    communicator.end()
    assert work.wait(SECOND)
    recorded.post(communicator)
    posted = recorded.post(communicator)  # The next round, in which the step loop has not called retry().
    assert len(communicator.started) == 1 and posted.operations[0].poll()
    assert not recorded.replaces_shown()
    recorded.retry()  # After an abstention the step loop does call it.
    recorded.post(communicator)
    assert len(communicator.started) == 2 and recorded.replaces_shown()


@pytest.mark.parametrize("way", ["wait", "future", "poll"])
def test_a_blocked_wait_is_reported_with_the_operations_that_have_ended(way: str) -> None:
    communicator = HeldCommunicator(others=plus(5))
    recorded, helper = begun(communicator)
    works = [recorded.start(torch.ones(1)) for _ in range(3)]
    communicator.end(last=1)
    assert recorded.awaited() is None and works[0].wait() and recorded.awaited() is None
    looks = helper.looks
    waiting: threading.Thread | None = None
    if way == "wait":
        waiting, _ = in_background(works[2].wait)
    elif way == "future":
        works[2].get_future()
    else:
        assert not works[2].is_done()
    eventually(lambda: helper.looks > looks)
    assert recorded.awaited() == 1
    communicator.end()
    if waiting is not None:
        waiting.join(20)
    assert recorded.awaited() is None
    assert works[0].wait() and helper.looks == looks + 1, "a short wait is told to nobody"


class Gradients:
    """An attached reduction that has to be posted first."""

    def __init__(self) -> None:
        self.communicator: Any = None
        self.complete = False

    def is_posted(self) -> bool:
        return self.communicator is not None

    def may_post(self) -> bool:
        return self.complete

    def post(self, communicator: Any) -> None:
        self.communicator = communicator


def test_waiting_before_backward_for_an_operation_queued_behind_the_gradients_is_refused() -> None:
    recorded, _ = begun(HeldCommunicator())
    recorded.follow(Gradients())  # type: ignore[arg-type]
    work = recorded.start(torch.ones(1))
    for look in (work.wait, work.is_done):
        with pytest.raises(RuntimeError, match=r"wait for it after loss.backward\(\)"):
            look()
    assert not work.get_future().done(), "a future may come later"


def test_gradients_are_reposted_early_only_while_the_script_waits() -> None:
    broken, fresh = HeldCommunicator(), HeldCommunicator(others=plus(7))
    recorded, helper = begun(broken)
    gradients = Gradients()
    recorded.follow(gradients)  # type: ignore[arg-type]
    tensor = torch.ones(3)
    work = recorded.start(tensor)
    gradients.complete = True
    gradients.post(broken)
    broken.end(LOST)
    assert not recorded.repost(fresh), "hooks may still post into it"
    helper.communicator = fresh
    waiting, results = in_background(work.wait)
    eventually(lambda: len(fresh.started) == 1)
    assert gradients.communicator is fresh
    fresh.end()
    waiting.join(20)
    assert results == [True] and tensor.tolist() == [8.0] * 3


class Streams:
    """Records the order of the calls to the device."""

    def __init__(self) -> None:
        self.log: list[str] = []
        self.marks = 0

    def mark(self) -> int:
        self.marks += 1
        self.log.append(f"mark {self.marks} by {threading.current_thread().name}")
        return self.marks

    def packing(self, marks: list[int]) -> Any:
        self.log.append(f"packing behind {marks}")
        return torch.no_grad()

    def follow(self, mark: int) -> None:
        self.log.append(f"current stream behind {mark}")

    def keep(self, tensor: torch.Tensor) -> None:
        self.log.append(f"keep {tensor.numel()}")

    def capturing(self) -> bool:
        return False


def test_on_a_device_packing_follows_the_copy_of_the_input_and_the_caller_follows_the_result(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    streams = Streams()
    monkeypatch.setattr("torchft_plus.core.reduce.recorded.streams_for", lambda device: streams)
    broken, fresh = HeldCommunicator(), HeldCommunicator(others=plus(7))
    recorded, helper = begun(broken)
    work = recorded.start(torch.ones(3), ReduceOp.SUM)
    assert streams.log == ["mark 1 by MainThread", "packing behind [1]", "keep 3"]
    helper.communicator = fresh
    broken.end(LOST)
    eventually(lambda: len(fresh.started) == 1 and len(streams.log) >= 5)
    assert streams.log[3:] == ["packing behind [1]", "keep 3"], (
        "the helper's stream knows nothing of the input by itself"
    )
    with recorded.after_inputs():
        assert streams.log.pop() == "packing behind [1]", "so does what is served meanwhile"
    future = work.get_future()
    fresh.end()
    assert future.wait()
    assert streams.log[5].startswith("keep 3") and streams.log[6].startswith("mark 2")
    assert "MainThread" not in streams.log[6], "written where the operation ended"
    assert work.wait(SECOND) and streams.log[-1] == "current stream behind 2"
