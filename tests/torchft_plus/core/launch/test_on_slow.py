"""``launch.on_slow`` needs an elastic batch, and never does nothing in silence."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from lighthouse.history.event import Event
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.launch.watch.scaler import Scaler

SCRIPT = 'command = ["true"]'


def run_with(setting, command):
    text = (
        f'[fault_tolerance]\nenable = true\n{setting}\n[launch]\nreplicas = 2\non_slow = "evict"\n{command}'
    )
    return RunFile.read(Path("run.toml"), [], text=text)


@pytest.mark.parametrize(
    ("setting", "command"), [("", ""), ('batch = "constant"', SCRIPT), ("virtual_groups = 4", SCRIPT)]
)
def test_a_run_file_with_a_constant_batch_is_refused(setting, command):
    with pytest.raises(ConfigError, match="on_slow applies to an elastic batch"):
        run_with(setting, command)
    run_with('batch = "elastic"', command)


@pytest.mark.parametrize(("fields", "warnings"), [({"micro_batches": 2}, 1), ({}, 0)])
def test_the_launcher_warns_once_if_the_loop_of_a_script_is_not_elastic(fields, warnings):
    state = Mock(run=run_with("", SCRIPT))
    state.policy.is_calm.return_value = False
    scaler = Scaler(state, Mock(), follows_plan=False)
    for now_s in (1, 2):
        scaler.slow_watch.feed(Event("replica_0", 0, now_s, "commit", fields=fields))
        scaler.watch_slow(now_s)
    assert state.log.emit.call_count == warnings
