"""Bugs planted in the Lighthouse's core."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest
import schedules
import test_scenarios

from lighthouse.common.messages import Head, Position, Quorum
from lighthouse.core import base_choice as base
from lighthouse.core import forming
from lighthouse.core.admission import Admission
from lighthouse.core.base_choice import Base
from lighthouse.core.blame import Blame
from lighthouse.core.forming import Plan, Wait
from lighthouse.core.ids import QuorumIds
from lighthouse.core.interface import CoreConfig, Effect, Store
from lighthouse.core.quorum_core import QuorumCore
from lighthouse.core.roster import Roster
from mutations.registry import mutation


def _never_roll_forward(q_last: Quorum, evidence: list[Position]) -> Base:
    chosen = base.choose_base(q_last, evidence)
    return Base(_without_last(q_last, chosen), False) if chosen.rolled_forward else chosen


def _without_last(q_last: Quorum, chosen: Base) -> Head:
    step = chosen.head.step - 1
    return q_last.base if step == q_last.base.step else Head(step, q_last.id)


@mutation("L4: all of E voted, so the step is committed", "crash")
def in_doubt_retry(m: pytest.MonkeyPatch) -> None:
    m.setattr(forming, "choose_base", _never_roll_forward)


def _evidence_from(m: pytest.MonkeyPatch, counts_as_evidence: Callable[..., bool]) -> None:
    original = forming._plan_next

    def next_quorum(view, q_last, roster, blame, asks):
        if any(q_last.rank_of(p.process) is not None for p in asks):
            return original(view, q_last, roster, blame, asks)
        strangers = [p for p in asks if counts_as_evidence(p, q_last)]
        staying = [p for p in strangers if forming.admissible(p, blame, roster)]
        levels = [p.position.head for p in staying if p.position is not None and p.position.in_sync]
        if len(staying) < view.config.min_replicas or not levels:
            return original(view, q_last, roster, blame, asks)
        head = max(levels, key=lambda h: h.step)
        holders = frozenset(p.process for p in staying if p.position.in_sync and p.position.head == head)
        return Plan(tuple(staying), holders, head, False, False, "mutated")

    m.setattr(forming, "_plan_next", next_quorum)


@mutation("L4: E must not be empty (highest step seen)")
def highest_step_seen(m: pytest.MonkeyPatch) -> None:
    _evidence_from(m, lambda peer, q_last: True)


@mutation("L4: E must not be empty (whoever stands on the last base)")
def evidence_from_the_last_base(m: pytest.MonkeyPatch) -> None:
    _evidence_from(m, lambda peer, q_last: peer.position is not None and peer.position.head == q_last.base)


@mutation("L5: gone for good is certain, not a lease", "network")
def lease_runs_out(m: pytest.MonkeyPatch) -> None:
    m.setattr(CoreConfig, "certainly_gone_ms", property(lambda self: self.timeouts.heartbeat_timeout_ms))


@mutation("L3: only asks that echo the last id count")
def ask_without_echo(m: pytest.MonkeyPatch) -> None:
    m.setattr(Roster, "counts", lambda self, peer: peer.request is not None)


def _start_from(m: pytest.MonkeyPatch, change: Callable[..., tuple]) -> None:
    original = QuorumCore.__init__

    def init(self, config, record, clock_seconds, now_ms):
        record, clock_seconds = change(record, clock_seconds)
        original(self, config, record, clock_seconds, now_ms)

    m.setattr(QuorumCore, "__init__", init)


@mutation("L1: the last quorum is stored, not only the epoch", "lighthouse")
def only_the_epoch_is_stored(m: pytest.MonkeyPatch) -> None:
    _start_from(m, lambda record, clock: (record and replace(record, q_last=None), clock))
    m.setattr(QuorumCore, "_record_report", _learn_without_quorum(QuorumCore._record_report))


def _learn_without_quorum(original):
    return lambda self, peer, quorum: original(self, peer, None)


@mutation("R2: a lost store waits for every member of the reported quorum", "lighthouse")
def lost_store_takes_who_is_there(m: pytest.MonkeyPatch) -> None:
    m.setattr(QuorumCore, "_record_report", _learn_without_quorum(QuorumCore._record_report))


@mutation("F18: epochs grow with the clock", "lighthouse")
def epoch_without_clock(m: pytest.MonkeyPatch) -> None:
    _start_from(m, lambda record, clock: (record, 0))


@mutation("L4: one member is evidence enough")
def majority_of_the_last_quorum(m: pytest.MonkeyPatch) -> None:
    original = forming._plan_next

    def next_quorum(view, q_last, roster, blame, asks):
        here = sum(q_last.rank_of(p.process) is not None for p in asks)
        if 2 * here <= len(q_last.members):
            return Wait("for a majority")
        return original(view, q_last, roster, blame, asks)

    m.setattr(forming, "_plan_next", next_quorum)


@mutation("L1: stored before anybody is told", "lighthouse")
def told_before_stored(m: pytest.MonkeyPatch) -> None:
    original = QuorumCore._take_effects

    def take(self: QuorumCore) -> list[Effect]:
        return sorted(original(self), key=lambda effect: isinstance(effect, Store))

    m.setattr(QuorumCore, "_take_effects", take)


@mutation("F35: the last holder stays", "members")
def last_holder_may_leave(m: pytest.MonkeyPatch) -> None:
    original = forming._plan_next

    def next_quorum(view, q_last, roster, blame, asks):
        return original(view, q_last, roster, blame, [p for p in asks if not p.leaving])

    m.setattr(forming, "_plan_next", next_quorum)


@mutation("L7: a newcomer is refused while the old process answers", "names")
def newcomer_replaces_at_once(m: pytest.MonkeyPatch) -> None:
    original = Admission.resolve

    def resolve(self: Admission, pending):
        current = self._roster.peers.get(pending.process.replica_id)
        if current is not None and current.connected:
            self._roster.retire(current.process, f"it was replaced by {pending.process}")
        return original(self, pending)

    m.setattr(Admission, "resolve", resolve)


@mutation("F33: a joiner holds nothing", "joiners")
def joiner_as_holder(m: pytest.MonkeyPatch) -> None:
    def holds(position: Position, head: Head) -> bool:
        voted = position.voted is not None and (position.voted.step, position.voted.quorum_id) == (
            head.step,
            head.quorum_id,
        )
        return position.head == head or voted

    m.setattr(forming, "holds", holds)


@mutation("an abandoned session is not the newest one", "names")
def older_session_displaces_newer(m: pytest.MonkeyPatch) -> None:
    original = Admission.on_hello

    def meet(self: Admission, new):
        if self._roster.peer(new.process) is None:
            self._roster.pending.pop(new.process.replica_id, None)
        return original(self, new)

    m.setattr(Admission, "on_hello", meet)


@mutation(
    "R2: nothing is formed before the members of the newest quorum had the time to connect",
    schedule=schedules.an_older_quorum_is_reported_first_after_a_lost_store,
)
def lost_store_takes_the_first_report(m: pytest.MonkeyPatch) -> None:
    original = QuorumCore._adopt_reported

    def adopt(self: QuorumCore) -> None:
        self._reported_ms = -(10**9)
        original(self)

    m.setattr(QuorumCore, "_adopt_reported", adopt)


@mutation("L5: clocks may differ, so the Lighthouse waits longer than a member acts", "drift")
def no_margin_for_clocks(m: pytest.MonkeyPatch) -> None:
    m.setattr(CoreConfig, "certainly_gone_ms", property(lambda self: self.timeouts.outage_limit_ms))


@mutation("F18: an epoch is above the stored one, whatever the clock says", "clock")
def epoch_of_the_clock_alone(m: pytest.MonkeyPatch) -> None:
    original = QuorumCore.__init__

    def init(self, config, record, clock_seconds, now_ms):
        original(self, config, record, clock_seconds, now_ms)
        highest, self._ids = self._ids.highest, QuorumIds(None, clock_seconds)
        self._ids.highest = highest

    m.setattr(QuorumCore, "__init__", init)


@mutation("L8: two quorums without a commit leave somebody out", "link")
def nobody_is_left_out(m: pytest.MonkeyPatch) -> None:
    m.setattr(QuorumCore, "_apply_blame", lambda self, plan: plan)


def _holder_waits_for_slow_joiners(m: pytest.MonkeyPatch) -> None:
    [path] = (one for one in test_scenarios.SCENARIOS if one.stem == "holder_waits_for_slow_joiners")
    test_scenarios.play(path)


@mutation("L8: roles count, and joiners are evicted first", schedule=_holder_waits_for_slow_joiners)
def eviction_ignores_roles(m: pytest.MonkeyPatch) -> None:
    def candidates(self: Blame, members, holders):
        failures = sum({process for process, _ in seats} == set(members) for seats in self._fruitless)
        return [member for member in members if set(holders) - {member}] if failures == 2 else []

    m.setattr(Blame, "candidates", candidates)


@mutation("L3: messages of an older session are ignored", "slow")
def messages_of_older_sessions_count(m: pytest.MonkeyPatch) -> None:
    m.setattr(Roster, "on_session", lambda self, process, session: self.peer(process))


@mutation("P2: a total loss is announced")
def total_loss_is_kept_quiet(m: pytest.MonkeyPatch) -> None:
    original = forming._plan_without_holder

    def total_loss(*arguments):
        plan = original(*arguments)
        return replace(plan, announce="") if isinstance(plan, Plan) else plan

    m.setattr(forming, "_plan_without_holder", total_loss)


@mutation("L5: the announced size is that of this loss")
def steps_of_earlier_losses_are_counted(m: pytest.MonkeyPatch) -> None:
    def count(self: QuorumCore, peer, step: int) -> None:
        kept[id(self)] = max(kept.get(id(self), 0), step)
        self._highest_step = kept[id(self)]

    kept: dict[int, int] = {}
    m.setattr(QuorumCore, "_count_steps", count)


@mutation("R2: who is certainly gone is not awaited", "lighthouse")
def every_reported_member_is_awaited(m: pytest.MonkeyPatch) -> None:
    original = QuorumCore._adopt_reported

    def adopt(self: QuorumCore) -> None:
        members = [self._roster.peer(m.process) for m in self._reported.members] if self._reported else []
        if all(peer is not None and peer.connected for peer in members):
            original(self)

    m.setattr(QuorumCore, "_adopt_reported", adopt)


@mutation(
    "F111: the announced groups start at once",
    schedule=schedules.groups_without_a_seed_start_an_elastic_batch,
)
def announced_groups_are_ignored(m: pytest.MonkeyPatch) -> None:
    m.setattr(forming, "_starting_groups", lambda peers: 0)
