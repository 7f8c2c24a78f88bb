"""A ported script runs alone without a Lighthouse address, unless anything suggests that the job has several groups."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from support import forks
from support.ports import free_port

from lighthouse.calls import fetch_status
from lighthouse.common.security import Security
from torchft_plus.core.manager.settings import Settings, SettingsError
from torchft_plus.scripting.torchft_api import alone

SCRIPT = Path(__file__).with_name("alone_script.py")
ENVIRONMENT = os.environ | {
    "PYTHONPATH": str(SCRIPT.parents[4]),
    "NUM_REPLICA_GROUPS": "1",
    "OMP_NUM_THREADS": "1",
}
NOTICE = "this script runs alone"


def torchrun(hosts, per_host):
    sizes = {"WORLD_SIZE": hosts * per_host, "LOCAL_WORLD_SIZE": per_host, "GROUP_WORLD_SIZE": hosts}
    return {"RANK": "0", "MASTER_ADDR": "host", "MASTER_PORT": "1"} | {
        key: str(n) for key, n in sizes.items()
    }


def resolve(environment, min_replica_size=1, **arguments):
    return Settings.resolve(
        min_replica_size=min_replica_size,
        environment={"RANK": "0"} | environment,
        may_run_alone=True,
        **arguments,
    )


POD = {"KUBERNETES_SERVICE_HOST": "host", "HOSTNAME": "job-worker-0"}


@pytest.mark.parametrize(
    ("environment", "arguments", "sign"),
    [
        ({"NUM_REPLICA_GROUPS": "2"}, {}, "NUM_REPLICA_GROUPS is '2'"),
        ({"NUM_REPLICA_GROUPS": ""}, {}, "NUM_REPLICA_GROUPS is ''"),
        ({"REPLICA_GROUP_ID": "0"}, {}, "REPLICA_GROUP_ID"),
        ({"REPLICA_ID": "a_1", "NUM_REPLICA_GROUPS": "1"}, {}, "REPLICA_ID"),
        ({"TORCHFT_LIGHTHOUSE": ""}, {}, "TORCHFT_LIGHTHOUSE is ''"),
        ({"TORCHFT_PLUS_LIGHTHOUSE": "host:1"}, {}, "TORCHFT_PLUS_LIGHTHOUSE"),
        ({"TORCHFT_PLUS_LAUNCHED": "1"}, {}, "TORCHFT_PLUS_LAUNCHED"),
        ({}, {"min_replica_size": 2}, "min_replica_size=2"),
        ({}, {"replica_id": "train_0"}, "replica_id='train_0'"),
        ({}, {"lighthouse_address": ""}, "lighthouse_addr=''"),
        ({}, {"job_id": "mine"}, "job_id='mine'"),
        (torchrun(1, 4), {"group_world_size": 2}, "covers 2 of the job's 4 ranks"),
        ({"SLURM_ARRAY_TASK_ID": "0"}, {}, "SLURM_ARRAY_TASK_ID"),
        ({"LSB_JOBINDEX": "1"}, {}, "LSB_JOBINDEX"),
        ({"SLURM_NTASKS": "2"}, {}, "SLURM_NTASKS is 2"),
        (torchrun(1, 8) | {"SLURM_NTASKS": "8"}, {}, "SLURM_NTASKS is 8"),
        (torchrun(2, 8) | {"SLURM_NTASKS": "1", "SLURM_NNODES": "4"}, {}, "SLURM_NNODES is 4"),
        ({"OMPI_COMM_WORLD_SIZE": "2"}, {}, "OMPI_COMM_WORLD_SIZE"),
        (torchrun(2, 8) | {"JOB_COMPLETION_INDEX": "0"}, {}, "JOB_COMPLETION_INDEX"),
        (torchrun(1, 8) | POD, {}, "the pod job-worker-0"),
    ],
)
def test_a_sign_of_other_groups_keeps_the_error(environment, arguments, sign):
    with pytest.raises(SettingsError, match=f"no Lighthouse address.*{sign}.*`torchft-plus run`"):
        resolve(environment, **arguments)


@pytest.mark.parametrize(
    "environment",
    [
        {},
        {"LSB_JOBINDEX": "0", "SGE_TASK_ID": "undefined", "SLURM_NTASKS": "1", "HOSTNAME": "node-7"},
        torchrun(2, 8) | {"SLURM_NTASKS": "2", "SLURM_NNODES": "2"} | POD,
        {
            "WORLD_SIZE": "8",
            "MASTER_ADDR": "host",
            "MASTER_PORT": "1",
            "SLURM_NTASKS": "8",
            "SLURM_NNODES": "2",
        },
        {"NUM_REPLICA_GROUPS": "1", "SLURM_ARRAY_TASK_ID": "3"},
    ],
)
def test_a_single_torch_job_may_run_alone(environment):
    assert resolve(environment).lighthouse_address == ""


def test_the_store_gets_only_the_port_and_every_run_has_a_token(monkeypatch):
    store = dist.HashStore()
    store.set("torchft_plus/alone//1/1", "")  # The other rank has come.
    monkeypatch.setattr(alone.group_store, "connect", lambda _: store)
    monkeypatch.setattr(alone, "_announce", lambda: None)
    with contextlib.ExitStack() as servers:
        monkeypatch.setattr(alone, "atexit", SimpleNamespace(register=servers.callback))
        settings = alone.with_own_lighthouse(
            resolve(torchrun(1, 2) | {"MASTER_ADDR": "127.0.0.1"}, security=Security())
        )
        assert settings.security == Security.resolve({})
        assert fetch_status(settings.lighthouse_address).jobs == []
    assert store.num_keys() == 3, "the count of Managers, and one key for each rank"
    assert store.get("torchft_plus/alone//1/0").decode() == settings.lighthouse_address.rpartition(":")[2]


def test_only_a_lone_process_runs_with_nowhere_to_store_a_token(monkeypatch):
    for name in ("XDG_STATE_HOME", "TMPDIR"):
        monkeypatch.setenv(name, str(SCRIPT))
    assert len({"", resolve({}).security.token, resolve({}).security.token}) == 3
    with pytest.raises(SettingsError, match="TORCHFT_PLUS_TOKEN"):
        resolve(torchrun(1, 2))


def run(folder, *words, **variables):
    command = [sys.executable, *map(str, words)]
    return forks.Popen(command, cwd=folder, env=ENVIRONMENT | variables, stderr=subprocess.PIPE, text=True)


def check(folder, *processes):
    """The script saves its weights, and those of the same loop in plain torch."""
    written = "".join(one.communicate(timeout=200)[1] for one in processes)
    assert [one.returncode for one in processes] == [0] * len(processes), written
    assert written.count(NOTICE) == 1 and "Traceback" not in written
    torch.testing.assert_close(*torch.load(folder / "weights.pt", weights_only=True))


@pytest.mark.slow
@pytest.mark.feature("Alone under `python` or `torchrun`", "plain")
def test_a_script_runs_under_python(tmp_path):
    check(tmp_path, run(tmp_path, SCRIPT))


@pytest.mark.long
def test_a_script_runs_under_torchrun(tmp_path):
    check(tmp_path, run(tmp_path, forks.TORCHRUN, "--standalone", "--nproc-per-node=2", SCRIPT))


@pytest.mark.long
def test_no_rank_runs_alone_unless_all_do(tmp_path):
    group = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": "2"}
    (tmp_path / "impatient.py").write_text(
        "import runpy; from torchft_plus.core.process import deadlines;"
        f"deadlines.RANKS_MEET_S = 2; runpy.run_path({str(SCRIPT)!r}, run_name='__main__')"
    )
    ranks = (
        run(tmp_path, "impatient.py", RANK="0", **group),
        run(tmp_path, SCRIPT, RANK="1", REPLICA_ID="a_0", **group),
    )
    first, second = (one.communicate(timeout=200)[1] for one in ranks)
    assert "on all of them or on none" in first and "REPLICA_ID is 'a_0'" in second
    assert NOTICE not in first and not (tmp_path / "weights.pt").exists()
