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

    # In rank order, with the holders first.
    members: tuple[Peer, ...]
    # The members that have the state of ``base``. The others are joiners.
    holders: frozenset[Process]
    base: Head
    # The members first load their checkpoints (rules L5, R4).
    reload: bool
    # True if something was committed under the last quorum.
    committed: bool
    reason: str
    # A message for all connected processes, or empty.
    announce: str = ""
    # After a total loss, the committed steps that are rolled back.
    lost_steps: int | None = None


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


def decide(view: View, roster: Roster, exclusions: Exclusions) -> Plan | Wait:
    """Return the plan for the next quorum, or the reason to wait.

    In this module, *asking* processes have a valid quorum request, and *staying* ones would be in the next quorum.
    """
    now_ms = roster.timer.now_ms
    asking = [peer for peer in roster.peers.values() if roster.counts(peer)]
    asking.sort(key=lambda peer: _rank_order(peer, roster))
    if roster.q_last is None:
        return _plan_first(view, roster, [p for p in asking if admissible(p, exclusions, roster)])

    # Newcomers are not awaited, because survivors never wait for a joiner (P4).
    awaited = [p for p in roster.members() if not (p.lost or p.overdue or roster.counts(p))]
    if awaited and now_ms < view.join_by_ms:
        return Wait(awaited_text(roster, awaited), view.join_by_ms, awaited)

    # A preempted member stays for a group that is away (F35). Once training has finished, no member needs to stay.
    has_finished = any(p.phase == FINISHED for p in asking)
    outside = {p for p in asking if not (admissible(p, exclusions, roster) or roster.is_member(p))}
    nobody_continues = all(p.leaving or (has_finished and p in outside) for p in asking)
    if asking and nobody_continues:
        return Wait("for a group to join: all groups have left", release_leavers=True)

    plan = _plan_next(view, roster.q_last, roster, exclusions, asking)
    until_ms = view.first_request_ms + view.config.reconnect_grace_ms
    may_wait_for_standby = isinstance(plan, Plan) and not plan.reload and now_ms < until_ms
    if may_wait_for_standby:
        names = _awaited_standbys(roster)
        if names:
            return Wait(f"for the standby of {', '.join(names)} to take over", until_ms, could_form=True)
    return plan


def admissible(peer: Peer, exclusions: Exclusions, roster: Roster) -> bool:
    """Return whether ``peer`` may be in a quorum now: it is not overdue (F26), away (M9) or excluded."""
    return not peer.is_absent and not exclusions.is_out(peer.replica_id, roster.timer.now_ms)


def count_groups(peers: Iterable[Peer]) -> int:
    """Return the number of ``peers``, in which a successor and its predecessor count as one."""
    return len({peer.replica_id for peer in peers})


def awaited_text(roster: Roster, awaited: Iterable[Peer]) -> str:
    """Return a message that lists the members a round is waiting for, in rank order."""
    peers = sorted(awaited, key=lambda peer: _rank_order(peer, roster))
    names = [
        f"{p.replica_id} (all members are silent)" if p.liveness is Liveness.UNHEARD else p.replica_id
        for p in peers
    ]
    return f"for {', '.join(names)} to acknowledge the quorum change"


@lru_cache(maxsize=MAX_REMEMBERED)
def natural(name: str) -> tuple[str | int, ...]:
    """Return a sort key that orders the numbers in names by value, so that replica_10 follows replica_9."""
    parts = re.split(r"([0-9]+)", name)  # The numbers are at the odd indices.
    return tuple(int(part) if index % 2 else part for index, part in enumerate(parts))


def _rank_order(peer: Peer, roster: Roster) -> tuple[int, tuple[str | int, ...]]:
    """Return the sort key by which members keep their order, and newcomers follow by name."""
    return (roster.ranks.get(peer.process, len(roster.ranks)), natural(peer.replica_id))


def _awaited_standbys(roster: Roster) -> list[str]:
    """Return the dead members whose standby has not yet sent a quorum request (rule L9)."""
    with_standby = {process.replica_id for process in roster.standbys}
    names: list[str] = []
    for process in roster.ranks:
        if process.replica_id not in with_standby or roster.gone.get(process) == LEFT:
            continue
        peer = roster.peers.get(process.replica_id)
        if peer is None or peer.lost:
            names.append(process.replica_id)
    return names


