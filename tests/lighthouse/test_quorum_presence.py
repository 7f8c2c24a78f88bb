"""The quorum core, driven directly: present, stalled, silent, misidentified and incompatible members (L6 to L8)."""

from __future__ import annotations

import pytest
from core_driver import START, Driver, process, trio

from lighthouse.common.messages import Fault, Head, Position, Progress
from lighthouse.common.versions import UNVERSIONED

# --- L6: overdue ------------------------------------------------------------------------------------------------


def test_a_member_that_stalls_while_others_wait_is_overdue_until_it_makes_progress() -> None:
    driver = trio()
    old = driver.quorum
    driver.heartbeat("a", 5, "reduce")
    driver.heartbeat("b", 5, "reduce")
    driver.heartbeat("c", 5, "compute")

    def a_second() -> None:
        driver.wait(1_000)
        driver.heartbeat("a", 5, "reduce")
        driver.heartbeat("b", 5, "reduce")
        driver.heartbeat("c", 5, "compute")

    for _ in range(59):
        a_second()
    assert driver.messages("a") == []
    a_second()
    assert driver.revocations("a") == [(old.id, True)]
    still = Progress(0, "compute", 5)
    driver.ask("c", Position(old.id, START, in_sync=True, progress=still))
    driver.ask_fenced("a b")
    assert driver.members == "a b", "its control thread asks, its training stands still"
    driver.ask("c", Position(driver.quorum.id, START, in_sync=True, progress=still))
    driver.messages("a")
    driver.heartbeat("c", 5, "compute")
    assert driver.messages("a") == []
    driver.heartbeat("c", 6, "compute")
    assert driver.revocations("a") == [(driver.quorum.id, False)], "it moves and may join"


@pytest.mark.parametrize(
    ("waited_s", "phase", "moves", "is_overdue"),
    [
        (58, "compute", False, True),
        (58, "compute", True, False),
        (58, "reduce", False, False),
        (30, "compute", False, False),
    ],
    ids=["timed out", "moved since", "waited too", "another fault"],
)
def test_a_wait_that_has_timed_out_keeps_counting_while_the_waiter_computes(
    waited_s, phase, moves, is_overdue
) -> None:
    """As a donor does that has waited for a hung joiner before its first step."""
    driver = trio()

    def go_on(seconds: int, **beats: tuple[int, str]) -> None:
        for _ in range(seconds):
            for name, beat in beats.items():
                driver.heartbeat(name, *beat)
            driver.wait(1_000)

    go_on(waited_s, a=(5, "reduce"), b=(5, "reduce"), c=(5, phase))
    driver.fault("a", "c")
    go_on(100, a=(6, "compute"), b=(6, "compute"), c=(5 + moves, "compute"))
    assert driver.logged("training stalled") == is_overdue == driver.logged("c/1 was evicted")


def test_no_member_is_overdue_while_none_is_waiting() -> None:
    driver = trio()
    for _ in range(100):
        driver.wait(1_000)
        for name in "abc":
            driver.heartbeat(name, 5, "compute")
    assert driver.messages("a") == []


def test_a_member_that_waits_for_a_quorum_is_not_overdue() -> None:
    driver = Driver(min_replicas=2, expected_replicas=2)
    driver.form("a b")
    driver.exit_seen("b")
    driver.ask_fenced("a")
    for _ in range(100):
        driver.wait(1_000)
        driver.heartbeat("a", 5, "start")
    driver.connect("b2")
    driver.ask("b2")
    assert driver.members == "a b2"


# --- F22: a Lighthouse pause ------------------------------------------------------------------------------------


def test_broken_streams_get_a_longer_grace_after_a_lighthouse_pause() -> None:
    driver = trio()
    driver.resume()
    driver.disconnect("c")
    driver.wait(2_900, beats="a b")
    assert driver.messages("a") == []
    driver.connect("c", driver.quorum)
    driver.wait(1_000, beats="a b c")
    assert driver.messages("a") == []


# --- L6: all members are silent ----------------------------------------------------------------------------------


