"""The restart policy under scale orders and with slow groups, and how slow groups are found."""

from __future__ import annotations

import json
import random
from dataclasses import replace

import pytest
from support.policy_driver import GRACE_MS, LIMITS, STOP, exited, gone, terminated

from lighthouse.history.event import Event
from lighthouse.history.run import RunHistory
from torchft_plus.core.config.restarts import RestartOptions
from torchft_plus.core.launch.policy.budgets import HostState
from torchft_plus.core.launch.policy.groups import ACTIVE, ENDED, Phase
from torchft_plus.core.launch.policy.host_status import Offer
from torchft_plus.core.launch.policy.interface import (
    BlockHosts,
    Drained,
    Emit,
    End,
    HostAdded,
    HostLost,
    HostReleased,
    HostUp,
    Hung,
    Kill,
    Progressed,
    Recheck,
    Scale,
    Slow,
    Start,
    Terminate,
)
from torchft_plus.core.launch.policy.placement import HostDemand
from torchft_plus.core.launch.policy.restart_policy import RestartPolicy
from torchft_plus.core.launch.watch.slow_watch import find_slow


class Run(RestartPolicy):
    """Groups a to d, of which the first ``running`` train."""

    def __init__(self, hosts="1234", running=2, size=1, grows=False, least=1, **options):
        limits = replace(
            LIMITS,
            restarts=RestartOptions(**options),
            hosts_per_replica=size,
            offer=Offer((("any",),), can_release=True) if grows else Offer(),
            min_replicas=least,
        )
        self.arguments = ("abcd", size, hosts, limits, None, "abcd"[running:])
        super().__init__(*self.arguments)
        self.now_ms = 0
        self.do(*map(HostUp, hosts))
        self.do(*map(Progressed, "abcd"[:running]))

    def do(self, *events, after_ms=0):
        self.now_ms += after_ms
        effects = [effect for event in events for effect in self.handle(event, self.now_ms)]
        effects += self.tick(self.now_ms)
        self.validate()
        return effects

    def leave(self, name, status=0):
        return self.do(*(exited(name, rank, status) for rank in range(self._ranks)), gone(name))


def only(kind, effects):
    return [effect for effect in effects if isinstance(effect, kind)]


def emitted(kind, effects):
    return [effect.fields for effect in only(Emit, effects) if effect.kind == kind]


@pytest.mark.parametrize("status", [0, 1, -9])
def test_a_removed_group_stays_away_however_it_ends_and_returns_on_request(status):
    run = Run()
    assert only(Start, run.do(Scale("", 4))) == [Start("c", ("3",)), Start("d", ("4",))]
    run.do(Progressed("c"), Progressed("d"))
    effects = run.do(Scale("", 3))
    assert emitted("scale", effects)[0]["groups"] == ["a", "b", "c"] and not only(Terminate, effects)
    assert run.do(Progressed("d")) == [] and run.do(Progressed("a")) == terminated("d")
    assert run.do(after_ms=10 * GRACE_MS) == [], "a window may be long"
    assert not only(Start, run.leave("d", status)) and run.deadline_ms() is None and run.is_calm()
    assert only(Start, run.do(Scale("", 4))) == [Start("d", ("4",))]


def test_groups_without_state_are_removed_first_and_a_removal_can_be_reversed():
    run = Run(running=3)
    run.leave("a", -9)
    assert only(Terminate, run.do(Scale("", 1), Progressed("b"))) == [Terminate("a"), Terminate("c")]
    assert not only(Start, run.do(Scale("", 3)))
    assert only(Start, run.leave("c")) == [Start("c", ("3",))]


def history_of(*events):
    """The history of the groups a and b, which train together, after these further events."""
    history = RunHistory()
    first = [("launcher", "run", {"groups": ["a", "b"], "digests_expected": True})]
    first += [(name, "commit", {"step": 1, "quorum_id": 1, "contributed": True}) for name in "ab"]
    for time, (source, kind, fields) in enumerate([*first, *events]):
        history.add(Event(source, 0, float(time), kind, fields=fields))
    return history


