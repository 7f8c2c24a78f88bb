"""The pure adapter that answers torchft's requests from the quorum core, case by case."""

from __future__ import annotations

from unittest.mock import ANY

import pytest
from torchft_driver import TorchftDriver

from lighthouse.common.messages import (
    Head,
    Position,
    Process,
    Progress,
)
from lighthouse.common.timeouts import Timeouts
from lighthouse.core.interface import CoreConfig
from lighthouse.torchft import core as adapter
from lighthouse.torchft.interface import (
    NO_STEP,
    RETURN_GRACE_MS,
    Answer,
    Asked,
    Broken,
    HeartbeatReceived,
    Participant,
    Refusal,
    Withdrawn,
    core_config,
)


def test_the_first_quorum_waits_for_min_replicas_and_for_replicas_that_send_heartbeats() -> None:
    driver = TorchftDriver(min_replicas=2)
    a = driver.ask("a")
    assert a.open and "min_replicas" in driver.waiting
    driver.heartbeat("c")
    b = driver.ask("b")
    assert a.open and b.open, "c is there and has not asked"
    c = driver.ask("c")
    assert a.members == b.members == c.members == "a b c"
    assert a.answer.quorum_id > 0


def test_a_single_replica_starts_immediately_if_min_replicas_is_one() -> None:
    assert TorchftDriver(min_replicas=1).ask("a").members == "a"


def test_an_unchanged_quorum_is_returned_with_current_steps_once_all_members_request_it() -> None:
    driver = TorchftDriver()
    quorum = driver.form("a b c")
    a, b = driver.ask_all("a b", 1)
    assert a.open and b.open, "the answer names everybody's step"
    c = driver.ask("c", 1)
    assert a.answer.quorum_id == quorum.id
    assert a.answer is c.answer
    assert a.steps == [1, 1, 1]


@pytest.mark.parametrize(("other_step", "base_step"), [(5, 5), (NO_STEP, 0)])
def test_a_replica_whose_ranks_disagree_stays_a_member_but_holds_no_state(
    other_step: int, base_step: int
) -> None:
    driver = TorchftDriver()
    driver.form("a b")
    driver.ask_all("a b", 4)
    a, b = driver.ask("a", NO_STEP, failures=1), driver.ask("b", other_step)
    assert a.steps == b.steps == [NO_STEP, other_step]
    assert driver.quorum.base.step == base_step
    assert [question.steps for question in driver.ask_all("a b", 6)] == [[6, 6]] * 2


def test_a_thousand_steps_store_nothing() -> None:
    driver = TorchftDriver()
    driver.form("a b")
    record = driver.record
    for step in range(1, 1_000):
        driver.ask_all("a b", step)
    assert driver.record is record
    assert len(driver.answers) == 1_000


def test_a_newcomer_joins_at_the_next_step_of_the_members() -> None:
    driver = TorchftDriver()
    first = driver.form("a b", step=5)
    a = driver.ask("a", 6)
    c = driver.ask("c", 0)
    assert a.open and c.open, "b is still in its step"
    b = driver.ask("b", 6)
    assert a.members == b.members == c.members == "a b c"
    assert a.answer.quorum_id > first.id
    assert a.steps == [6, 6, 0]
    assert driver.quorum.base.step == 6
    assert [m.contributor for m in driver.quorum.members] == [True, True, False]


def test_survivors_continue_when_a_broken_connection_exceeds_the_grace() -> None:
    driver = TorchftDriver()
    driver.form("a b c")
    a, b = driver.ask_all("a b", 1)
    driver.die("c")
    driver.wait(RETURN_GRACE_MS - 1, "a b")
    assert a.open, "its manager may connect again"
    driver.wait(2, "a b")
    assert a.members == b.members == "a b"


def test_a_reconnect_within_the_grace_keeps_the_quorum() -> None:
    driver = TorchftDriver()
    first = driver.form("a b")
    driver.die("b")
    driver.wait(150)
    driver.heartbeat("b")
    driver.wait(1_000, "a b")
    a, _ = driver.ask_all("a b", 1)
    assert a.answer.quorum_id == first.id


def test_a_broken_older_connection_causes_no_eviction() -> None:
    driver = TorchftDriver()
    first = driver.form("a b")
    old = driver._last_beat["b"]
    driver.heartbeat("b")
    driver._last_beat["b"], new = old, driver._last_beat["b"]
    driver.die("b")
    driver._last_beat["b"] = new
    driver.wait(1_000, "a")
    a, _ = driver.ask_all("a b", 1)
    assert a.answer.quorum_id == first.id


