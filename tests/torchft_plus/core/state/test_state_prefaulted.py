"""Memory for a snapshot's copies is touched while a step is computed, from the moment when readers are announced."""

from __future__ import annotations

import ctypes
import mmap
import sys
import threading

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from state_replicas import InBackground, bytes_of_piece, head_at, until
from torch.multiprocessing.reductions import StorageWeakRef

from torchft_plus.core.state.donor import prefaulted
from torchft_plus.core.state.donor.prefaulted import DataLayout, PrefaultedMemory
from torchft_plus.core.state.donor.served_snapshot import ServedSnapshot
from torchft_plus.core.state.donor.snapshot_store import NotServed, SnapshotStore
from torchft_plus.core.state.model.manifest import TensorSpec
from torchft_plus.core.state.model.pages import _madvise
from torchft_plus.state import StateRegistry

COUNT, SIZE = 6, 100
STORE = "torchft_plus.core.state.donor.snapshot_store"


@pytest.fixture(autouse=True)
def _small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefaulted, "_PART_BYTES", SIZE)
    monkeypatch.setattr(f"{STORE}.LEAST_BYTES", 1)


class Touching:
    """Replaces ``populate``. After the first ``free`` parts, the helper blocks before each part until released."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, free: int = COUNT) -> None:
        self.parts: list[tuple[int, int]] = []
        self.works = True
        self._words = threading.Semaphore(free)
        self.waits = threading.Event()
        monkeypatch.setattr(prefaulted, "populate", self)

    def __call__(self, block: torch.Tensor, start: int, end: int) -> bool:
        if not self._words.acquire(blocking=False):
            self.waits.set()
            assert self._words.acquire(timeout=30)
        self.parts.append((start, end))
        return self.works

    def wait_in_hand(self) -> None:
        """Wait until the helper has touched the free parts and is blocked on the next one."""
        assert self.waits.wait(30)

    def go_on(self) -> None:
        """Release the helper for all remaining parts."""
        self._words.release(COUNT)


class Donor:
    """A store over six tensors that hold the number of the step."""

    def __init__(self) -> None:
        self.step = 0
        self.tensors = {str(index): torch.zeros(SIZE, dtype=torch.uint8) for index in range(COUNT)}
        registry = StateRegistry()
        registry.register_tensors("x", lambda: self.tensors, advanced_by_optimizer=True)
        self.registry = registry
        self.store = SnapshotStore(registry, linger_ms=60_000)

    def start(self) -> None:
        """Begin a step."""
        self.store.publish(head_at(self.step))

    def finish(self) -> int:
        """End the step with an update, and return the bytes copied."""
        self.store.publish(head_at(self.step), update_follows=True)
        copied_bytes = self.store.before_update()
        self.step += 1
        for tensor in self.tensors.values():
            tensor.add_(1)
        return copied_bytes

    def run_one_step(self) -> None:
        """Run one step and begin the next, so that the store knows the size of the state."""
        self.start()
        self.finish()
        self.start()

    def pin(self) -> None:
        """Announce readers."""
        self.store.pin(head_at(self.step))

    def snapshot(self, step: int) -> ServedSnapshot:
        return self.store.acquire(head_at(step), 0, None)

    def wait_for_helpers(self) -> None:
        until(lambda: not self.store._helpers)


def _content(snapshot: ServedSnapshot) -> bytes:
    return bytes_of_piece(snapshot.memory.read(0, COUNT * SIZE, copy=False))


def _block_of(donor: Donor) -> torch.Tensor:
    made = donor.store._prefaulted
    assert made is not None
    return made.block


def test_a_pin_prefaults_the_last_third_and_the_copies_use_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    touching, donor = Touching(monkeypatch), Donor()
    donor.run_one_step()
    donor.pin()
    donor.wait_for_helpers()
    assert touching.parts == [(5 * SIZE, 6 * SIZE), (4 * SIZE, 5 * SIZE)]
    address = _block_of(donor).data_ptr()
    assert donor.finish() == COUNT * SIZE
    snapshot = donor.snapshot(1)
    block = snapshot.memory._block
    assert block is not None
    assert block.data_ptr() == address
    assert donor.store._prefaulted is None
    assert _content(snapshot) == bytes([1]) * (COUNT * SIZE)


def test_a_capture_stops_prefaulting_and_nothing_is_copied_if_readers_have_finished(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    touching, donor = Touching(monkeypatch, free=0), Donor()
    donor.run_one_step()
    donor.pin()
    touching.wait_in_hand()
    donor.start()
    snapshot = donor.snapshot(1)
    touching.go_on()
    donor.wait_for_helpers()
    assert len(touching.parts) == 1, "the one in hand was the last"
    donor.store.acquire(head_at(1), 0, "r")
    with donor.store.changed:
        snapshot.release("r", 0, COUNT * SIZE)
    assert donor.finish() == 0
    donor.wait_for_helpers()
    assert snapshot.memory._block is None


@pytest.mark.parametrize("end", ["unpin", "withdraw", "void"])
def test_unneeded_prefaulted_memory_is_freed(monkeypatch: pytest.MonkeyPatch, end: str) -> None:
    touching, donor = Touching(monkeypatch, free=0), Donor()
    donor.run_one_step()
    donor.pin()
    touching.wait_in_hand()
    block = StorageWeakRef(_block_of(donor).untyped_storage())
    if end == "unpin":
        donor.store.unpin(head_at(1))
        donor.start()
    elif end == "withdraw":
        donor.store.withdraw()
    else:
        monkeypatch.setattr(donor.store, "_linger", -1.0)
        donor.start()
    touching.go_on()
    donor.wait_for_helpers()
    assert len(touching.parts) == 1, "the one in hand was the last"
    until(block.expired)
    assert donor.finish() == 0


def test_a_closed_store_has_no_prefaulted_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    touching, donor = Touching(monkeypatch, free=0), Donor()
    donor.run_one_step()
    donor.pin()
    touching.wait_in_hand()
    closing = InBackground(donor.store.close)
    touching.go_on()
    closing.result()
    donor.pin()
    assert not donor.store._helpers
    assert donor.store._prefaulted is None


def test_nothing_is_prefaulted_for_a_head_that_is_gone_or_already_served(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    touching, donor = Touching(monkeypatch), Donor()
    donor.run_one_step()
    donor.store.pin(head_at(0))
    donor.wait_for_helpers()
    donor.pin()
    donor.wait_for_helpers()
    donor.finish()
    made = len(touching.parts)
    donor.store.pin(head_at(1), 2)
    donor.wait_for_helpers()
    assert len(touching.parts) == made == COUNT // 3


def test_nothing_is_prefaulted_before_the_first_update_or_for_a_small_state(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An optimizer creates its state in the first update."""
    touching, donor = Touching(monkeypatch), Donor()
    donor.start()
    donor.pin()
    assert donor.finish() == COUNT * SIZE
    monkeypatch.setattr(f"{STORE}.LEAST_BYTES", COUNT * SIZE + 1)
    donor.start()
    donor.pin()
    assert donor.finish() == COUNT * SIZE
    donor.wait_for_helpers()
    assert touching.parts == []


