"""The restart policy's state for one incarnation of a group. Pure."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from enum import Enum, Flag, auto

from torchft_plus.core.launch.policy.snapshot import Snapshot


class StartStage(Enum):
    """How far an incarnation has come. ``TRAINING`` is final."""

    UNWINDING = auto()
    """It has taken over ranks of the previous incarnation that have not all unwound yet."""
    STARTING = auto()
    TOOK_OVER = auto()
    """It has replaced its predecessor in a running quorum."""
    TRAINING = auto()
    """It has contributed to a new step."""


class Work(Enum):
    """What is left to do."""

    STEPS = auto()
    OUTLASTING = auto()
    """Steps have followed the one at which another group finished, so it may hold the only copy of them."""
    FINISHING = auto()
    """It has no more steps to take, so its script has ``launch.finish_timeout_s`` to end."""
    OVERRAN = auto()
    """It was killed when that time was over."""


class Completion(Enum):
    """Whether the incarnation has shut its Manager down after the run's newest step. A later step makes it ``OPEN`` again."""

    OPEN = auto()
    COMPLETED = auto()
    FAILED_AFTERWARDS = auto()
    """It is restarted only if a later step follows."""


class Departure(Flag):
    """Why an incarnation is not simply restarted when it has ended. Several reasons may hold at once."""

    DRAINED = auto()
    REMOVED = auto()
    """The group becomes idle."""
    SLOW = auto()
    """It was asked to leave its hosts because it is slow."""
    SAVES = auto()
    """It was ordered to leave with a checkpoint, because all groups have a preemption notice."""
    LAST_HOLDER = auto()
    """It has left with the newest state, so its exit shows that this was saved if it could be."""
    NOT_REPRODUCIBLE = auto()
    """It has exited with status 80. Such a group contributes a step first, so no budget would ever stop its restarts."""
    REPAIR = auto()
    """It was killed because it fails the link tests, which counts against no budget."""
    RELOAD = auto()
    """It was ordered to exit after a total loss, and restarts at once. A launcher that adopts the run may add a delay."""


class Succession(Flag):
    """What is known of the incarnation's successor."""

    USED = auto()
    """It has had its one successor for a drain or a notice. That of an update does not count."""
    FOR_DRAIN = auto()
    """An operator's drain waits for the successor."""


@dataclass(frozen=True, slots=True)
class Suspicion:
    """What follows from an incarnation's last link test, which it has failed."""

    ranks: tuple[int, ...]
    """The ranks on which the test has failed, if they are known."""
    is_dispensable: bool
    """Whether other groups hold the newest state."""
    needs_host: bool
    """Whether it moves as soon as there are spares."""


_STORED_DEPARTURES = {
    "drained": Departure.DRAINED,
    "removed": Departure.REMOVED,
    "slow": Departure.SLOW,
    "saves": Departure.SAVES,
    "is_last_holder": Departure.LAST_HOLDER,
    "not_reproducible": Departure.NOT_REPRODUCIBLE,
    "repair": Departure.REPAIR,
}
_STORED_SUCCESSIONS = {"had_successor": Succession.USED, "drain_wanted": Succession.FOR_DRAIN}


