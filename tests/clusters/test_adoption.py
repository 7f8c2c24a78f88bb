"""A restart policy that is restored from a snapshot decides as if there had been only one launcher."""

from __future__ import annotations

import json
import random
from pathlib import Path

import pytest

from lighthouse.history.event import Event
from lighthouse.history.run import RunHistory
from torchft_plus.core.config import ConfigError
from torchft_plus.core.config.restarts import RestartOptions
from torchft_plus.core.launch.handover import FILE, HandoverWriter, read_handover, write_handover
from torchft_plus.core.launch.policy.budgets import HostState
from torchft_plus.core.launch.policy.interface import (
    Drained,
    GroupGone,
    HostLost,
    HostUp,
    Limits,
    Progressed,
    RankExited,
    StopRequested,
)
from torchft_plus.core.launch.policy.restart_policy import RestartPolicy

GROUPS, HOSTS = "abc", "123456"
OPTIONS = RestartOptions(
    max_restarts=2,
    failure_window_s=20,
    max_group_failures=2,
    max_host_failures=1,
    max_run_failures=9,
    host_wait_s=1e6,
)
LIMITS = Limits(OPTIONS, stop_grace_ms=10**9, min_replicas=1, busy_timeout_ms=1)


@pytest.mark.parametrize("seed", range(20))
def test_restored_policies_decide_as_a_single_launcher_would(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "torchft_plus.core.launch.policy.restart_policy.KILL_DEADLINE_MS", 10**9
    )  # A successor extends deadlines.
    draw, now_ms, boot_ms = random.Random(seed), 10**7, 0
    only, latest = (RestartPolicy(GROUPS, 2, HOSTS, LIMITS) for _ in range(2))
    script = [HostUp(host) for host in HOSTS]
    for name, host in ((draw.choice(GROUPS), draw.choice(HOSTS)) for _ in range(80)):
        crash = [
            RankExited(name, 0, draw.choice([1] * 12 + [2, 79, 79, 79, 80]), False, False),
            GroupGone(name, False),
        ]
        leave = [
            *(RankExited(name, rank, 0, draw.random() < 0.2, False) for rank in range(2)),
            GroupGone(name, False),
        ]
        choices = [[Progressed(name)], crash, [Drained(name), *leave], [HostLost(host)], [HostUp(host)]]
        script += draw.choices([*choices, [StopRequested("stop")]], [40, 20, 3, 3, 8, 0.3])[0]
    for event in script:
        now_ms += draw.randrange(1500)
        saved, was_up = json.loads(json.dumps(latest.save(boot_ms))), latest._placement.hosts
        boot_ms = draw.randrange(10**6)  # Each launcher has another monotonic clock.
        latest = RestartPolicy(GROUPS, 2, HOSTS, LIMITS)
        latest.restore(saved, boot_ms, now_ms - boot_ms)
        for name, host in latest._placement.hosts.items():
            host.state = HostState.UP if was_up[name].state is HostState.UP else host.state
        assert latest.handle(event, now_ms - boot_ms) == only.handle(event, now_ms)
        effects = only.tick(now_ms)
        assert latest.tick(now_ms - boot_ms) == effects or only._ended
        if only._ended:
            break


def test_a_damaged_or_stale_file_is_ignored_and_a_newer_one_refused(tmp_path: Path, caplog) -> None:
    history = RunHistory()
    history.add(Event("launcher", 0, 1.0, "run", fields={"groups": ["a"], "hosts": ["1"]}))
    history.add(Event("launcher", 0, 2.0, "spawn", fields={"replica_id": "a", "life": 2, "hosts": ["1"]}))
    assert read_handover(tmp_path, history) == {}, "a release left no file"
    for text in ("", "[]", '{"incarnations": {"a": {"number": 1}}}'):
        (tmp_path / FILE).write_text(text)
        assert read_handover(tmp_path, history) == {}
    assert len(caplog.records) == 4
    write_handover(tmp_path, {"incarnations": {"a": {"number": 2}}})
    assert read_handover(tmp_path, history)
    write_handover(tmp_path, {"format": 2})
    with pytest.raises(ConfigError, match="format version 2"):
        read_handover(tmp_path, history)


def test_a_new_lighthouse_learns_the_hosts_of_adopted_groups() -> None:
    history = RunHistory()
    run = Event(
        "launcher", 0, 1.0, "run", fields={"groups": ["a", "b"], "placed": {"a": ["n1"], "b": ["n2"]}}
    )
    history.add(run)
    history.add(Event("launcher", 0, 2.0, "spawn", fields={"replica_id": "b", "life": 2, "hosts": ["n3"]}))
    history.add(run)  # The launcher repeats it.
    assert {name: group.hosts for name, group in history.charts.groups.items()} == {
        "a": ("n1",),
        "b": ("n3",),
    }


def test_only_the_newest_state_is_written_and_none_after_a_takeover(tmp_path: Path) -> None:
    queue = []
    writer = HandoverWriter(tmp_path, queue.append)
    writer.save({"began": 1})
    writer.save({"began": 2})
    assert not (tmp_path / FILE).exists()
    queue.pop(0)()
    writer.save({"began": 3})
    writer.cancel()
    for write in queue:
        write()
    assert json.loads((tmp_path / FILE).read_text())["began"] == 2
