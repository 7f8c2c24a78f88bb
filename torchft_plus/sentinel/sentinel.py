"""The sentinel of one rank: digests its share of the common state, and says what it found in the control blocks."""

from __future__ import annotations

import logging
import sys
import time
from collections import deque
from collections.abc import Callable, Generator
from contextlib import contextmanager

from torch import Tensor
from torch.optim import Optimizer

from lighthouse.common.messages import Head
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.sentinel.cadence import Cadence
from torchft_plus.sentinel.hasher import Hasher
from torchft_plus.sentinel.options import OptionsDigest, option_values, options_digest
from torchft_plus.sentinel.pending import Pending, part_digest
from torchft_plus.sentinel.shared import Bytes, SharedState
from torchft_plus.sentinel.slices import Layout, Part, slice_of, units_of
from torchft_plus.sentinel.verdict import LAYOUT, label_of
from torchft_plus.state.errors import StateError
from torchft_plus.state.model.registry import StateRegistry
from torchft_plus.state.model.sources import OptimizerSource

logger = logging.getLogger(__name__)

KEPT_DIGESTS = 4
"""Each block repeats the last digests: whoever's was not ready in time says it one step later."""
WISH_EVERY = 16
DRAIN_S = 30.0
"""For the rest of a digest, before the memory is changed."""


