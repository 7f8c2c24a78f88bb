"""Copies made ahead by another thread: whichever thread copies first, a snapshot stays unchanged."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from state_replicas import InBackground, bytes_of_piece, head_at, until
from torch.multiprocessing.reductions import StorageWeakRef

from torchft_plus.core.state.donor.served_snapshot import ServedSnapshot
from torchft_plus.core.state.donor.snapshot_store import NotServed, SnapshotStore
from torchft_plus.core.state.model.copies import batches, copy_on_host
from torchft_plus.state import StateError, StateRegistry, StateServer

COUNT, SIZE = 6, 100
COPY = "torchft_plus.core.state.donor.snapshot_memory.copy_on_host"


@pytest.fixture(autouse=True)
def _one_tensor_a_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torchft_plus.core.state.model.copies._BATCH_TENSORS", 1)


class Copying:
    """Replaces ``copy_on_host``. Each copy on the helper thread blocks until released; other threads do not block."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.by_training = 0
        self.in_hand = threading.Semaphore(0)
        self._words = threading.Semaphore(0)
        self._free = threading.Event()
        self.error: Exception | None = None
        monkeypatch.setattr(COPY, self)

    def __call__(self, targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]) -> None:
        if threading.current_thread().name != "state-helper":
            self.by_training += 1
        elif not self._free.is_set():
            self.in_hand.release()
            assert self._words.acquire(timeout=30)
        if self.error is not None:
            raise self.error
        copy_on_host(targets, sources)

    def wait_in_hand(self) -> None:
        """Wait until the helper is about to copy a tensor."""
        assert self.in_hand.acquire(timeout=30)

    def go_on(self) -> None:
        """Release the pending copy."""
        self._words.release()

    def go_free(self) -> None:
        """Release the pending copy and all later ones."""
        self._free.set()
        self._words.release()


class Donor:
    """A store over six tensors that hold the number of the step."""

    def __init__(self) -> None:
        self.tensors = {str(index): torch.zeros(SIZE, dtype=torch.uint8) for index in range(COUNT)}
        registry = StateRegistry()
        registry.register_tensors("x", lambda: self.tensors)
        self.store = SnapshotStore(registry, linger_ms=60_000)

    def capture(self, step: int = 0, readers: int = 1) -> ServedSnapshot:
        """Capture a snapshot as ``finish_step`` does when readers are expected."""
        self.store.pin(head_at(step), readers)
        self.store.publish(head_at(step), update_follows=True)
        return self.store.acquire(head_at(step), 0, None)

    def update(self) -> int:
        copied_bytes = self.store.before_update()
        for tensor in self.tensors.values():
            tensor.add_(1)
        return copied_bytes

    def wait_for_helpers(self) -> None:
        until(lambda: not self.store._helpers)


def _content(snapshot: ServedSnapshot, start: int = 0, end: int = COUNT * SIZE) -> bytes:
    return bytes_of_piece(snapshot.memory.read(start, end, copy=False))


def _block(snapshot: ServedSnapshot) -> StorageWeakRef:
    """Return a weak reference that shows whether the copies are still in memory."""
    block = snapshot.memory._block
    assert block is not None
    return StorageWeakRef(block.untyped_storage())


def test_the_update_copies_nothing_if_the_helper_has_finished(monkeypatch: pytest.MonkeyPatch) -> None:
    copying, donor = Copying(monkeypatch), Donor()
    copying.go_free()
    snapshot = donor.capture()
    donor.wait_for_helpers()
    assert donor.update() == COUNT * SIZE
    assert copying.by_training == 0
    assert _content(snapshot) == bytes(COUNT * SIZE)
    assert snapshot.memory.is_intact(snapshot.memory.read(0, SIZE, copy=False))


