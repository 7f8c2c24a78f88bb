"""The decisions of an update, and the copies of its versions."""

from __future__ import annotations

import json
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from torchft_plus.commands.updating import refused_keys
from torchft_plus.config import ConfigError, RunFile
from torchft_plus.config.run_file import NO_FILE
from torchft_plus.launch import versions
from torchft_plus.launch.policy.interface import Prepare, Renew
from torchft_plus.launch.policy.rollout import GroupState, Report, Rollout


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


def test_a_version_keeps_its_code_and_links_the_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    files = [Path(name) for name in ("train.py", "src/model/__init__.py", "data/rows.txt")]
    for file in files:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("old")
    versions.create(tmp_path / "run", 1, run_with())
    for file in files:
        file.write_text("new")
    code = Path(versions.run_of(tmp_path / "run", 1, run_with()).launch.command[1]).parent
    assert [(code / file).read_text() for file in files] == ["old", "old", "new"]
    with pytest.raises(ConfigError, match="share the run folder"):
        versions.run_of(tmp_path / "run", 2, run_with())
    with pytest.raises(ConfigError, match="needs a command of the form"):
        versions.create(tmp_path / "run", 2, run_with('--launch.command=["bash", "train.sh"]'))
