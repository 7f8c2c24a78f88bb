"""Exchanges what the groups know about their batches, with the steps' commits."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from torchft_plus.core.data.checks.batch_digest import LABEL_BITS, digest_of
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.scripting.loaders.sources.epoch_source import EpochSource

_SEED_ADVICE = (
    "In the stock job one rank reads the stream for all, but here each reads it itself. Give every shuffle and random "
    "transform of the stream a seed, such as seed=0. If it shares the global generators with the loop, give those the "
    "same seed on all ranks, as set_seed(0) does"
)
_NO_LABELS = digest_of(()) & LABEL_BITS


class Comparisons(StepObserver):
    """Carries the evidence for ``RepeatedBatches``, and compares the rounds of a stream that every process deals out.

    Args:
        job: has the notes.
        name: the loader's name.
        source: returns the loader's source.
    """

    stage = Stage.DATA

    def __init__(self, job: JobServices, name: str, source: Callable[[], EpochSource]) -> None:
        self._job = job
        self._source = source
        self._evidence = f"evidence of {name}"
        self._rounds = f"rounds of {name}"
        self._varies = f"{name} varies"
        self._is_compared = False
        """Whether this process has read rounds that count in the running step."""

    def rounds_count(self) -> None:
        """Call when this process trains on the rounds that it reads in the running step, without having to prove itself."""
        self._is_compared = True

    def notes(self) -> Mapping[str, float]:
        source = self._source()
        notes = self._job.step.notes
        if source.repeated.unsent:
            notes.add(self._evidence)
            for evidence in source.repeated.unsent.values():
                notes.offer(self._evidence, evidence)
        if self._is_compared and (rounds := source.rounds_of_step()):
            notes.offer(self._rounds, digest_of(rounds))
        return {} if source.reservations.is_repeatable else {self._varies: 1.0}

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        source = self._source()
        self._is_compared = False
        source.repeated.unsent = {}
        source.step_committed(outcome.contributed)
        if self._varies in notes:
            source.reservations.is_repeatable = False
        if self._job.step.notes.total(self._evidence):
            source.repeated.received(self._job.step.notes.offered(self._evidence))
        if source.is_read_once and len(digests := self._job.step.notes.offered(self._rounds)) > 1:
            labels = {digest & LABEL_BITS for digest in digests}
            # With equal labels, the samples may be equal and only their augmentation not.
            if outcome.head.step <= 1 and (len(labels) > 1 or labels == {_NO_LABELS}):
                raise SettingsError(
                    f"the groups read different batches from {source.reservations.name}. {_SEED_ADVICE}"
                )
            source.reservations.groups_differ(_SEED_ADVICE, in_labels=len(labels) > 1)
            source.follow_other_groups()
