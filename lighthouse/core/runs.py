"""Follows the runs of one job: which groups belong to the present one, and when it is over (rules L14-L16). Pure.

torchft's managers have no traits. They are never refused or dismissed here.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import Enum, auto

from lighthouse.common.deadlines import FINISHING_GROUPS_MS
from lighthouse.common.messages import Finish, Hello, Identity, Process, Retired
from lighthouse.core import run_traits
from lighthouse.core.decision_log import DecisionLog
from lighthouse.core.interface import FinishedRun, NewRun
from lighthouse.core.peer import Peer
from lighthouse.core.roster import MAX_REMEMBERED, Roster
from lighthouse.core.run_traits import Traits

_RERUN_MS = 60_000
"""The wait for the other groups of a new run, if the first looks like a late restart, or ``join_timeout_ms`` if that is
longer. Then that group exits with status 0.
"""
_LATE_RESTART_MS = 1_800_000
"""The wait for a scheduler's restart of a group that has missed the end. Then it begins a new run."""
MAX_STORED_LAUNCHES = 256
_MOST_LISTED = 8
_HAS_FAILED = "the run has finished, but this group's script failed after training: see its earlier error"


class _Stage(Enum):
    UNFINISHED = auto()
    """The group trains, or has failed."""
    CLOSING = auto()
    """It has shut its Manager down, and its script still runs."""
    FINISHED = auto()
    """Its script has ended without an error."""


@dataclass(slots=True)
class _Group:
    """The newest process of one name."""

    process: Process
    identity: Identity
    arrived_ms: int
    stage: _Stage = _Stage.UNFINISHED
    # The step at which it has stopped training.
    step: int = 0
    # The writer that it has named in the report of its success, or empty.
    writer: str = ""
    # The step after which this or an earlier attempt has shut its Manager down, and then reported an error.
    failed_step: int = 0

    @property
    def traits(self) -> Traits:
        return self.identity.traits

    @property
    def is_unsupervised(self) -> bool:
        """Whether it reports the end of its script, and can be dismissed. Our launcher decides that for its own groups."""
        return bool(self.traits) and run_traits.LAUNCHER not in self.traits