class Sentinel:
    """What the Manager holds. All methods are for the training thread.

    Args:
        registry: the state.
        every: digest all of it within so many commits; 0: never; None: as often as a thousandth of the time allows.
        warns: this group would go on although replicas differ.
        emit: writes an event.
        refusal: what is raised for state that cannot be sent to another group.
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
        self._off = every == 0
        self._shared = SharedState(registry)
        self._cadence = Cadence(every)
        self._hasher = Hasher()
        self._slices = 0
        """Into how many the state was cut for the last digest."""
        self._last: Head | None = None
        self._pending: list[Pending] = []
        self._said: deque[tuple[pb.SliceDigest, Pending]] = deque(maxlen=KEPT_DIGESTS)
        self._whole: Head | None = None
        """Of the last digest of all that is in the event log."""
        self._torn = False
        """The optimizer is applying a step, or an exception has left it half applied."""
        self._inspected: pb.RankEvidence | None = None
        self._options = OptionsDigest()
        self._wish = 0
        self._evidence: pb.RankEvidence | None = None
        """Of the digests in ``_said``, which change in few steps."""

    # --- at the ends of a step -----------------------------------------------------------------------------------

    def step_begins(self, head: Head, slices: int) -> None:
        """The state is that of ``head``: hooks, projections and schedulers have run, and no forward has begun.

        Args:
            head: where this in-sync group stands.
            slices: into how many all have agreed to cut the state; 0: no digest.
        """
        if self._off:
            return
        self._cadence.step_begins(time.monotonic(), head.step)
        try:
            if self._cadence.wants_measure:
                self._measure()
            if slices and head.step and head != self._last and not self._torn:
                self._begin(head, slices)
        except StateError as error:
            raise self._refusal(str(error)) from error
        except Exception as error:  # noqa: BLE001 - a registered callable of the user: the run goes on without a sentinel
            self._give_up(error)

    def evidence(self) -> pb.RankEvidence:
        """What this rank says in this round; good until the next call. Never waits."""
        if self._off:
            return pb.RankEvidence()
        self._collect()
        if self._inspected is not None:
            return self._inspected
        if self._evidence is None or not self._said:
            self._evidence = pb.RankEvidence(digests=[digest for digest, _ in self._said])
        self._evidence.options = self._options.of(self._optimizers())
        return self._evidence

    def fill(self, report: pb.RankPosted) -> None:
        """Put this rank's evidence into what it posts."""
        if self._off:
            return
        # With the caches cold after a backward, each line of Python counts against a thousandth of the step.
        if not self._wish or self._cadence.step_seen % WISH_EVERY == 0:
            layout = self._shared.layout
            size_bytes, units = (layout.size_bytes, len(layout.units)) if layout is not None else (0, 0)
            self._wish = self._cadence.wish(size_bytes, units)
        report.evidence.CopyFrom(self.evidence())
        report.digest_slices = self._wish
        report.warns = self._warns

    def retry(self, command: pb.RetryCommand) -> None:
        """The round is repeated; with ``inspect`` to learn in what replicas differ. What was said before is not repeated."""
        self._inspected = (
            self._inspect(command.inspect) if command.HasField("inspect") and not self._off else None
        )

    def before_update(self) -> None:
        """The state is about to change: what is being digested has to be done."""
        self._inspected = None
        if self._pending and not self._hasher.drain(DRAIN_S):
            self._give_up(TimeoutError(f"a digest did not end within {DRAIN_S:g} s"))
        self._collect()

    @contextmanager
    def applying(self) -> Generator[None]:
        """While an optimizer applies a step. If an exception leaves it half applied, that state is not digested."""
        self._torn = True
        yield
        self._torn = False

    def reset(self) -> None:
        """This group lacks the state from now on: nothing of it is compared."""
        self.before_update()
        self._pending.clear()
        self._said.clear()
        self._shared.layout = None
        self._slices = 0

    def whole(self, head: Head) -> None:
        """Write a digest of all of the state of ``head`` into the event log: training ends here, or stands still."""
        unwinding = sys.exc_info()[0] is not None
        if self._off or self._torn or unwinding or not head.step or self._whole == head:
            return
        self.before_update()
        try:
            pending = self._start(head, self._lay_out(), 0, 1)
        except Exception as error:  # noqa: BLE001 - as above
            self._give_up(error)
            return
        if pending is not None and self._hasher.drain(DRAIN_S):
            pending.synchronize()
            self._tell(pending, pending.result())

    def close(self) -> None:
        """End the thread."""
        self._hasher.close(DRAIN_S)

    # --- inside --------------------------------------------------------------------------------------------------

    def _optimizers(self) -> list[tuple[str, Optimizer]]:
        sources = self._registry.sources.items()
        return [(name, source.optimizer) for name, source in sources if isinstance(source, OptimizerSource)]

    def _begin(self, head: Head, slices: int) -> None:
        self._last = head
        slice_ = slice_of(head.step, slices)
        layout = self._shared.layout
        if layout is not None and slice_ and slices == self._slices and not units_of(layout, slice_, slices):
            return
        started = time.thread_time()
        if layout is None or slice_ == 0 or slices != self._slices:
            # Everybody does so at the same heads: what has come or gone shows there.
            layout = self._lay_out()
            started = time.thread_time()
        self._slices = slices
        pending = self._start(head, layout, slice_, slices)
        if pending is not None:
            self._pending.append(pending)
            self._cadence.began(time.thread_time() - started - pending.seconds)

    def _lay_out(self) -> Layout:
        started = time.thread_time()
        layout = self._shared.lay_out()
        self._cadence.laid_out(time.thread_time() - started)
        return layout

    def _start(self, head: Head, layout: Layout, slice_: int, slices: int) -> Pending | None:
        """Begin a digest; None if the slice is empty, or the state is not laid out like this any more."""
        units: list[list[Bytes]] = []
        for number in units_of(layout, slice_, slices):
            found = self._shared.find(layout.units[number])
            if found is None:
                return None
            units.append(found)
        self._shared.forget_fresh()
        if not units:
            return None
        label = pb.SliceDigest(
            step=head.step,
            quorum_id=head.quorum_id,
            slice=slice_,
            slices=slices,
            layout=layout.digest,
            filled=min(slices, len(layout.units)),
        )
        return Pending(label, units, self._hasher)

    def _collect(self) -> None:
        """Take what is ready, in order."""
        while self._pending and self._pending[0].ready:
            pending = self._pending.pop(0)
            digest = pending.result()
            self._cadence.digested(pending.host_bytes, pending.seconds)
            if digest is None:
                continue
            said = pb.SliceDigest()
            said.CopyFrom(pending.label)
            said.digest = digest
            self._said.append((said, pending))
            self._evidence = None
            if self._every is not None:
                self._tell(pending, digest)

    def _tell(self, pending: Pending, digest: int | None) -> None:
        label = pending.label
        if digest is None:
            return
        if label.slices == 1:
            self._whole = Head(label.step, label.quorum_id)
        fields = {"step": label.step, "quorum_id": label.quorum_id, "digest": f"{digest:016x}"}
        cut = {} if label.slices == 1 else {"slice": label.slice, "slices": label.slices}
        self._emit("digest", **fields, **cut)

    def _inspect(self, label: pb.SliceDigest) -> pb.RankEvidence:
        """Digests of the single parts of a slice, and all options."""
        evidence = pb.RankEvidence(option_values=option_values(self._optimizers()))
        self._hasher.drain(DRAIN_S)
        self._collect()
        kept = next(
            (pending.kept for said, pending in reversed(self._said) if label_of(said) == label_of(label)), {}
        )
        self._said.clear()
        evidence.options = options_digest(dict(evidence.option_values))
        if label.slices == 0:
            return evidence
        layout = self._shared.layout or self._lay_out()
        parts = {LAYOUT: layout.digest}
        for number in units_of(layout, label.slice, label.slices):
            parts |= self._digests_of(layout.units[number], kept)
        evidence.names.extend(parts)
        evidence.parts.extend(parts.values())
        return evidence

    def _digests_of(self, unit: tuple[Part, ...], kept: dict[str, list[Tensor]]) -> dict[str, int]:
        """Digests of the parts of a unit: what a forward may change as it was before, the rest as it is."""
        if not unit[0].steady:
            return {part.name: part_digest(kept[part.name]) for part in unit if part.name in kept}
        found = self._shared.find(unit) or []
        return {one.part.place: part_digest([one.data]) for one in found}

    def _measure(self) -> None:
        """Time the digest of a first unit, so that it is known how much of the state fits into a thousandth of a step."""
        layout = self._lay_out()
        if not layout.units:
            return
        unit = max(layout.units, key=lambda parts: sum(part.size_bytes for part in parts))
        found = self._shared.find(unit)
        self._shared.forget_fresh()
        if found is None:
            return
        self._time(found)  # makes the table, and brings the code into the caches
        self._cadence.digested(max(1, sum(len(one.data) for one in found)), self._time(found))

    def _time(self, unit: list[Bytes]) -> float:
        started = time.perf_counter()
        pending = Pending(pb.SliceDigest(), [unit], self._hasher)
        self._hasher.drain(DRAIN_S)
        pending.synchronize()
        return pending.seconds or time.perf_counter() - started

    def _give_up(self, error: Exception) -> None:
        self._off = True
        self._pending.clear()
        self._said.clear()
        reason = f"the state cannot be digested: {type(error).__name__}: {error}"
        logger.warning("%s; this group goes on without being compared", reason)
        self._emit("not_compared", reason=reason)