def test_a_replica_silent_for_the_heartbeat_limit_is_evicted_and_can_rejoin() -> None:
    driver = TorchftDriver()
    driver.form("a b")
    a = driver.ask("a", 1)
    driver.wait(4_500, "a")
    assert a.open
    driver.wait(1_000, "a")
    assert a.members == "a"
    driver.heartbeat("b")  # it was frozen
    b = driver.ask("b", 1)
    assert b.open
    assert driver.ask("a", 2).members == b.members == "a b"


def test_a_live_replica_without_a_request_delays_the_others_only_for_the_join_timeout() -> None:
    driver = TorchftDriver(join_timeout_ms=20_000)
    driver.form("a b")
    a = driver.ask("a", 1)
    driver.wait(19_000, "a b")
    assert a.open
    driver.wait(2_000, "a b")
    assert a.members == "a"
    b = driver.ask("b", 1)
    assert driver.ask("a", 2).members == b.members == "a b", "it moves again"


def test_a_failed_commit_gets_a_new_id_for_the_same_members() -> None:
    driver = TorchftDriver()
    first = driver.form("a b")
    a = driver.ask("a", 0, failures=1)
    b = driver.ask("b", 1)
    assert a.members == b.members == "a b"
    assert a.answer.quorum_id > first.id
    again = driver.ask_all("a b", 1)[0]
    assert "a reported a fault" in driver.quorum.reason
    assert again.answer.quorum_id == a.answer.quorum_id


def test_repeated_commit_failures_evict_no_replica() -> None:
    """Rule L8 does not apply: torchft's managers have their own setting for consecutive failures."""
    driver = TorchftDriver()
    driver.form("a b c")
    for attempt in range(1, 8):
        questions = [driver.ask(name, 0, failures=attempt) for name in "abc"]
        assert {q.members for q in questions} == {"a b c"}


def test_shrink_only_keeps_newcomers_waiting() -> None:
    driver = TorchftDriver()
    first = driver.form("a b")
    a = driver.ask("a", 1, shrink=True)
    c = driver.ask("c")
    driver.ask("b", 1)
    assert a.answer.quorum_id == first.id and c.open
    driver.ask("a", 2, shrink=True)
    driver.ask("b", 2)
    assert c.open
    driver.ask("a", 3)
    driver.ask("b", 3)
    assert c.members == "a b c"


def test_shrink_only_from_a_dead_replica_does_not_block_newcomers() -> None:
    driver = TorchftDriver()
    driver.form("a")
    driver.ask("a", 1, shrink=True)
    c = driver.ask("c")
    driver.die("a")
    driver.wait(400, "c")
    assert c.members == "c"


def test_a_newcomer_is_not_a_contributor_regardless_of_its_step() -> None:
    driver = TorchftDriver()
    driver.form("a")
    c = driver.ask("c", 1)
    driver.ask("a", 1)
    assert c.members == "a c"
    assert [m.contributor for m in driver.quorum.members] == [True, False]


def test_the_status_distinguishes_waiting_and_training_replicas() -> None:
    driver = TorchftDriver()
    driver.form("a b")
    driver.ask("a", 1)
    peers = {p.process.replica_id: p.position for p in driver.core.view(driver.now_ms).peers}
    phases = {name: position.progress.phase for name, position in peers.items() if position is not None}
    assert phases == {"a": "reduce", "b": "train"}


def test_shrink_only_defers_a_pending_join() -> None:
    driver = TorchftDriver()
    driver.form("a b")
    c = driver.ask("c")
    a = driver.ask("a", 1, shrink=True)
    driver.ask("b", 1)
    assert a.members == "a b" and c.open


def test_a_withdrawn_call_does_not_count_as_a_request() -> None:
    driver = TorchftDriver()
    driver.form("a b")
    c = driver.ask("c")
    driver.withdraw(c)
    assert driver.ask_all("a b", 1)[0].members == "a b"
    assert not c.open


def test_a_member_that_withdraws_its_call_is_awaited_again() -> None:
    driver = TorchftDriver()
    driver.form("a b")
    b = driver.ask("b", 1)
    driver.withdraw(b)
    a = driver.ask("a", 1)
    assert a.open
    assert driver.ask("b", 1).members == a.members == "a b"


def test_a_repeated_call_ends_the_older_one() -> None:
    driver = TorchftDriver()
    driver.form("a b")
    older = driver.ask("a", 1)
    newer = driver.ask("a", 1)
    assert isinstance(older.outcome, Refusal)
    driver.ask("b", 1)
    assert newer.members == "a b"


def test_new_replicas_start_immediately_after_all_members_are_lost() -> None:
    driver = TorchftDriver(min_replicas=2)
    first = driver.form("a b", step=500)
    driver.die("a")
    driver.die("b")
    driver.wait(400)
    c, d = driver.ask_all("c d", 0)
    assert c.members == d.members == "c d"
    assert c.answer.quorum_id > first.id
    assert any("500 steps are lost" in line for line in driver.core.view(driver.now_ms).story)