def test_total_silence_evicts_no_member_and_all_get_time_to_reconnect() -> None:
    driver = trio()
    old = driver.quorum
    driver.wait(60_000)
    driver.connect("b", old)
    driver.wait(2_900, beats="b")
    driver.connect("a", old)
    driver.connect("c", old)
    driver.wait(60_000, beats="a b c")
    assert driver.quorum == old
    assert all(driver.messages(name) == [] for name in "abc")


def test_a_member_that_does_not_reconnect_after_total_silence_is_evicted() -> None:
    driver = trio()
    driver.wait(10_000)
    driver.connect("a", driver.quorum)
    driver.connect("b", driver.quorum)
    driver.wait(2_999, beats="a b")
    assert driver.messages("a") == []
    driver.wait(1, beats="a b")
    driver.ask_fenced("a b")
    assert driver.members == "a b"
    assert "silent, and not reconnected within 3000 ms" in driver.quorum.reason


def test_the_grace_after_total_silence_is_granted_once() -> None:
    driver = trio()
    driver.wait(10_000)
    driver.connect("a", driver.quorum)
    driver.wait(2_000, beats="a")
    driver.disconnect("a")
    driver.wait(999)
    assert driver.messages("a") == []
    driver.connect("a", driver.quorum)
    driver.wait(1, beats="a")
    assert driver.revocations("a") == [(driver.quorum.id, True)]


def test_a_message_on_an_old_stream_also_ends_total_silence() -> None:
    """The outage was slightly shorter than the limit. Streams that members abandoned during it close only now."""
    driver = trio()
    driver.wait(4_500)
    driver.heartbeat("a", 8)
    driver.disconnect("b")
    driver.wait(600, beats="a")
    assert driver.messages("a") == [], "neither b, whose stream broke, nor c, silent for more than the limit"
    driver.connect("b", driver.quorum)
    driver.connect("c", driver.quorum)
    driver.wait(10_000, beats="a b c")
    assert driver.messages("a") == driver.messages("b") == driver.messages("c") == []


def test_a_request_from_before_total_silence_does_not_form_a_quorum() -> None:
    driver = trio(join_timeout_ms=6_000)
    driver.fault("a")
    driver.ask_fenced("a b")
    driver.wait(60_000)
    assert len(driver.quorums) == 1


def test_a_silent_member_of_two_is_evicted_if_the_other_sends_heartbeats() -> None:
    driver = Driver(expected_replicas=2)
    driver.form("a b")
    driver.wait(5_001, beats="a")
    driver.ask_fenced("a")
    assert driver.members == "a"


def test_after_all_hosts_lose_power_new_incarnations_wait_only_for_the_grace() -> None:
    driver = trio()
    driver.wait(60_000)
    for name in ("a2", "b2", "c2"):
        driver.connect(name)
        driver.ask(name)
    driver.wait(2_999, beats="a2 b2 c2")
    assert driver.members == "a b c"
    driver.wait(1, beats="a2 b2 c2")
    assert driver.members == "a2 b2 c2"


def test_newcomers_wait_until_silent_members_are_certainly_gone() -> None:
    driver = Driver(expected_replicas=1, restart_timeout_ms=1_000)
    driver.form("a")
    driver.wait(60_000)
    driver.connect("x")
    driver.ask("x")
    driver.wait(3_500_000, beats="x")
    assert driver.members == "a"
    driver.wait(80_000, beats="x")
    assert driver.members == "x"


# --- L7: incarnations -------------------------------------------------------------------------------------------


def test_a_new_incarnation_takes_over_when_the_old_stream_is_broken_for_the_grace() -> None:
    driver = trio()
    driver.disconnect("c")
    driver.connect("c2", position=Position(0, Head(0, 0, "other"), in_sync=True))
    driver.ask("c2", Position(0, Head(0, 0, "other"), in_sync=True))
    driver.wait(99)
    assert driver.messages("a") == []
    driver.wait(1)
    driver.ask_fenced("a b")
    assert driver.members == "a b (c2)"
    driver.connect("c")
    assert [w.left for w in driver.retired("c")] == [False], "the old one is out for good"