@pytest.mark.parametrize(
    ("event", "removed"),
    [
        (("launcher", "chaos", {"action": "stop", "target": "a"}), "a"),
        (("b", "quorum", {"quorum_id": 2, "members": ["b"], "in_sync": True}), "a"),
        (("a", "catching_up", {}), "a"),
        (("a", "overdue", {"ranks": [0]}), "a"),
        (("a", "overdue", {"ranks": []}), "b"),
        (("a", "busy", {"activity": "saving"}), "b"),
    ],
)
def test_the_only_group_with_the_newest_state_is_not_removed(event, removed):
    order = Scale("", 1, out_of_sync=history_of(event).progress.out_of_sync)
    assert only(Terminate, Run().do(order, Progressed("a"), Progressed("b"))) == [Terminate(removed)]


@pytest.mark.parametrize("activities", [["saving"], ["saving", ""]], ids=["saving", "has saved"])
def test_a_busy_group_that_the_others_have_continued_without_is_removed_first(activities):
    events = [("a", "busy", {"activity": activity}) for activity in activities]
    events.insert(1, ("b", "quorum", {"quorum_id": 2, "members": ["b"], "in_sync": True}))
    order = Scale("", 1, out_of_sync=history_of(*events).progress.out_of_sync)
    assert only(Terminate, Run().do(order)) == [Terminate("a")]


def test_a_group_that_is_being_drained_is_removed_first():
    assert only(Terminate, Run().do(Drained("a"), Scale("", 1), Progressed("b"))) == [Terminate("a")]


@pytest.mark.parametrize("out_of_sync", ["", "ab"], ids=["not noticed yet", "both are overdue"])
def test_a_removed_group_keeps_training_until_the_remaining_group_recovers_from_a_hang(out_of_sync):
    run = Run()
    effects = run.do(Scale("", 1, out_of_sync=frozenset(out_of_sync)), Progressed("b"), Hung("a", "it hangs"))
    assert not only(Terminate, effects + run.leave("a", -9) + run.do(Progressed("b")))
    assert run.do(Progressed("a")) == terminated("b")


def test_a_removed_group_stays_if_the_other_is_given_up():
    run = Run("12", max_restarts=0)
    run.do(Scale("", 1))
    effects = run.leave("a", 1) + run.do(Progressed("b"))
    assert not only(Terminate, effects) and "b" in emitted("scale", effects)[0]["groups"]


def test_a_frozen_group_does_not_count_as_left_after_an_eviction():
    run = Run("123", running=3, least=2, on_slow="evict")
    assert not only(Terminate, run.do(Slow("b", 3, True, out_of_sync=frozenset("a"))))
    assert only(Terminate, run.do(Slow("b", 3, True))) == [Terminate("b")]


def test_replicas_do_not_differ_because_the_run_was_scaled_to_one_before_its_first_digest():
    digests = [("a", "digest", {"step": 1, "quorum_id": 1, "digest": "x"})]
    scaled, end = ("launcher", "scale", {"groups": ["a"]}), End(True, "")
    summary = history_of(scaled, *digests).summary(end)
    assert summary.exit_code == 0
    assert [one.code for one in summary.coded_reservations] == ["replicas_not_compared"]
    assert history_of(*digests).summary(end).exit_code
    digests.append(("b", "digest", {"step": 1, "quorum_id": 1, "digest": "y"}))
    assert history_of(*digests, scaled).summary(end).exit_code


@pytest.mark.parametrize(
    ("order", "text"),
    [
        (Scale("x", 5), "launch.max_replicas"),
        (Scale("x", 1), "at least 2 groups"),
        (Scale("x", 2, least=3), "at least 3 groups"),
        (Scale("x", 4), "1 more working host"),
        (Scale("x", 3, "the loader"), "the loader"),
    ],
)
def test_a_refused_order_changes_nothing(order, text):
    run = Run("123", least=2)
    before = run.save(0)
    (answer,) = run.do(order)
    assert answer.fields["refused"] and text in answer.fields["text"] and run.save(0) == before


def test_a_stop_does_not_wait_for_a_removed_group_longer_than_for_the_others():
    run = Run()
    run.do(Scale("", 1), STOP)
    assert emitted("answer", run.do(Scale("", 2)))[0]["refused"]
    assert not only(Kill, run.do(after_ms=LIMITS.busy_timeout_ms - 1))
    assert only(Kill, run.do(after_ms=1)) == [Kill("a"), Kill("b")]


