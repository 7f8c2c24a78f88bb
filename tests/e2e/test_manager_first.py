"""A Manager may be created before ``init_process_group``, or without it, in groups of several ranks."""

import json
import os
import socket
import sys
from datetime import timedelta

import manager_first
import pytest
from support import forks

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Manager
from torchft_plus.core.process import deadlines

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]


def launch(folder, flags, ranks=2, settings=(), script=manager_first.__file__, status=0):
    """Run two groups under the launcher, and return their logs."""
    command = json.dumps(["python", str(script), str(folder), "2", *flags])
    (folder / "run.toml").write_text(
        f"[fault_tolerance]\nenable = true\n[launch]\nreplicas = 2\nranks_per_replica = {ranks}\n"
        f'max_restarts = 0\nfolder = "{folder / "run"}"\ncommand = {command}\n'
    )
    ended = forks.run(
        [sys.executable, forks.LAUNCHER, "run", str(folder / "run.toml"), *settings],
        capture_output=True,
        text=True,
        timeout=280,
    )
    logs = "".join(path.read_text() for path in sorted(folder.glob("run/**/replica*.log")))
    assert ended.returncode == status, ended.stdout[-3000:] + ended.stderr[-2000:] + logs[-4000:]
    return logs


def torchrun(folder, flags):
    """Run one group of two ranks under torchrun."""
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        variables = {"TORCHFT_LIGHTHOUSE": lighthouse.address(), "REPLICA_ID": "0", "NUM_REPLICA_GROUPS": "1"}
        command = [sys.executable, forks.TORCHRUN, "--nproc-per-node=2", "--local-addr=127.0.0.1"]
        command += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"]
        command += [manager_first.__file__, str(folder), "1", *flags]
        forks.run(command, env=os.environ | variables, check=True, timeout=280)


@pytest.mark.long
def test_a_manager_created_first_trains_under_the_launcher(tmp_path):
    launch(tmp_path, ["--init"])
    manager_first.assert_trained(tmp_path, 4)


def test_a_manager_created_first_trains_under_torchrun(tmp_path):
    torchrun(tmp_path, [])
    manager_first.assert_trained(tmp_path, 2)


def test_a_rank_whose_store_never_starts_names_the_fix(monkeypatch):
    # No signal interrupts the store's call, so pytest's timeout would not end the real wait of 30 minutes.
    monkeypatch.setattr(deadlines, "RANKS_MEET_S", 1)
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        port = unused.getsockname()[1]
        addresses = {"store_addr": "127.0.0.1", "store_port": port, "lighthouse_addr": f"127.0.0.1:{port}"}
        with pytest.raises(ConnectionError, match=r"rank 1 did not reach .* create a Manager on every rank"):
            Manager(rank=1, world_size=2, timeout=timedelta(seconds=1), **addresses)