def test_a_duplicate_does_not_kill_a_healthy_trainer() -> None:
    driver = trio()
    driver.connect("c2")
    assert driver.pings == [process("c")]
    driver.ask("c2")
    driver.pong("c")
    [refusal] = driver.retired("c2")
    assert "in use" in refusal.reason
    assert driver.messages("a") == driver.messages("c") == []
    assert driver.members == "a b c"


def test_a_duplicate_does_not_take_the_place_of_a_trainer_whose_stream_was_reset() -> None:
    driver = trio()
    quorum = driver.quorum
    driver.disconnect("c")
    driver.connect("c2")
    driver.ask("c2")
    driver.wait(60)
    driver.connect("c", quorum)
    assert driver.pings == [process("c")]
    driver.pong("c")
    assert "in use" in driver.retired("c2")[0].reason
    driver.wait(1_000, beats="a b c")
    assert driver.quorum == quorum
    assert driver.messages("a") == driver.messages("c") == []


def test_an_unresponsive_old_incarnation_is_retired_and_the_new_ones_request_is_kept() -> None:
    driver = trio()
    driver.connect("c2")
    driver.ask("c2")
    driver.wait(4_999, beats="a b")
    assert driver.messages("a") == []
    driver.wait(2, beats="a b")
    driver.ask_fenced("a b")
    assert driver.members == "a b c2"


def test_a_new_incarnation_takes_over_once_the_old_stream_breaks() -> None:
    driver = trio()
    driver.connect("c2")
    driver.ask("c2")
    driver.disconnect("c")
    driver.wait(100)
    driver.ask_fenced("a b")
    assert driver.members == "a b c2"


def test_after_a_lighthouse_restart_the_old_incarnation_gets_time_to_reconnect() -> None:
    before = trio()
    driver = Driver(before.record, expected_replicas=3)
    driver.connect("c2")
    driver.connect("a", before.quorum)
    driver.connect("b", before.quorum)
    driver.wait(1_000, beats="a b")
    driver.connect("c", before.quorum)
    driver.pong("c")
    assert driver.retired("c2")
    assert driver.messages("a") == []
    assert driver.quorum == before.quorum


def test_an_incarnation_from_a_later_quorum_replaces_the_current_one_and_a_third_is_refused() -> None:
    before = trio()
    driver = Driver(None, clock_seconds=5)
    driver.connect("c2")
    driver.connect("c3")
    driver.connect("c", before.quorum)
    assert "replaced by c/1" in driver.retired("c2")[0].reason
    driver.pong("c")
    assert "in use" in driver.retired("c3")[0].reason


# --- L8: members that cannot work together ------------------------------------------------------------------------


def test_one_end_of_a_link_that_fails_twice_is_evicted_and_later_readmitted() -> None:
    driver = trio()
    for _ in range(2):
        driver.fault("b", "c")
        driver.fault("c", "b")
        driver.ask_fenced("a b c")
    assert driver.members == "a b"
    assert "b blamed c" in driver.announcements("a")
    driver.ask("c", Position(driver.quorum.id, START, in_sync=True))
    driver.messages("a")
    driver.wait(4_000, beats="a b c")
    assert driver.messages("a") == []
    driver.wait(1_100, beats="a b c")
    assert driver.revocations("a") == [(driver.quorum.id, False)]
    driver.ask_fenced("a b", head=Head(1, driver.quorum.id))
    assert driver.members == "a b (c)"


def evicted_by_a_cut(**config: int) -> Driver:
    """Return a driver in which c was evicted because it cannot reach b."""
    driver = trio(**config)
    driver.cut.add(frozenset("bc"))
    for _ in range(2):
        driver.fault("b", "c")
        driver.ask_fenced("a b c")
    driver.ask_fenced("c")
    assert driver.members == "a b"
    return driver


