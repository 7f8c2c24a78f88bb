"""Checks from the event logs whether the replicas were equal. Pure, with bounded memory."""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from dataclasses import dataclass, replace

from lighthouse.history.event import Event

_KEPT = 4096
"""This many digests are kept while the other groups' digests and the sentinel's verdict arrive."""


@dataclass(slots=True)
class DigestVerdict:
    """Comparison of the digests that replicas wrote for the same (step, quorum_id) and group rank."""

    expected: bool
    """The run file asked for digests, and there is more than one replica."""
    compared: int = 0
    unequal: int = 0
    first_unequal_step: int | None = None
    checked_commits: int = 0
    """Commits after which the sentinels compared a part of the state, according to the logs."""
    last_full_check: int | None = None
    """The last step at which a comparison of the whole state completed."""

    @property
    def good(self) -> bool:
        """True if all compared digests are equal, and at least one was compared if any were expected."""
        return self.unequal == 0 and (self.compared > 0 or not self.expected)


@dataclass(frozen=True, slots=True)
class Divergence:
    """A difference between replicas that the sentinel detected."""

    step: int
    outcome: str
    """"heal", "end" or "warn"."""
    condemned: tuple[str, ...]
    """Replicas that differ from the majority."""
    items: tuple[str, ...]
    """Tensors and options that differ."""
    equal_until: int | None
    reason: str
    healed_steps: tuple[tuple[str, int], ...] = ()
    """(replica_id, step) at which a diverged replica was in sync again."""


class Digests:
    """Compares digests of the same (step, quorum_id, group rank, slice) over the replicas.

    If a replica diverged and was healed, its digests are ignored for the steps in which it differed.
    """

    def __init__(self) -> None:
        self.divergences: deque[Divergence] = deque(maxlen=100)
        """Recent divergences. Each appears once, even if several groups logged it."""
        self._open: OrderedDict[tuple[int, ...], set[tuple[str, str]]] = OrderedDict()
        self._checked: Counter[str] = Counter()
        self._verdict = DigestVerdict(expected=False)

    def add(self, event: Event) -> None:
        """Process one event."""
        step = event.integer("step")
        if event.kind == "digest":
            slices = (event.integer("slice"), event.integer("slices", 1))
            key = (step, event.integer("quorum_id"), event.group_rank, *slices)
            self._open.setdefault(key, set()).add((event.replica_id, event.text("digest")))
            if len(self._open) > _KEPT:
                self._compare(self._verdict, *self._open.popitem(last=False))
        elif event.kind == "checked":
            self._checked[event.replica_id] += event.integer("commits")
            self._verdict.last_full_check = max(self._verdict.last_full_check or 0, step)
        elif event.kind == "divergence":
            self._diverged(event)
        elif event.kind == "in_sync":
            for index, divergence in enumerate(list(self.divergences)):
                if event.replica_id in divergence.condemned and event.replica_id not in dict(
                    divergence.healed_steps
                ):
                    self.divergences[index] = replace(
                        divergence, healed_steps=(*divergence.healed_steps, (event.replica_id, step))
                    )

    def verdict(self, expected: bool) -> DigestVerdict:
        """Return the verdict on all digests so far. ``expected`` is as in ``DigestVerdict``."""
        verdict = replace(
            self._verdict, expected=expected, checked_commits=max(self._checked.values(), default=0)
        )
        for key in sorted(self._open):
            self._compare(verdict, key, self._open[key])
        return verdict

    def _diverged(self, event: Event) -> None:
        step = event.integer("step")
        outcome = event.text("outcome")
        if all((divergence.step, divergence.outcome) != (step, outcome) for divergence in self.divergences):
            diverged = event.texts("condemned")
            items = event.texts("items")
            equal_until = event.fields.get("equal_until")
            self.divergences.append(
                Divergence(step, outcome, diverged, items, equal_until, event.text("reason"))
            )

    def _compare(self, verdict: DigestVerdict, key: tuple[int, ...], digests: set[tuple[str, str]]) -> None:
        step = key[0]
        healed = [
            divergence
            for divergence in self.divergences
            if divergence.outcome == "heal" and (divergence.equal_until or 0) < step <= divergence.step
        ]
        digests = {
            pair for pair in digests if not any(pair[0] in divergence.condemned for divergence in healed)
        }
        if len({replica_id for replica_id, _ in digests}) > 1:
            verdict.compared += 1
            if len({digest for _, digest in digests}) > 1:
                verdict.unequal += 1
                if verdict.first_unequal_step is None:
                    verdict.first_unequal_step = step
