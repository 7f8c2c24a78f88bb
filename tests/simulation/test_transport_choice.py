"""The way of a joiner's state, and what a fault within a transfer over the communicator costs (rule M32)."""

from __future__ import annotations

from dataclasses import replace

import pytest
from scripted import SHORT, Scripted
from simulator.doubles.donors import Directory, Server
from simulator.doubles.replica import Replica
from simulator.faults import PROFILES
from simulator.group import Group
from simulator.seeds import settings_of
from simulator.simulation import Simulation
from support.seeding import FIRST_SEED

from torchft_plus.core.manager.protocol.topology import TreeShape
from torchft_plus.core.state.errors import DigestError
from torchft_plus.pb import peer_pb2 as pb

pytestmark = pytest.mark.timeout(900)

CARRIED = "the communicator carries the state"
JOIN_MS = 3_000
CONSTANT = pb.BatchPolicy(shards=4, top_up=True)


def joined_run(**changes) -> Scripted:
    """Return a run of three groups that a fourth one asks to join at ``JOIN_MS``."""
    usual = {
        "timeouts": SHORT,
        "compute_ms": (100, 100),
        "transfer_ms": (600, 600),
        "state_transport": "auto",
    }
    run = Scripted(3, **usual | changes)
    run.launcher.restarts_groups = False
    run.at(JOIN_MS, lambda: run.launcher.start("replica_3"))
    return run


def play_until_in_sync(run: Scripted) -> int:
    """Return how many steps the joiner has recorded."""
    run.play(60_000, lambda: run.events("in_sync", 3))
    assert run.events("in_sync", 3)
    return len(run.events("commit", 3))


def has_an_obstacle(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Replica, "obstacles_to_catch_up", lambda self: ("it has an obstacle",))


def when_carried(run: Scripted, action) -> None:
    def look() -> None:
        run.at(20, action if run.world.hits[CARRIED] else look)

    look()


@pytest.mark.parametrize("changes", [{}, {"batch": CONSTANT}, {"window": 4}], ids=str)
def test_the_state_is_downloaded_if_nobody_has_to_wait(changes) -> None:
    run = joined_run(**changes)
    assert play_until_in_sync(run) > 0 and not run.world.hits[CARRIED]


@pytest.mark.parametrize(
    "changes",
    [{"ranks": 2}, {"batch": CONSTANT}, {"operations": 2}, {"tree": TreeShape(2, 1)}, {"build_ahead": True}],
    ids=str,
)
def test_with_an_obstacle_the_communicator_carries_it_without_a_copy_or_a_replay(
    changes, monkeypatch
) -> None:
    has_an_obstacle(monkeypatch)
    readers, pin = [], Server.pin
    monkeypatch.setattr(
        Server,
        "pin",
        lambda *given, **named: readers.append([*given, *named.values()][2]) or pin(*given, **named),
    )
    run = joined_run(**changes)
    assert play_until_in_sync(run) == 0 and not run.events("fault")
    assert run.world.hits[CARRIED] == run.world.settings.ranks and set(readers) == {0}


@pytest.mark.parametrize("changes", [{}, {"window": 4}], ids=str)
def test_the_setting_forces_the_communicator(changes) -> None:
    run = joined_run(state_transport="communicator", **changes)
    assert play_until_in_sync(run) == 0 and run.world.hits[CARRIED] == 1


def test_within_a_window_nobody_waits_for_a_download_despite_an_obstacle(monkeypatch) -> None:
    has_an_obstacle(monkeypatch)
    run = joined_run(window=8, transfer_ms=(100, 100))
    assert play_until_in_sync(run) == 0 and not run.world.hits[CARRIED]


def test_a_group_that_waits_to_send_ends_the_timed_window_of_a_slower_one() -> None:
    run = joined_run(state_transport="communicator", window=4, slowdowns=(("replica_1", 1, 99, 1.8),))
    waiting = []

    def ask_as_a_poll_does() -> None:
        heard = run.trainer(1).runtime.control_thread.core._voting.attempt.heard
        if heard.ended and not run.world.hits[CARRIED]:
            waiting.append(heard.peers_wait(1, run.group(1).lives[0].now_ms))
        run.at(20, ask_as_a_poll_does)

    run.at(JOIN_MS, ask_as_a_poll_does)
    play_until_in_sync(run)
    assert waiting and all(waiting)


def test_one_donor_that_only_serves_downloads_decides_the_way(monkeypatch) -> None:
    has_an_obstacle(monkeypatch)
    settings = Group._settings

    def with_one_interface(self, rank):
        names = ("ib0",) if self.process.replica_id == "replica_1" else ()
        return replace(settings(self, rank), state_interfaces=names)

    monkeypatch.setattr(Group, "_settings", with_one_interface)
    run = joined_run()
    assert play_until_in_sync(run) == 0 and not run.world.hits[CARRIED]


