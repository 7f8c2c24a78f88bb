"""The restart policy against a small realistic model: processes that take time to die, and many schedules."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.policy_driver import (
    GRACE_MS,
    IDS,
    LIMITS,
    STOP,
    A,
    B,
    C,
    Policy,
    exited,
    given_up,
    gone,
    hosts_of,
    start,
    terminated,
)

from torchft_plus.core.config.restarts import RestartOptions
from torchft_plus.core.launch.policy.groups import ENDED, Phase
from torchft_plus.core.launch.policy.interface import (
    BlockHosts,
    Busy,
    End,
    GroupGone,
    HostLost,
    HostUp,
    Kill,
    KillStandby,
    LastHolder,
    Limits,
    PolicyEffect,
    Progressed,
    Promote,
    RankExited,
    Say,
    StandbyExited,
    Start,
    StartStandby,
    Terminate,
)
from torchft_plus.core.launch.policy.restart_policy import RestartPolicy


def test_a_dead_rank_restarts_only_its_own_group() -> None:
    policy = Policy(ranks=2)
    assert policy.at(5_000, exited(B, 1), exited(B, 0)) == [Kill(B)]
    assert policy.tick(6_000) == [], "not before the last rank is gone"
    assert policy.groups[B].phase is Phase.KILLED
    assert policy.at(7_000, gone(B)) == []
    assert policy.groups[B].phase is Phase.WAITING
    assert policy.next_at(7_000) == [start(B)]
    assert policy.groups[B].phase is Phase.RUNNING


def test_delays_double_and_progress_resets_them() -> None:
    policy, now_ms = Policy(max_restarts=6, restart_delay_max_ms=500), 0
    for delay_ms in (0, 100, 200, 400, 500, 500):
        policy.die(A, now_ms)
        policy.at(now_ms, Progressed(A))  # A late event of a dead incarnation does not count.
        now_ms += delay_ms
        assert policy.next_at(now_ms) == [start(A)]
    policy.at(now_ms, Progressed(A))
    for delay_ms in (0, 100):
        policy.die(A, now_ms)
        now_ms += delay_ms
        assert policy.next_at(now_ms) == [start(A)]


@pytest.mark.parametrize("status", [-9, 0, 1])
def test_a_group_without_progress_is_given_up_and_the_others_continue(status: int) -> None:
    policy = Policy(max_restarts=2, min_replicas=2, trained="ab")
    for now_ms in (0, 10_000):
        policy.die(C, now_ms, status)
        assert policy.tick(now_ms + 9_000) == [start(C)]
    assert policy.die(C, 20_000, status)[-1] == given_up(
        "c failed 3 times in a row without contributing to a new step"
    )
    assert policy.finish(A, 30_000) + policy.finish(B, 30_000) == [End(True, "given up: c", abandoned="c")]


def test_too_few_groups_left_ends_the_run() -> None:
    assert Policy(max_restarts=0, min_replicas=3).die(C, 1) == [
        Kill(C),
        given_up("c failed once without contributing to a new step"),
        Say("The run ends: it needs 3 groups, and has 2 of 3 left."),
        *terminated(A, B),
    ]


@pytest.mark.parametrize("status", [-9, 0, 2])
def test_injected_faults_do_not_count(status: int) -> None:
    policy = Policy(max_restarts=0)
    for now_ms in range(0, 10_000, 100):
        policy.die(B, now_ms, status, injected=True)
        assert policy.next_at(now_ms) == [start(B)]


def test_a_launch_ends_at_once_if_another_has_its_folder() -> None:
    policy = Policy()
    reason = "The run ends: another launch has the checkpoint folder."
    exit_ = RankExited(A, 0, 2, finished=False, injected=False, has_lost_folder=True)
    assert policy.at(1, exit_, GroupGone(A, False)) == [Kill(A), Say(reason), *terminated(B, C)]
    assert policy.die(B, 2, 2) + policy.die(C, 2, -15) == [Kill(B), Kill(C), End(False, reason, 2)]


def test_a_wrong_configuration_is_not_tried_again() -> None:
    policy, reason = Policy(), "The run ends: a rejected its configuration."
    assert policy.die(A, 1, 2) == [
        Kill(A),
        given_up("a rejected its configuration"),
        Say(reason),
        *terminated(B, C),
    ]
    assert policy.die(B, 2, 2) + policy.die(C, 2, -15) == [Kill(B), Kill(C), End(False, reason, 2)]


@pytest.mark.parametrize(("status", "ends"), [(2, False), (75, False), (77, True), (78, True)])
def test_only_fatal_statuses_of_a_group_that_has_trained_end_the_run(status: int, ends: bool) -> None:
    policy = Policy((A,), trained="a")
    for now_ms, how in ((0, -9), (1_000, status)):
        last = [*policy.die(A, now_ms, how), *policy.tick(now_ms + 500)][-1]
    assert (isinstance(last, End) and last.status == status) if ends else last == start(A)


def test_a_refusal_during_training_ends_the_run_once_every_group_has_met_it() -> None:
    policy = Policy((A, B), trained="ab")
    assert not any(isinstance(effect, End | Say) for effect in policy.die(A, 1, 2))
    last = policy.die(B, 2, 2)[-1]
    assert isinstance(last, End) and last.status == 2


def test_replicas_that_differ_end_the_run_and_the_first_status_stays() -> None:
    policy, reason = Policy((A, B), trained="ab"), "The run ends: replicas differ."
    assert policy.die(A, 1, 76) == [Kill(A), Say(reason), *terminated(B)]
    assert policy.die(B, 2, 77) == [Kill(B), End(False, reason, 76)]
    assert policy.tick(10**9) == [], "the end is told once"


def test_a_fatal_status_after_the_first_finish_fails_the_run_but_stops_no_group() -> None:
    policy = Policy(trained="abc")
    assert policy.finish(A, 1) + policy.die(B, 2, 76) == [Kill(B)]
    assert policy.finish(C, 3) == [End(False, "all groups have ended", 76)]


def test_the_first_group_to_finish_stops_groups_that_have_not_trained() -> None:
    policy = Policy(trained="ab")
    assert policy.finish(A, 50) == terminated(C)
    assert policy.die(C, 60, 2) == [Kill(C)], "how it takes the signal says nothing about its configuration"
    assert policy.next_at(50 + GRACE_MS) == terminated(B)
    assert policy.finish(B, 16_000) == [End(True, "all groups have ended")]


def test_a_group_that_waits_for_its_restart_is_not_started_after_the_work_is_done() -> None:
    policy = Policy((A, B), trained="ab")
    policy.die(B, 1)
    assert policy.finish(A, 2) == [End(True, "all groups have ended")]
    assert [group.phase for group in policy.groups.values()] == [Phase.FINISHED, Phase.STOPPED]


def test_a_stop_before_the_first_tick_is_announced_and_starts_nothing() -> None:
    assert RestartPolicy(IDS, 1, hosts_of(IDS), LIMITS).handle(STOP, 0) == [
        Say(STOP.reason),
        End(False, STOP.reason),
    ]


def test_only_its_own_progress_extends_the_grace_of_a_group() -> None:
    policy = Policy(trained="abc")
    policy.finish(A, 10)
    policy.at(20, Progressed(C))
    policy.finish(B, 30)
    assert policy.next_at(20 + GRACE_MS) == terminated(C)


def test_a_group_whose_rank_exits_early_is_restarted() -> None:
    policy = Policy(ranks=2, trained="ab", max_restarts=0)
    assert policy.at(5, exited(B, 0, 0, finished=True), exited(B, 1, 0), gone(B)) == []
    assert policy.next_at(5) == [start(B)]
    assert policy.finish(A, 200) == terminated(B, C)


def test_a_rank_that_does_not_end_with_its_group_is_killed() -> None:
    policy = Policy(ranks=4, max_restarts=0)
    policy.at(5, exited(A, 0, 0))
    policy.at(9, exited(A, 2, 0))
    assert policy.next_at(5 + GRACE_MS) == [
        Say("a: rank 1 did not exit within 15 s after the others."),
        Kill(A),
    ]
    assert policy.at(20_000, gone(A)) == [given_up("a failed once without contributing to a new step")]


def test_a_group_that_has_exited_and_does_not_disappear_does_not_crash_the_launcher() -> None:
    policy = Policy(trained="bc")
    policy.at(5, exited(A, 0, 0, finished=True))
    assert policy.next_at(5 + GRACE_MS) == [
        Say("a has exited, but its processes are still there after 15 s."),
        Kill(A),
    ]
    assert policy.groups[A].phase is Phase.FINISHED


def test_a_stop_sends_sigterm_and_then_sigkill() -> None:
    policy = Policy(ranks=2)
    assert policy.at(10, STOP) == [Say(STOP.reason), *terminated(*IDS)]
    assert policy.at(20, exited(A, 0, 0), exited(A, 1, 0), gone(A), exited(B, 0, 0)) == []
    assert policy.next_at(10 + GRACE_MS) == [Kill(B), Kill(C)]
    assert policy.at(20_000, gone(B), gone(C)) == [End(False, STOP.reason)]


def test_a_stop_waits_for_a_long_step_and_its_save_but_not_for_a_hung_group() -> None:
    policy = Policy(trained="abc")
    assert policy.at(10, STOP) == [Say(STOP.reason), *terminated(*IDS)]
    policy.at(20, exited(A, 0, 0), gone(A))  # It has left the state to the others.
    assert policy.deadline_ms() == 10 + LIMITS.busy_timeout_ms
    policy.at(60_000, Progressed(B), LastHolder(B))
    policy.at(300_000, exited(B, 0, 0), gone(B))
    assert policy.next_at(300_000 + GRACE_MS) == [Kill(C)]


def test_a_script_that_ignores_a_stop_gets_only_the_grace_period() -> None:
    policy = Policy((A,), trained="a")
    policy.at(10, STOP, Progressed(A), Progressed(A))
    assert policy.deadline_ms() == 10 + LIMITS.busy_timeout_ms
    policy.at(20, Progressed(A))
    policy.at(30, Progressed(A))
    assert policy.next_at(20 + GRACE_MS) == [Kill(A)]


def test_only_a_second_stop_does_not_wait() -> None:
    policy = Policy(trained="ab")
    assert policy.finish(A, 1) == terminated(C)
    assert policy.at(2, STOP) == [Say(STOP.reason), *terminated(B)]
    assert policy.at(3, STOP) == [Say(STOP.reason), Kill(B), Kill(C)]


def test_the_end_of_a_run_waits_for_a_save_up_to_a_limit() -> None:
    policy = Policy((A, B))
    policy.at(5, STOP, Busy(A, begins=True), Busy(B, begins=True))
    policy.at(1_780_000, Busy(B, begins=False))
    assert policy.next_at(1_780_000 + GRACE_MS) == [Kill(B)]
    assert policy.next_at(1_800_005) == [Kill(A)]


@pytest.mark.parametrize("spares", [(), ("x",)])
def test_a_group_that_cannot_be_killed_restarts_on_a_spare_or_when_it_has_gone(
    spares: tuple[str, ...],
) -> None:
    policy = Policy((A, B), spares=spares)
    policy.at(1, Busy(A, begins=True), exited(A))
    assert policy.next_at(30_001) == [BlockHosts(A)]
    policy.at(30_001, HostLost("host_a"), gone(A))
    assert (Start(A, ("x",)) in policy.next_at(30_001)) == bool(spares)
    assert policy.at(150_000, HostUp("host_a")) == ([] if spares else [start(A)])


@pytest.mark.parametrize(("name", "value"), [("until_ms", None), ("phase", Phase.WAITING), ("failures", 5)])
def test_validate_finds_a_broken_state(name: str, value: object) -> None:
    policy = Policy()
    policy.at(1, STOP)
    setattr(policy.groups[A], name, value)
    with pytest.raises(AssertionError):
        policy.validate()


@dataclass
class World:
    """Groups of ranks that work, crash, ignore SIGTERM and take their time to die."""

    policy: RestartPolicy
    ranks: int
    draw: random.Random
    now_ms: int = 0
    alive: dict[str, set[int]] = field(default_factory=dict[str, set[int]])
    dying: list[tuple[int, str, int, int]] = field(default_factory=list[tuple[int, str, int, int]])
    starts: dict[str, list[int]] = field(default_factory=dict[str, list[int]])
    standbys: dict[str, str] = field(default_factory=dict[str, str])
    hosts: dict[str, str] = field(default_factory=dict[str, str])
    end: End | None = None

    def carry_out(self, effects: list[PolicyEffect]) -> None:
        self.policy.validate()
        for effect in effects:
            assert self.end is None, "an effect after the end"
            match effect:
                case Start(replica_id, host):
                    assert not self.alive.get(replica_id), "started while a rank of its last life is left"
                    self._begin(replica_id, host)
                case StartStandby(replica_id, host):
                    assert replica_id not in self.standbys and host == self.hosts[replica_id]
                    self.standbys[replica_id] = host
                case Promote(replica_id):
                    assert any(ranks for name, ranks in self.alive.items() if name != replica_id), (
                        "nobody has the state"
                    )
                    assert self.standbys[replica_id] == self.hosts[replica_id]
                    self._begin(replica_id, self.standbys.pop(replica_id))
                case KillStandby(replica_id):
                    del self.standbys[replica_id]
                case Kill(replica_id):
                    self._doom(replica_id, -9, 500)
                case Terminate(replica_id):
                    if self.draw.random() < 0.7:
                        self._doom(replica_id, self.draw.choice([0, -15]), 2_000)
                case Say(text):
                    assert text.endswith(".")
                case End():
                    self.end = effect

    def _begin(self, replica_id: str, host: str) -> None:
        assert all(other != host for name, other in self.hosts.items() if name != replica_id)
        self.dying = [one for one in self.dying if one[1] != replica_id]
        self.alive[replica_id], self.hosts[replica_id] = set(range(self.ranks)), host
        self.starts.setdefault(replica_id, []).append(self.now_ms)

    def _doom(self, replica_id: str, status: int, within_ms: int) -> None:
        for rank in self.alive.get(replica_id, set()):
            self.dying.append((self.now_ms + self.draw.randint(0, within_ms), replica_id, rank, status))

    def crash(self, replica_id: str, rank: int, status: int) -> None:
        self.dying.append((self.now_ms, replica_id, rank, status))

    def advance(self, until: int, finished: bool) -> None:
        while True:
            times = [d[0] for d in self.dying] + [t for t in [self.policy.deadline_ms()] if t is not None]
            upcoming = min(times, default=until)
            if upcoming >= until or self.end:
                break
            self.now_ms = max(self.now_ms, upcoming)
            while death := min((d for d in self.dying if d[0] <= self.now_ms), default=None):
                self.dying.remove(death)
                self._gone(*death[1:], finished)
            if not self.end:
                self.carry_out(self.policy.tick(self.now_ms))
        self.now_ms = until

    def _gone(self, replica_id: str, rank: int, status: int, finished: bool) -> None:
        ranks = self.alive.get(replica_id, set())
        if rank not in ranks or self.end:
            return
        ranks.discard(rank)
        others = {r for r, ranks_left in self.alive.items() if ranks_left and r != replica_id}
        running_before = {r for r in others if self.policy.groups[r].phase is Phase.RUNNING}
        effects = self.policy.handle(exited(replica_id, rank, status, finished), self.now_ms)
        assert all(e.replica_id == replica_id for e in effects if isinstance(e, Kill | Terminate))
        assert running_before == {r for r in others if self.policy.groups[r].phase is Phase.RUNNING}
        self.carry_out(effects)
        if not self.alive[replica_id]:
            self.dying = [d for d in self.dying if d[1] != replica_id]
            self.carry_out(self.policy.handle(gone(replica_id), self.now_ms))


@settings(max_examples=150, deadline=None)
@given(
    seed=st.integers(0, 2**32),
    ranks=st.integers(1, 3),
    max_restarts=st.integers(0, 3),
    min_replicas=st.integers(1, 3),
    faults=st.lists(
        st.tuples(st.sampled_from(IDS), st.integers(0, 2), st.sampled_from([0, 1, -9, -11]), st.booleans()),
        max_size=25,
    ),
    standbys=st.integers(0, 1),
    spares=st.sampled_from([(), ("x",), ("x", "y")]),
    last=st.sampled_from(["stop", "finish"]),
)
def test_the_run_ends_cleanly_under_any_schedule(
    seed: int,
    ranks: int,
    max_restarts: int,
    min_replicas: int,
    faults: list[tuple[str, int, int, bool]],
    standbys: int,
    spares: tuple[str, ...],
    last: str,
) -> None:
    options = RestartOptions(
        standbys=standbys,
        max_restarts=max_restarts,
        restart_delay_ms=500,
        restart_delay_max_ms=8_000,
        failure_window_s=10,
        max_group_failures=3,
        max_host_failures=1,
        max_run_failures=seed % 9,
    )
    made = RestartPolicy(
        IDS, ranks, hosts_of(IDS) + spares, Limits(options, 5_000, min_replicas, 60_000, seed % 5 == 0)
    )
    world = World(made, ranks, random.Random(seed))
    for host in hosts_of(IDS) + spares:
        made.handle(HostUp(host), 0)
    world.carry_out(made.tick(0))
    for replica_id, rank, status, progress in faults:
        for name in IDS if progress and world.end is None else ():
            world.carry_out(made.handle(Progressed(name), world.now_ms) if world.alive.get(name) else [])
        if rank == 2 and world.standbys.pop(replica_id, None):
            world.carry_out(made.handle(StandbyExited(replica_id), world.now_ms))
        world.crash(replica_id, rank % ranks, status)
        world.advance(world.now_ms + world.draw.randint(0, 4_000), finished=False)
        assert all(g.failures <= max_restarts + 1 for g in made.groups.values())
    if last == "stop" and world.end is None:
        world.carry_out(made.handle(STOP, world.now_ms))
        started = sum(map(len, world.starts.values()))
        world.advance(world.now_ms + 200_000, finished=False)
        assert sum(map(len, world.starts.values())) == started, "started after the stop"
    elif world.end is None:
        world.advance(world.now_ms + 60_000, finished=False)  # Lets waiting groups start.
        for replica_id in IDS:
            for rank in range(ranks):
                world.crash(replica_id, rank, 0)
        world.advance(world.now_ms + 200_000, finished=True)
    assert world.end is not None, "it never ended"
    assert all(g.phase in ENDED for g in made.groups.values())
    assert not any(world.alive.values()) and not world.standbys


def test_a_group_that_fails_audits_is_excluded_although_it_trains_between_them() -> None:
    policy = Policy(trained="abc")
    assert policy.die(A, 0, status=79) == [Kill(A)] and policy.next_at(0) == [start(A)]
    policy.at(200, Progressed(A))
    _, said = policy.die(A, 300, status=79)
    assert "a computed wrong gradients in 2 of the audits" in said.text and policy.deadline_ms() is None
