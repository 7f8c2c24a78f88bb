from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support import forks

from lighthouse.history.event import Event
from lighthouse.history.faults import FAULTS
from lighthouse.history.record import RunRecord
from torchft_plus.core.config.chaos import Chaos
from torchft_plus.core.launch.events.event_folder import read_history
from torchft_plus.core.launch.faults.chaos import ChaosSchedule, Injection

ROOT = Path(__file__).parents[4]
ALL = ["replica_0", "replica_1", "replica_2"]


def commit(step: int, replica_id: str = "replica_0") -> Event:
    return Event(replica_id, 0, float(step), "commit", fields={"step": step})


def test_at_step_fires_once_when_any_group_commits_it() -> None:
    schedule = ChaosSchedule([Chaos(at_step=12, kill="replica_1")], 0.0)
    schedule.feed(commit(11), 11.0)
    assert schedule.tick(11.0, ALL) == []
    schedule.feed(commit(13, "replica_2"), 13.0)  # 12 may never be seen: logs are read in batches
    assert schedule.tick(13.0, ALL) == [Injection("kill", "replica_1", None, 13)]
    schedule.feed(commit(14), 14.0)
    assert schedule.tick(99.0, ALL) == []


def test_at_step_counts_inner_steps_where_commits_are_syncs() -> None:
    schedule = ChaosSchedule([Chaos(at_step=41, kill="replica_1")], 0.0, steps_per_commit=20)
    schedule.feed(commit(2), 2.0)
    assert schedule.tick(2.0, ALL) == []
    schedule.feed(commit(3), 3.0)
    assert schedule.tick(3.0, ALL) == [Injection("kill", "replica_1", None, 3)]


@pytest.mark.parametrize("window", [1, 20])
def test_a_resumed_run_skips_the_steps_of_earlier_launches(window: int) -> None:
    entries = [Chaos(at_step=step, kill="replica_1") for step in (5, 80 * window, 80 * window + 1)]
    schedule = ChaosSchedule(entries, 0.0, window)
    schedule.feed(commit(81), 1.0)
    assert [injection.entry for injection in schedule.tick(1.0, ALL)] == [2]


def test_two_entries_of_one_step_fire_together() -> None:
    entries = [Chaos(at_step=3, kill="lighthouse"), Chaos(at_step=3, kill="replica_0.1")]
    schedule = ChaosSchedule(entries, 0.0)
    schedule.feed(commit(3), 3.0)
    assert [i.target for i in schedule.tick(3.0, ALL)] == ["lighthouse", "replica_0.1"]


def test_a_frozen_target_is_woken() -> None:
    schedule = ChaosSchedule([Chaos(at_step=3, stop="replica_1.0", resume_after_s=2.0)], 0.0)
    schedule.feed(commit(3), 3.0)
    assert schedule.tick(3.0, ALL) == [Injection("stop", "replica_1", 0, 3)]
    assert schedule.tick(4.9, ALL) == []
    assert schedule.tick(5.0, ALL) == [Injection("resume", "replica_1", 0, 3)]
    assert schedule.tick(50.0, ALL) == []


def test_at_event_watches_the_targets_own_log() -> None:
    schedule = ChaosSchedule([Chaos(at_event="fetch_started", kill="replica_1")], 0.0)
    schedule.feed(Event("replica_2", 0, 1.0, "fetch_started"), 1.0)
    assert schedule.tick(1.0, ALL) == []
    schedule.feed(Event("replica_1", 1, 2.0, "fetch_started"), 2.0)
    assert schedule.tick(2.0, ALL) == [Injection("kill", "replica_1", None, 0)]