# --- the first quorum of a run ------------------------------------------------------------------------------


def _plan_first(view: View, roster: Roster, staying: list[Peer]) -> Plan | Wait:
    """Plan the first quorum of a run (rule R3)."""
    config = view.config
    ready = count_groups(staying)
    if ready < config.min_replicas:
        return Wait(f"for {_replicas(config.min_replicas)} (min_replicas), {ready} ready")
    missing = _missing_at_start(config, roster, staying)
    if missing is not None and roster.timer.now_ms < view.join_by_ms:
        return Wait(f"{missing}; for at most join_timeout_ms ({config.join_timeout_ms})", view.join_by_ms)
    plan = _plan_from_newest_state(staying, "first quorum")
    if plan is None:
        return Wait("for a replica that has a model state", start_over=not roster.pending)
    if not (plan.base.step or view.highest_step):
        return plan
    text = f"resuming from step {plan.base.step}, the newest state that any group holds"
    lost = _lost_steps(view, plan)
    if lost:
        text += f"; total loss: at least {lost} steps are lost"
    return replace(plan, announce=text, lost_steps=lost or None)


def _missing_at_start(config: CoreConfig, roster: Roster, staying: list[Peer]) -> str | None:
    """Describe the groups that a first quorum should wait for, or return None if it is complete."""
    if config.expected_replicas is not None:
        if len(staying) >= config.expected_replicas:
            return None
        return f"for {_replicas(config.expected_replicas)} (expected_replicas), {len(staying)} ready"
    ready = count_groups(staying)
    announced = _starting_groups(staying)
    if ready < announced:
        return f"for {_replicas(announced)} (group_size), {ready} ready"
    not_asking = [p.replica_id for p in roster.peers.values() if p.connected and p.request is None]
    # A ``min_replicas`` of 1 is the default, so it says nothing about the size of the run.
    are_enough = announced > 0 or config.min_replicas >= 2 or config.alone_at_once
    if are_enough and not not_asking:
        return None
    return f"for {', '.join(not_asking) or 'more replicas'}, {len(staying)} ready"


def _starting_groups(peers: Iterable[Peer]) -> int:
    """Return how many groups the run starts with according to ``peers``, or 0 if none of them knows."""
    return max((peer.starting_groups for peer in peers), default=0)


def _plan_from_newest_state(staying: list[Peer], reason: str) -> Plan | None:
    """Plan a quorum from the newest head in any process's memory or checkpoint; None if there is no state."""
    positions = [p.position for p in staying]
    base = choose_restart_base(positions)
    if base is None:
        return None
    holders = [p for p in staying if holds_after_reload(p.position, base)]
    from_disk = any(not holds(p.position, base) for p in holders)
    ordered = sorted(staying, key=lambda p: not holds_after_reload(p.position, base))
    return Plan(
        members=tuple(ordered),
        holders=frozenset(p.process for p in holders),
        base=base,
        reload=from_disk,
        committed=False,
        reason=reason,
    )


# --- a quorum that continues from the last one --------------------------------------------------------------


def _plan_next(
    view: View, q_last: Quorum, roster: Roster, exclusions: Exclusions, asking: list[Peer]
) -> Plan | Wait:
    """Plan the quorum that continues from ``q_last`` (rule L4)."""
    # A member's request is evidence of what was committed, even if that member may not be in the next quorum.
    evidence = [p for p in asking if roster.is_member(p)]
    admitted = [p for p in asking if admissible(p, exclusions, roster)]
    staying = [p for p in admitted if not p.leaving]
    if not evidence:
        return _plan_without_holder(view, q_last, roster, staying, None)
    base = choose_base(q_last, [p.position for p in evidence])
    holders = [p for p in staying if holds(p.position, base.head)]
    if not holders:
        # All holders of the state want to leave. They stay until another member is in sync (F35).
        holders = [p for p in admitted if holds(p.position, base.head)]
        staying = [p for p in admitted if not p.leaving or holds(p.position, base.head)]
    if not holders:
        return _plan_without_holder(view, q_last, roster, staying, base.head)
    least = max(view.config.min_replicas, view.least_groups)
    ready = count_groups(staying)
    if ready < least:
        a_holder_stays = any(not p.leaving for p in holders)
        setting = "min_replicas" if least == view.config.min_replicas else "min_replica_size or batch"
        return Wait(f"for {_replicas(least)} ({setting}), {ready} ready", release_leavers=a_holder_stays)
    if base.rolled_forward:
        reason = f"step {base.head.step} is committed, because all remaining groups had voted for it"
    else:
        reason = f"continuing from step {base.head.step}"
    return Plan(
        # Holders come first. The sort is stable, so both they and the joiners keep their order.
        members=tuple(sorted(staying, key=lambda p: not holds(p.position, base.head))),
        holders=frozenset(p.process for p in holders),
        base=base.head,
        reload=False,
        committed=base.head.quorum_id == q_last.id,
        reason=reason,
    )


