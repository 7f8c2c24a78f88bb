"""The lifecycle of snapshots: publishing, pinning, capturing and dropping them. Thread-safe; no sockets."""

from __future__ import annotations

import logging
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable

import torch

from lighthouse.common.messages import Head
from torchft_plus.core.device.threads import become_helper
from torchft_plus.core.process import deadlines
from torchft_plus.core.state.donor.prefaulted import LEAST_BYTES, DataLayout, PrefaultedMemory
from torchft_plus.core.state.donor.served_snapshot import Pin, ServedSnapshot
from torchft_plus.core.state.errors import ModifiedInStepError, NotKeptError, StateError
from torchft_plus.core.state.model.gc_pause import gc_paused
from torchft_plus.core.state.model.manifest import head_name
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.core.state.model.transient_source import with_transient_buffers

_MAX_PINS = 16
"""A reader's request pins no further head once this many are pinned."""
_MAX_COPIES = 2
"""How many snapshots are kept across updates. The oldest is dropped first."""
_EARLY_CAPTURE_S = 60.0
"""After a snapshot was lost because tensors changed within the step, every boundary is captured for this long."""
logger = logging.getLogger(__name__)


class NotServed(StateError):
    """The snapshot is not served and will not be."""


class NotYetServed(StateError):
    """The snapshot may still be served, at the next boundary."""