class Runs:
    """Keeps other runs out of the roster, and sends away the groups that return after the end.

    Args:
        roster, decisions: The core's.
        finished: The stored value of ``finished``.
    """

    def __init__(self, roster: Roster, decisions: DecisionLog, finished: FinishedRun | None) -> None:
        self._roster = roster
        self._decisions = decisions
        # The last run that has finished, or None. The core stores it. The present run is over while its
        # ``quorum_id`` is that of the last quorum.
        self.finished = finished
        # What the next quorum must wait for, as of the last ``apply``; empty if nothing.
        self.waiting = ""
        # By name, the groups of the present run, dead or alive.
        # Invariant: all of them have traits.
        self._groups: dict[str, _Group] = {}
        # By name, the groups that have come while the run was ending. They may belong to the next one.
        # Invariant: it is empty while ``_last_step`` is None.
        self._arrivals: dict[str, _Group] = {}
        # The admitted processes that ``apply`` must remove, with their differences. ``apply`` empties it.
        self._foreign: dict[Process, list[str]] = {}
        # The processes that are known to have missed the end of ``finished``.
        self._late: set[Process] = set()
        # The highest step at which a group has stopped training, or None. ``apply`` clears it if another group goes
        # further, or if a new run begins.
        self._last_step: int | None = None
        # When a group last reported that it has stopped. It means nothing while ``_last_step`` is None.
        self._stopped_ms = 0
        # The id of the last quorum before the present run began.
        self._previous_run_id: int | None = None

    @property
    def starts_anew(self) -> bool:
        """Whether the next quorum is the first of a new run, which has lost no steps."""
        q_last = self._roster.q_last
        return self._is_over() or (q_last is not None and q_last.id == self._previous_run_id)

    def late_groups(self, now_ms: int) -> tuple[str, ...]:
        """Return the launches and restart keys of the groups that have missed the end, and so need no checkpoint."""
        late = [] if self.finished is None else list(self.finished.missed)
        has_just_stopped = self._has_stopped() and now_ms < self._stopped_ms + _LATE_RESTART_MS
        if not has_just_stopped:
            return tuple(late)
        if self._is_over() or any(group.stage is _Stage.CLOSING for group in self._groups.values()):
            for name, group in self._groups.items():
                if group.is_unsupervised and group.stage is _Stage.UNFINISHED:
                    keys = (group.identity.launch, run_traits.restart_key(name, group.traits))
                    late += [key for key in keys if key]
        return tuple(late)

    # --- events ---------------------------------------------------------------------------------------------

    def screen(self, process: Process, hello: Hello) -> Retired | None:
        """Return the answer to a process that must not be admitted, or None."""
        return self._screen_late_group(process, hello.identity) or self._screen_other_run(process, hello)

    def admitted(self, process: Process, hello: Hello) -> None:
        """Record a process that the roster has accepted."""
        if not (hello.identity.traits or self._groups):
            return
        new = _Group(process, hello.identity, self._roster.timer.now_ms)
        is_member = self._roster.is_training(process, hello.quorum)
        if is_member:
            self._remove_strangers(new)
        if self._find(process) is not None:
            return  # It has only reconnected.
        if is_member:
            self._previous_run_id = None
            self._remember(new)
        elif (earlier := self._earlier_attempt(process, new.identity)) is not None:
            if earlier.stage is _Stage.FINISHED:
                self._undo_finish()
            earlier.stage = _Stage.UNFINISHED
            new.failed_step = earlier.failed_step
            self._remember(new)
        elif self._last_step is not None:
            self._arrivals[process.replica_id] = new
        elif not self._is_live() and self._is_next_run(new):
            self._begin_run([new])
        else:
            self._add(new)

    def closing(self, peer: Peer) -> None:
        """Record that a group has shut its Manager down."""
        group = self._find(peer.process)
        if group is not None and peer.position.in_sync and self._roster.is_member(peer):
            self._record_stop(group, _Stage.CLOSING, peer.position.head.step)

    def exited(self, process: Process, finish: Finish | None) -> None:
        """Record the end of a process. Without ``finish``, its script is not known to have succeeded."""
        group = self._find(process)
        if group is None:
            return
        if finish is not None:
            group.writer = finish.writer
            self._record_stop(group, _Stage.FINISHED, finish.step)
        elif group.stage is _Stage.CLOSING:
            group.stage = _Stage.UNFINISHED
            group.failed_step = group.step

    # --- which groups belong to the run (rule L14) ----------------------------------------------------------

    def _screen_other_run(self, process: Process, hello: Hello) -> Retired | None:
        """Return the answer to a group of another run, while a group of the present one is connected (rule L14)."""
        if self._roster.is_training(process, hello.quorum) or self._has_stopped():
            return None
        differences = self._differences_from_present(hello.identity)
        return Retired(_another_run_text(differences), refused=True) if differences else None

    def _add(self, new: _Group) -> None:
        """Add a newcomer to the present run, or mark it for removal if it belongs to another (rule L14)."""
        if differences := self._differences_from_present(new.identity):
            self._foreign[new.process] = differences
        else:
            self._remember(new)

    def _remove_strangers(self, member: _Group) -> None:
        """Remove the groups that have come while a member of the running quorum was disconnected, and differ from it."""
        if not _differences(member.identity, self._groups.values()):
            return
        for name, group in list(self._groups.items()):
            peer = self._roster.peer(group.process)
            if peer is None or self._roster.is_training(group.process, peer.adopted):
                continue
            if differences := _differences(group.identity, [member]):
                del self._groups[name]
                self._foreign[group.process] = differences

    def _remember(self, group: _Group) -> None:
        """Make ``group`` the newest process of its name, unless it has no traits."""
        if not group.traits:
            return
        self._groups[group.process.replica_id] = group
        if len(self._groups) > MAX_REMEMBERED:
            del self._groups[next(iter(self._groups))]
        if self.finished is not None and group.identity.launch in self.finished.missed:
            missed = dict(self.finished.missed)
            del missed[group.identity.launch]  # Its next restart belongs to the present run.
            self.finished = replace(self.finished, missed=missed)

    # --- the end of a run, and the start of the next (rules L15, L16) ---------------------------------------

    def apply(self, highest_step: int) -> None:
        """Apply the rules. Call it before a quorum is planned. ``highest_step`` is the newest step of the run."""
        self.waiting = ""
        if self._last_step is not None:
            newest_step = max(highest_step, self._last_step)
            stopped = [
                group
                for group in self._groups.values()
                if group.stage is not _Stage.UNFINISHED and group.step >= newest_step
            ]
            if not stopped:
                self._continue_run()
            elif self._has_stopped():
                self._end_run(stopped)
        for process, differences in self._foreign.items():
            self._roster.retire(process, _another_run_text(differences), refused=True)
        self._foreign.clear()

    def _record_stop(self, group: _Group, stage: _Stage, step: int) -> None:
        """Record that a group without a launcher has stopped training after ``step``."""
        if group.is_unsupervised and step > 0:
            group.stage = stage
            group.step = step
            self._last_step = max(step, self._last_step or 0)
            self._stopped_ms = self._roster.timer.now_ms

    def _continue_run(self) -> None:
        """Let the run go on, because the groups that had stopped have left early, or have failed."""
        self._last_step = None
        for group in self._arrivals.values():
            self._add(group)
        self._arrivals.clear()

    def _end_run(self, stopped: list[_Group]) -> None:
        """Decide on the groups that are connected now that nobody trains."""
        timer = self._roster.timer
        finished = {group.process.replica_id: group for group in stopped if group.stage is _Stage.FINISHED}
        has_writer_succeeded = any(
            not group.writer or group.writer in finished for group in finished.values()
        )
        if has_writer_succeeded:
            self._finish_run(stopped[0].step)
        arrivals = [group for group in self._arrivals.values() if self._roster.peer(group.process)]
        if not all(map(self._looks_restarted, arrivals)):
            # A group that is no restart comes first, because the first one defines the new run.
            self._begin_run(sorted(arrivals, key=self._looks_restarted))
        elif self._is_over():
            for group in arrivals:
                self._dismiss_if_alone(group, stopped[0].step)
        elif closing := [group.process.replica_id for group in stopped if group.stage is _Stage.CLOSING]:
            is_wanted = any(peer.connected and not peer.leaving for peer in self._roster.peers.values())
            if is_wanted and not timer.poll(self._stopped_ms + FINISHING_GROUPS_MS):
                self.waiting = f"for {', '.join(sorted(closing)[:8])} to exit after training"

    def _finish_run(self, step: int) -> None:
        """Record that the output is written. The other groups are dismissed, now and when torchrun restarts them."""
        q_last = self._roster.q_last
        if q_last is None:
            return
        groups = [group for group in self._groups.values() if group.is_unsupervised]
        if self.finished is not None and self._is_over():
            missed = dict(self.finished.missed)
        else:
            self._decisions.log(f"the run has finished at step {step}")
            missed = self._dismiss_unfinished(groups, step)
        for group in groups:
            if group.stage is _Stage.FINISHED:
                missed.pop(group.identity.launch, None)
        self.finished = FinishedRun(q_last.id, step, missed)

    def _dismiss_unfinished(self, groups: list[_Group], step: int) -> dict[str, int]:
        """Retire those of ``groups`` that have not stopped training. Return the value for ``FinishedRun.missed``."""
        late = [group for group in groups if group.stage is _Stage.UNFINISHED]
        self._late = {group.process for group in late}
        for group in late:
            if group.failed_step >= step:
                self._roster.retire(group.process, _HAS_FAILED, refused=True)
            else:
                self._roster.retire(group.process, _finished_text(step), left=True, finished=True)
        closing = [group for group in groups if group.stage is _Stage.CLOSING]
        identities = [group.identity for group in (*late, *closing)[:MAX_STORED_LAUNCHES]]
        return {identity.launch: identity.attempt for identity in identities if identity.launch}

    def _dismiss_if_alone(self, group: _Group, step: int) -> None:
        """Dismiss a group that looks restarted after the end, unless the groups of a new run follow it in time.

        A scheduler's restart looks like the first group of a rerun, except that no other group follows it.
        """
        limit_ms = max(_RERUN_MS, self._roster.config.join_timeout_ms)
        if not self._roster.timer.poll(group.arrived_ms + limit_ms):
            self.waiting = (
                f"for the other groups of a new run, at most {limit_ms} ms: the last run has finished"
            )
            return
        reason = f"{_finished_text(step)}. If this was meant to be a new run, start the group again"
        self._late.add(group.process)
        self._roster.retire(group.process, reason, left=True, finished=True)
        del self._groups[group.process.replica_id]

    def _screen_late_group(self, process: Process, identity: Identity) -> Retired | None:
        """Return the answer to a group that torchrun has restarted after its run has finished (rule L15)."""
        if self.finished is None:
            return None
        earlier = self._earlier_attempt(process, identity)
        has_failed_after_training = earlier is not None and earlier.failed_step >= self.finished.step
        if self._is_over() and has_failed_after_training:
            return Retired(_HAS_FAILED, refused=True)
        missed_attempt = self.finished.missed.get(identity.launch)
        if missed_attempt is not None and identity.attempt > missed_attempt:
            self._late.add(process)
            # A further script that this attempt starts is not late.
            missed = {**self.finished.missed, identity.launch: identity.attempt}
            self.finished = replace(self.finished, missed=missed)
        if process in self._late:
            return Retired(_finished_text(self.finished.step), left=True, finished=True)
        return None

    def _undo_finish(self) -> None:
        """Treat the run as unfinished, because a script has failed after it reported success.

        That happens with ``raise SystemExit(1)``, and all the other scripts may do the same.
        """
        if self._is_over():
            self.finished = None
        for group in self._groups.values():
            group.stage = _Stage.UNFINISHED

    def _begin_run(self, groups: Iterable[_Group]) -> None:
        """Begin a new run with the first of ``groups``."""
        waiting = [group for group in self._groups.values() if self._is_present(group)]
        self._groups = {}
        self._arrivals = {}
        self._last_step = None
        self._previous_run_id = None if self._roster.q_last is None else self._roster.q_last.id
        self._roster.effects.append(NewRun())
        self._decisions.log("a new run begins")
        for group in (*groups, *waiting):
            self._add(group)

    # --- queries --------------------------------------------------------------------------------------------

    def _find(self, process: Process) -> _Group | None:
        group = self._groups.get(process.replica_id)
        return group if group is not None and group.process == process else None

    def _differences_from_present(self, identity: Identity) -> list[str]:
        """Return the traits in which a group differs from those with which it would train."""
        return _differences(identity, filter(self._is_present, self._groups.values()))

    def _earlier_attempt(self, process: Process, identity: Identity) -> _Group | None:
        """Return the group that torchrun has restarted as ``process``. A group without a fixed name has got a new one."""
        if not (identity.launch and identity.attempt):
            return None
        candidates = (self._groups.get(process.replica_id), *reversed(self._groups.values()))
        group = next((one for one in candidates if one and one.identity.launch == identity.launch), None)
        return group if group is not None and group.identity.attempt < identity.attempt else None

    def _looks_restarted(self, new: _Group) -> bool:
        """Whether ``new`` resembles an unfinished group of the run, and has arrived soon after the end."""
        earlier = self._groups.get(new.process.replica_id)
        if earlier is None or not earlier.is_unsupervised or earlier.stage is not _Stage.UNFINISHED:
            return False
        has_same_command = bool(new.identity.command) and new.identity.command == earlier.identity.command
        is_same = has_same_command or new.traits == earlier.traits
        return is_same and new.arrived_ms < self._stopped_ms + _LATE_RESTART_MS

    def _is_next_run(self, new: _Group) -> bool:
        """Whether ``new`` replaces a run that has not finished, and of which no group is connected."""
        run = [group.traits for group in self._groups.values()]
        if not run:
            return False
        differences = _differences(new.identity, self._groups.values())
        if differences or run_traits.has_other_launcher(new.traits, run):
            return True
        follows_launcher = new.is_unsupervised and all(run_traits.LAUNCHER in traits for traits in run)
        return follows_launcher and self._roster.run_has_ended()

    def _is_present(self, group: _Group) -> bool:
        peer = self._roster.peer(group.process)
        return peer is not None and peer.connected and not peer.leaving

    def _is_live(self) -> bool:
        """Whether a group of the present run is connected and is not leaving."""
        return any(map(self._is_present, self._groups.values()))

    def _is_over(self) -> bool:
        """Whether the run of the last quorum has finished."""
        q_last = self._roster.q_last
        return self.finished is not None and q_last is not None and self.finished.quorum_id == q_last.id

    def _has_stopped(self) -> bool:
        """Whether a group has stopped training, and no member can take the next step."""
        if self._last_step is None:
            return False
        for peer in self._roster.members():
            holds_state = peer.position.in_sync and peer.position.head.step >= self._last_step
            # Without a valid request, the position is outdated, so the member may still be training.
            may_continue = holds_state or not self._roster.counts(peer)
            if may_continue and not (peer.lost or peer.leaving):
                return False
        return True


def _differences(identity: Identity, run: Iterable[_Group]) -> list[str]:
    """Return the traits in which a group differs from ``run``. With a job ID, the user says which groups train together."""
    if identity.is_named:
        return []
    return run_traits.differences(identity.traits, (group.traits for group in run))


def _another_run_text(differences: list[str]) -> str:
    listed = "; ".join(differences[:_MOST_LISTED]) + "; and more" * (len(differences) > _MOST_LISTED)
    return (
        f"the Lighthouse serves another run, from which this group differs ({listed}): give each run its own job_id"
        " (TORCHFT_PLUS_JOB_ID). If this group belongs to that run, start it like the others, or start all of them with"
        " one job_id"
    )


def _finished_text(step: int) -> str:
    return f"the run has finished at step {step} without this group, which has nothing left to do"
