"""The decisions of an update."""

from __future__ import annotations

import json
from dataclasses import asdict, replace

import pytest

from torchft_plus.core.config import RunFile
from torchft_plus.core.config.run_file import NO_FILE
from torchft_plus.core.launch.policy.crashes import Crash, Crashes, is_crash
from torchft_plus.core.launch.policy.interface import Prepare, Renew
from torchft_plus.core.launch.policy.rollout import GroupState, Report, Rollout
from torchft_plus.tools.commands.updating import refused_keys


class Run:
    """Three groups that need two ticks to return, and a rollout that is restored from JSON before each tick."""

    def __init__(self) -> None:
        self.groups, self.rollout = dict.fromkeys("abc", GroupState(1)), Rollout()
        self.now, self.states, self.canaries = 0, [], []
        self.rollout.begin(2, True, 20, 0)

    def tick(self, stuck: str = "") -> None:
        self.now += 1
        self.rollout = Rollout(**json.loads(json.dumps(asdict(self.rollout))))
        for action in self.rollout.advance(self.groups, 2, self.now):
            if isinstance(action, Report):
                self.states.append(action.state)
            elif isinstance(action, Prepare):
                version, is_canary = self.rollout.version_for(action.replica_id, True)
                self.canaries += [action.replica_id] * is_canary
                self.groups[action.replica_id] = replace(self.groups[action.replica_id], standby=version)
            else:
                self.restart(action.replica_id, self.groups[action.replica_id].standby)
                assert sum(one.trains for one in self.groups.values()) >= 2
        for name, one in self.groups.items():
            if name not in stuck:
                trains = one.trains or self.now % 3 == 0
                ready = bool(one.standby)
                self.groups[name] = GroupState(one.version, trains, self.now, one.standby, ready, not trains)

    def restart(self, name: str, version: int = 0) -> None:
        version = version or self.rollout.version_for(name, False)[0]
        self.groups[name] = GroupState(version, trains=False, is_on_trial=True)

    def finish(self) -> set[int]:
        while self.rollout.stage:
            self.tick()
        return {one.version for one in self.groups.values()}


def test_the_groups_move_one_at_a_time_and_only_the_first_is_a_canary() -> None:
    run = Run()
    assert run.finish() == {2} and run.canaries == ["c"]
    assert run.states == ["passed", "replaced", "replaced", "completed"]
    assert run.rollout.version_for("a", False) == (2, False)


@pytest.mark.parametrize("ticks", range(15))
def test_a_failure_of_the_new_version_at_any_moment_reverts_all_groups(ticks: int) -> None:
    run = Run()
    for _ in range(ticks):
        run.tick()
    assert run.rollout.fail("it failed", run.now)
    assert run.finish() == {1} and run.states[-1] == "reverted"


@pytest.mark.parametrize("ticks", range(15))
@pytest.mark.parametrize("name", "abc")
def test_a_restart_at_any_moment_does_not_stop_the_update(ticks: int, name: str) -> None:
    run = Run()
    for _ in range(ticks):
        run.tick()
    run.restart(name)
    assert run.finish() == {2} and run.canaries


def test_no_group_leaves_while_a_required_group_is_stalled() -> None:
    run = Run()
    while run.rollout.stage:
        run.tick(stuck="a")
        assert run.groups["c"].version == 1
    assert run.states == ["reverting", "reverted"]


def test_a_group_gets_one_successor_if_a_spare_is_free_and_then_a_standby() -> None:
    rollout, free = Rollout(), GroupState(1, may_renew=True)
    rollout.begin(2, True, 20, 0)

    def advance(state: GroupState) -> list:
        return rollout.advance({"a": state}, 1, 1)

    assert advance(free) + advance(free) == [Renew("a")] and rollout.version_for("a", True) == (2, True)
    assert advance(GroupState(1, successor=2)) == []
    assert advance(free) == [Prepare("a")]


