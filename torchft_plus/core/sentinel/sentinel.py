"""One rank's sentinel: digests its shard of the shared state, and adds the digests to the control blocks.

Data positions are not digested. Large host tensors are digested in the background, and the digest is discarded if they
change meanwhile. Each rank proposes a number of slices, and the largest proposal wins. Each block repeats the last four
digests, so that a late one is still compared.

In a step, ``step_begins`` starts the digest of one slice, and ``fill`` adds the finished digests to the rank's report.
Neither waits for an accelerator. ``before_update`` waits for the host's digests before the optimizer changes the state. If
``decision.judge`` finds that digests differ, ``retry`` digests each part of that slice.
"""

from __future__ import annotations

import logging
import sys
from collections import deque
from collections.abc import Callable, Generator
from contextlib import contextmanager

from torch.optim import Optimizer

from lighthouse.common.messages import Head
from lighthouse.core.save_comparison import SaveDigests
from torchft_plus.core.process import deadlines
from torchft_plus.core.sentinel.decision import LAYOUT, WHOLE_STATE, label_of
from torchft_plus.core.sentinel.hasher import Hasher
from torchft_plus.core.sentinel.moved import moved_digest
from torchft_plus.core.sentinel.options import (
    OptionsDigest,
    compared_optimizers,
    option_values,
    options_digest,
)
from torchft_plus.core.sentinel.pending_digest import PendingDigest
from torchft_plus.core.sentinel.queued import QueuedDigests
from torchft_plus.core.sentinel.section import OutdatedLayout, Section, sections_of
from torchft_plus.core.sentinel.shared import SharedState
from torchft_plus.core.sentinel.slices import DEFAULT_SLICES, Layout, slice_of, units_of
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.pb import peer_pb2 as pb

logger = logging.getLogger(__name__)

KEPT_DIGESTS = 4
"""Each block repeats this many digests, so that one that was ready late is still compared."""
DRAIN_S = 1800
"""How long an update waits for a digest in progress. It is long, because a pause of the process counts too."""


