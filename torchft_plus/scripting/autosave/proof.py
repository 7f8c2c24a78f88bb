"""Makes a job that resumes from a named autosave prove that it is the one that has saved (docs/autosave.md).

What is known at the start is compared before the first step. A recorded batch is compared by the group that computes
it, whose finding travels with the step. All groups therefore refuse together, before the first update.

A job is refused if it is found to differ. A new launch is also refused if it has changed, and the batch leaves open whether
that matters.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from operator import attrgetter
from typing import Any

import torch
import xxhash

from lighthouse.common.messages import Head
from lighthouse.common.reservations import Code, Reservation
from lighthouse.history.programs import changed_parts, some
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.job.skipped_data import SkippedData
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.start import fixed_settings
from torchft_plus.core.manager.start.same_program import launch_refusal
from torchft_plus.core.process.command import Command
from torchft_plus.core.process.loaded_program import fingerprint, numbers_in_sources
from torchft_plus.core.process.named_files import named_files
from torchft_plus.core.process.own_saves import run_name
from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.scripting.autosave.evidence import (
    Answer,
    Finding,
    Sample,
    Seeding,
    Start,
    compare_starts,
    compare_with_loaded,
    has_other_seed,
)
from torchft_plus.scripting.autosave.identity import (
    TO_CONTINUE,
    Changes,
    Identity,
    changes_between,
    identity_of,
)
from torchft_plus.scripting.autosave.new_settings import apply_built
from torchft_plus.scripting.autosave.record import Record

logger = logging.getLogger(__name__)

_NOTE = "autosave proof"
_LARGEST_CHOSEN_SEED = 1 << 27
"""A larger seed is taken to come from the clock or from chance."""
_TENSORS = 16
_VALUES = 256
_NO_BATCH = Finding(Answer.UNTESTED, "no batch could be compared")
_answer = attrgetter("answer")


def seeding_now() -> Seeding:
    """Return what the script has done with torch's generator so far."""
    if (seed := torch.initial_seed()) > _LARGEST_CHOSEN_SEED:
        return Seeding.NONE
    is_fresh = torch.equal(torch.Generator().manual_seed(seed).get_state(), torch.get_rng_state())
    return Seeding.SET if is_fresh else Seeding.USED


