"""The last checkpoint is written although its writer is killed, pauses, or exits without ``shutdown``."""

import os
import signal
from pathlib import Path

import pytest
from support.checkpoint_jobs import lone_job, plain_weights, steps_in, weights_of
from support.forks import Forked

from lighthouse.server.threaded import LighthouseServer

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]


@pytest.mark.variants(ci=2)
@pytest.mark.parametrize(
    ("mode", "statuses"),
    [
        ("foreground", [-signal.SIGKILL, 0]),
        ("background", [-signal.SIGKILL, 0]),
        ("no shutdown", [0]),
        ("skipped, no shutdown", [0]),
        pytest.param("paused", [0, 0], marks=pytest.mark.long),
    ],
)
def test_the_last_checkpoint_is_complete(tmp_path, mode, statuses):
    groups, log = len(statuses), tmp_path / "log"
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=groups) as lighthouse:
        command = [str(Path(__file__).with_name("checkpoint_group.py")), str(tmp_path), lighthouse.address()]
        variables = os.environ | {"TORCHFT_PLUS_JOB_ID": "saves"}  # Each group has arguments of its own.
        processes = [Forked([*command, str(group), mode], variables, log) for group in range(groups)]
        try:
            assert sorted(process.wait(120) for process in processes) == statuses, log.read_text()
        finally:
            for process in processes:
                process.kill()
    assert steps_in(tmp_path) == [4]
    with lone_job() as job:
        assert job.manager.load_checkpoint(tmp_path)
    assert weights_of(job.net) == plain_weights(4)