def test_the_others_continue_from_their_own_step_if_the_most_advanced_replica_dies() -> None:
    """torchft's managers expect this. The quorum core alone would wait for the holder."""
    driver = TorchftDriver()
    driver.form("a", step=100)
    b = driver.ask("b", 0)
    driver.ask("a", 101)
    assert b.members == "a b"
    driver.die("a")
    retry = driver.ask("b", 0, failures=1)
    driver.wait(400, "b")
    assert retry.members == "b"


def test_the_current_quorum_survives_a_lighthouse_restart() -> None:
    driver = TorchftDriver()
    first = driver.form("a b", step=7)
    driver.start()
    driver.heartbeat("a")
    a, b = driver.ask_all("a b", 8)
    assert a.answer.quorum_id == b.answer.quorum_id == first.id


def test_a_replica_can_join_right_after_a_lighthouse_restart() -> None:
    driver = TorchftDriver()
    driver.form("a b", step=7)
    driver.start()
    c = driver.ask("c")
    a, _ = driver.ask_all("a b", 8)
    assert a.members == c.members == "a b c"
    assert not any("total loss" in line for line in driver.core.view(driver.now_ms).story)


def test_a_new_run_on_a_restarted_lighthouse_waits_only_for_the_reconnect_grace() -> None:
    driver = TorchftDriver(min_replicas=2)
    driver.form("a b", step=7)
    driver.start()
    c, d = driver.ask_all("c d", 0)
    assert c.open, "a and b may live"
    driver.wait(3_500, "c d")
    assert c.members == d.members == "c d"


def test_a_lighthouse_cut_off_from_all_members_evicts_none() -> None:
    """Rule L6: if all members are silent, the Lighthouse suspects its own network."""
    driver = TorchftDriver()
    first = driver.form("a b c")
    driver.wait(9_000)
    driver.wait(2_000, "a b c")
    assert driver.ask_all("a b c", 1)[0].answer.quorum_id == first.id


def test_a_silent_joiner_does_not_show_that_the_lighthouse_is_reachable() -> None:
    driver = TorchftDriver()
    driver.form("a b", step=7)
    driver.wait(1_000, "a b")
    c = driver.ask("c", 0)
    driver.wait(9_000)
    assert c.open
    driver.wait(2_000, "a b c")
    c = driver.ask("c", 0)
    assert driver.ask("a", 8).open
    assert driver.ask("b", 8).members == c.members == "a b c"
    assert c.steps == [8, 8, 0]


def test_a_newcomer_takes_over_from_a_silent_only_member_after_the_heartbeat_limit() -> None:
    """The newcomer's request shows that the Lighthouse is reachable. The two heal when the silent member returns."""
    driver = TorchftDriver()
    first = driver.form("a", step=7)
    driver.wait(4_000)
    b = driver.ask("b", 0)
    driver.wait(900, "b")
    assert b.open, "a may be in a long step"
    driver.wait(1_200, "b")
    assert b.members == "b" and b.answer.quorum_id > first.id
    driver.heartbeat("a")  # it was frozen
    a = driver.ask("a", 7)
    assert driver.ask("b", 1).members == a.members == "a b"
    assert a.steps == [7, 1], "b heals from a"


def test_a_newcomer_takes_over_from_members_whose_connections_broke_in_a_long_silence() -> None:
    driver = TorchftDriver()
    driver.form("a b")
    driver.wait(4_500)
    driver.die("a")
    driver.die("b")
    driver.wait(RETURN_GRACE_MS + 200)
    c = driver.ask("c", 0)
    driver.wait(300, "c")
    assert c.members == "c"


def test_ids_grow_after_a_lost_store() -> None:
    """torchft's own Lighthouse begins at 1 again, and replicas that met that id before keep their old process group."""
    driver = TorchftDriver()
    first = driver.form("a b")
    driver.wait(1_000, "a b")
    driver.start(lost_store=True)
    driver.heartbeat("b")
    a, _ = driver.ask_all("a b", 1)
    assert a.answer.quorum_id > first.id


def test_a_replica_reported_dead_by_an_operator_is_refused_afterwards() -> None:
    driver = TorchftDriver()
    driver.form("a b")
    a, b = driver.ask_all("a", 1)[0], driver.ask("b", 1)
    b = driver.ask("b", 2)
    driver.exit_seen("b")
    assert isinstance(b.outcome, Refusal)
    a = driver.ask("a", 2)
    assert a.members == "a"
    driver.heartbeat("b")
    assert isinstance(driver.ask("b", 2).outcome, Refusal)


