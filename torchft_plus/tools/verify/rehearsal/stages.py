"""Decides when a rehearsal kills, stops and cuts off groups, and whether each stage has passed. Pure."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from enum import Enum

from lighthouse.common.event_schema import Refusal
from lighthouse.common.reservations import Code, Reservation
from lighthouse.history.event import Event
from torchft_plus.core.launch.faults.chaos import RESTORE_LINK, Injection
from torchft_plus.core.manager.protocol.proof_gate import RESERVATIONS
from torchft_plus.core.process.recorder_notes import COMPARED_STEPS
from torchft_plus.tools.verify.rehearsal.link_trial import LinkTrial
from torchft_plus.tools.verify.rehearsal.measurements import Measurements

FIRST_STEPS = COMPARED_STEPS + 1
"""Each group commits this many steps before the first fault, so it has applied all that are compared with the stock job."""
_LATER_STEPS = 3


class Stage(Enum):
    """The stages in their order, each with its name in the report."""

    TRAIN = "all groups train"
    RETURN = "a killed group returns"
    STOP = "all groups save and leave at SIGTERM"
    RESUME = "the job resumes without repeating a step"
    LEAVE_OUT = "a group with a dead link is left out"
    READMIT = "it returns when its link works again"


LINK_STAGES = (Stage.LEAVE_OUT, Stage.READMIT)
"""They come last, so that a job that is too short for them has passed all the others."""


class StockWatch:
    """The ``Schedule`` of the stock job, which ends itself unless its steps cannot be seen. It gets ``limit_s`` in all."""

    def __init__(self, limit_s: float) -> None:
        self.finished = ""
        self._limit_s = limit_s
        self._began_s: float | None = None

    def feed(self, event: Event, now_s: float) -> None:
        """See ``Schedule``."""

    def tick(self, now_s: float, training: Sequence[str]) -> list[Injection]:
        """See ``Schedule``."""
        if self._began_s is None:
            self._began_s = now_s
        if now_s - self._began_s > self._limit_s:
            self.finished = "The stock job has not taken its steps in time."
        return []


class Stages:
    """The ``Schedule`` of a rehearsal.

    Args:
        groups: the names of the groups. The first one is killed, because it usually writes the output.
        limit_s: how long a stage may go without progress.
        ranks: see ``LinkTrial``.
    """

    def __init__(self, groups: Sequence[str], limit_s: float, ranks: int = 1) -> None:
        self.finished = ""
        self.planned = [stage for stage in Stage if stage is not Stage.RETURN or len(groups) > 1]
        self.passed: list[Stage] = []
        self.failure = ""
        """Why the stage after ``passed`` has failed, if it has."""
        self.doubt = ""
        """The reservation with which a returning group was admitted, if any."""
        self.refusal = ""
        """Why the job is not rehearsed at all, if so."""
        self.skipped = ""
        """Why the ``LINK_STAGES`` that had not passed were taken out of ``planned``, if they were."""
        self.measurements = Measurements()
        self._link = LinkTrial(groups, ranks)
        self._groups = groups
        self._limit_s = limit_s
        self._progress_s: float | None = None
        """When the stage began, or when a group last completed one of the steps that it requires."""
        self._doomed: set[str] = set()
        """The groups that this stage has ended, until their next process has started."""
        self._incarnations: dict[str, str] = {}
        """Each group's newest process."""
        self._evictions: dict[str, str] = {}
        """Why each group was evicted that may have exited. Its exit would be the better explanation."""
        self._settled: set[str] = set()
        """The groups that have contributed since they last started or stepped aside."""
        self._steps = Counter[str]()
        """The steps to which each group has contributed in this stage, since its last start."""
        self._stopped_step = 0
        """The last step that a process from before the stop has committed."""
        self._last_step = 0
        self._restored_step = 0
        """The last step that was committed before the link was restored."""

    def feed(self, event: Event, now_s: float) -> None:
        """See ``Schedule``."""
        self.measurements.add(event)
        if event.text("cause") == Refusal.EARLIER_RUN:  # The exit of that group may have arrived first.
            self.refusal = event.text("reason")
            self.finished = "The rehearsal does not continue an earlier run."
        group = event.subject
        if self.finished or group not in self._groups:
            return
        self._link.feed(event)
        is_victim = self._stage in LINK_STAGES and group == self._link.victim
        if is_victim and _follows_dead_link(event):
            return
        if event.kind == "exit" and event.fields.get("first") and not event.fields.get("injected"):
            how = event.text("signal") or f"exit status {event.integer('status')}"
            self._fail(f"{group} ended with {how}: {event.text('last_line')}")
        elif event.kind == "killing":
            self._fail(f"{group} was killed by the launcher: {event.text('reason')}")
        elif event.kind == "not_saved" and self._stage is Stage.STOP:
            self._fail(event.text("text"))
        elif event.kind == "start" and event.group_rank == 0:
            self._doomed.discard(group)
            self._settled.discard(group)
            self._incarnations[group] = event.text("incarnation")
        elif event.kind == "commit" and event.group_rank == 0:
            self._on_commit(event, now_s)
        elif group not in self._doomed:
            self._watch_membership(event, group)

    def _watch_membership(self, event: Event, group: str) -> None:
        """Fail if a group loses its place or is denied one, although the rehearsal has not ended it."""
        if event.kind == "lost" and not event.fields.get("left"):
            if event.text("incarnation") == self._incarnations.get(group):
                self._evictions[group] = f"{group} was evicted: {event.text('reason')}"
        elif event.kind in ("resumed", "catching_up") and group in self._evictions:
            self._fail(self._evictions[group])
        elif event.kind == "away":
            self._settled.discard(group)
        elif event.kind == "catching_up" and group in self._settled:
            # The events of a separate Lighthouse, as on Kubernetes, do not reach the launcher.
            self._fail(f"{group} was left behind; the Lighthouse's log says why")
        elif event.kind == "announce" and event.text("cause") == "failed_together":
            self._fail(event.text("text"))
        elif event.kind == "suspect" and self._stage in LINK_STAGES:
            self._fail(f"{group} was left out, although its link was not broken: {event.text('reason')}")
        elif event.kind == "replay_rejected":
            self._fail(f"the state of {group} was rejected when it returned: {event.text('reason')}")
        elif event.kind == "warning" and event.text("code") in {one.code for one in RESERVATIONS.values()}:
            self.doubt = str(Reservation(Code(event.text("code")), event.text("reservation")))

    def tick(self, now_s: float, training: Sequence[str]) -> list[Injection]:
        """See ``Schedule``."""
        if self._progress_s is None:
            self._progress_s = now_s
        if self.finished:
            return []
        if self._stage is not Stage.STOP and not any(map(self._lacks_steps, self._groups)):
            if self._evictions:
                self._fail("; ".join(self._evictions.values()))
                return []
            return self._advance(now_s)
        if now_s - self._progress_s > self._limit_s:
            self._fail(
                f"it has made no progress for {self._limit_s / 60:.0f} min. If the job needs that long,"
                " raise fault_tolerance.busy_timeout_ms"
            )
        return []

    def end_with_job(self) -> None:
        """Call if the job has finished by itself. It has passed if only the ``LINK_STAGES`` were left."""
        if not self.finished and self._stage in LINK_STAGES:
            self._skip_link("the job ended too early")

    @property
    def _stage(self) -> Stage:
        return self.planned[len(self.passed)]

    def _lacks_steps(self, group: str) -> bool:
        if self._stage is Stage.LEAVE_OUT:
            return group != self._link.victim and not self._steps[group]
        return self._steps[group] < (FIRST_STEPS if self._stage is Stage.TRAIN else _LATER_STEPS)

    def _on_commit(self, event: Event, now_s: float) -> None:
        group = event.replica_id
        step = event.integer("step")
        is_new = group not in self._doomed
        self._last_step = max(self._last_step, step)
        if self._stage is Stage.LEAVE_OUT and group == self._link.victim and self._link.was_missed(now_s):
            self._skip_link(f"the fault has not reached {group}.{self._link.rank}; see that rank's log")
            return
        if self._stage is Stage.STOP and is_new:
            self._advance(now_s)
            if step != self._stopped_step + 1:
                unit = self.measurements.unit
                advice = (
                    "Give it a checkpoint folder that all hosts share, or for a script --autosave"
                    if step <= self._stopped_step
                    else "It has loaded another run's checkpoint, so give it a folder of its own"
                )
                self._fail(
                    f"it stopped after step {unit.steps(self._stopped_step)}, and continued with step"
                    f" {unit.steps(step - 1) + 1}. {advice}"
                )
                return
        if self._stage is not Stage.RESUME:
            self._stopped_step = max(self._stopped_step, step)
        if is_new and event.fields.get("contributed"):
            self._settled.add(group)
        if is_new and self._counts(event) and self._lacks_steps(group):
            self._steps[group] += 1
            self._progress_s = now_s

    def _counts(self, commit: Event) -> bool:
        """Return whether the step shows what the stage is about. Commits from before a fault may arrive after it."""
        if self._stage is Stage.LEAVE_OUT and commit.replica_id not in self._link.without_victim:
            return False
        return commit.did_its_part and commit.integer("step") > self._restored_step

    def _advance(self, now_s: float) -> list[Injection]:
        self.passed.append(self._stage)
        self._progress_s = now_s
        self._steps.clear()
        if self.passed == self.planned:
            self.finished = "The rehearsal is complete."
            return []
        if self._stage is Stage.RESUME:
            return []
        if self._stage is Stage.LEAVE_OUT:
            return self._break_link(now_s)
        if self._stage is Stage.READMIT:
            self._restored_step = self._last_step
            return [Injection(RESTORE_LINK, self._link.victim, self._link.rank, self._last_step)]
        action, victims = (
            ("kill", self._groups[:1]) if self._stage is Stage.RETURN else ("terminate", self._groups)
        )
        self._doomed = set(victims)
        is_planned = self._stage is Stage.STOP
        return [Injection(action, group, step=self._stopped_step, is_planned=is_planned) for group in victims]

    def _break_link(self, now_s: float) -> list[Injection]:
        if blocker := self._link.blocker():
            self._skip_link(blocker)
            return []
        self._link.begin(now_s)
        return [Injection("dead_link", self._link.victim, self._link.rank, self._last_step, math.inf)]

    def _skip_link(self, reason: str) -> None:
        self.skipped = reason
        self.planned = list(self.passed)
        self.finished = "The rehearsal is complete."

    def _fail(self, reason: str) -> None:
        self.failure = reason.rstrip(": .")
        self.finished = "The rehearsal has failed."


def _follows_dead_link(event: Event) -> bool:
    """Return whether this event is expected of the group with the dead link, which the launcher may restart as a repair."""
    if event.kind == "killing":
        return event.text("cause") == "suspect"
    return event.kind in ("suspect", "announce", "lost", "catching_up")