def _plain_tensors(parameters: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    return [
        local
        for local in map(local_part, parameters)
        if type(local) in (torch.Tensor, torch.nn.Parameter)
        and local.is_floating_point()
        and local.layout is torch.strided
        and not local.is_meta
    ]


def _first_values(tensor: torch.Tensor) -> list[float]:
    return list(map(float, tensor.detach().flatten()[:_VALUES].cpu().float().nan_to_num().numpy()))


class ResumeProof:
    """One rank's part. All ranks of a group make the same calls. Each refusal is a ``SettingsError``.

    Args:
        job: the Manager's.
        place: the file or folder whose removal starts the job over.
    """

    def __init__(self, job: JobServices, place: str) -> None:
        self._job = job
        self._place = place
        self._launch = run_name()
        self.identity = Identity([], {}, {})
        self._start: Start | None = None
        self._old: Record | None = None
        """The record that this process has found, until its first commit."""
        self._is_same_launch = False
        """This run wrote that record. Only a certain difference then stops the job."""
        self._changes = Changes()
        self._has_other_seed = False
        self._due_settings: list[str] = []
        """The settings that differ from the record's."""
        self._new_settings: dict[str, int] = {}
        """See ``Record.new_settings``."""
        self._finding: Finding | None = None
        """What this group has to tell the others."""
        self.expected: Sample | None = None
        """The batch to compare in the first step."""
        self.has_random_data = False
        """Whether reading that batch twice has given different data."""
        self._resumed_step: int | None = None
        self._has_reservation = False
        job.events.listeners.append(self._note_event)

    # --- this job ---

    @torch.no_grad()
    def note_start(self, parameters: Iterable[torch.Tensor], seeding: Seeding | None = None) -> None:
        """Call before any checkpoint is loaded. Pass ``seeding`` if the framework has set a seed of its own since."""
        if self._start is not None:
            return
        tensors = _plain_tensors(parameters)
        now = seeding_now()
        self._start = Start(
            self._job.settings.replica_id,
            None if now is Seeding.NONE else torch.initial_seed(),
            now if seeding is None else seeding,
            list(map(_first_values, tensors[:: len(tensors) // _TENSORS | 1])),
            xxhash.xxh3_64_hexdigest(torch.get_rng_state().numpy().tobytes()),
        )

    def note_identity(self, state: StateRegistry) -> None:
        """Call when all state is registered, after ``note_start``."""
        seed = self._start.seed if self._start else None
        command = Command(sys.argv)
        self.identity = replace(
            identity_of(command, os.getcwd(), os.environ, named_files(command), seed or 0),
            program=fingerprint(),
            settings=fixed_settings.built_values(state),
            numbers_in_sources=numbers_in_sources(),
            group=self._job.settings.replica_id,
        )

    def signed(self, record: Record) -> Record:
        """Return ``record`` as this job's. It keeps the start of the first group, which a later launch is sure to have."""
        starts = [start for start in (self._start, record.start) if start is not None]
        start = min(starts, key=lambda start: start.group, default=None)
        new_settings = record.new_settings | self._new_settings
        return replace(
            record, identity=self.identity, start=start, launch=self._launch, new_settings=new_settings
        )

    def is_other_job(self, record: Record) -> bool:
        """Return whether a record that has appeared since this process began may be of another job."""
        if self._is_own(record) or self._job.settings.version > 1:
            return False
        changes = changes_between(record.identity, self.identity)
        finding = changes.settle(max(_NO_BATCH, self._against_start(record)))
        has_other_settings = bool(
            fixed_settings.differences(record.identity.settings, self.identity.settings)
        )
        # The two run at the same time, so neither is a later launch of the other.
        is_other_task = bool(changes.limits) or self._differs_in_seed(record)
        return has_other_settings or is_other_task or finding.answer is Answer.DIFFERENT

    # --- before the first step ---

    def compare_start(self, record: Record | None, state: StateRegistry) -> None:
        """Compare this job with the record of rank 0, before anything is loaded."""
        job = self._job
        if not all(job.group.exchange(record is not None)) or record is None:
            return
        if job.settings.version > 1:  # An update changes the job on purpose.
            return
        self._is_same_launch = job.group.from_leader(lambda: self._is_own(record))
        self._old = record
        self._changes = Changes(*job.group.from_leader(lambda: self._changes_since(record)))
        self._has_other_seed = job.group.from_leader(lambda: self._differs_in_seed(record))
        self._compare_settings(record, state)
        if self._changes.code and job.settings.on_program_change == "refuse":
            self._conclude(Finding(Answer.DIFFERENT, f"it differs in {some(self._changes.code)}"))
        finding = self._changes.settle(Finding())
        if self._has_other_seed:  # Other weights must wait for the loaded ones.
            finding = max(self._from_leader(lambda: self._against_start(record)), finding, key=_answer)
        self._conclude_start(finding)

    def _changes_since(self, record: Record) -> Changes:
        if self._is_own(record) and record.identity.group != self.identity.group:
            return Changes()  # The group that has written the record makes this comparison.
        return changes_between(record.identity, self.identity)

    def _compare_settings(self, record: Record, state: StateRegistry) -> None:
        job = self._job
        old = record.identity.settings
        new = self.identity.settings
        differences = job.group.from_leader(lambda: fixed_settings.differences(old, new))
        if differences and self.may_refuse:
            raise self._refusal(f"it differs in {differences[0]}", " with the new value")
        if differences:
            self._conclude(Finding(Answer.DIFFERENT, f"it continues with a new {some(differences)}"))
        self._due_settings = job.group.from_leader(lambda: changed_parts(old, new))
        if self._due_settings or record.new_settings:
            for owner in (*state.optimizers(), *fixed_settings.schedulers_in(state)):
                fixed_settings.keep_built(owner)

    def loaded(self, step: int, state: StateRegistry, parameters: Sequence[torch.Tensor]) -> None:
        """Call when ``state`` is that of ``step``, from which the job continues."""
        if (record := self._old) is None:
            return
        if step and not self._has_other_seed:
            self._conclude_start(self._from_leader(lambda: self._against_weights(record, parameters)))
        self._new_settings = dict.fromkeys(self._due_settings, step)
        # A record is written before its state, so it may have a value that the loaded state still lacks.
        if names := [
            name for name, last in (record.new_settings | self._new_settings).items() if step <= last
        ]:
            apply_built(state, names)

    def resumed(self, head: Head | None) -> None:
        """Call with the state that was loaded unasked, or with None if there is none."""
        if (record := self._old) is None:
            return
        if head is None:  # The job is still about to replace the folder's states.
            if self._refuses(finding := self._changes.settle(Finding(Answer.UNCLEAR))):
                raise self._refusal(finding.text)
            return
        found = [sample for sample in record.samples if Head(sample.step, sample.quorum_id) == head]
        if self._has_other_seed and not self._is_restart:
            text = self._from_leader(lambda: self._against_start(record)).text
            self._conclude_start(Finding(Answer.DIFFERENT, text))
        skips = self._job.parts.get(SkippedData).planned.schedule()
        is_dropped = any(
            step == head.step + 1 for step, _ in skips
        )  # The job will not read the recorded batch.
        if all(self._job.group.exchange(bool(found) and not is_dropped)):
            self.expected = found[0]
        else:
            self._conclude(self._settle(_NO_BATCH))
        self._resumed_step = head.step

    # --- the first step ---

    @property
    def may_refuse(self) -> bool:
        """False if the job continues whatever differs."""
        return Code.AUTOSAVE_OF_OTHER_JOB not in self._job.differences.accepted

    @property
    def is_seeded(self) -> bool:
        """Whether the job that has saved had set a seed when it built its data, and this job has no other."""
        start = self._old and self._old.start
        return start is not None and start.seeding is not Seeding.NONE and not self._has_other_seed

    @property
    def lacks_state(self) -> bool:
        """Whether the verdict already has a reservation from elsewhere, as for state that was not restored."""
        return self._has_reservation or bool(self._job.resuming.lost_on_return)

    def compared(self, finding: Finding, has_same_data: bool) -> None:
        """Take the result for ``expected``."""
        finding = self._settle(finding, has_same_data)
        is_open = finding.answer in (Answer.UNCLEAR, Answer.UNTESTED)
        if is_open and not (has_same_data or self._may_read_other_data):
            finding = Finding(Answer.DIFFERENT, "the next batch has other data")
        self._finding = max(self._finding or Finding(), finding, key=_answer)

    def cannot_compare(self, reason: str) -> None:
        """Take ``expected`` for no batch at all, so that only an unchanged job continues."""
        finding = self._settle(Finding(Answer.UNTESTED, reason))
        self._finding = max(self._finding or Finding(), finding, key=_answer)

    def refuse_now(self) -> None:
        """Raise this group's refusal, if it has one. For a group that has no others to tell."""
        if self._finding is not None and self._refuses(self._finding):
            raise self._refusal(self._finding.text)

    def offer(self) -> None:
        """Call before the notes of a step are sent."""
        if self._finding is not None:
            self._job.step.notes.offer(_NOTE, self._finding, priority=self._finding.answer)

    def step_committed(self) -> None:
        """Act on the findings of all groups."""
        if (offer := self._job.step.notes.chosen(_NOTE)) is not None:
            self._conclude(Finding(Answer(offer[0]), offer[1]))
        elif self.expected is not None:
            self._conclude(self._settle(_NO_BATCH))
        if self._resumed_step is not None:
            text = f"the job resumed by itself from step {self._resumed_step}"
            changed = self._changes.names + ["the seed"] * self._has_other_seed
            if changed:
                self._reserve(Code.RESUMED_AFTER_CHANGE, f"{text}, after a change in {some(changed)}")
            else:
                self._reserve(Code.RESUMED, text)
        self._resumed_step = None
        self._old = None
        self._finding = None
        self.expected = None

    # --- internals ---

    @property
    def _is_restart(self) -> bool:
        """Whether a launcher or scheduler has started the saving job again, rather than a user."""
        is_torchruns = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
        return self._is_same_launch or self._changes.is_requeued or is_torchruns

    @property
    def _may_read_other_data(self) -> bool:
        """Whether other data in the next batch says nothing against this being the same job."""
        is_elastic = not self._job.step.calls.policy.shards
        is_accepted = Code.DATA_NOT_REPEATABLE in self._job.differences.accepted
        return is_elastic or is_accepted or self.has_random_data or self._is_restart

    def _settle(self, finding: Finding, has_same_data: bool = False) -> Finding:
        """Return what the next batch's ``finding`` means for a job that resumes unasked. A doubt counts as a difference."""
        finding = self._changes.settle(finding, has_same_data)
        if finding.answer is not Answer.DIFFERENT and (doubt := self._changes.doubt(finding)):
            return Finding(Answer.DIFFERENT, doubt)
        return finding

    def _note_event(self, kind: str, fields: dict[str, Any]) -> None:
        self._has_reservation |= kind == "warning" and "reservation" in fields

    def _reserve(self, code: Code, text: str) -> None:
        had_reservation = self._has_reservation
        logger.warning("%s", text)
        self._job.events.warn(text, Reservation(code, text))
        self._has_reservation = had_reservation

    def _is_own(self, record: Record) -> bool:
        return bool(self._launch) and record.launch == self._launch

    def _against_start(self, record: Record) -> Finding:
        if record.start is None or self._start is None:
            return Finding()
        return compare_starts(record.start, self._start, self._changes.seed_sources)

    def _differs_in_seed(self, record: Record) -> bool:
        return (
            record.start is not None and self._start is not None and has_other_seed(record.start, self._start)
        )

    @torch.no_grad()
    def _against_weights(self, record: Record, parameters: Sequence[torch.Tensor]) -> Finding:
        old = record.start
        new = self._start
        finding = self._against_start(record)
        if old is None or new is None or finding.answer is Answer.SAME:
            return finding
        trained = _plain_tensors(tensor for tensor in parameters if tensor.requires_grad)
        frozen = _plain_tensors(tensor for tensor in parameters if not tensor.requires_grad)
        explained = compare_with_loaded(
            old, new, list(map(_first_values, trained)), list(map(_first_values, frozen))
        )
        if explained is None:
            return finding
        # Later launches are compared with the job's real start, and not with one of its checkpoints.
        self._start = old
        return min(finding, explained, key=_answer)

    def _from_leader(self, compare: Callable[[], Finding]) -> Finding:
        answer, text = self._job.group.from_leader(compare)
        return Finding(Answer(answer), text)

    def _conclude_start(self, finding: Finding) -> None:
        if self._refuses(finding) and not self._job.settings.has_watchdog:
            # Only this group may know, and no launcher would stop the others.
            self._finding = self._finding or finding
        else:
            self._conclude(finding)

    def _refuses(self, finding: Finding) -> bool:
        return finding.answer is Answer.DIFFERENT and self.may_refuse

    def _conclude(self, finding: Finding) -> None:
        if self._refuses(finding):
            raise self._refusal(finding.text)
        if finding.answer is Answer.DIFFERENT:
            self._reserve(
                Code.AUTOSAVE_OF_OTHER_JOB, f"the job has changed since its autosave: {finding.text}"
            )

    def _refusal(self, cause: str, how: str = "") -> SettingsError:
        reason = (
            f"the autosave may be of another job: {cause}. To continue from it{how}, {TO_CONTINUE}. To start over, name"
            f" another autosave folder, or remove {self._place}"
        )
        if self._is_same_launch:
            return launch_refusal(self._job.events.emit, Code.AUTOSAVE_OF_OTHER_JOB, reason)
        return SettingsError(reason)
