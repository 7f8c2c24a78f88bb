"""Checks that all groups train the same job, although each process derives it from its own files and arguments.

Every group offers its terms with its first step, so groups that start together compare them before the first update. The
agreed terms then travel with the state, and a group that joins later compares its own before it computes a gradient.
A checkpoint does not bind the terms, because a job may resume with more steps.

A group that differs when it joins exits with status 2. If it has trained before, the launcher restarts it up to
``launch.max_restarts`` times.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.training.outcome import StepOutcome, StepPlan

type Terms = dict[str, int]
"""Numbers by their description. Only those that two groups both have are compared."""
_ADVICE = "Give all groups the same data and arguments. Prepare files before the launch, and do not change them during the run"


class _Role(IntEnum):
    """Why a group offers terms."""

    JOINS = 0
    """It is catching up, or has received the run's terms."""
    FOUNDS = 1
    """It holds the state without having met another group."""
    CORRECTS = 2
    """It has the run's terms, and has seen a founder with others."""


class JobTerms(StepObserver):
    """The terms of one loader on one rank. They are compared with those of the same rank in the other groups.

    Args:
        manager: this rank's Manager, before its first step.
        name: the loader's name.
    """

    stage = Stage.TERMS

    def __init__(self, manager: Manager, name: str) -> None:
        self._manager = manager
        self._key = f"terms of {name}"
        self._rank = job_of(manager).settings.group_rank
        self._own: Terms = {}
        self._agreed: Terms = {}
        self._tolerated: set[str] = set()
        """The terms whose difference a user can accept."""
        self._has_offered = False
        self._has_warned = False
        self._must_correct = False
        job_of(manager).record.send_to_joiners(self._key, self._agreed.copy, self._receive)

    def add(self, terms: Mapping[str, int | None]) -> None:
        """Add those of ``terms`` that are known. After the first step has begun, this does nothing."""
        if not self._manager.started:
            self._own |= {name: int(value) for name, value in terms.items() if value is not None}

    def tolerate(self, *names: str) -> None:
        """Let the groups differ in these terms, if the user accepts that."""
        self._tolerated.update(names)

    def add_end(self, name: str, value: float | None) -> None:
        """Add a limit at which training ends, unless it is infinite or this is an updated program."""
        if value is None or not abs(value) < 2**63 or job_of(self._manager).settings.version > 1:
            return
        # A script may count from the checkpoint that it has loaded, which is a later one after a restart.
        step = self._manager.current_step()
        self.add({f"{name} from step {step} on" if step else name: int(value)})

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        if self._own == self._agreed:
            return
        if difference := self._blocker(
            self._own, self._agreed, "{} in this group and {} in the run", is_trained=False
        ):
            raise SettingsError(f"this group cannot join, because {difference}. {_ADVICE}")

    def notes(self) -> Mapping[str, float]:
        notes = job_of(self._manager).step.notes
        if self._must_correct:
            notes.offer(self._key, [self._rank, _Role.CORRECTS, self._agreed])
        elif not self._has_offered:
            founds = self._manager.is_participating() and not self._agreed
            notes.offer(self._key, [self._rank, _Role.FOUNDS if founds else _Role.JOINS, self._own])
        return {}

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        self._has_offered = True
        self._must_correct = False
        offers: list[tuple[int, int, Terms]] = job_of(self._manager).step.notes.offered(self._key)
        founders = {rank: terms for rank, role, terms in offers if role == _Role.FOUNDS}
        for rank, role, terms in offers:
            if role == _Role.CORRECTS and rank == self._rank:
                self._agreed.update(terms)
        if self._rank not in founders:
            return
        if self._agreed:
            self._check_late_founders(
                [terms for rank, role, terms in offers if (rank, role) == (self._rank, _Role.FOUNDS)]
            )
            return
        for rank, _, terms in offers:  # All ranks raise together.
            if difference := self._blocker(
                terms, founders.get(rank, {}), "{} in one group and {} in another", is_trained=True
            ):
                raise SettingsError(f"the groups do not train the same job: {difference}. {_ADVICE}")
        self._agreed.update(founders[self._rank])

    def _blocker(self, these: Terms, those: Terms, values: str, is_trained: bool) -> str:
        """Like ``_difference``, but only report the tolerated terms, and only once."""
        binding = {name: value for name, value in these.items() if name not in self._tolerated}
        if blocker := _difference(binding, those, values):
            return blocker
        if self._has_warned:
            return ""
        if difference := _difference(these, those, values):
            self._has_warned = True
            job_of(self._manager).differences.report(
                Reservation(Code.GROUPS_DATA_DIFFERS, "the groups had different batches"),
                f"{difference}, so the groups' epochs end at different steps. Give all groups the same batch size",
                is_trained,
            )
        return ""

    def _check_late_founders(self, offers: list[Terms]) -> None:
        """Report each offer that differs from the run's terms, and note that they must be corrected.

        A group whose checkpoint has the run's current step fetches nothing, so it must be told the terms.
        """
        for terms in offers:
            if difference := _difference(terms, self._agreed, "{} in that group and {} in the run"):
                self._must_correct = True
                text = (
                    f"a group that resumed from a checkpoint has taken part, although {difference}. {_ADVICE}"
                )
                reservation = Reservation(
                    Code.GROUPS_DATA_DIFFERS, "a group with other data or arguments contributed gradients"
                )
                job_of(self._manager).differences.report(reservation, text, is_trained=True)

    def _receive(self, terms: Terms) -> None:
        if self._manager.started:  # Otherwise they come from a checkpoint.
            self._agreed.update(terms)


def _difference(these: Terms, those: Terms, values: str) -> str:
    """Describe the terms that differ, or return an empty string. ``values`` is the format of the two values."""
    return ", and ".join(
        f"{name} is {values.format(value, those[name])}"
        for name, value in these.items()
        if those.get(name, value) != value
    )