def test_a_state_dict_callable_is_not_called_for_prefaulting(monkeypatch: pytest.MonkeyPatch) -> None:
    """The callable may be slow, or run a collective."""
    calls: list[int] = []

    def save() -> dict[str, torch.Tensor]:
        calls.append(1)
        return donor.tensors

    touching, donor = Touching(monkeypatch), Donor()
    donor.registry.register_state_dict("y", save, lambda _: None)
    calls.clear()
    donor.run_one_step()
    donor.start()
    assert (calls, touching.parts) == ([], [])


def test_a_second_version_gets_prefaulted_memory_of_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    touching, donor = Touching(monkeypatch, free=3 * COUNT), Donor()
    donor.run_one_step()
    for _ in range(2):
        donor.pin()
        donor.pin()
        donor.wait_for_helpers()
        donor.finish()
        donor.start()
    assert len(touching.parts) == 2 * COUNT // 3, "two pins of one head make one block"
    assert [_content(donor.snapshot(step))[0] for step in (1, 2)] == [1, 2]


def test_prefaulted_memory_of_another_size_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    Touching(monkeypatch, free=3 * COUNT)
    donor = Donor()
    donor.run_one_step()
    donor.pin()
    donor.wait_for_helpers()
    donor.tensors["late"] = torch.full((SIZE,), 1, dtype=torch.uint8)
    assert donor.finish() == (COUNT + 1) * SIZE
    assert _content(donor.snapshot(1)) == bytes([1]) * (COUNT * SIZE)
    donor.start()
    donor.pin()
    donor.wait_for_helpers()
    assert len(_block_of(donor)) == (COUNT + 1) * SIZE, "its size is known now"