def test_a_lighthouse_pause_evicts_no_replica() -> None:
    driver = TorchftDriver()
    first = driver.form("a b")
    driver.now_ms += 5_500
    driver.resume()
    driver.wait(500)
    assert driver.ask_all("a b", 1)[0].answer.quorum_id == first.id


def test_an_invalid_address_is_passed_on_but_not_stored() -> None:
    driver = TorchftDriver()
    assert driver.ask("a", address="nonsense").answer.participants[0].address == "nonsense"
    assert driver.quorum.members[0].address == "unknown:1"


@pytest.mark.parametrize(("join_ms", "beat_ms"), [(0, 50), (100, 5_000), (60_000, 60_000), (1, 1_000)])
def test_any_lighthouse_config_converts_to_a_valid_torchft_config(join_ms: int, beat_ms: int) -> None:
    config = core_config(
        CoreConfig(join_timeout_ms=join_ms, timeouts=Timeouts(heartbeat_override_ms=beat_ms))
    )
    assert config.timeouts.heartbeat_timeout_ms == beat_ms
    assert config.join_timeout_ms == join_ms


def test_only_events_that_change_something_need_a_decision() -> None:
    driver = TorchftDriver()
    driver.form("a b c")
    driver.exit_seen("c")
    events = [
        Withdrawn(99),
        Broken("a", 99),
        Broken("z", 99),
        *(HeartbeatReceived(name, 99) for name in "ac"),
    ]
    assert not any(driver.core.note(event, 0) for event in events)
    events = [Withdrawn(driver.ask("a").ticket), Broken("a", 99), HeartbeatReceived("d", 99)]
    assert all(driver.core.note(event, 0) for event in events)


def test_the_status_follows_a_replica_from_its_first_heartbeat() -> None:
    driver = TorchftDriver(min_replicas=2)

    def status() -> tuple[str, Position | None]:
        (peer,) = driver.core.view(0).peers
        return peer.address, peer.position

    driver.heartbeat("a")
    assert status() == ("unknown:1", Position(0, Head(), progress=Progress(0, "train")))
    assert driver.core.knows(Process("a", "-")), "stores hold this incarnation"
    driver.ask("a", 3)
    assert status() == ("http://a:9", Position(0, Head(3), in_sync=True, progress=ANY))
    assert driver.core.decision_log() == list(driver.core.view(0).story) != []


def test_a_call_from_a_known_or_retired_replica_logs_nothing() -> None:
    driver = TorchftDriver()
    driver.form("a b")
    assert driver.core.handle(Asked(90, Participant("a", "http://a:9")), 0) == []
    driver.core.handle(Withdrawn(90), 0)
    assert driver.core.view(0).peers[0].position.progress.phase == "train"
    driver.exit_seen("b")
    assert driver.core.handle(Asked(91, Participant("b")), 0) == [Refusal(91, "the process exited")]


def test_a_replica_is_forgotten_when_its_connection_ends_but_not_when_its_call_ends() -> None:
    driver = TorchftDriver(min_replicas=2)
    driver.withdraw(driver.ask("a"))
    driver.heartbeat("b")
    driver.die("b")
    driver.wait(RETURN_GRACE_MS)
    assert [peer.process.replica_id for peer in driver.core.view(driver.now_ms).peers] == ["a"]
    assert list(driver.core._replicas) == ["a"]


def test_only_the_last_retired_replicas_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(adapter, "MAX_REMEMBERED", 2)
    driver = TorchftDriver()
    for name in "abc":
        driver.heartbeat(name)
        driver.exit_seen(name)
    assert list(driver.core._replicas) == ["b", "c"]


def test_the_open_call_of_a_frozen_replica_does_not_block_the_others() -> None:
    driver = TorchftDriver()
    driver.form("a b")
    driver.ask("a", 1, shrink=True)
    c = driver.ask("c")
    driver.wait(6_000, "b c")
    assert driver.ask("b", 1).members == c.members == "b c"


def test_a_failed_commit_is_not_forgotten_while_the_heartbeats_of_its_replica_are_cut() -> None:
    driver = TorchftDriver()
    first = driver.form("a b")
    a = driver.ask("a", failures=1)
    driver.event(Broken("a", driver._last_beat["a"]))
    driver.ask("b")
    driver.heartbeat("a")
    assert a.answer.quorum_id > first.id


def test_a_call_that_is_repeated_and_immediately_withdrawn_gets_no_answer() -> None:
    core = TorchftDriver(min_replicas=2).core
    core.handle(Asked(1, Participant("b")), 0)
    for event in (Asked(2, Participant("b")), Withdrawn(2), Asked(3, Participant("a"))):
        core.note(event, 0)
    assert not any(2 in effect.tickets for effect in core.tick(0) if isinstance(effect, Answer))
