"""Decides whether and how the next quorum forms (rules L3-L5, L9, L13, R3). Does not modify the roster."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Protocol

from lighthouse.common.messages import AWAY, FINISHED, Head, Position, Process, Quorum
from lighthouse.core.base_choice import choose_base, choose_restart_base, holds, holds_after_reload
from lighthouse.core.clock import NEVER_MS
from lighthouse.core.finishing_groups import FinishingGroups
from lighthouse.core.ids import quorum_number
from lighthouse.core.interface import CoreConfig
from lighthouse.core.peer import Liveness, Peer
from lighthouse.core.roster import LEFT, MAX_REMEMBERED, Roster

_MOST_NAMES_CHARS = 2000
"""Leaves room for the advice in an announcement."""


class Exclusions(Protocol):
    """Knows the groups that are kept out of quorums because of failures (rules L8, L17)."""

    def is_out(self, replica_id: str, now_ms: int) -> bool: ...


@dataclass(frozen=True, slots=True)
class Plan:
    """The next quorum, before it is given an id."""

    members: tuple[Peer, ...]
    holders: frozenset[Process]
    base: Head
    reload: bool
    committed: bool
    """True if something was committed under the last quorum."""
    reason: str
    announce: str = ""
    lost_steps: int | None = None
    """After a total loss, the committed steps that are rolled back."""


@dataclass(frozen=True, slots=True)
class Wait:
    """The decision that no quorum forms yet. ``text`` describes what the round is waiting for."""

    text: str
    until_ms: int = NEVER_MS
    """The time at which the decision may change without any event."""
    awaited: Sequence[Peer] = ()
    """Members whose quorum requests are needed. No quorum forms before they arrive or time out."""
    could_form: bool = False
    """A quorum could form now, but waits briefly for a standby, or for groups that are waking from a pause."""
    release_leavers: bool = False
    """The processes that want to leave are not needed and may go, although no quorum forms."""
    total_loss: bool = False
    """No process holds the state or can return with it (rule L5), so ``restart_timeout`` is running."""
    start_over: bool = False
    """No connected process has any state, not even an initial one, so all must restart."""


@dataclass(frozen=True, slots=True)
class View:
    """The inputs of the decision other than the roster."""

    config: CoreConfig
    first_request_ms: int
    """The arrival time of this round's first valid quorum request, from which the join timeout runs.

    If there is a last quorum, only the requests of its members start that time.
    """
    total_loss_since_ms: int
    highest_step: int
    finishing_groups: FinishingGroups
    starts_anew: bool = False
    """The last quorum belongs to an earlier run (rule L16)."""
    least_groups: int = 0
    """A smaller quorum does not continue the run, even if ``min_replicas`` allows it."""

    @property
    def join_by_ms(self) -> int:
        """The time at which the round stops waiting for missing quorum requests."""
        return self.first_request_ms + self.config.join_timeout_ms


def admissible(peer: Peer, exclusions: Exclusions, roster: Roster) -> bool:
    """Return whether ``peer`` may be in a quorum now: it is not overdue (F26), away (M9) or excluded."""
    return not peer.is_absent and not exclusions.is_out(peer.replica_id, roster.timer.now_ms)


def count_groups(peers: Iterable[Peer]) -> int:
    """Return the number of ``peers``, in which a successor and its predecessor count as one."""
    return len({peer.replica_id for peer in peers})


def decide(view: View, roster: Roster, exclusions: Exclusions) -> Plan | Wait:
    """Return the plan for the next quorum, or the reason to wait."""
    asking = sorted((p for p in roster.peers.values() if roster.counts(p)), key=lambda p: _order(p, roster))
    if roster.q_last is None:
        return _first(view, roster, [p for p in asking if admissible(p, exclusions, roster)])
    # Newcomers are not awaited, because survivors never wait for a joiner (P4).
    awaited = [p for p in roster.members() if not (p.lost or p.overdue or roster.counts(p))]
    if awaited and roster.timer.now_ms < view.join_by_ms:
        return Wait(awaited_text(roster, awaited), view.join_by_ms, awaited)
    # A preempted member stays for a group that is away (F35). Once training has finished, no member needs to stay.
    done = any(p.phase == FINISHED for p in asking)
    outside = {p for p in asking if not (admissible(p, exclusions, roster) or roster.is_member(p))}
    if asking and all(p.leaving or (done and p in outside) for p in asking):
        return Wait("for a group to join: all groups have left", release_leavers=True)
    plan = _next(view, roster.q_last, roster, exclusions, asking)
    until_ms = view.first_request_ms + view.config.reconnect_grace_ms
    if (
        isinstance(plan, Plan)
        and not plan.reload
        and roster.timer.now_ms < until_ms
        and (names := _taking_over(roster))
    ):
        return Wait(f"for the standby of {', '.join(names)} to take over", until_ms, could_form=True)
    return plan


def _taking_over(roster: Roster) -> list[str]:
    """Return the dead members whose standby has not yet sent a quorum request (rule L9)."""
    names = {process.replica_id for process in roster.standbys}
    return [
        process.replica_id
        for process in roster.ranks
        if process.replica_id in names
        and roster.gone.get(process) != LEFT
        and ((peer := roster.peers.get(process.replica_id)) is None or peer.lost)
    ]


def _first(view: View, roster: Roster, staying: list[Peer]) -> Plan | Wait:
    """Plan the first quorum, when none is stored or reported (rule R3)."""
    config = view.config
    if (ready := count_groups(staying)) < config.min_replicas:
        return Wait(f"for {_replicas(config.min_replicas)} (min_replicas), {ready} ready")
    silent = [p.replica_id for p in roster.peers.values() if p.connected and p.request is None]
    if config.expected_replicas is not None:
        complete = len(staying) >= config.expected_replicas
        missing = f"for {_replicas(config.expected_replicas)} (expected_replicas), {len(staying)} ready"
    elif ready < (announced := _starting_groups(staying)):
        complete = False
        missing = f"for {_replicas(announced)} (group_size), {ready} ready"
    else:
        are_enough = announced > 0 or config.min_replicas >= 2 or config.alone_at_once
        complete = are_enough and not silent
        missing = f"for {', '.join(silent) or 'more replicas'}, {len(staying)} ready"
    if not complete and roster.timer.now_ms < view.join_by_ms:
        return Wait(f"{missing}; for at most join_timeout_ms ({config.join_timeout_ms})", view.join_by_ms)
    plan = _restart(staying, "first quorum")
    if plan is None:
        return Wait("for a replica that has a model state", start_over=not roster.pending)
    if plan.base.step or view.highest_step:
        lost = view.highest_step - plan.base.step
        text = f"resuming from step {plan.base.step}, the newest checkpoint or state that any group has"
        more = f"; total loss: at least {lost} steps are lost" if lost > 0 else ""
        plan = replace(plan, announce=text + more, lost_steps=lost if lost > 0 else None)
    return plan


def _replicas(count: int) -> str:
    return "1 replica" if count == 1 else f"{count} replicas"


def _starting_groups(peers: Iterable[Peer]) -> int:
    """Return how many groups the run starts with according to ``peers``, or 0 if none of them knows."""
    return max((peer.starting_groups for peer in peers), default=0)


def _next(
    view: View, q_last: Quorum, roster: Roster, exclusions: Exclusions, asking: list[Peer]
) -> Plan | Wait:
    evidence = [p for p in asking if roster.is_member(p)]
    admitted = [p for p in asking if admissible(p, exclusions, roster)]
    staying = [p for p in admitted if not p.leaving]
    if not evidence:
        return _total_loss(view, q_last, roster, staying, None)
    base = choose_base(q_last, [p.position for p in evidence])
    holders = [p for p in staying if holds(p.position, base.head)]
    if not holders:
        # All holders of the state want to leave. They stay until another member is in sync (F35).
        holders = [p for p in admitted if holds(p.position, base.head)]
        staying = [p for p in admitted if not p.leaving or holds(p.position, base.head)]
    if not holders:
        return _total_loss(view, q_last, roster, staying, base.head)
    least = max(view.config.min_replicas, view.least_groups)
    if (ready := count_groups(staying)) < least:
        held = any(not p.leaving for p in holders)
        setting = "min_replicas" if least == view.config.min_replicas else "min_replica_size or batch"
        return Wait(f"for {_replicas(least)} ({setting}), {ready} ready", release_leavers=held)
    what = f"step {base.head.step} is committed, because all remaining groups had voted for it"
    if not base.rolled_forward:
        what = f"continuing from step {base.head.step}"
    return Plan(
        members=tuple(sorted(staying, key=lambda p: not holds(p.position, base.head))),
        holders=frozenset(p.process for p in holders),
        base=base.head,
        reload=False,
        committed=base.head.quorum_id == q_last.id,
        reason=what,
    )


def _total_loss(
    view: View, q_last: Quorum, roster: Roster, staying: list[Peer], base: Head | None
) -> Plan | Wait:
    """Plan a restart, or wait, when no admissible process holds the state (rule L5)."""
    missing = {peer: why for peer in roster.members() if (why := _why_it_may_hold(peer, roster, base))}
    if missing:
        names = ", ".join(f"{peer.process} ({why})" for peer, why in missing.items())
        until_ms = min(peer.heard_ms for peer in missing) + view.config.certainly_gone_ms
        text = f"for the state, which may be held by {names}"
        if base is None and staying and all(peer.lost or not peer.connected for peer in missing):
            text = f"{textwrap.shorten(text, _MOST_NAMES_CHARS)}. {_ways_out(list(missing))}"
        return Wait(text, until_ms)
    steps = {p.replica_id: p.position.head.step if p.position.in_sync else 0 for p in staying}
    if finishing_groups := view.finishing_groups.awaited(steps, view.highest_step, roster.timer.now_ms):
        text = f"for {', '.join(sorted(finishing_groups)[:8])} to exit after training"
        return Wait(text, min(finishing_groups.values()), release_leavers=True)
    if view.starts_anew:
        return _after_the_end(replace(view, highest_step=0), roster, staying)
    if roster.run_has_ended():
        return _after_the_end(view, roster, staying)
    known = {m.process.replica_id for m in q_last.members}
    absent = sorted(known - {p.replica_id for p in staying})
    until_ms = view.total_loss_since_ms + view.config.restart_timeout_ms
    if absent and roster.timer.now_ms < until_ms:
        # Release leaving processes: they hold no needed state, and the round may be waiting for their next
        # incarnations.
        text = f"for {', '.join(absent)} to restart, at most restart_timeout_ms"
        text = f"{text} ({view.config.restart_timeout_ms})"
        return Wait(text, until_ms, total_loss=True, release_leavers=True)
    if (ready := count_groups(staying)) < view.config.min_replicas:
        text = f"for {_replicas(view.config.min_replicas)} (min_replicas), {ready} ready"
        return Wait(text, total_loss=True, release_leavers=True)
    plan = _restart(staying, "total loss")
    base_here = plan.base if plan is not None else None
    # A process that is reconnecting is not lost yet, so it counts as connected.
    others = [p for p in roster.peers.values() if not (p.lost or p.leaving)]
    later = [p.process for p in others if _brings_more(p.position, base_here)]
    later += [
        p.process for p in roster.pending.values() if _brings_more(p.hello.position, base_here, disk=True)
    ]
    if later:
        names = ", ".join(str(process) for process in later)
        return Wait(f"for {names} to join with a newer state", total_loss=True)
    if plan is None:
        # A pending incarnation will bring an initial state once it replaces its predecessor.
        text = "for replicas that restart with an initial state"
        return Wait(text, total_loss=True, start_over=not roster.pending)
    text = f"total loss: no group has the state of quorum {quorum_number(q_last.id)} any more; {_loss(view, plan)}"
    return replace(plan, reload=True, reason=text, announce=text, lost_steps=_lost_steps(view, plan))


def _ways_out(lost: list[Peer]) -> str:
    """Return the advice for new groups that wait only for lost ones, which may be those of a dead run."""
    command = f"`torchft-plus mark-dead {lost[0].replica_id} --address HOST:PORT`"
    others = ", and likewise for the others" if len(lost) > 1 else ""
    return (
        f"If {lost[0].replica_id} is certainly dead, run {command}{others}."
        " If this is a new run, you can instead give it its own job_id (TORCHFT_PLUS_JOB_ID)"
    )


def _after_the_end(view: View, roster: Roster, staying: list[Peer]) -> Plan | Wait:
    """Plan a first quorum after the previous run ended gracefully, and announce any lost steps."""
    plan = _first(view, roster, staying)
    if isinstance(plan, Wait):
        return plan
    text = f"the last run has ended; {_loss(view, plan)}"
    lost = _lost_steps(view, plan)
    return replace(plan, reload=True, reason=text, announce=text if lost else "", lost_steps=lost or None)


def _lost_steps(view: View, plan: Plan) -> int:
    return max(0, view.highest_step - plan.base.step)


def _loss(view: View, plan: Plan) -> str:
    return f"training resumes from step {plan.base.step}, {_lost_steps(view, plan)} steps are lost"


def _brings_more(position: Position, base: Head | None, *, disk: bool = False) -> bool:
    """Return True if ``position`` has a later state than ``base``.

    This finds processes that are worth waiting for: their request is in flight, or they are stalled, temporarily
    evicted, or waiting to replace a predecessor. For the last kind pass ``disk``, which ignores an in-memory state at
    step 0: an initial state is no reason to wait.
    """
    heads = [position.head] if position.in_sync and not (disk and position.head.step == 0) else []
    heads += [position.disk_head] if position.disk_head is not None else []
    return any(base is None or head.order > base.order for head in heads)


def _why_it_may_hold(peer: Peer, roster: Roster, base: Head | None) -> str | None:
    """Why this member of the last quorum may still hold the state; None if it certainly does not."""
    config = roster.config
    if config.never_wait_for_lost and (peer.lost or peer.overdue):
        return None
    if roster.counts(peer):
        assert base is not None, "its request is evidence"
        why = "busy" if peer.phase == AWAY else "stalled" if peer.overdue else "evicted"
        return why if holds(peer.position, base) else None
    if peer.connected:
        return "connected, but not ready"
    silent_for_good = roster.timer.now_ms >= peer.heard_ms + config.certainly_gone_ms
    return None if silent_for_good else "unreachable, but not confirmed dead"


def _restart(staying: list[Peer], reason: str) -> Plan | None:
    """Plan a quorum from the newest head in any process's memory or checkpoint; None if there is no state."""
    positions = [p.position for p in staying]
    base = choose_restart_base(positions)
    if base is None:
        return None
    holders = [p for p in staying if holds_after_reload(p.position, base)]
    from_disk = any(not holds(p.position, base) for p in holders)
    ordered = sorted(staying, key=lambda p: not holds_after_reload(p.position, base))
    return Plan(tuple(ordered), frozenset(p.process for p in holders), base, from_disk, False, reason)


def awaited_text(roster: Roster, awaited: Iterable[Peer]) -> str:
    """Return a message that lists the members a round is waiting for, in rank order."""
    peers = sorted(awaited, key=lambda peer: _order(peer, roster))
    names = [
        f"{p.replica_id} (all members are silent)" if p.liveness is Liveness.UNHEARD else p.replica_id
        for p in peers
    ]
    return f"for {', '.join(names)} to acknowledge the quorum change"


def _order(peer: Peer, roster: Roster) -> tuple[int, tuple[str | int, ...]]:
    """Members keep their order, newcomers follow by name; replica_10 comes after replica_9."""
    return (roster.ranks.get(peer.process, len(roster.ranks)), natural(peer.replica_id))


@lru_cache(maxsize=MAX_REMEMBERED)
def natural(name: str) -> tuple[str | int, ...]:
    """Sort key that orders the numbers in names by value."""
    parts = re.split(r"([0-9]+)", name)
    return tuple(int(part) if index % 2 else part for index, part in enumerate(parts))
