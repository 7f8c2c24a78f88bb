"""The quorum core, driven directly: link tests, suspects, and giving up (rules L17, L18)."""

from __future__ import annotations

import pytest
from core_driver import START, Driver

from lighthouse.common.messages import Fault, GiveUp, Head, LinkTestInfo, Position
from lighthouse.common.timeouts import Timeouts

ALL = "a b c d"
GIVE_UP_MS = 300_000


def four(least_groups=1, **config):
    driver = Driver(expected_replicas=4, **config)
    for name in (*"abcd", "c2"):
        driver.hellos[name] = {"link_tests": LinkTestInfo(least_groups, GIVE_UP_MS, ("node0", "node1"))}
    driver.form(ALL)
    return driver


def dead(name, failure="no route"):
    return lambda _, members: failure if name in members else ""


def fail(driver, names=ALL, head=None):
    driver.up("a", Fault(driver.quorum.id, None, "network error", in_communicator=True))
    driver.ask_fenced(names, head)


def events(driver, kind):
    return [line.fields for line in driver.log if line.kind == kind]


def gave_up(driver, name):
    return [message.reason for message in driver.messages(name) if isinstance(message, GiveUp)]


def test_the_others_continue_without_the_culprit_which_is_told_the_evidence():
    driver = four()
    driver.link_test = dead("c")
    fail(driver)
    assert driver.members == "a b d" and driver.state("c") == "excluded"
    [suspect] = events(driver, "suspect")
    assert (suspect["replica_id"], suspect["ranks"], suspect["hosts"]) == ("c", [1], ["node1"])
    assert suspect["proven"] and suspect["alone"] and suspect["others_hold_state"]
    assert "c (rank 1 on node1) has failed its link tests" in driver.announcements("c")


def test_a_silent_test_fails_one_heartbeat_limit_after_the_start_of_its_round():
    driver = four()
    driver.link_test = dead("c", failure=None)
    fail(driver)
    driver.until(lambda: driver.members == "a b d", 10_000, ALL)


def test_a_slow_test_is_not_cut_short_while_none_has_passed():
    driver = four()
    driver.link_test = lambda name, members: None
    fail(driver)
    driver.wait(60_000, ALL)
    assert len(driver.link_tests) == 2 and "link tests" in driver.waiting


def test_a_death_explains_a_failure_without_any_test():
    driver = four()
    fail(driver, "a b d")
    driver.exit_seen("c")
    assert driver.members == "a b d" and not driver.link_tests


def test_a_death_ends_a_search_at_once():
    driver = four()
    driver.link_test = dead("c", failure=None)
    fail(driver)
    driver.exit_seen("c")
    assert driver.members == "a b d" and not events(driver, "suspect")


def test_a_test_is_sent_again_on_a_new_stream():
    driver = four()
    driver.link_test = dead("c", failure=None)
    fail(driver)
    driver.link_test = lambda name, members: ""
    for name in "cd":
        driver.connect(name, driver.quorum, Position(driver.quorum.id, START, in_sync=True))
        driver.ask_fenced(name)
    assert len(driver.quorums) == 2 and driver.members == ALL


def test_groups_that_announce_no_link_tests_are_not_tested():
    driver = Driver(expected_replicas=4)
    driver.form(ALL)
    fail(driver)
    assert len(driver.quorums) == 2 and not driver.link_tests


def test_a_suspect_is_tested_ever_less_often_with_one_member_and_ends_no_quorum():
    driver = four()
    driver.link_test = dead("c")
    fail(driver)
    driver.link_tests.clear()
    for count, delay_ms in enumerate((5_000, 10_000, 20_000), 1):
        driver.until(lambda count=count: len(driver.link_tests) == count, delay_ms, ALL)
    assert all(len(test.members) == 2 for test in driver.link_tests.values())
    assert [suspect["failures"] for suspect in events(driver, "suspect")] == [1, 2, 3, 4]
    assert not driver.round and len(driver.quorums) == 2
    driver.link_test = lambda name, members: ""
    driver.ask_fenced("c")
    driver.until(lambda: driver.round == "c wants to join", 40_000, ALL)
    assert len(events(driver, "cleared")) == 1