def test_an_added_group_that_cannot_start_does_not_end_the_run():
    run = Run("123", grows=True, host_wait_s=5)
    run.do(Scale("", 4))
    assert not only(Terminate, run.leave("c", 2) + run.do(after_ms=5_000))
    assert [run.groups[name].phase for name in "cd"] == [Phase.STOPPED] * 2
    effects = run.do(*(event for name in "ab" for event in (exited(name, 0, 0, True), gone(name))))
    assert only(End, effects) == [End(True, "all groups have ended")]


def test_a_removed_group_that_cannot_be_killed_does_not_fail_the_run():
    run = Run()
    run.do(Scale("", 1), Progressed("a"))
    assert run.do(after_ms=LIMITS.busy_timeout_ms) == [Kill("b")]
    assert run.do(after_ms=60_000) == [BlockHosts("b")]
    run.do(HostLost("2"), gone("b"))
    assert only(End, run.do(exited("a", 0, 0, True), gone("a"))) == [End(True, "all groups have ended")]


def test_hosts_are_asked_for_in_whole_groups_and_offered_back_beyond_the_spares():
    run = Run("12345", size=2, grows=True, spare_hosts=1)
    assert run.host_demand(0) == HostDemand(0, 1, ("5",))
    assert not only(Start, run.do(Scale("", 3))) and run.host_demand(0).missing == 2
    assert run.do(HostAdded("6"), HostAdded("7")) == [] and run.host_demand(0) == HostDemand(
        2, 3, ("5", "6", "7")
    )
    assert run.do(HostUp("7")) == [Start("c", ("5", "7"))]
    run.do(Scale("", 2))
    run.leave("c")
    assert run.host_demand(0) == HostDemand(0, 1, ("6", "5", "7"))
    run.do(HostReleased("6"), HostReleased("7"))
    assert run.host_demand(0) == HostDemand(0, 1, ("5",))


def test_a_drained_host_is_not_used_when_its_group_is_added_again():
    run = Run("12", grows=True)
    run.do(Drained("b"))
    run.leave("b")
    run.do(Scale("", 4))
    assert run.host_demand(0).missing == 3
    assert run.do(HostAdded("3"), HostUp("3")) == [Start("b", ("3",))]


@pytest.mark.parametrize(
    ("options", "slow", "action"),
    [
        ({}, Slow("b", 3, True), "reported"),
        ({"on_slow": "replace"}, Slow("b", 3, False), "replaced"),
        ({"on_slow": "replace", "hosts": "12"}, Slow("b", 3, True), "reported"),
        ({"on_slow": "evict", "hosts": "12"}, Slow("b", 3, True), "evicted"),
        ({"on_slow": "evict", "hosts": "12"}, Slow("b", 3, False), "reported"),
        ({"on_slow": "evict", "hosts": "12"}, Slow("b", 3, True, "the loader"), "reported"),
        ({"on_slow": "evict", "least": 2}, Slow("b", 3, True), "reported"),
    ],
)
def test_a_slow_group_gets_the_configured_action_once(options, slow, action):
    run = Run(**options)
    effects = run.do(slow, slow)
    assert [one["action"] for one in emitted("slow", effects)] == [action]
    assert only(Terminate, effects) == [Terminate("b")] * (action != "reported")


def test_a_group_that_is_slow_everywhere_moves_once_and_its_hosts_are_checked_again():
    run = Run("123", on_slow="evict", host_check=("true",))
    run.do(Slow("b", 3, True))
    effects = run.leave("b")
    assert (only(Recheck, effects), only(Start, effects)) == ([Recheck("2")], [Start("b", ("3",))])
    assert emitted("slow", run.do(Progressed("b"), Slow("b", 3, True)))[0]["action"] == "evicted"
    assert only(Recheck, run.leave("b")) == [Recheck("3")]
    assert not only(Start, run.do(Scale("", 2))), (
        "an operator may use an excluded host, but only after its check"
    )
    assert run.do(HostUp("2")) == [Start("b", ("2",))]


