"""A rank gets the variables that a real torchrun gives it."""

import multiprocessing
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch.distributed as dist
from support import forks
from support.ports import free_port

from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.host.rank_environment import Place, rank_environment
from torchft_plus.core.manager.control.leader import _must_unwind
from torchft_plus.core.process.launch_id import new_incarnation

OWN_VALUES = {"TORCHELASTIC_RUN_ID", "TORCHELASTIC_USE_AGENT_STORE", "TORCHELASTIC_ERROR_FILE"}
"""These describe torchrun's own agent."""


@pytest.fixture
def variables(tmp_path):
    """``variables(rank, ...)`` returns the environment of a rank in a group of two hosts with two ranks each."""
    (path := tmp_path / "run.toml").write_text(
        "[launch]\nreplicas = 2\nranks_per_replica = 4\nhosts_per_replica = 2\nbackend = 'slurm'\ncommand = ['x']"
    )

    def variables(rank, incarnation=None, group=1, port=1, inherited=None):
        place = Place(group, 0, incarnation or new_incarnation(None), port, "a:1", Path())
        return rank_environment(inherited or {}, RunFile.load(path), place, rank)

    return variables


@pytest.mark.slow
def test_a_rank_has_all_variables_of_torchrun(variables, tmp_path):
    port, inherited = free_port(), {"PATH": os.environ["PATH"]}
    options = (
        f"--nnodes 2 --nproc-per-node 2 --master-addr 127.0.0.1 --master-port {port} --no-python".split()
    )
    # The parent's variables include those that importing torch has set, but not those that torchrun adds later.
    (tmp_path / "host.py").write_text(
        "import os, sys; from torch.distributed import run; print(*os.environ, flush=True); run.main(sys.argv[1:])"
    )
    hosts = [
        forks.Popen(
            [sys.executable, "host.py", f"--node-rank={host}", *options, "sh", "-c", "env > $RANK"],
            cwd=tmp_path,
            env=inherited,
            stdout=subprocess.PIPE,
            text=True,
        )
        for host in range(2)
    ]
    try:
        others = {"PWD", "SHLVL", "_"}.union(*(host.communicate(timeout=200)[0].split() for host in hosts))
    finally:
        for host in hosts:
            host.kill()
    for rank in range(4):
        lines = (tmp_path / str(rank)).read_text().splitlines()
        stock = {
            name: value for name, _, value in (line.partition("=") for line in lines) if name not in others
        }
        ours = variables(rank, port=port)
        assert OWN_VALUES <= stock.keys() <= ours.keys()
        compared = stock.keys() - OWN_VALUES
        assert {name: ours[name] for name in compared} == {name: stock[name] for name in compared}


def test_the_run_id_names_the_launch(variables):
    first = new_incarnation(None)
    ranks = variables(0, first, group=0), variables(3, new_incarnation(first)), variables(0)
    own, sibling, other = (rank["TORCHELASTIC_RUN_ID"] for rank in ranks)
    assert own == sibling != other


def test_a_torchrun_around_the_launcher_does_not_show(variables):
    outer = dict.fromkeys([*OWN_VALUES, "TORCHELASTIC_RESTART_COUNT", "GROUP_RANK"], "True")
    assert "True" not in variables(0, inherited=outer).values()


def test_torch_takes_the_launcher_for_torchrun_but_the_manager_does_not(variables, monkeypatch):
    monkeypatch.setattr(os, "environ", variables(0))
    monkeypatch.setattr(multiprocessing, "parent_process", object)
    assert dist.is_torchelastic_launched() and not _must_unwind()
    os.environ["TORCHELASTIC_RUN_ID"] = "of a nested torchrun"
    assert _must_unwind()