@pytest.mark.parametrize("stays_with_host", [False, True])
def test_a_restarted_suspect_is_tested_at_once_before_it_joins(stays_with_host):
    driver = four()
    driver.link_test = dead("c")
    fail(driver)
    driver.exit_seen("c")
    if stays_with_host:
        driver.link_test = dead("c2")
    driver.form("c2")
    assert driver.round == ("" if stays_with_host else "c wants to join")
    assert [suspect["failures"] for suspect in events(driver, "suspect")] == [1] * (1 + stays_with_host)


def test_a_suspect_that_restarts_without_link_tests_joins_untested():
    driver = four()
    driver.link_test = dead("c")
    fail(driver)
    driver.exit_seen("c")
    driver.link_tests.clear()
    driver.form("c3")
    assert driver.round == "c wants to join" and not driver.link_tests


def test_a_suspect_that_has_gone_does_not_keep_the_next_from_being_alone():
    driver = four()
    driver.link_test = dead("c")
    fail(driver)
    driver.exit_seen("c")
    driver.link_test = dead("d")
    fail(driver, "a b d")
    assert [(one["replica_id"], one["alone"]) for one in events(driver, "suspect")] == [
        ("c", True),
        ("d", True),
    ]


def test_a_suspect_with_the_only_state_continues_alone():
    driver = four()
    driver.link_test = dead("c")
    fail(driver)
    driver.ask_fenced("c")
    for name in "abd":
        driver.exit_seen(name)
    driver.wait(61_000, "c")
    assert driver.members == "c"


@pytest.mark.parametrize("needs", [{"least_groups": 4}, {"min_replicas": 4}])
def test_too_few_groups_save_and_end_after_the_limit(needs):
    driver = four(**needs)
    driver.link_test = dead("c")
    fail(driver)
    driver.wait(GIVE_UP_MS - 1_000, ALL)
    assert len(driver.quorums) == 1 and not gave_up(driver, "a")
    assert "for 4 groups that pass their link tests" in driver.waiting
    driver.wait(61_000, ALL)
    for name in "abcd":
        [reason] = gave_up(driver, name)
        assert "commit step 1 for 300 s" in reason and "c (rank 1 on node1)" in reason
    assert len(driver.quorums) == 1 and len(events(driver, "gave_up")) == 1
    for name in "abcd":
        driver.ask(name, Position(driver.quorum.id, START, in_sync=True), leaving=True)
    assert driver.logged("the run has ended")


def test_an_outage_that_passes_costs_no_group():
    driver = four(least_groups=2)
    driver.link_test = lambda name, members: "no route"
    fail(driver)
    driver.wait(GIVE_UP_MS - 100_000, ALL)
    assert not any(suspect["proven"] or suspect["alone"] for suspect in events(driver, "suspect"))
    driver.link_test = lambda name, members: ""
    driver.wait(60_000, ALL)
    assert len(driver.quorums) == 2 and driver.members == ALL and not events(driver, "gave_up")


def keep_failing(driver, gap_ms, commits=False, reporters="b"):
    for number in range(12):
        if not events(driver, "gave_up"):
            driver.wait(gap_ms, ALL)
            step = driver.quorum.base.step + 1
            reporter = reporters[number % len(reporters)]
            driver.up(reporter, Fault(driver.quorum.id, None, "network error", in_communicator=True))
            fail(driver, head=Head(step, driver.quorum.id) if commits else None)
            while driver.waiting.startswith("to retry"):
                driver.wait(5_000, ALL)


def test_failures_that_no_test_reproduces_evict_nobody_and_end_the_run():
    driver = four()
    keep_failing(driver, 60_000)
    assert all(len(quorum.members) == 4 for quorum in driver.quorums)
    [event] = events(driver, "gave_up")
    assert "b reported: network error" in event["reason"]


@pytest.mark.slow
@pytest.mark.parametrize(("gap_ms", "commits"), [(60_000, True), (500_000, False)])
def test_failures_with_commits_or_long_windows_between_them_do_not_end_the_run(gap_ms, commits):
    driver = four()
    keep_failing(driver, gap_ms, commits, reporters="bc")  # A single reporter would be left out (rule L19).
    assert driver.members == ALL and not events(driver, "gave_up")