def test_an_evicted_group_stays_out_until_it_reaches_every_member() -> None:
    driver = evicted_by_a_cut()
    driver.messages("a")
    driver.wait(60_000, beats="a b c")
    assert driver.probes == 12 and driver.state("c") == "excluded" and not driver.revocations("a")
    assert driver.logged("c stays evicted because it cannot reach b at host:1") == 1
    driver.cut.clear()
    driver.wait(5_000, beats="a b c")
    driver.ask_fenced("a b", head=Head(1, driver.quorum.id))
    assert driver.members == "a b (c)"


def test_a_restart_does_not_skip_the_probe_but_the_death_of_the_other_end_does() -> None:
    driver = evicted_by_a_cut()
    driver.exit_seen("c")
    driver.form("c2")
    driver.wait(20_000, beats="a b c2")
    assert not driver.round
    driver.exit_seen("b")
    driver.ask_fenced("a", head=Head(1, driver.quorum.id))
    assert driver.members == "a (c2)"


def test_an_evicted_group_that_holds_the_only_state_is_readmitted_without_a_probe() -> None:
    driver = evicted_by_a_cut()
    driver.wait(20_000, beats="a b c")
    driver.exit_seen("a")
    driver.ask("b", Position(driver.quorum.id, START, in_sync=False))
    assert driver.members == "c (b)"


def test_a_manager_of_torchft_is_not_asked_to_probe() -> None:
    driver = Driver(expected_replicas=2)
    driver.hellos["a"] = driver.hellos["b"] = {"protocol": UNVERSIONED}
    driver.form("a b")
    driver.ask_fenced("a b a b b")
    assert driver.members == "a"
    driver.wait(5_100, beats="a b")
    assert driver.round and not driver.probes


def test_a_readmitted_joiner_is_evicted_again_after_one_failure() -> None:
    """The probe passes where only the communicator's ports are blocked."""
    driver = evicted_by_a_cut()
    driver.cut.clear()
    driver.wait(5_100, beats="a b c")
    driver.ask_fenced("a b", head=Head(1, driver.quorum.id))
    assert driver.members == "a b (c)"
    driver.ask("c", Position(driver.quorum.id, driver.quorum.base, in_sync=False))
    driver.ask_fenced("a b")
    assert driver.members == "a b" and driver.logged("c is evicted for at least 10000 ms")


def test_a_readmitted_joiner_that_min_replicas_needs_is_retried_after_a_pause() -> None:
    driver = Driver(min_replicas=2, expected_replicas=3)
    driver.form("a b c")
    driver.ask_fenced("a b c a b c c")
    driver.exit_seen("b")
    driver.ask_fenced("a", head=Head(1, driver.quorum.id))
    for _ in range(6):
        driver.wait(45_000, beats="a c")
        assert driver.members == "a (c)" and not driver.round
        driver.ask("c", Position(driver.quorum.id, driver.quorum.base, in_sync=False))
        driver.ask_fenced("a")
        if driver.logged("allows no eviction") == 3:
            return
    pytest.fail("the pauses never began")


def test_a_holder_that_missed_the_last_quorum_can_be_evicted() -> None:
    driver = Driver(expected_replicas=2)
    driver.form("a b")
    driver.fault("a", "b")
    driver.ask_fenced("a b")
    driver.fault("a", "b")
    driver.ask_fenced("a")
    driver.wait(61_000, beats="a")
    assert driver.members == "a"
    driver.connect("b")
    driver.ask_fenced("b a")
    assert driver.members == "a" and driver.logged("b is evicted")


def test_a_joiner_that_keeps_returning_does_not_hide_a_broken_link_between_holders() -> None:
    driver, seen = Driver(expected_replicas=2), []
    driver.form("a b")
    driver.form("c")
    head = Head(1, driver.quorum.id)
    driver.ask_fenced("a b", head=head)
    while "b" in driver.members.split() and len(seen) < 9:
        seen.append(driver.members)
        driver.wait(45_000, beats="a b c")
        driver.fault("a", "b")
        driver.ask("c", Position(driver.quorum.id, head, in_sync=False))
        driver.ask_fenced("a b", head=head)
    assert seen == ["a b (c)", "a b (c)", "a b", "a b (c)", "a b"] and driver.members == "a (c)"