class SnapshotStore:
    """The snapshots of one rank's state.

    Capturing a snapshot takes milliseconds, so it is done only on demand: ``publish`` records the head, and captures
    it if it is pinned or requested. A head that is pinned later is captured by the next ``publish`` of the same
    head, or at the latest by ``before_update``.

    A snapshot is *live* when it is captured: it refers to the training tensors. ``before_update`` *detaches* it, by
    copying what its readers still need, or drops it if they need nothing.

    Helper threads prefault memory for the copies after a ``pin``, copy ahead, and free memory. Each thread exits
    when its task is done, and ``close`` joins them.

    Args:
        registry: The state to serve.
        linger_ms: A pin expires after this long without reader activity.
        clock: Returns monotonic time in seconds.
    """

    def __init__(
        self, registry: StateRegistry, linger_ms: int, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.changed = threading.Condition()
        """The reentrant lock of this store and of its snapshots. Readers wait on it for a snapshot."""
        self._registry = registry
        self._linger = linger_ms / 1000
        self._clock = clock
        # The head of the last ``publish``. None before the first, and after ``withdraw``.
        self._published: Head | None = None
        # True from the end of ``before_update`` until the next ``publish``. The registered state may then differ from
        # that of ``_published``, which can therefore not be captured any more.
        self._changing = False
        # Queued (head, number of readers) to pin, or (head, None) to unpin. ``pin`` and ``unpin`` append without the
        # lock, because they must not block. Every other change of the queue is made with the lock.
        self._pending_pins: deque[tuple[Head, int | None]] = deque()
        # The heads for which readers are expected or have asked. A head may be pinned before it is published.
        self._pins: dict[Head, Pin] = {}
        # The captured snapshots, oldest first. Invariant: ``_snapshots[head].pin is _pins.get(head)``.
        self._snapshots: dict[Head, ServedSnapshot] = {}
        # Why a head was dropped or could not be captured, for its readers. Holds at most ``_MAX_PINS`` heads.
        self._dropped: OrderedDict[Head, str] = OrderedDict()
        # The running helper threads. Each removes itself when it ends.
        self._helpers: set[threading.Thread] = set()
        # The layout for which memory is prefaulted. Each capture sets it. Without one it stays None until the first
        # ``publish`` after an update, because an optimizer creates its state in the first update.
        self._layout: DataLayout | None = None
        # Whether ``before_update`` was ever called.
        self._updated = False
        # Memory for the copies of a head that is pinned and not captured yet. The next capture takes it.
        self._prefaulted: PrefaultedMemory | None = None
        # Until this time on ``_clock``, every boundary is captured, even if no reader has asked for it.
        self._captures_early_until = float("-inf")
        self._warned_of_early_capture = False
        self._closed = False

    # --- the Manager's calls ---

    def pin(self, head: Head, readers: int = 1) -> None:
        """Keep ``head`` for ``readers`` readers. Never blocks, because it is called by control threads that must answer heartbeats.

        With 0 readers, the snapshot is served from its boundary on, but kept across an update only if a reader has
        connected.
        """
        self._pending_pins.append((head, readers))
        layout = self._layout
        if not readers or layout is None or self._closed:
            return
        if layout.host_bytes >= LEAST_BYTES:
            self._start_helper(
                lambda: self._prefault(head, layout), f"prefaulting memory for version {head_name(head)}"
            )

    def is_asked_for(self, head: Head) -> bool:
        """Return whether readers are expected or waiting for ``head`` and it is not captured yet. Thread-safe."""
        with self.changed:
            pending = [readers is not None for pinned, readers in self._pending_pins.copy() if pinned == head]
            # The last queued call of ``pin`` or ``unpin`` overrides ``_pins``.
            is_pinned = pending[-1] if pending else head in self._pins
            return is_pinned and head not in self._snapshots

    def publish(self, head: Head, *, update_follows: bool = False) -> None:
        """Declare that the registered state is that of ``head``, until ``before_update``.

        Call on the training thread. Another thread may call it if it knows that the training thread is blocked
        within a step.

        Args:
            head: The head that the state belongs to.
            update_follows: Whether ``before_update`` comes next. Any wait before it is then used to copy what
                readers need.

        Raises:
            StateError: A fetch has begun and has not been applied, so there is no state to publish.
        """
        if not self._registry.holds_state:
            raise StateError(
                f"version {head_name(head)} cannot be published: this group is still fetching the state"
            )
        with self.changed:
            self._published = head
            self._changing = False
            if self._layout is None and self._updated:
                self._layout = self._lay_out()
            must_capture_early = not update_follows and self._clock() < self._captures_early_until
            if must_capture_early and head not in self._snapshots:
                self._capture(head)
            if self._is_asked:
                self._dropped.pop(head, None)
                self._capture_if_pinned()
            if update_follows:
                self._copy_ahead()

    def before_update(self) -> int:
        """Preserve what readers need before the registered state changes. Training thread only; never waits for a reader.

        Returns:
            The number of bytes copied for readers, in this call or since ``publish``.
        """
        with self.changed:
            self._updated = True
            if self._changing or not self._is_asked:
                self._changing = True
                return 0
            self._capture_if_pinned()
            snapshots = [snapshot for snapshot in self._snapshots.values() if snapshot.memory.live]
        # The lock is free during the copies, so readers are served meanwhile.
        copied_bytes = sum(self._detach(snapshot) for snapshot in snapshots)
        with self.changed:
            self._changing = True
            self._sweep()
            self.changed.notify_all()
            return copied_bytes

    def unpin(self, head: Head) -> None:
        """Stop keeping ``head``. Responses in progress are completed. Thread-safe and never blocks."""
        self._pending_pins.append((head, None))

    def withdraw(self) -> None:
        """Stop serving until the next ``publish``, and abort responses in progress. Thread-safe."""
        with self.changed:
            for snapshot in self._snapshots.values():
                self._free_in_background(snapshot.memory.drop())
            self._pending_pins.clear()
            self._snapshots.clear()
            self._pins.clear()
            self._dropped.clear()
            self._free_prefaulted()
            self._published = None
            self.changed.notify_all()

    def close(self) -> None:
        """Stop serving and join the helper threads. Thread-safe."""
        self._closed = True
        self.withdraw()
        with self.changed:
            helpers = list(self._helpers)
        deadline = time.monotonic() + deadlines.THREADS_S
        for helper in helpers:
            helper.join(max(0.0, deadline - time.monotonic()))

    # --- the readers' calls ---

    def acquire(self, head: Head, wait_ms: int, reader: str | None) -> ServedSnapshot:
        """Return the snapshot of ``head``, waiting for the training thread to reach that boundary if it still can.

        Args:
            head: The requested head. Requesting it pins it for ``linger_ms``.
            wait_ms: Maximum time to wait.
            reader: The name of a reader that will release what it has received, or None.

        Raises:
            NotServed: The snapshot is gone, or too many other heads are pinned.
            NotYetServed: ``wait_ms`` expired.
        """
        deadline = time.monotonic() + wait_ms / 1000
        with self.changed:
            while True:
                self._apply_pending_pins()
                reason = self._why_never(head)
                if reason is not None:
                    raise NotServed(f"version {head_name(head)} is not served: {reason}")
                self._renew_pin(head)
                snapshot = self._snapshots.get(head)
                if snapshot is not None:
                    if reader is not None:
                        snapshot.add_reader(reader)
                    return snapshot
                left = deadline - time.monotonic()
                if left <= 0:
                    raise NotYetServed(f"version {head_name(head)} is not served yet: {self._describe()}")
                self.changed.wait(left)

    def served(self) -> tuple[Head | None, tuple[Head, ...]]:
        """Return the head that was published last, and the heads of the snapshots that can be read at once."""
        with self.changed:
            self._apply_pending_pins()
            return self._published, tuple(self._snapshots)

    # --- capturing, with the lock held ---

    @property
    def _is_asked(self) -> bool:
        """Whether anything is pinned or kept for readers. If not, a step has nothing to do here."""
        return bool(self._pending_pins or self._pins or self._snapshots or self._prefaulted)

    def _capture_if_pinned(self) -> None:
        """Bring the pins up to date, and capture the published head if it is pinned and not captured yet."""
        self._apply_pending_pins()
        self._sweep()
        self.changed.notify_all()
        head = self._published
        if head is None or head in self._snapshots or head not in self._pins:
            return
        self._capture(head)

    @gc_paused()
    def _capture(self, head: Head) -> None:
        """Take the snapshot of ``head``. A failure is recorded for its readers, and not raised."""
        try:
            snapshot = with_transient_buffers(self._registry.snapshot_of_boundary(), self._registry)
            moves = self._registry.movement.outside
            served = ServedSnapshot(
                head, snapshot, self._registry.signature(), self.changed, self._take_prefaulted(), moves
            )
        except NotKeptError as error:
            self._pins.pop(head, None)
            self._record_dropped(head, str(error))
            return
        except ModifiedInStepError as error:
            logger.warning("version %s cannot be served: %s", head_name(head), error)
            self._begin_early_capture(())
            self._pins.pop(head, None)
            self._record_dropped(head, str(error))
            return
        except Exception as error:
            logger.exception("the state of version %s cannot be served", head_name(head))
            self._pins.pop(head, None)
            self._record_dropped(head, f"its state could not be read: {type(error).__name__}: {error}")
            return
        optimizers = self._registry.optimizers()
        all_have_state = bool(optimizers) and all(
            getattr(optimizer, "state", None) for optimizer in optimizers
        )
        served.memory.may_grow = not all_have_state
        self._layout = DataLayout.of(served.specs)
        served.pin = self._pins.get(head)
        self._snapshots[head] = served

    def _begin_early_capture(self, names: Iterable[str]) -> None:
        """Start capturing every boundary before any request, because the loop modifies its tensors within the step."""
        known = self._registry.movement.within_step
        new = set(names) - known
        known.update(new)
        self._captures_early_until = self._clock() + _EARLY_CAPTURE_S
        if new or not self._warned_of_early_capture:
            self._warned_of_early_capture = True
            logger.warning(
                "the training loop modifies tensors within the step (%d tensors, including %r): while a joiner is expected, they "
                "are copied at the start of each step",
                len(known),
                min(known, default=""),
            )

    # --- copying before an update ---

    def _copy_ahead(self) -> None:
        """Start a thread for each live snapshot that copies it before ``before_update`` has to. Requires the lock."""
        for snapshot in self._snapshots.values():
            if snapshot.memory.live and not snapshot.copies_ahead:
                snapshot.copies_ahead = True
                self._start_helper(
                    snapshot.memory.copy_ahead, f"copying version {head_name(snapshot.head)} ahead"
                )

    def _detach(self, snapshot: ServedSnapshot) -> int:
        """Copy what readers need of a live snapshot, or drop it. Return the bytes copied. Call without the lock."""
        with self.changed:
            self._expire_pin(snapshot.head)
            if not snapshot.is_wanted():
                self._drop(snapshot, "its readers have finished, or none connected in time")
                return 0
        try:
            copied_bytes = snapshot.memory.detach()
        except (MemoryError, RuntimeError, TimeoutError) as error:  # torch's allocator raises RuntimeError.
            logger.warning("version %s cannot be kept: %s", head_name(snapshot.head), error)
            self._drop(snapshot, f"it could not be copied before the next update: {error}")
            return 0
        if snapshot.memory.lost:
            self._drop(
                snapshot,
                f"tensor {snapshot.memory.lost[0]!r} was changed within the step, before it was copied",
            )
            return copied_bytes
        with self.changed:
            copies = [other for other in self._snapshots.values() if not other.memory.live]
            for other in copies[:-_MAX_COPIES]:
                self._drop(other, f"{_MAX_COPIES} newer versions are kept")
        return copied_bytes

    # --- pins, with the lock held ---

    def _apply_pending_pins(self) -> None:
        while self._pending_pins:
            head, readers = self._pending_pins.popleft()
            if readers is None:
                self._remove_pin(head)
                self._sweep()
            else:
                pin = self._pins.get(head) or self._add_pin(head)
                pin.expected = max(pin.expected, readers)

    def _renew_pin(self, head: Head) -> None:
        """Pin ``head`` for a reader's request, or extend its pin. Raises NotServed if too many heads are pinned."""
        pin = self._pins.get(head)
        if pin is None:
            if len(self._pins) >= _MAX_PINS:
                raise NotServed(
                    f"version {head_name(head)} is not served: {_MAX_PINS} other versions are already requested"
                )
            pin = self._add_pin(head)
        pin.deadline = self._clock() + self._linger

    def _add_pin(self, head: Head) -> Pin:
        pin = Pin(expected=0, deadline=self._clock() + self._linger)
        self._pins[head] = pin
        self._dropped.pop(head, None)
        snapshot = self._snapshots.get(head)
        if snapshot is not None:
            snapshot.pin = pin
        return pin

    def _expire_pin(self, head: Head) -> None:
        """Remove the pin of ``head`` if its time is up. A response in progress extends it instead."""
        pin = self._pins.get(head)
        snapshot = self._snapshots.get(head)
        if pin is None:
            return
        if snapshot is not None and snapshot.is_held():
            pin.deadline = self._clock() + self._linger
        elif pin.deadline < self._clock():
            self._remove_pin(head)

    def _remove_pin(self, head: Head) -> None:
        self._pins.pop(head, None)
        snapshot = self._snapshots.get(head)
        if snapshot is not None:
            snapshot.pin = None

    # --- dropping, with the lock held ---

    def _sweep(self) -> None:
        """Remove the pins, the prefaulted memory and the snapshots that no reader can use any more."""
        for head in list(self._pins):
            self._expire_pin(head)
            if head not in self._snapshots and self._why_never(head) is not None:
                self._pins.pop(head, None)
        uncaptured_heads = self._pins.keys() - self._snapshots.keys()
        if not self._pending_pins and not uncaptured_heads:
            self._free_prefaulted()
        for snapshot in list(self._snapshots.values()):
            # The published head stays, because a reader may still ask for it.
            if not snapshot.is_wanted() and snapshot.head != self._published:
                self._drop(snapshot, "its readers have finished, or none connected in time")

    def _drop(self, snapshot: ServedSnapshot, reason: str) -> None:
        """Stop serving ``snapshot``, and free its memory. Acquires the lock itself."""
        with self.changed:
            if snapshot.memory.lost:
                self._begin_early_capture(snapshot.memory.lost)
            self._free_in_background(snapshot.memory.drop())
            if self._snapshots.get(snapshot.head) is snapshot:  # else it was withdrawn meanwhile
                del self._snapshots[snapshot.head]
                self._pins.pop(snapshot.head, None)
                self._record_dropped(snapshot.head, reason)

    def _record_dropped(self, head: Head, reason: str) -> None:
        """Record why ``head`` is not served, and wake the readers that wait for it."""
        self._dropped[head] = reason
        while len(self._dropped) > _MAX_PINS:
            self._dropped.popitem(last=False)
        self.changed.notify_all()

    def _why_never(self, head: Head) -> str | None:
        """Return why ``head`` will never be served, or None if it is served or still may be."""
        if head in self._snapshots:
            return None
        if head in self._dropped:
            return self._dropped[head]
        published = self._published
        if published is None:
            return None
        has_passed = self._changing if head == published else head.order <= published.order
        if has_passed:
            return f"no joiner had requested it before the next update; {self._describe()}"
        return None

    def _describe(self) -> str:
        names = ", ".join(head_name(head) for head in self._snapshots) or "no version"
        published = "none" if self._published is None else head_name(self._published)
        return f"this replica serves {names} and published {published} last"

    # --- prefaulted memory ---

    def _lay_out(self) -> DataLayout:
        """Return the layout of the state's data, or an empty one if no memory should be prefaulted."""
        # Avoid an expensive snapshot that no reader requested: a user's save function may take seconds. With such a
        # function, the other groups wait for a joiner's download anyway.
        if self._registry.obstacles_to_catch_up():
            return DataLayout(0, ())
        try:
            return DataLayout.of(with_transient_buffers(self._registry.snapshot(), self._registry).specs())
        except Exception as error:  # noqa: BLE001 - a user's save function; readers get the error later
            logger.debug("no memory is prefaulted for copies of the state: %s", error)
            return DataLayout(0, ())

    def _prefault(self, head: Head, layout: DataLayout) -> None:
        """Prefault memory for the copies of ``head``, if its capture is still to come. Runs on a helper thread."""
        with self.changed:
            awaits_capture = head not in self._snapshots and self._why_never(head) is None
            if self._closed or self._prefaulted is not None or not awaits_capture:
                return
            prefaulted = PrefaultedMemory(layout)
            self._prefaulted = prefaulted
        prefaulted.make()

    def _take_prefaulted(self) -> torch.Tensor | None:
        """Stop prefaulting and return the block, because the readers and the step now need the CPU."""
        prefaulted = self._prefaulted
        self._prefaulted = None
        if prefaulted is None:
            return None
        prefaulted.stop()
        return prefaulted.block

    def _free_prefaulted(self) -> None:
        block = self._take_prefaulted()
        if block is not None:
            self._free_in_background([block])

    # --- helper threads ---

    def _free_in_background(self, kept: list[object]) -> None:
        """Drop the references in ``kept`` on a helper thread, because the kernel is slow to reclaim much memory."""
        if kept:
            self._start_helper(kept.clear, "freeing a version")

    def _start_helper(self, call: Callable[[], object], what: str) -> None:
        """Run ``call`` on a new helper thread. Never blocks."""
        helper = threading.Thread(
            target=self._run_helper, args=(call, what), name="state-helper", daemon=True
        )
        self._helpers.add(helper)
        try:
            helper.start()
        except RuntimeError as error:  # out of threads: the training thread does the work when it has to
            self._helpers.discard(helper)
            logger.warning("%s failed: %s", what, error)

    def _run_helper(self, call: Callable[[], object], what: str) -> None:
        try:
            become_helper("state")
            call()
        except Exception as error:  # noqa: BLE001 - before_update copies the rest and handles its own errors
            logger.warning("%s failed: %s: %s", what, type(error).__name__, error)
        finally:
            with self.changed:
                self._helpers.discard(threading.current_thread())