# --- no admissible process holds the state ------------------------------------------------------------------


def _plan_without_holder(
    view: View, q_last: Quorum, roster: Roster, staying: list[Peer], base: Head | None
) -> Plan | Wait:
    """Plan a restart, or wait, when no admissible process holds the state (rule L5)."""
    if wait := _wait_for_possible_holders(view, roster, staying, base):
        return wait
    if wait := _wait_for_finishing_groups(view, roster, staying):
        return wait
    if view.starts_anew:
        # The steps of an earlier run do not count as lost.
        return _plan_after_ended_run(replace(view, highest_step=0), roster, staying)
    if roster.run_has_ended():
        return _plan_after_ended_run(view, roster, staying)
    return _plan_rollback(view, q_last, roster, staying)


def _wait_for_possible_holders(
    view: View, roster: Roster, staying: list[Peer], base: Head | None
) -> Wait | None:
    """Return a wait if a member of the last quorum may still hold the state. ``base`` is None without evidence."""
    missing = {peer: why for peer in roster.members() if (why := _why_it_may_hold(peer, roster, base))}
    if not missing:
        return None
    names = ", ".join(f"{peer.process} ({why})" for peer, why in missing.items())
    until_ms = min(peer.heard_ms for peer in missing) + view.config.certainly_gone_ms
    text = f"for the state, which may be held by {names}"
    only_newcomers_ask = base is None and bool(staying)
    if only_newcomers_ask and all(peer.lost or not peer.connected for peer in missing):
        text = f"{textwrap.shorten(text, _MOST_NAMES_CHARS)}. {_ways_out(list(missing))}"
    return Wait(text, until_ms)


def _why_it_may_hold(peer: Peer, roster: Roster, base: Head | None) -> str | None:
    """Return why this member of the last quorum may still hold the state, or None if it certainly does not."""
    config = roster.config
    if config.never_wait_for_lost and (peer.lost or peer.overdue):
        return None
    if roster.counts(peer):
        assert base is not None, "its request is evidence"
        if not holds(peer.position, base):
            return None
        if peer.phase == AWAY:
            return "busy"
        return "stalled" if peer.overdue else "evicted"
    if peer.connected:
        return "connected, but not ready"
    silent_for_good = roster.timer.now_ms >= peer.heard_ms + config.certainly_gone_ms
    return None if silent_for_good else "unreachable, but not confirmed dead"


def _ways_out(lost: list[Peer]) -> str:
    """Return the advice for new groups that wait only for lost ones, which may be those of a dead run."""
    command = f"`torchft-plus mark-dead {lost[0].replica_id} --address HOST:PORT`"
    others = ", and likewise for the others" if len(lost) > 1 else ""
    return (
        f"If {lost[0].replica_id} is certainly dead, run {command}{others}."
        " If this is a new run, you can instead give it its own job_id (TORCHFT_PLUS_JOB_ID)"
    )


def _wait_for_finishing_groups(view: View, roster: Roster, staying: list[Peer]) -> Wait | None:
    """Return a wait if groups that have finished training may still be writing the output (rule L13)."""
    steps = {p.replica_id: p.position.head.step if p.position.in_sync else 0 for p in staying}
    until_ms = view.finishing_groups.awaited(steps, view.highest_step, roster.timer.now_ms)
    if not until_ms:
        return None
    text = f"for {', '.join(sorted(until_ms)[:8])} to exit after training"
    return Wait(text, min(until_ms.values()), release_leavers=True)