@pytest.mark.parametrize(
    ("own_s", "expected"),
    [
        ([1, 1.1, 0.9], []),
        ([0.001, 0.001, 0.01], []),
        ([3], []),
        ([1, 1, 3], [(2, True)]),
        ([1, 1, 1.5], [(2, False)]),
        ([1, 2], [(1, False)]),
        ([1, 3], [(1, True)]),
        ([1, 1, 1, 3, 3.1], [(4, True), (3, True)]),
        ([1] * 20 + [1.5], [(20, True)]),
    ],
)
def test_find_slow_names_slow_groups_and_whether_the_others_are_faster_without_them(own_s, expected):
    slow = find_slow({str(index): seconds for index, seconds in enumerate(own_s)}, max(own_s))
    assert [(int(one.replica_id), one.is_dispensable) for one in slow] == expected


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_a_successor_scales_as_its_predecessor_would(seed, monkeypatch):
    monkeypatch.setattr("torchft_plus.core.launch.policy.restart_policy.KILL_DEADLINE_MS", 1)
    draw = random.Random(seed)
    run = Run("12345", on_slow="evict", failure_window_s=5, host_wait_s=1e6, max_restarts=50, grows=seed % 2)
    for _ in range(80):
        name, host, now_ms = draw.choice("abcd"), draw.choice("12345"), run.now_ms + draw.randrange(500)
        leave = [exited(name, 0, draw.choice([0, 1])), gone(name)]
        choices = [
            [Scale("", draw.randint(1, 4))],
            [Progressed(name)],
            leave,
            [Slow(name, 3, True)],
            [HostUp(host)],
        ]
        choices += [
            [
                HostLost(host),
                *(
                    gone(one.replica_id)
                    for one in run.groups.values()
                    if host in one.host_names and one.phase in ACTIVE
                ),
            ]
        ]
        events = draw.choices(choices, [3, 8, 6, 2, 3, 1])[0]
        successor = RestartPolicy(*run.arguments)
        successor.restore(json.loads(json.dumps(run.save(0))), 0, run.now_ms)
        for one in successor._placement.hosts.values():
            one.state = HostState.UP if one.state is HostState.EXPECTED else one.state
        theirs = [effect for event in events for effect in successor.handle(event, now_ms)] + successor.tick(
            now_ms
        )
        effects = run.do(*events, after_ms=now_ms - run.now_ms)
        assert theirs == effects and not only(End, effects)
        if isinstance(events[0], Scale) and not emitted("answer", effects)[0]["refused"]:
            assert sum(one.is_live for one in run.groups.values()) == events[0].replicas
        assert all(
            one.is_wanted or one.awaits_removal or one.phase in (*ENDED, Phase.STOPPING, Phase.KILLED)
            for one in run.groups.values()
        )
        placed = [host for one in run.groups.values() for host in one.host_names]
        assert sorted(placed + run._placement._spares.names) == list("12345")


@pytest.mark.parametrize(
    ("shares", "sizes", "is_unread"),
    [
        (4, [2], True),
        (4, [2, 4], True),
        (4, [4, 3, 4], True),
        (4, [4], False),
        (0, [2], False),
        (1, [2], False),
    ],
)
def test_shares_that_no_group_reads_are_a_reservation(shares, sizes, is_unread):
    history, successor = RunHistory(), RunHistory()
    for index, size in enumerate(sizes):
        fields = {"groups": list("abcd"[:size])} | ({} if index else {"max_replicas": 4})
        history.add(Event("launcher", 0, 0.0, "scale" if index else "run", fields=fields))
    if shares:
        history.add(Event("a", 0, 1.0, "own_share", fields={"loader": "Reader", "groups": shares}))
    successor.record.shares.merge(history.record.shares)
    for one in (history, successor):
        found = one.summary(End(True, "")).coded_reservations
        assert [each.code for each in found if "Reader" in each.text] == ["data_unread"] * is_unread


@pytest.mark.parametrize("count", [3, 4])
def test_the_answer_warns_of_shares_that_no_group_will_read(count):
    shares = history_of(("a", "own_share", {"loader": "Reader", "groups": 4})).record.shares
    (answer,) = emitted("answer", Run().do(Scale("x", count, warning=shares.warning(count))))
    assert not answer["refused"] and ("ConstantBatch" in answer["text"]) == (count < 4)


def test_a_lost_host_of_a_scaled_run_is_requested_again():
    run = Run("12", grows=True)
    run.do(Scale("", 3), HostAdded("3"), HostUp("3"), Progressed("c"))
    run.do(HostLost("3", False), gone("c"))
    assert run.host_demand(run.now_ms).missing == 1
    run.do(HostAdded("4"))
    assert run.host_demand(run.now_ms) == HostDemand(1, 1, ("4",)), (
        "the new host is kept while its agent starts"
    )
    assert only(Start, run.do(HostUp("4"), after_ms=GRACE_MS)) == [Start("c", ("4",))]
    assert run.host_demand(run.now_ms).missing == 0