class SupervisedIncarnation:
    """The states of one incarnation. Only its own methods change the private ones.

    A restart replaces the whole object, so nothing here outlives the incarnation. What must is in ``SupervisedGroup``.
    """

    def __init__(self, start_stage: StartStage = StartStage.STARTING) -> None:
        self._start_stage = start_stage
        self._work = Work.STEPS
        self._completion = Completion.OPEN
        self._departure = Departure(0)
        self._succession = Succession(0)
        self._suspicion: Suspicion | None = None
        self.repair_note = ""
        """The reason for the last decision on its repair."""
        self.steps_since_stop = 0
        """Its steps since the run was stopped. A group that obeys commits at most the running step and one more."""
        self.busy_until_ms = 0
        """The end of the run does not cut a save or a validation short before this time."""
        self.ended_ranks: dict[int, bool] = {}
        """The ranks that ended with status 0, and whether each had done all the work of the run."""

    # --- start ---

    @property
    def start_stage(self) -> StartStage:
        """How far it has come."""
        return self._start_stage

    @property
    def progressed(self) -> bool:
        """Whether it has contributed to a new step."""
        return self._start_stage is StartStage.TRAINING

    @property
    def unwinding(self) -> bool:
        """See ``StartStage.UNWINDING``."""
        return self._start_stage is StartStage.UNWINDING

    def unwound(self) -> None:
        """Record that the ranks of the previous incarnation have all unwound."""
        if self.unwinding:
            self._start_stage = StartStage.STARTING

    def contributed(self) -> None:
        """Record that it has contributed to a new step."""
        self._start_stage = StartStage.TRAINING
        self.clear()

    # --- link tests ---

    @property
    def suspicion(self) -> Suspicion | None:
        """None unless the Lighthouse keeps it out of the quorums until it passes a link test."""
        return self._suspicion

    def suspect(self, suspicion: Suspicion) -> None:
        """Record that it has failed a link test."""
        self._suspicion = suspicion

    def clear(self) -> None:
        """Record that it is no longer a suspect."""
        self._suspicion = None
        self.repair_note = ""

    # --- the end of training ---

    @property
    def work(self) -> Work:
        """What is left to do."""
        return self._work

    @property
    def finishing(self) -> bool:
        """Whether it has no more steps to take."""
        return self._work in (Work.FINISHING, Work.OVERRAN)

    def reach_end(self) -> None:
        """Record that it has no more steps to take."""
        self._work = Work.FINISHING

    def train_on(self, outlasts: bool) -> None:
        """Record that a step has followed what seemed to be the last one."""
        self._work = Work.OUTLASTING if outlasts else Work.STEPS

    def set_outlasting(self, outlasts: bool) -> None:
        """Note whether it is ahead of a group that has finished. That means nothing once it is finishing itself."""
        if not self.finishing:
            self.train_on(outlasts)

    def overrun(self) -> None:
        """Record that its script has not ended within ``launch.finish_timeout_s``."""
        self._work = Work.OVERRAN

    @property
    def completed(self) -> bool:
        """Whether it has shut its Manager down after the run's newest step."""
        return self._completion is not Completion.OPEN

    def complete(self) -> None:
        """Record that it has shut its Manager down after the run's newest step."""
        if not self.completed:
            self._completion = Completion.COMPLETED

    def fail_after_completion(self) -> None:
        """Record that it has failed, and is not restarted because it had completed."""
        self._completion = Completion.FAILED_AFTERWARDS

    def reopen(self) -> bool:
        """Record that it lacks the run's newest step. Return whether its restart was withheld, and is now due."""
        was_withheld = self._completion is Completion.FAILED_AFTERWARDS
        self._completion = Completion.OPEN
        return was_withheld

    # --- leaving ---

    def departs(self, reasons: Departure) -> bool:
        """Return whether any of ``reasons`` holds."""
        return bool(self._departure & reasons)

    def depart(self, reason: Departure) -> None:
        """Add a reason."""
        self._departure |= reason

    def stay(self, reason: Departure) -> None:
        """Withdraw a reason."""
        self._departure &= ~reason

    @property
    def succession(self) -> Succession:
        """What is known of its successor."""
        return self._succession

    def use_successor(self) -> None:
        """Record that it gets its one successor."""
        self._succession |= Succession.USED

    def regain_successor(self) -> None:
        """Record that its successor was lost to a notice, so it may get another."""
        self._succession &= ~Succession.USED

    def drain_after_successor(self) -> None:
        """Record that an operator's drain waits for its successor."""
        self._succession |= Succession.FOR_DRAIN

    # --- launcher.json ---

    def save(self, offset_ms: int) -> Snapshot:
        """Return the fields of ``launcher.json``, which has a boolean for each state. ``ended_ranks`` is stored apart."""
        return {
            "progressed": self.progressed,
            "unwinding": self.unwinding,
            "took_over": self._start_stage is StartStage.TOOK_OVER,
            "outlasts": self._work is Work.OUTLASTING,
            "finishing": self.finishing,
            "overran": self._work is Work.OVERRAN,
            "completed": self.completed,
            "held": self._completion is Completion.FAILED_AFTERWARDS,
            **{name: reason in self._departure for name, reason in _STORED_DEPARTURES.items()},
            **{name: fact in self._succession for name, fact in _STORED_SUCCESSIONS.items()},
            "suspicion": None if self._suspicion is None else asdict(self._suspicion),
            "repair_note": self.repair_note,
            "steps_since_stop": self.steps_since_stop,
            "busy_until_ms": self.busy_until_ms + offset_ms,
        }

    @classmethod
    def restored(cls, saved: Snapshot, ended_ranks: dict[int, bool], offset_ms: int) -> SupervisedIncarnation:
        """Return what ``save`` has stored. A missing field counts as false."""
        holds = {name for name, value in saved.items() if value is True}
        # Several booleans may hold, as "overran" and "finishing" do. The first in each table decides.
        stages = {
            "progressed": StartStage.TRAINING,
            "unwinding": StartStage.UNWINDING,
            "took_over": StartStage.TOOK_OVER,
        }
        works = {"overran": Work.OVERRAN, "finishing": Work.FINISHING, "outlasts": Work.OUTLASTING}
        incarnation = cls(
            next((state for name, state in stages.items() if name in holds), StartStage.STARTING)
        )
        incarnation._work = next((state for name, state in works.items() if name in holds), Work.STEPS)
        if "completed" in holds:
            incarnation._completion = (
                Completion.FAILED_AFTERWARDS if "held" in holds else Completion.COMPLETED
            )
        for name in holds & _STORED_DEPARTURES.keys():
            incarnation.depart(_STORED_DEPARTURES[name])
        for name in holds & _STORED_SUCCESSIONS.keys():
            incarnation._succession |= _STORED_SUCCESSIONS[name]
        if fields := saved.get("suspicion"):
            incarnation.suspect(
                Suspicion(tuple(fields["ranks"]), fields["is_dispensable"], fields["needs_host"])
            )
        incarnation.repair_note = saved.get("repair_note", "")
        incarnation.steps_since_stop = saved.get("steps_since_stop", 0)
        incarnation.busy_until_ms = saved.get("busy_until_ms", offset_ms) - offset_ms
        incarnation.ended_ranks = ended_ranks
        return incarnation