def test_the_most_blamed_member_is_evicted() -> None:
    driver = trio()
    for _ in range(2):
        driver.fault("b", "a")
        driver.fault("c", "a")
        driver.fault("a", "b")
        driver.ask_fenced("a b c")
    assert driver.members == "b c"


@pytest.mark.parametrize(("ago_ms", "members"), [(0, "a b"), (610_000, "a c")])
def test_of_a_links_ends_the_one_that_had_to_reconnect_lately_is_evicted(ago_ms: int, members: str) -> None:
    """c loses packets, so it blames b, and its stream to the Lighthouse breaks too."""
    driver = trio()
    driver.connect("c", driver.quorum, Position(0, driver.quorum.base, in_sync=True))
    driver.wait(ago_ms, beats="a b c")
    for _ in range(2):
        driver.fault("c", "b")
        driver.ask_fenced("a b c")
    assert driver.members == members


@pytest.mark.parametrize("named", ["ac", "ca", "aa", "cc"])
def test_a_joiner_that_reaches_no_peer_is_evicted_instead_of_the_peers_it_blames(named: str) -> None:
    """F49. This happens after a partition heals, while the kernel still considers the neighbours unreachable."""
    driver = trio()
    driver.fault("b", "a")
    head = Head(driver.quorum.base.step + 1, driver.quorum.id)
    driver.ask_fenced("b")
    driver.ask_fenced("a c", head=head)
    for peer in named:
        assert driver.members == "a c (b)"
        driver.fault("b", peer)
        driver.ask("b", Position(driver.quorum.id, head, in_sync=False))
        driver.ask_fenced("a c", head=head)
    assert driver.members == "a c"


@pytest.mark.parametrize("ends", ["ab", "bc", "ac"])
def test_a_cut_link_evicts_one_of_its_ends_and_not_the_third_member(ends: str) -> None:
    """The first faults of each quorum are misleading and involve the third member. The accurate ones arrive late."""
    driver = trio()
    one, other = ends
    [third] = set("abc") - set(ends)
    for _ in range(2):
        driver.fault(third, one)
        driver.fault(one, third)
        driver.fault(one, third)
        old = driver.quorum.id
        driver.ask_fenced("a b c")
        if driver.quorum.id == old:
            break
        for reporter, peer in ((one, other), (other, one)):
            driver.up(reporter, Fault(old, peer, "late"))
            driver.up(reporter, Fault(old, peer, "again"))
    assert third in driver.members.split()
    assert len(driver.members.split()) == 2


def test_a_fault_older_than_the_previous_quorum_is_ignored() -> None:
    driver = trio()
    first = driver.quorum.id
    for _ in range(2):
        driver.fault("b", "c")
        driver.ask_fenced("a b c", head=Head(driver.quorum.base.step + 1, driver.quorum.id))
    for reporter in "abc":
        driver.messages(reporter)
    driver.up("a", Fault(first, "b", "very late"))
    driver.up("c", Fault(driver.quorums[1].id, "c", "itself"))
    assert all(driver.messages(name) == [] for name in "abc")
    for _ in range(2):
        driver.fault("a")
        driver.ask_fenced("a b c")
    assert driver.members == "b c" and driver.logged("only a reported faults: broken")


def test_a_commit_between_faults_clears_the_blame() -> None:
    driver = trio()
    for _ in range(3):
        driver.fault("b", "c")
        head = Head(driver.quorum.base.step + 1, driver.quorum.id)
        driver.ask_fenced("a b c", head=head)
    assert driver.members == "a b c"


def test_if_min_replicas_allows_no_eviction_the_link_is_reported_and_the_retry_is_delayed() -> None:
    driver = Driver(min_replicas=2, expected_replicas=2)
    driver.form("a b")
    for _ in range(2):
        driver.fault("a", "b")
        driver.ask_fenced("a b")
    count = len(driver.quorums)
    assert "a blamed b in 2 faults: broken" in driver.announcements("a")
    driver.wait(4_900, beats="a b")
    assert len(driver.quorums) == count
    driver.wait(200, beats="a b")
    assert len(driver.quorums) == count + 1