def _plan_after_ended_run(view: View, roster: Roster, staying: list[Peer]) -> Plan | Wait:
    """Plan a first quorum after the previous run ended gracefully, and announce any lost steps."""
    plan = _plan_first(view, roster, staying)
    if isinstance(plan, Wait):
        return plan
    text = f"the last run has ended; {_loss_text(view, plan)}"
    lost = _lost_steps(view, plan)
    if lost and (wait := _wait_for_later_state(roster, plan.base)):
        return wait
    return replace(plan, reload=True, reason=text, announce=text if lost else "", lost_steps=lost or None)


def _plan_rollback(view: View, q_last: Quorum, roster: Roster, staying: list[Peer]) -> Plan | Wait:
    """Plan a quorum from the newest state that is left, once the groups have had time to restart (rule L5)."""
    known = {m.process.replica_id for m in q_last.members}
    absent = sorted(known - {p.replica_id for p in staying})
    until_ms = view.total_loss_since_ms + view.config.restart_timeout_ms
    if absent and roster.timer.now_ms < until_ms:
        # Release leaving processes: they hold no needed state, and the round may be waiting for their next
        # incarnations.
        text = f"for {', '.join(absent)} to restart, at most restart_timeout_ms"
        text = f"{text} ({view.config.restart_timeout_ms})"
        return Wait(text, until_ms, total_loss=True, release_leavers=True)
    ready = count_groups(staying)
    if ready < view.config.min_replicas:
        text = f"for {_replicas(view.config.min_replicas)} (min_replicas), {ready} ready"
        return Wait(text, total_loss=True, release_leavers=True)
    plan = _plan_from_newest_state(staying, "total loss")
    if wait := _wait_for_later_state(roster, plan.base if plan is not None else None):
        return replace(wait, total_loss=True)
    if plan is None:
        # A pending incarnation will bring an initial state once it replaces its predecessor.
        text = "for replicas that restart with an initial state"
        return Wait(text, total_loss=True, start_over=not roster.pending)
    text = f"total loss: no group has the state of quorum {quorum_number(q_last.id)} any more; {_loss_text(view, plan)}"
    return replace(plan, reload=True, reason=text, announce=text, lost_steps=_lost_steps(view, plan))


def _wait_for_later_state(roster: Roster, base: Head | None) -> Wait | None:
    """Return a wait if a connected process has a later state than ``base``, from which training would resume."""
    # A process that is reconnecting is not lost yet, so it counts as connected.
    others = [p for p in roster.peers.values() if not (p.lost or p.leaving)]
    later = [p.process for p in others if _has_later_state(p.position, base)]
    later += [
        p.process
        for p in roster.pending.values()
        if _has_later_state(p.hello.position, base, ignore_initial=True)
    ]
    if not later:
        return None
    return Wait(f"for {', '.join(str(process) for process in later)} to join with a newer state")


def _has_later_state(position: Position, base: Head | None, *, ignore_initial: bool = False) -> bool:
    """Return True if ``position`` has a later state than ``base``.

    This finds processes that are worth waiting for: their request is in flight, or they are stalled, temporarily
    evicted, or waiting to replace a predecessor. For the last kind pass ``ignore_initial``, because an in-memory
    state at step 0, the initial state, is no reason to wait.
    """
    heads: list[Head] = []
    is_ignored = ignore_initial and position.head.step == 0
    if position.in_sync and not is_ignored:
        heads.append(position.head)
    if position.disk_head is not None:
        heads.append(position.disk_head)
    return any(base is None or head.order > base.order for head in heads)


def _lost_steps(view: View, plan: Plan) -> int:
    return max(0, view.highest_step - plan.base.step)


def _loss_text(view: View, plan: Plan) -> str:
    return f"training resumes from step {plan.base.step}, {_lost_steps(view, plan)} steps are lost"


def _replicas(count: int) -> str:
    return "1 replica" if count == 1 else f"{count} replicas"