@given(seed=st.integers(0, 1000), every_s=st.floats(0.1, 10), times=st.integers(1, 20))
def test_random_faults_keep_their_rate_and_spare_the_last_group(
    seed: int, every_s: float, times: int
) -> None:
    def run() -> list[tuple[float, str]]:
        schedule = ChaosSchedule([Chaos(every_s=every_s, kill="random", times=times, seed=seed)], 0.0)
        seen: list[tuple[float, str]] = []
        for tick in range(2000):
            now = tick * every_s / 20
            training = ALL[: 1 + tick // 100 % 3]  # now and then only one is left
            for injection in schedule.tick(now, training):
                assert len(training) > 1 and injection.replica_id in training
                seen.append((now, injection.replica_id))
        return seen

    seen = run()
    assert len(seen) == times
    assert seen == run()  # The schedule depends only on its seed.
    assert seen[0][0] >= 0.5 * every_s


def test_without_jitter_faults_are_exactly_periodic_and_the_seed_picks_the_targets() -> None:
    def run(seed: int) -> dict[int, str]:
        schedule = ChaosSchedule([Chaos(every_s=180, jitter=0, fail_communicator="random.0", seed=seed)], 0.0)
        return {now_s: one.target for now_s in range(3_601) for one in schedule.tick(now_s, ALL)}

    assert list(run(1)) == list(range(180, 3_601, 180))
    assert set(run(1).values()) == {f"{name}.0" for name in ALL}
    assert run(1) == run(1) != run(2)


def test_faults_of_an_earlier_launcher_count_towards_times() -> None:
    entries, record = [Chaos(every_s=1, kill="random", times=count) for count in (5, 2)], RunRecord()
    for entry in (0, 1, 0, 1, 0):
        record.add(
            Event("launcher", 0, 2.0, "chaos", fields={"action": "kill", "target": "a", "entry": entry})
        )
    schedule = ChaosSchedule(entries, 0.0, adopted=True, fired=record.fired_chaos)
    assert [one.entry for now_s in range(50) for one in schedule.tick(now_s, ALL)] == [0, 0]


def test_two_random_faults_at_once_never_take_the_last_two() -> None:
    entries = [Chaos(at_step=1, kill="random", seed=seed) for seed in range(3)]
    schedule = ChaosSchedule(entries, 0.0)
    schedule.feed(commit(1), 1.0)
    hit = {injection.replica_id for injection in schedule.tick(1.0, ALL)}
    assert len(hit) == 2


def test_a_pattern_draws_among_the_groups_that_fit_it() -> None:
    schedule = ChaosSchedule([Chaos(every_s=1, kill="replica_[12].1")], 0.0)
    targets = {one.target for now_s in range(2, 80, 2) for one in schedule.tick(now_s, ALL)}
    assert targets == {"replica_1.1", "replica_2.1"}
    assert schedule.tick(100, ["replica_0", "replica_3"]) == []


@pytest.mark.parametrize("name", FAULTS)
def test_each_fault_kind_is_scheduled_by_its_key_and_appears_in_the_summary(name: str) -> None:
    schedule, record = ChaosSchedule([Chaos(every_s=1, **{name: "replica_1"})], 0.0), RunRecord()
    (one,) = schedule.tick(2.0, ALL)
    record.add(Event("launcher", 0, 2.0, "chaos", fields={"action": one.action, "target": one.target}))
    (told,) = [failure.what for failure in record.absences.failures] or record.incidents
    assert told.startswith(f"replica_1 {FAULTS[name].participle}")
    assert one.ends_target == (
        name in ("kill", "terminate", "kill_host", "out_of_memory", "hang", "hang_gil")
    )


@pytest.mark.e2e
@pytest.mark.timeout(300)
def test_a_failed_gloo_communicator_costs_a_quorum_but_no_restart_and_no_step(tmp_path: Path) -> None:
    command = [
        sys.executable,
        forks.LAUNCHER,
        "chaos",
        "configs/experiment.toml",
        "--launch.replicas=2",
    ]
    command += [
        "--kinds=fail_communicator",
        "--rounds=3",
        "--every-s=0.2",
        f"--launch.folder={tmp_path / 'run'}",
    ]
    command += ["--fault_tolerance.timeout_ms=240000", f"--json={tmp_path / 'trials.json'}"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = forks.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stdout + done.stderr
    assert [one["wrong"] for one in json.loads((tmp_path / "trials.json").read_text())["trials"]] == [[]] * 3
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert not summary["failures"] and not summary["lost_steps"] and summary["digests"]["compared"]
    assert summary["communicator_failure_count"] == 3
    (tmp_path / "run" / "events" / "launcher.jsonl").unlink()
    found = read_history(tmp_path / "run").record.communicator_failures.recent
    assert [one.injected for one in found] == [False] * 3, "the ranks' own logs show them too"