@pytest.mark.parametrize(("room", "is_carried"), [(0.7, False), (0.6, True)])
def test_each_of_three_donors_needs_room_for_two_thirds_of_its_state(room, is_carried) -> None:
    run = joined_run(ranks=2)
    run.at(JOIN_MS // 2, lambda: run.trainer(1, rank=1).runtime.loop.transport.set_copy_room(room))
    play_until_in_sync(run)
    assert bool(run.world.hits[CARRIED]) == is_carried


@pytest.mark.parametrize("changes", [{}, {"window": 4}], ids=str)
def test_a_download_that_fills_the_record_early_is_given_up_for_the_communicator(changes) -> None:
    run = joined_run(max_recorded_steps=2, transfer_ms=(5_000, 5_000), **changes)
    # After the two recorded steps, one more ends the quorum. The joiner may be told to stop before it commits that.
    assert play_until_in_sync(run) in (2, 3)
    assert run.world.hits[CARRIED] == 1 and not run.events("fault")


def test_a_transfer_of_five_timeouts_takes_one_quorum() -> None:
    run = joined_run(state_transport="communicator", transfer_ms=(5_000, 5_000), tree=TreeShape(2, 1))
    play_until_in_sync(run)
    assert len(run.events("quorum", 0)) == 2


def test_groups_with_different_seeds_compute_the_first_step_at_the_same_time() -> None:
    pace = {"compute_ms": (5_000, 5_000), "transfer_ms": (100, 100)}
    run = Scripted(
        3, ranks=2, equal_start=False, batch=pb.BatchPolicy(shards=3), state_transport="auto", **pace
    )
    run.play(60_000, lambda: run.events("commit"))
    assert run.world.hits[CARRIED] == 4
    assert run.events("commit")[0].at_ms - run.events("quorum")[0].at_ms < 6_000


@pytest.mark.parametrize("first_quorum_fails", [False, True])
def test_a_donor_is_not_overdue_while_one_rank_sends_before_its_first_step(first_quorum_fails) -> None:
    """The donor's other rank has sent its part, and waits for the first in its forward pass."""
    pace = {"compute_ms": (10, 10), "transfer_ms": (20, 20)}
    groups = 3 + first_quorum_fails
    run = Scripted(groups, ranks=2, equal_start=False, state_transport="communicator", timeouts=SHORT, **pace)
    if first_quorum_fails:  # Its mesh never connects, so only the leaders know of it.
        run.launcher.restarts_groups = False
        run.once(3, "quorum", lambda: run.group(3).exit(run.group(3).lives[0], "killed", -9))
    run.once(2, "catching_up", lambda: setattr(run.trainer(2, 1), "hangs_in", "loader"))
    run.play(60_000, lambda: run.events("commit", 0))
    assert run.events("commit", 0) and run.world.hits["a hang in the loader"]
    assert not run.events("lighthouse lost", 0)


@pytest.mark.parametrize("victim", [1, 3], ids=["donor", "joiner"])
@pytest.mark.parametrize("fault", ["death", "freeze"])
def test_a_fault_within_the_transfer_costs_the_others_one_quorum(victim, fault) -> None:
    run = joined_run(state_transport="communicator", ranks=2, batch=CONSTANT)

    def strike() -> None:
        group = run.group(victim)
        for life in group.lives:
            group.exit(life, "killed", -9) if fault == "death" else life.pause()

    when_carried(run, strike)
    run.play(JOIN_MS + 6_000)
    assert len(run.events("quorum", 0)) == 3 and run.events("commit", 0)[-1].at_ms > JOIN_MS + 5_000
    assert bool(run.events("in_sync", 3)) == (victim == 1)
    assert run.world.hits[CARRIED] == (4 if victim == 1 else 2)


def test_a_failure_that_no_death_explains_is_followed_by_a_download(monkeypatch) -> None:
    receive = Directory.receive_state

    def corrupted(*given, **named):
        receive(*given, **named)
        raise DigestError("its digest differs")

    monkeypatch.setattr(Directory, "receive_state", corrupted)
    run = joined_run(state_transport="communicator")
    play_until_in_sync(run)
    assert run.world.hits[CARRIED] == 1 and len(run.events("quorum", 0)) == 3


@pytest.mark.variants(ci=4, long=10)
@pytest.mark.slow
@pytest.mark.parametrize("profile", sorted(set(PROFILES) - {"torchft"}))
def test_schedules_of_failures(profile: str) -> None:
    place = sorted(PROFILES).index(profile)
    transport = ("auto", "communicator")[place % 2]
    Simulation(settings_of(FIRST_SEED + 4 * place, profile, state_transport=transport)).run()