def fail_twice(driver):
    for _ in range(2):
        driver.up("b", Fault(driver.quorum.id, None, "network error", in_communicator=True))
        fail(driver)
    driver.wait(5_000, ALL)


def test_a_quorum_that_lasts_and_ends_without_a_fault_starts_the_count_again():
    driver = four()
    fail_twice(driver)
    driver.wait(500_000, ALL)
    driver.ask_fenced(ALL)
    driver.wait(20_000, ALL)
    fail_twice(driver)
    assert not events(driver, "gave_up")


def restart_all(driver, names="a2 b2 c2 d2"):
    for name in names.split():
        driver.hellos[name] = driver.hellos["a"]
    driver.form(names)


def test_a_later_run_does_not_inherit_the_failures_of_a_killed_one():
    driver = four(min_replicas=4)
    driver.link_test = dead("c")
    fail(driver)
    driver.wait(20_000, ALL)
    for name in "abcd":
        driver.exit_seen(name)
    driver.wait(GIVE_UP_MS)
    driver.link_test = dead("c2")
    restart_all(driver)
    driver.wait(20_000, "a2 b2 c2 d2")
    assert not events(driver, "gave_up")


def leave(driver, names, head):
    position = Position(driver.quorum.id, head, in_sync=True)
    for name in names.split():
        driver.ask(name, position, leaving=True)


def test_a_later_run_that_needs_a_suspect_gives_up_too():
    driver = Driver(min_replicas=2)
    for name in "abcd":
        driver.hellos[name] = {"link_tests": LinkTestInfo(4, GIVE_UP_MS)}
    driver.form(ALL)
    driver.link_test = dead("c")
    fail(driver)
    leave(driver, ALL, START)
    driver.link_test = dead("c2")
    restart_all(driver)
    driver.wait(GIVE_UP_MS + 61_000, "a2 b2 c2 d2")
    assert gave_up(driver, "a2")


def test_preempted_groups_do_not_stay_for_a_suspect_which_does_not_undo_their_steps():
    driver = four()
    driver.link_test = dead("c")
    fail(driver)
    driver.ask_fenced("c", START)
    saved = Head(100, driver.quorum.id)
    leave(driver, "a b d", saved)
    assert all(driver.retired(name)[0].left for name in "abd")
    driver.wait(600_000, "c")
    assert len(driver.quorums) == 2 and "later state" in driver.waiting
    driver.hellos["a2"] = driver.hellos["a"]
    position = Position(0, saved, in_sync=True)
    driver.connect("a2", position=position)
    driver.ask("a2", position)
    driver.wait(61_000, "a2 c")
    assert driver.members == "a2" and driver.quorum.base == saved


def test_a_search_after_a_total_loss_does_not_renew_the_wait_for_restarts():
    driver = four(min_replicas=3)
    driver.link_test = dead("c")
    fail(driver)
    for name in "abcd":
        driver.exit_seen(name)
    driver.link_test = lambda name, members: ""
    restart_all(driver, "a2 b2 c2")
    driver.wait(driver.config.restart_timeout_ms, "a2 b2 c2")
    assert driver.members == "a2 b2 c2"


def test_the_reason_names_the_limit_that_has_expired():
    driver = four(least_groups=4, timeouts=Timeouts(outage_limit_ms=100_000))
    driver.link_test = dead("c")
    fail(driver)
    driver.wait(GIVE_UP_MS, ALL)
    assert "for 100 s (outage_limit_ms)" in gave_up(driver, "a")[0]


def test_a_suspect_that_has_gone_is_not_quoted_as_the_reason():
    driver = four(least_groups=3)
    driver.link_test = dead("d")
    fail(driver)
    driver.exit_seen("d")
    driver.link_test = dead("c")
    fail(driver, "a b c")
    driver.wait(GIVE_UP_MS + 61_000, "a b c")
    [reason] = gave_up(driver, "a")
    assert "c (rank 1" in reason and "d (rank 1" not in reason
