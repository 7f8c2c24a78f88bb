"""Decides how an update moves the groups to a new version, and back if that fails (docs/updates.md). Pure.

A group's next incarnation is a successor if spares are free, and otherwise a standby. The old one leaves only when that is
ready. Decisions follow from the groups' present state, so a launcher that adopts the run continues from the fields of
``Rollout`` alone.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from torchft_plus.core.launch.policy.interface import Prepare, Renew, Retire


@dataclass(frozen=True, slots=True)
class GroupState:
    """A group that is meant to run."""

    version: int
    """That of its running incarnation, or 0 if none runs."""
    trains: bool = True
    """Whether it is in sync, has passed its checks and is not leaving."""
    step: int = 0
    standby: int = 0
    """The version of its standby, or 0."""
    standby_is_ready: bool = False
    is_on_trial: bool = False
    """Whether it runs, is not leaving, and has not passed its checks yet."""
    successor: int = 0
    """The version of its successor, or 0."""
    may_renew: bool = False
    """Whether it can get a successor now."""
    is_vacating: bool = False
    """Whether its predecessor still occupies hosts that are about to become spares."""


@dataclass(frozen=True, slots=True)
class Report:
    """The update has reached ``state``."""

    state: str
    text: str


Action = Prepare | Renew | Retire | Report


@dataclass(slots=True)
class Rollout:
    """The state of a run's updates. Times are on the wall clock."""

    stable: int = 1
    target: int = 1
    """The version of the last update."""
    stage: str = ""
    """One of "canary", "rolling" and "reverting", or empty between updates."""
    audits: bool = True
    timeout_s: float = 0.0
    until_s: float = 0.0
    moving: str = ""
    """The group that is being replaced."""
    ready_step: int | None = None
    """The run's step when that group's standby was ready."""
    renewed: bool = False
    """Whether that group has been given a successor. It gets only one, and then a standby."""
    reason: str = ""
    earlier: list[tuple[int, bool]] = field(default_factory=list[tuple[int, bool]])
    """The versions that were stable before, each with ``audits`` of the update that replaced it."""
    reverted: int = 0
    """The last version that was reverted, or 0 if an update has completed since. Its files may still be on disk."""
    changed_s: float = 0.0
    """When a stage last began, or a group was last replaced."""

    def begin(self, target: int, audits: bool, timeout_s: float, now_s: float) -> list[Action]:
        """Start an update."""
        self.target = target
        self.audits = audits
        self.timeout_s = timeout_s
        self._enter("canary", now_s)
        return [Report("started", f"Updating from version {self.stable} to version {target}.")]

    def version_for(self, replica_id: str, overlaps: bool) -> tuple[int, bool]:
        """Return the version of a group's new incarnation, and whether it must pass an audit.

        ``overlaps`` means that it is a standby or a successor. Only these can be the canary of an update.
        """
        if self.stage == "canary" and overlaps and replica_id == self.moving:
            return self.target, self.audits
        if self.stage == "rolling":
            return self.target, False
        return self.stable, self.reverted > 0

    def can_audit(self, training: Collection[int], least: int) -> bool:
        """Return whether groups on the versions ``training`` can take a step, and audit a group on the stable version."""
        comparable = {self.stable, self.target} if self.audits else {self.stable}
        return len(training) >= least and not comparable.isdisjoint(training)

    @property
    def revertible(self) -> int:
        """The version that ``fail`` would revert, or 0."""
        if self.stage in ("canary", "rolling"):
            return self.target
        return self.stable if self.earlier and not self.stage else 0

    def fail(self, reason: str, now_s: float) -> list[Action]:
        """Revert the update in progress, or else the last completed one, because its version has failed."""
        if not self.revertible:
            return []
        if not self.stage:
            self.target = self.stable
            self.stable, self.audits = self.earlier.pop()
        self.reverted = self.target
        self.reason = reason
        self._enter("reverting", now_s)
        return [Report("reverting", f"Reverting to version {self.stable}, because {reason}.")]

    def abandon(self, reason: str) -> list[Action]:
        """End the update where it is."""
        self.stage = ""
        text = f"The update to version {self.target} is unfinished, because {reason}. Groups may run either version."
        return [Report("failed", text)]

    def advance(self, groups: Mapping[str, GroupState], least: int, now_s: float) -> list[Action]:
        """Return what to do now. At least ``least`` groups keep training."""
        if not self.stage:
            return []
        wanted = self.stable if self.stage == "reverting" else self.target
        moving = groups.get(self.moving)
        left = [name for name, group in groups.items() if {group.version, group.successor} - {0, wanted}]
        if moving is not None and moving.trains and self.moving not in left:
            name = self.moving
            was_canary = self.stage == "canary"
            self._enter("rolling" if was_canary else self.stage, now_s)
            return [Report("passed" if was_canary else "replaced", f"{name} trains on version {wanted}.")]
        if self.stage == "reverting" and (untried := [name for name in left if groups[name].is_on_trial]):
            return [Retire(name) for name in untried]
        if not left and moving is None and self.stage != "canary":
            return self._end()
        if now_s >= self.until_s:
            late = f"{self.moving or 'the next group'} was not replaced within {self.timeout_s:g} s"
            return self.abandon(late) if self.stage == "reverting" else self.fail(late, now_s)
        if moving is None:
            self.moving = next((name for name in reversed(left) if groups[name].trains), "")
            return []
        if moving.successor or not moving.trains:
            return []
        if not self.renewed and moving.may_renew:
            self.renewed = True
            return [Renew(self.moving)]
        if not self.renewed and any(group.is_vacating for group in groups.values()):
            return []
        if moving.standby != wanted:
            self.ready_step = None
            return [Prepare(self.moving)]
        return self._retire(groups, least) if moving.standby_is_ready else []

    def _retire(self, groups: Mapping[str, GroupState], least: int) -> list[Action]:
        if self.ready_step is None:
            self.ready_step = max(group.step for group in groups.values())
        # Only a new step shows that a group has not hung.
        staying = [name for name, group in groups.items() if group.trains and group.step > self.ready_step]
        if len(set(staying) - {self.moving}) < max(1, least):
            return []
        self.ready_step = None
        return [Retire(self.moving)]

    def _end(self) -> list[Action]:
        stage = self.stage
        self.stage = ""
        if stage == "reverting":
            return [
                Report(
                    "reverted", f"The update to version {self.target} was reverted, because {self.reason}."
                )
            ]
        self.earlier.append((self.stable, self.audits))
        self.stable = self.target
        self.reverted = 0
        return [Report("completed", f"All groups run version {self.target}.")]

    def _enter(self, stage: str, now_s: float) -> None:
        self.stage = stage
        self.moving = ""
        self.ready_step = None
        self.until_s = now_s + self.timeout_s
        self.renewed = False
        self.changed_s = now_s