class Sentinel:
    """Digests one rank's state at step boundaries. Training thread only.

    Args:
        registry: The state.
        every: Digest the whole state within this many commits. 0 means never, and None ``DEFAULT_SLICES``.
            Only a number makes it log each digest.
        warns: Whether this group continues when replicas differ.
        emit: Writes an event.
        refusal: The exception type for state that cannot be sent to another group.
    """

    def __init__(
        self,
        registry: StateRegistry,
        every: int | None,
        warns: bool,
        emit: Callable[..., None],
        refusal: type[Exception] = StateError,
    ) -> None:
        self._registry = registry
        self._every = every
        self._warns = warns
        self._emit = emit
        self._refusal = refusal
        # Nothing is digested. ``_disable`` sets it after a failure, and nothing clears it.
        self._off = every == 0
        self._shared = SharedState(registry)
        self._hasher = Hasher()
        # The number of slices of the last digest. 0 before the first, and after ``reset``.
        self._slices = 0
        # The head that ``_digest_due_slice`` was last called for, so that a repeated step does not digest it again.
        self._last: Head | None = None
        # The digests that were started and not collected, oldest first. ``_collect`` moves them to ``_recent``.
        self._pending: list[PendingDigest] = []
        # The last finished digests, which each report repeats. The ``PendingDigest`` has parts for ``_inspect``.
        self._recent: deque[tuple[pb.SliceDigest, PendingDigest]] = deque(maxlen=KEPT_DIGESTS)
        # The head of the last whole-state digest in the event log.
        self._whole: Head | None = None
        # The digests of that head. Once closed, they stand for the state with which training has ended.
        self._whole_digests: SaveDigests | None = None
        self._is_closed = False
        # The optimizer is applying a step, or an exception has left it half applied. No digest starts meanwhile.
        self._torn = False
        # The digests by part, which replace the usual evidence from ``retry`` until the next one or ``before_update``.
        self._inspected: pb.RankEvidence | None = None
        self._options = OptionsDigest()
        # The result of ``digest_moves`` for the running step's head, if any. ``before_update`` clears it.
        self._moved: pb.MovedDigest | None = None
        # The sections of each (slice, number of slices), for the generation ``_generation`` of the shared state.
        self._sections: dict[tuple[int, int], list[Section]] = {}
        self._generation = 0
        # A save has been requested since the last boundary, so the next vote compares the whole state.
        self._follows_save = False
        # Cached evidence for ``_recent``. It is valid only while ``_recent`` is not empty, and
        # ``_collect`` drops it with each new digest.
        self._evidence: pb.RankEvidence | None = None

    def digest_each_commit_by_default(self) -> None:
        """Call before the first step if commits are so rare that a short run would end before its first digest."""
        if self._every is None:
            self._every = 1

    # --- a step, in the order of the calls ---

    def step_begins(self, head: Head, slices: int) -> None:
        """Start the digest that is due. Call after hooks and schedulers have run, and before the forward pass.

        Args:
            head: The head whose state this group holds.
            slices: The number of slices that the quorum agreed on, or 0 for no digest.
        """
        if self._off:
            return
        try:
            is_due = slices and head.step and head != self._last
            if is_due and not self._torn:
                self._digest_due_slice(head, slices)
                if self._follows_save:
                    self._digest_for_next_vote(head, slices)
        except StateError as error:
            raise self._refusal(str(error)) from error
        except Exception as error:  # noqa: BLE001 - A user's callable failed: training continues without the sentinel.
            self._disable(error)

    def digest_moves(self) -> None:
        """Digest the tensors that change outside the optimizer's step. Call at a boundary, after they were looked for."""
        if self._off or self._torn:
            return
        movement = self._registry.movement
        try:
            self._moved = moved_digest(self._shared, movement.outside, movement.latest)
        except Exception as error:  # noqa: BLE001 - as in ``step_begins``
            self._disable(error)

    def fill(self, report: pb.RankPosted) -> None:
        """Add this rank's evidence to its report."""
        if self._off:
            return
        report.evidence.CopyFrom(self.evidence())
        if self._moved is not None:
            report.evidence.moved.CopyFrom(self._moved)
        report.digest_slices = self._every or DEFAULT_SLICES
        report.warns = self._warns

    def evidence(self) -> pb.RankEvidence:
        """Return this rank's evidence for the round, valid until the next call. Never blocks."""
        if self._off:
            return pb.RankEvidence()
        self._collect()
        if self._inspected is not None:
            return self._inspected
        if self._evidence is None or not self._recent:
            self._evidence = pb.RankEvidence(digests=[digest for digest, _ in self._recent])
        self._evidence.options = self._options.of(self._optimizers())
        return self._evidence

    def retry(self, command: pb.RetryCommand) -> None:
        """Prepare for a repeated round. If ``command.inspect`` is set, digest each part to find those that differ."""
        if command.HasField("inspect") and not self._off:
            self._inspected = self._inspect(command.inspect)
        else:
            self._inspected = None

    def before_update(self) -> None:
        """Wait for the digests in progress, because the state is about to change."""
        self._inspected = None
        self._moved = None
        if self._pending and not self._hasher.drain(DRAIN_S):
            self._disable(TimeoutError(f"a digest did not finish within {DRAIN_S:g} s"))
        self._collect()

    @contextmanager
    def applying(self) -> Generator[None]:
        """Wrap an optimizer step. If it raises, the partly updated state is not digested."""
        self._torn = True
        yield
        self._torn = False

    # --- between steps, and at the end ---

    def reset(self) -> None:
        """Discard all digests, because this group no longer holds the state."""
        self.before_update()
        self._pending.clear()
        self._recent.clear()
        self._shared.layout = None
        self._shared.forget_listings()
        self._slices = 0

    def whole(self, head: Head) -> None:
        """Write a digest of the whole state of ``head`` to the event log. Call when training ends or pauses."""
        unwinding = sys.exc_info()[0] is not None
        if self._off or self._torn or unwinding or not head.step:
            return
        self.before_update()
        if self._whole == head:
            return
        try:
            pending = self._digest_whole(head)
        except Exception as error:  # noqa: BLE001 - as in ``step_begins``
            self._disable(error)
            return
        if pending is not None:
            self._log_digest(pending, pending.result())

    def digests_for_save(self, head: Head) -> SaveDigests | None:
        """Return digests of the whole state, or None if it cannot be digested.

        The next vote then compares the whole state too, so a group that differs here is repaired in that step. After
        ``close`` a script may do anything to its model, so the digests are those from the end of training.
        """
        if self._is_closed:
            return self._whole_digests if self._whole == head else None
        if self._off or self._torn:
            return None
        self._follows_save = True
        try:
            pending = self._digest_whole(head)
        except Exception as error:  # noqa: BLE001 - The save reports a state that cannot be read.
            logger.warning("step %d: the state cannot be digested for a save: %r", head.step, error)
            return None
        return None if pending is None else _save_digests(pending)

    def close(self) -> None:
        """End the thread that digests in the background."""
        self._is_closed = True
        self._hasher.close(deadlines.THREADS_S)

    # --- digesting a slice ---

    def _digest_due_slice(self, head: Head, slices: int) -> None:
        """Start the digest of the slice that is due at ``head``."""
        self._last = head
        slice_ = slice_of(head.step, slices)
        layout = self._shared.layout
        if layout is None or slice_ == 0 or slices != self._slices:
            # All groups do this at the same heads, so added or removed state shows as a different layout.
            layout = self._shared.lay_out()
        self._slices = slices
        pending = self._start_digest(head, layout, slice_, slices)
        if pending is not None:
            self._pending.append(pending)

    def _digest_for_next_vote(self, head: Head, slices: int) -> None:
        """Complete a digest of the whole state. It must not be late, because only this step can take over a save."""
        self._follows_save = False
        if slices > 1 and (whole := self._digest_whole(head)) is not None:
            self._pending.append(whole)
        if self._hasher.drain(DRAIN_S):
            for pending in self._pending:
                pending.result()

    def _digest_whole(self, head: Head) -> PendingDigest | None:
        """Digest the whole state, and wait for the part on the host."""
        pending = self._start_digest(head, self._shared.lay_out(), 0, 1)
        return pending if self._hasher.drain(DRAIN_S) else None

    def _start_digest(self, head: Head, layout: Layout, slice_: int, slices: int) -> PendingDigest | None:
        """Start a digest. Return None if the slice is empty or the layout is out of date."""
        label = pb.SliceDigest(
            step=head.step,
            quorum_id=head.quorum_id,
            slice=slice_,
            slices=slices,
            layout=layout.digest,
            filled=min(slices, len(layout.units)),
        )
        try:
            sections = self._sections_of(layout, slice_, slices)
            return PendingDigest(label, sections, self._hasher) if sections else None
        except OutdatedLayout:
            return None
        finally:
            self._shared.forget_fresh()

    def _sections_of(self, layout: Layout, slice_: int, slices: int) -> list[Section]:
        if self._generation != self._shared.generation:
            self._generation = self._shared.generation
            self._sections = {}
        sections = self._sections.get((slice_, slices)) or sections_of(self._shared, layout, slice_, slices)
        if sections:  # There may be far more slices than units.
            self._sections[slice_, slices] = sections
        return sections

    def _collect(self) -> None:
        """Collect the finished digests, in order."""
        while self._pending and self._pending[0].ready:
            pending = self._pending.pop(0)
            digest = pending.result()
            if digest is None:
                continue
            labelled = pb.SliceDigest()
            labelled.CopyFrom(pending.label)
            labelled.digest = digest
            self._recent.append((labelled, pending))
            self._evidence = None
            if self._every is not None:
                self._log_digest(pending, digest)

    def _log_digest(self, pending: PendingDigest, digest: int | None) -> None:
        """Write ``digest`` to the event log. None stands for a digest that was discarded."""
        label = pending.label
        if digest is None:
            return
        if label.slices == 1:
            self._whole = Head(label.step, label.quorum_id)
            self._whole_digests = _save_digests(pending)
        fields = {"step": label.step, "quorum_id": label.quorum_id, "digest": f"{digest:016x}"}
        cut = {} if label.slices == 1 else {"slice": label.slice, "slices": label.slices}
        self._emit("digest", **fields, **cut)

    def _optimizers(self) -> list[tuple[str, Optimizer]]:
        return compared_optimizers(self._registry.sources)

    def _disable(self, error: Exception) -> None:
        """Switch the sentinel off for good, and report why."""
        self._off = True
        self._pending.clear()
        self._recent.clear()
        reason = f"the state cannot be digested: {type(error).__name__}: {error}"
        logger.warning("%s; this group continues without divergence checks", reason)
        self._emit("not_compared", reason=reason)

    # --- finding the parts that differ ---

    def _inspect(self, label: pb.SliceDigest) -> pb.RankEvidence:
        """Return a digest for each part of a slice, and all optimizer options."""
        evidence = pb.RankEvidence(option_values=option_values(self._optimizers()))
        self._hasher.drain(DRAIN_S)
        self._collect()
        kept = self._kept_for(label)
        self._recent.clear()
        evidence.options = options_digest(dict(evidence.option_values))
        if label.slices == 0:  # Only the options differ.
            return evidence
        self._shared.forget_listings()
        layout = self._shared.layout
        # A layout of the whole state may be older in one group than in another.
        if label == WHOLE_STATE or layout is None:
            layout = self._shared.lay_out()
        parts = {LAYOUT: layout.digest} | kept
        for number in units_of(layout, label.slice, label.slices):
            unit = layout.units[number]
            if unit[0].steady:
                found = self._shared.find(unit) or []
                digests = QueuedDigests([piece.data for piece in found]).read()
                parts.update(zip((piece.part.place for piece in found), digests, strict=True))
        self._shared.forget_fresh()
        evidence.names.extend(parts)
        evidence.parts.extend(parts.values())
        return evidence

    def _kept_for(self, label: pb.SliceDigest) -> dict[str, int]:
        """Return the ``changing_parts`` of the newest digest with ``label``. Empty if there is no such digest."""
        for labelled, pending in reversed(self._recent):
            if label_of(labelled) == label_of(label):
                return pending.changing_parts()
        return {}


def _save_digests(pending: PendingDigest) -> SaveDigests | None:
    """Return the digests of a whole state, or None if it was modified meanwhile."""
    steady = pending.result(only_steady=True)
    whole = pending.result()
    return None if steady is None or whole is None else SaveDigests(pending.label.layout, steady, whole)