def test_prefaulting_stops_after_one_attempt_if_the_kernel_lacks_support(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    touching, donor = Touching(monkeypatch), Donor()
    touching.works = False
    donor.run_one_step()
    donor.pin()
    donor.wait_for_helpers()
    assert len(touching.parts) == 1
    assert donor.finish() == COUNT * SIZE
    assert _content(donor.snapshot(1)) == bytes([1]) * (COUNT * SIZE)


def test_a_failed_prefault_allocation_does_not_stop_the_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: DataLayout) -> PrefaultedMemory:
        raise RuntimeError("no memory")

    donor = Donor()
    donor.run_one_step()
    monkeypatch.setattr(f"{STORE}.PrefaultedMemory", refuse)
    donor.pin()
    donor.wait_for_helpers()
    assert donor.finish() == COUNT * SIZE
    assert _content(donor.snapshot(1)) == bytes([1]) * (COUNT * SIZE)


def test_unreadable_state_fails_only_its_readers() -> None:
    donor = Donor()
    donor.start()
    donor.finish()
    donor.tensors = {"x": torch.zeros(2, 2, device="meta")}
    donor.start()
    donor.pin()
    assert donor.store.before_update() == 0
    with pytest.raises(NotServed, match="its state could not be read"):
        donor.snapshot(1)


@pytest.mark.skipif(sys.platform != "linux", reason="Linux only")
def test_prefaulting_makes_pages_resident_and_keeps_their_content() -> None:
    size_bytes = 64 << 20
    made = PrefaultedMemory(DataLayout(size_bytes, ((0, 32 << 20), (40 << 20, size_bytes))))
    made.block[:5] = torch.arange(5, dtype=torch.uint8)
    if not prefaulted.populate(made.block, 0, 1):
        pytest.skip("this kernel has no MADV_POPULATE_WRITE")
    between = made.block[34 << 20 : 38 << 20]  # A huge page reaches up to 2 MiB beyond what is touched.
    before = _resident_pages(between)
    for start, end in ((1, 32 << 20), ((40 << 20) + 1, size_bytes)):
        assert prefaulted.populate(made.block, start, end)
        assert _resident_pages(made.block[start:end]) >= (end - start) // mmap.PAGESIZE - 1
    assert _resident_pages(between) == before
    assert made.block[:5].tolist() == [0, 1, 2, 3, 4]


def _resident_pages(memory: torch.Tensor) -> int:
    """Count the resident whole pages in ``memory``. The process total would vary with what other threads free."""
    first = -(-memory.data_ptr() // mmap.PAGESIZE) * mmap.PAGESIZE
    pages = (memory.data_ptr() + len(memory) - first) // mmap.PAGESIZE
    found = (ctypes.c_ubyte * pages)()
    libc = ctypes.CDLL(None, use_errno=True)
    assert libc.mincore(ctypes.c_void_p(first), ctypes.c_size_t(pages * mmap.PAGESIZE), found) == 0
    return sum(one & 1 for one in found)


def test_prefaulting_is_skipped_on_other_platforms(monkeypatch: pytest.MonkeyPatch) -> None:
    _madvise.cache_clear()
    monkeypatch.setattr("sys.platform", "darwin")
    assert not prefaulted.populate(torch.empty(1, dtype=torch.uint8), 0, 1)
    _madvise.cache_clear()


def test_only_host_tensors_are_prefaulted() -> None:
    specs: list[TensorSpec] = []
    offset = 0
    for device, size_bytes in (("cpu", 10), ("cpu", 0), ("cpu", 5), ("cuda", 100), ("cpu", 1), ("cuda", 1)):
        shape = (size_bytes,)
        specs.append(TensorSpec("x", "uint8", shape, device, offset, size_bytes, None, None))
        offset += size_bytes
    layout = DataLayout.of(specs)
    assert layout == DataLayout(117, ((0, 15), (115, 116)))
    assert layout.host_bytes == 16
    assert list(prefaulted._parts(DataLayout(600, ((0, 470), (590, 600))))) == [
        (590, 600),
        (370, 470),
        (320, 370),
    ]
    assert DataLayout.of([]) == DataLayout(0, ())


@settings(max_examples=20, deadline=None)
@given(st.data())
def test_versions_stay_intact_under_rapid_steps_and_pins(data: st.DataObject) -> None:
    """The helpers and the training thread are not synchronized here, so they interleave freely."""
    donor = Donor()
    for _ in range(data.draw(st.integers(1, 8))):
        donor.start()
        if data.draw(st.booleans()):
            donor.pin()
        if data.draw(st.booleans()):
            donor.start()
        if data.draw(st.integers(0, 3)) == 0:
            donor.store.unpin(head_at(donor.step))
        if data.draw(st.integers(0, 5)) == 0:
            donor.store.withdraw()
        donor.finish()
        for head in donor.store.served()[1]:
            assert _content(donor.snapshot(head.step)) == bytes([head.step]) * (COUNT * SIZE)
    donor.store.close()
    assert not donor.store._helpers
    assert donor.store._prefaulted is None
