"""The sentinel's part of the step core: fills in control blocks, judges them, and keeps their history. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

from torchft_plus.core.sentinel.decision import Action, Finding, describe, healed_entry, items_of, judge
from torchft_plus.pb import peer_pb2 as pb

_REMEMBERED = 256
_NOTHING_NEW = Finding(Action.GO_ON)
_CHECKED_EVERY = 10
"""The minimum number of commits between two ``checked`` events."""


class _CycleKey(NamedTuple):
    """Identifies one cycle, in which each slice is compared once."""

    number: int
    slices: int
    filled: int
    """How many of the slices are not empty."""


class DivergenceMonitor:
    """One leader's record of whether the replicas are equal.

    ``ends`` and ``condemned`` are sent with its fence, so that peers that have not received all blocks act in the same way.
    """

    def __init__(self) -> None:
        self.ends = ""
        """Why the run must end, if a round of this quorum has decided so."""
        self.condemned: tuple[str, ...] = ()
        """The replica ids that must fetch the state, if a round of this quorum has decided so."""
        self._healed: deque[str] = deque(maxlen=_REMEMBERED)
        """A ``healed_entry`` for each of the latest heals. They outlast the quorum, so that a relapse is recognised."""
        self._warned = False
        """Whether a round has ever ended with ``Action.WARN``."""
        self._equal: dict[tuple[int, int], int] = {}
        """The last step at which each (slice, number of slices) was equal."""
        self._suspect = pb.SliceDigest()
        """The label of the slice being inspected."""
        self._suspect_rank: int | None = None
        """The only group rank being inspected, or None for all."""
        self._cycle: set[int] = set()
        """The slices that were found equal in the cycle ``_cycle_key``."""
        self._cycle_key: _CycleKey | None = None
        self._compared: set[int] = set()
        """The steps compared since the last ``checked`` event."""
        self._judged: list[list[pb.SliceDigest]] | None = None
        """The digests of the last round, by group rank, if all blocks had the same evidence."""

    def new_quorum(self) -> None:
        """Clear the previous quorum's decision."""
        self.ends = ""
        self.condemned = ()

    def fill(self, block: pb.ControlBlock, reports: Sequence[pb.RankPosted], inspects: bool) -> None:
        """Add the evidence of this group's ranks to its block.

        Args:
            block: The block of an in-sync group.
            reports: The ranks' reports, by group rank.
            inspects: Whether this round carries one digest per part.
        """
        evidence = [report.evidence for report in reports]
        if any(
            entry.options or entry.digests or entry.names or entry.HasField("moved") for entry in evidence
        ):
            block.evidence.extend(evidence)
        block.digest_slices = max(report.digest_slices for report in reports)
        block.warns = all(report.warns for report in reports)
        block.warned = block.warns and self._warned
        block.inspects = inspects
        if inspects:
            block.healed.extend(self._healed)
            for group_rank, entry in enumerate(block.evidence):
                # All names of all ranks might not fit into a frame.
                if self._suspect_rank not in (None, group_rank):
                    entry.ClearField("names")
                    entry.ClearField("parts")

    def fenced(self, quorum_id: int) -> pb.PeerFenced:
        """Build the fence that this group sends when it stops acting under a quorum."""
        return pb.PeerFenced(quorum_id=quorum_id, ends=self.ends, condemned=self.condemned)

    def examine(
        self,
        blocks: Sequence[pb.ControlBlock],
        names: Sequence[str],
        step: int,
        missed_steps: Sequence[int] = (),
    ) -> tuple[Finding, list[tuple[str, dict[str, Any]]]]:
        """Judge the blocks of a round.

        Args:
            blocks: The blocks by replica rank.
            names: Replica ids by replica rank.
            step: The head's step.
            missed_steps: See ``judge``.

        Returns:
            The decision, and the events to log.
        """
        # Blocks repeat their digests until the next one is due, so a round may have nothing new.
        digests = _common_digests(blocks)
        judged = self._judged
        self._judged = None
        if digests is not None and digests == judged:
            self._judged = digests
            return _NOTHING_NEW, []
        if digests is not None:
            blocks = blocks[:2]  # The others would add nothing but time, for which all groups wait.
        finding = judge(blocks, names, missed_steps)
        if finding.action is Action.GO_ON:
            self._judged = digests
        if finding.inspect is not None:
            self._suspect = finding.inspect
            self._suspect_rank = finding.group_rank
        if finding.action is Action.EXPEL:
            return finding, []  # The expelled groups report that, and the state of the run is intact.
        if finding.differences:
            return finding, [("divergence", self._record_divergence(finding, names, step))]
        events: list[tuple[str, dict[str, Any]]] = []
        filled = {
            digest.slices: digest.filled for block in blocks for e in block.evidence for digest in e.digests
        }
        for head_step, _, slice_, slices, _ in finding.equal:
            checked = self._note_equal(head_step, slice_, slices, filled[slices])
            if checked is not None:
                events.append(("checked", checked))
        return finding, events

    def _record_divergence(self, finding: Finding, names: Sequence[str], step: int) -> dict[str, Any]:
        """Remember the decision on replicas that differ, and return the fields of its event."""
        self._warned = self._warned or finding.action is Action.WARN
        equal_step = self._equal_step(finding, step)
        text = describe(finding, names, step, equal_step)
        if finding.action is Action.HEAL:
            self.condemned = tuple(names[rank] for rank in sorted(finding.condemned))
            for difference in finding.differences:
                self._healed.extend(
                    healed_entry(names[r], difference.group_rank, difference.item)
                    for r in difference.condemned
                )
        elif finding.action is Action.END:
            self.ends = text
        return {
            "step": step,
            "outcome": finding.action.value,
            "condemned": [names[rank] for rank in sorted(finding.condemned)],
            "items": items_of(finding),
            "equal_until": equal_step,
            "slices": self._suspect.slices,
            "reason": text,
        }

    def _equal_step(self, finding: Finding, step: int) -> int | None:
        """Return the last step at which what differs now was found equal, or None if that is unknown."""
        if any(difference.is_option for difference in finding.differences):
            return step - 1 if self._equal else None
        cycle = self._cycle_key
        is_whole = self._suspect.slices == 1
        if is_whole and cycle is not None and len(self._equal) >= cycle.filled:
            return min(self._equal.values(), default=None)
        return self._equal.get((self._suspect.slice, self._suspect.slices))

    def _note_equal(self, step: int, slice_: int, slices: int, filled: int) -> dict[str, Any] | None:
        """Record that a slice was equal. Return the fields of a ``checked`` event if that completes a cycle."""
        if slices == 1 and self._cycle_key is not None and self._cycle_key.slices > 1:
            # A digest of the whole state follows each save, beside the running cycle.
            self._equal = {key: max(step, known) for key, known in self._equal.items()}
            return None
        if slices not in {known_slices for _, known_slices in self._equal}:
            self._equal.clear()  # The number of slices has changed.
        self._equal[(slice_, slices)] = max(step, self._equal.get((slice_, slices), step))
        self._compared.add(step)
        key = _CycleKey(step // slices, slices, filled)
        if key != self._cycle_key:
            running = self._cycle_key
            if running and key.number < running.number and slices == running.slices:
                return None  # This is a late digest of an earlier cycle.
            self._cycle = set()
            self._cycle_key = key
        self._cycle.add(slice_)
        if len(self._cycle) < filled or len(self._compared) < _CHECKED_EVERY:
            return None
        fields = {"step": step, "commits": len(self._compared), "slices": slices}
        self._compared.clear()
        return fields


def _common_digests(blocks: Sequence[pb.ControlBlock]) -> list[list[pb.SliceDigest]] | None:
    """Return the digests by group rank if several blocks all have the same evidence and none inspects, else None."""
    evidence = blocks[0].evidence[:]
    for block in blocks:
        if block.inspects or block.evidence[:] != evidence:
            return None
    return [report.digests[:] for report in evidence] if len(blocks) > 1 else None