def test_the_update_waits_for_the_copy_in_progress_and_copies_the_rest_itself(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    copying, donor = Copying(monkeypatch), Donor()
    snapshot = donor.capture()
    copying.wait_in_hand()
    copying.go_on()
    copying.wait_in_hand()
    update = InBackground(donor.update)
    deadline = time.monotonic() + 30
    while copying.by_training < COUNT - 2 and time.monotonic() < deadline:
        threading.Event().wait(0.005)
    assert copying.by_training == COUNT - 2, "all but the one that is copied and the one in hand"
    assert update.running
    assert donor.tensors["0"][0] == 0
    copying.go_free()
    assert update.result() == COUNT * SIZE
    assert _content(snapshot) == bytes(COUNT * SIZE)
    donor.wait_for_helpers()


def test_nothing_is_copied_ahead_unless_an_update_is_announced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Forward and backward take long, so readers may have finished before the update."""
    copying, donor = Copying(monkeypatch), Donor()
    donor.store.pin(head_at(0))
    donor.store.publish(head_at(0))
    assert not donor.store._helpers
    assert donor.update() == COUNT * SIZE
    assert copying.by_training == COUNT


def _verified_while_copying(copying: Copying, donor: Donor) -> ServedSnapshot:
    """Return a snapshot whose first three tensors a reader verified before they were copied."""
    snapshot = donor.capture()
    copying.wait_in_hand()
    donor.store.acquire(head_at(0), 0, "early")
    with donor.store.changed:
        snapshot.release("early", 0, 3 * SIZE)
    copying.go_free()
    donor.wait_for_helpers()
    return snapshot


def test_verified_tensors_are_copied_only_if_another_reader_arrives(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    copying, donor = Copying(monkeypatch), Donor()
    snapshot = _verified_while_copying(copying, donor)
    assert copying.by_training == 0
    assert snapshot.memory.live
    donor.store.acquire(head_at(0), 0, "late")
    assert donor.update() == COUNT * SIZE
    assert copying.by_training == 3
    assert _content(snapshot) == bytes(COUNT * SIZE)


def test_verified_tensors_are_released(monkeypatch: pytest.MonkeyPatch) -> None:
    copying, donor = Copying(monkeypatch), Donor()
    snapshot = _verified_while_copying(copying, donor)
    assert donor.update() == 3 * SIZE
    assert _content(snapshot, 3 * SIZE) == bytes(3 * SIZE)
    with pytest.raises(StateError, match="was released"):
        snapshot.memory.read(0, 1, copy=False)


@pytest.mark.parametrize("end", ["withdraw", "unpin", "close"])
def test_a_version_that_ends_while_it_is_copied_leaves_no_memory_and_no_thread(
    monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    copying, donor = Copying(monkeypatch), Donor()
    snapshot = donor.capture()
    copying.wait_in_hand()
    copying.go_on()
    copying.wait_in_hand()
    block = _block(snapshot)
    closing = None
    if end == "withdraw":
        donor.store.withdraw()
    elif end == "close":
        closing = InBackground(donor.store.close)
    else:
        donor.store.unpin(head_at(0))
    copying.go_free()
    if closing is not None:
        closing.result()
    assert donor.update() == 0
    donor.wait_for_helpers()
    assert donor.store.served()[1] == ()
    with pytest.raises(StateError, match="was released"):
        snapshot.memory.read(0, 1, copy=False)
    until(block.expired)


def test_the_memory_of_a_version_is_freed_once_all_readers_have_it(monkeypatch: pytest.MonkeyPatch) -> None:
    copying, donor = Copying(monkeypatch), Donor()
    copying.go_free()
    snapshot = donor.capture()
    donor.store.acquire(head_at(0), 0, "r")
    donor.update()
    block = _block(snapshot)
    assert not block.expired()
    with donor.store.changed:
        snapshot.release("r", 0, COUNT * SIZE)
    donor.store.publish(head_at(1))
    donor.wait_for_helpers()
    until(block.expired)


@pytest.mark.parametrize("error", [MemoryError(), RuntimeError("no memory"), TypeError("a bug")])
def test_a_failed_copy_ahead_is_redone_by_the_update(
    monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    copying, donor = Copying(monkeypatch), Donor()
    copying.error = error
    copying.go_free()
    snapshot = donor.capture()
    donor.wait_for_helpers()
    copying.error = None
    assert donor.update() == COUNT * SIZE
    assert copying.by_training == COUNT
    assert _content(snapshot) == bytes(COUNT * SIZE)


def test_a_version_that_cannot_be_copied_is_not_served(monkeypatch: pytest.MonkeyPatch) -> None:
    copying, donor = Copying(monkeypatch), Donor()
    copying.error = MemoryError()
    copying.go_free()
    donor.capture()
    assert donor.update() == 0
    with pytest.raises(NotServed, match="it could not be copied before the next update"):
        donor.store.acquire(head_at(0), 0, None)
    copying.error = None
    snapshot = donor.capture(1)
    donor.update()
    assert _content(snapshot) == bytes([1]) * (COUNT * SIZE)


def test_a_hung_copy_drops_the_version_and_training_continues(monkeypatch: pytest.MonkeyPatch) -> None:
    copying, donor = Copying(monkeypatch), Donor()
    monkeypatch.setattr("torchft_plus.core.state.donor.snapshot_memory.IN_HAND_DEADLINE_S", 0.05)
    donor.capture()
    copying.wait_in_hand()
    assert donor.update() == 0
    with pytest.raises(NotServed, match="did not finish within"):
        donor.store.acquire(head_at(0), 0, None)
    copying.go_free()
    donor.wait_for_helpers()
    assert donor.store.served()[1] == (), "what came late changes nothing"


def test_the_update_copies_if_no_helper_thread_can_be_started(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    donor = Donor()
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        snapshot = donor.capture()
        assert donor.update() == COUNT * SIZE
        assert _content(snapshot) == bytes(COUNT * SIZE)
        donor.store.withdraw()
    donor.store.close()


def test_tensors_replaced_or_resized_after_the_capture_do_not_affect_the_version(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    copying, donor = Copying(monkeypatch), Donor()
    snapshot = donor.capture()
    copying.wait_in_hand()
    donor.tensors = {name: torch.full((2 * SIZE,), 9, dtype=torch.uint8) for name in donor.tensors}
    copying.go_free()
    assert donor.update() == COUNT * SIZE
    assert _content(snapshot) == bytes(COUNT * SIZE)
    donor.wait_for_helpers()


def test_accelerator_tensors_are_copied_by_the_training_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """No accelerator is needed: the first three tensors are treated as accelerator tensors."""
    by_thread: list[str] = []

    def copy(memory: torch.Tensor) -> torch.Tensor:
        by_thread.append(threading.current_thread().name)
        return memory.clone()

    copying, donor = Copying(monkeypatch), Donor()
    there = {donor.tensors[str(index)].data_ptr() for index in range(3)}
    prefix = "torchft_plus.core.state.donor.snapshot_memory"
    monkeypatch.setattr(f"{prefix}.lies_on_host", lambda memory: memory.data_ptr() not in there)
    monkeypatch.setattr(f"{prefix}.has_headroom", lambda *_: True)
    monkeypatch.setattr(f"{prefix}.copy_on_device", copy)
    copying.go_free()
    snapshot = donor.capture()
    donor.wait_for_helpers()
    assert by_thread == []
    assert donor.update() == COUNT * SIZE
    assert by_thread == [threading.current_thread().name] * 3
    assert copying.by_training == 0
    assert _content(snapshot) == bytes(COUNT * SIZE)


def test_closing_the_server_ends_the_copy_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    copying = Copying(monkeypatch)
    before = set(threading.enumerate())
    registry = StateRegistry()
    tensors = {str(index): torch.zeros(SIZE) for index in range(COUNT)}
    registry.register_tensors("x", lambda: tensors)
    server = StateServer(registry)
    server.pin(head_at(0))
    server.publish(head_at(0), update_follows=True)
    copying.wait_in_hand()
    closing = InBackground(server.close)
    copying.go_free()
    closing.result()
    assert not server._helpers
    until(lambda: set(threading.enumerate()) <= before)  # A helper deregisters just before its thread ends.


@settings(max_examples=25, deadline=None)
@given(st.data())
def test_versions_stay_intact_under_rapid_publishes_and_updates(data: st.DataObject) -> None:
    """The helper and the training thread are not synchronized here, so they interleave freely."""
    donor = Donor()
    captured: dict[int, ServedSnapshot] = {}
    kept: list[int] = []
    for step in range(data.draw(st.integers(1, 8))):
        if data.draw(st.booleans()):
            captured[step] = donor.capture(step, readers=data.draw(st.integers(1, 2)))
            kept.append(step)
        donor.store.publish(head_at(step), update_follows=data.draw(st.booleans()))
        if data.draw(st.integers(0, 4)) == 0:
            donor.store.withdraw()
            kept.clear()
        donor.update()
        del kept[:-2]  # The store keeps the two newest copies.
        for number, snapshot in captured.items():
            if number in kept:
                assert _content(snapshot) == bytes([number]) * (COUNT * SIZE)
            else:
                with pytest.raises(StateError, match="was released"):
                    _content(snapshot)
        if data.draw(st.booleans()) and kept:
            kept.remove(unpinned := data.draw(st.sampled_from(kept)))
            donor.store.unpin(head_at(unpinned))
    donor.store.close()
    assert not donor.store._helpers


def test_batches_are_runs_of_bounded_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torchft_plus.core.state.model.copies._BATCH_TENSORS", 3)
    monkeypatch.setattr("torchft_plus.core.state.model.copies._BATCH_BYTES", 10)
    sizes = [4, 4, 4, 0, 1, 1, 1, 50, 2]
    assert list(batches(enumerate(sizes))) == [(0, 1), (2, 3, 4), (5, 6), (7,), (8,)]
    assert list(batches([])) == []