def test_the_next_group_waits_for_the_hosts_that_the_last_one_is_leaving() -> None:
    rollout = Rollout(target=2, stage="rolling", until_s=20, moving="a")
    assert rollout.advance({"a": GroupState(1), "b": GroupState(2, is_vacating=True)}, 1, 1) == []
    assert rollout.advance({"a": GroupState(1, may_renew=True), "b": GroupState(2)}, 1, 2) == [Renew("a")]


def test_an_update_is_not_complete_while_a_successor_on_the_old_version_is_starting() -> None:
    rollout = Rollout(target=2, stage="rolling", until_s=20)
    assert not any(rollout.advance({"a": GroupState(2, successor=1)}, 1, now) for now in range(3))


def run_with(*arguments: str) -> RunFile:
    return RunFile.load(NO_FILE, ['--launch.command=["python", "train.py"]', *arguments])


def test_keys_that_the_launcher_has_read_are_refused_by_name() -> None:
    new = run_with("--launch.max_restarts=1", "--fault_tolerance.timeout_ms=9000", "--launch.env.A=1")
    assert refused_keys(run_with(), new) == ["fault_tolerance.timeout_ms", "launch.max_restarts"]


def test_restarts_are_audited_from_a_revert_until_the_next_update_completes() -> None:
    run = Run()
    run.rollout.fail("it failed", run.now)
    assert run.finish() == {1} and run.rollout.version_for("a", False) == (1, True)
    run.rollout.begin(3, True, 20, run.now)
    assert run.rollout.version_for("a", False) == (1, True)
    assert run.finish() == {3} and run.rollout.version_for("a", False) == (3, False)


def test_completed_updates_are_reverted_in_reverse_order() -> None:
    run = Run()
    run.finish()
    run.rollout.begin(3, False, 20, run.now)
    assert run.finish() == {3}
    for bad, is_witness in ((3, False), (2, True)):
        assert run.rollout.revertible == bad and run.rollout.fail("it crashed", run.now)
        assert run.rollout.can_audit([bad], 1) is is_witness and not run.rollout.can_audit([bad - 1], 2)
        assert run.finish() == {bad - 1} and run.states[-1] == "reverted"
    assert not run.rollout.fail("it crashed", run.now)


@pytest.mark.parametrize(
    ("series", "blamed"),
    [
        pytest.param([("a1", 9, 1), ("b1", 9, 1), ("c1", 9, 1)], False, id="one outage"),
        pytest.param([("a1", 9, 500), ("b1", 9, 500), ("a2", 9, 900)], True, id="the same step again"),
        pytest.param([("a1", 9, 500), ("b2", 19, 510)], False, id="twice, with progress"),
        pytest.param([("a1", 9, 500), ("b2", 19, 510), ("c3", 29, 520)], True, id="each writer in turn"),
        pytest.param([("a1", 9, 200), ("b2", 19, 400), ("c3", 29, 600)], False, id="rarely"),
        pytest.param([("a1", 9, 1), ("a2", 19, 2), ("a3", 29, 3)], True, id="one group, soon"),
        pytest.param([("a1", 9, 501), ("a2", 9, 502), ("a3", 29, 503)], False, id="a bad host, much later"),
    ],
)
def test_which_crashes_revert_a_version(series: list[tuple[str, int, int]], blamed: bool) -> None:
    crashes, verdicts = Crashes(window_s=100), []
    for name, step, time_s in series:
        crashes.add(Crash(name[0], name, 2, step, time_s), [group + name[1] for group in "abc"])
        verdicts.append(crashes.blames_version(updated_s=0, groups=3))
    assert verdicts == [False] * (len(series) - 1) + [blamed]


def test_kills_and_the_loss_of_other_groups_are_not_crashes() -> None:
    assert [status for status in (-15, -11, -9, -6, 0, 1, 2, 75, 79, 137) if is_crash(status)] == [
        -11,
        -6,
        1,
        2,
    ]
