"""The parts of the Monarch backend that need no Monarch. tests/clusters/test_monarch.py has the rest."""

import os
import pickle
import subprocess
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.backends import monarch_mesh
from torchft_plus.core.launch.backends.monarch_function import JobFunction
from torchft_plus.core.launch.backends.monarch_guard import JobGuard
from torchft_plus.core.launch.backends.monarch_job import SlurmSubmission, with_excluded
from torchft_plus.core.launch.backends.monarch_jobs import allocations_of
from torchft_plus.core.launch.backends.monarch_steps import dies_with_one_host, in_own_step, step_of
from torchft_plus.core.launch.backends.slurm_status import ListedJob
from torchft_plus.core.launch.policy.host_status import HostPhase

IN_STEP = {
    "SLURM_JOB_ID": "7",
    "SLURM_STEP_ID": "0",
    "SLURMD_NODENAME": "n1",
    "SLURM_STEP_NUM_NODES": "2",
    "SLURM_STEP_NUM_TASKS": "2",
}
TUNED = {"SLURM_NO_KILL": "set", "SLURM_KILL_BAD_EXIT": "0"}


@pytest.mark.parametrize(
    ("function", "result"),
    [
        (lambda: "none", "none"),
        (lambda number: number, 3),
        (lambda number, /: number, 3),
        (lambda *, number: number, 3),
        (lambda nodes=8: nodes, 8),
        (lambda nodes=8, group=0: (nodes, group), (8, 3)),
        (partial(lambda nodes, number: (nodes, number), 8), (8, 3)),
    ],
)
def test_the_function_gets_the_groups_number_if_it_asks_for_it(function, result):
    assert JobFunction(function, "hosts", 1).call(3) == result


def test_groups_spares_the_reserve_and_workers_have_jobs_of_one_size(tmp_path):
    (tmp_path / "run.toml").write_text(
        '[launch]\nbackend = "monarch"\ncommand = ["true"]\nreplicas = 1\nmax_replicas = 2\nspare_hosts = 1\n'
        "ranks_per_replica = 2\nhosts_per_replica = 2\n"
        '[[launch.workers]]\nname = "a"\ncommand = ["true"]\ncount = 3\nhosts = 3\n'
    )
    assert allocations_of(RunFile.load(tmp_path / "run.toml")) == (
        ("host-0-0", "host-0-1"),
        ("host-1-0", "host-1-1"),
        ("host-2-0", "host-2-1"),
        ("host-a-0", "host-a-1"),
        ("host-a-2",),
    )


@pytest.mark.parametrize("own", ["--exclude=a[1-2]", "--exclude a[1-2]", "-x a[1-2]", "-xa[1-2]"])
def test_an_avoided_node_adds_to_the_users_exclusions(own):
    assert with_excluded(["--exclusive", own], ["n1"])[-1] == "--exclude=a[1-2],n1"


@pytest.mark.parametrize(
    ("variables", "job_text", "site_kills", "dies"),
    [
        ({}, "srun worker", 0, True),
        (TUNED, "#SBATCH --no-kill\nsrun worker", 1, False),
        (TUNED, "srun worker", 0, True),
        (TUNED, "", 1, False),
        ({}, "#SBATCH --no-kill\nsrun worker", 0, True),
        ({"SLURM_NO_KILL": "set"}, "#SBATCH --no-kill\nsrun worker", 0, False),
        ({"SLURM_NO_KILL": "set"}, "#SBATCH --no-kill\nsrun worker", 1, True),
        ({}, "#SBATCH -k\nsrun --no-kill --kill-on-bad-exit=0 worker", 1, False),
        (TUNED, "#SBATCH -k\nsrun -K worker", 0, True),
    ],
)
def test_a_step_survives_a_host_only_with_all_three_settings(variables, job_text, site_kills, dies):
    step = step_of(IN_STEP | variables)
    assert dies_with_one_host(step, job_text, f"KillOnBadExit           = {site_kills}") is dies


def test_a_new_step_must_stand_in_for_the_worker():
    assert step_of({"SLURM_JOB_ID": "7"}) is None
    assert step_of(IN_STEP).has_whole_node
    assert not step_of(IN_STEP | {"SLURM_STEP_NUM_TASKS": "4"}).has_whole_node
    assert not step_of(IN_STEP | {"APPTAINER_CONTAINER": "image"}).has_whole_node

    words = in_own_step(["echo", "a b"], step_of(IN_STEP), {"ROCR_VISIBLE_DEVICES": "0,1"}, Path("agent.log"))

    def output_with(gpus):
        environment = {"PATH": os.environ["PATH"], "ROCR_VISIBLE_DEVICES": gpus}
        return subprocess.run(words[words.index("sh") :], env=environment, capture_output=True).stdout

    assert output_with("0,1") == b"a b\n"
    assert b"other GPUs" in output_with("0,1,2,3")


RUNNING = ListedJob("7", "RUNNING", ("n1", "n2"))


@pytest.mark.parametrize(
    ("listings", "phases"),
    [
        ([RUNNING], ["running", "running"]),
        ([None], []),  # The launcher sees another cluster.
        ([ListedJob("7", "FAILED", ("other",))], []),
        ([RUNNING, None], ["gone", "gone"]),
        ([RUNNING, ListedJob("7", "RUNNING", ("n1",))], ["running", "gone"]),
        ([RUNNING, ListedJob("7", "PENDING", restarts=1), RUNNING], ["gone", "gone"]),
        ([RUNNING, ListedJob("7", "RUNNING", ("n1", "n2"), restarts=1)], ["gone", "gone"]),
    ],
)
def test_a_fixed_meshs_hosts_are_gone_only_on_slurms_word(monkeypatch, listings, phases):
    steps = {node: step_of(IN_STEP | {"SLURMD_NODENAME": node}) for node in ("n1", "n2")}
    watch = monarch_mesh.SlurmWatch({}, hosts_per_replica=2)
    for job in listings:
        monkeypatch.setattr(monarch_mesh, "list_jobs", lambda _, job=job: {"7": job} if job else {})
        statuses = watch.look(steps)
    assert [status.phase.value for status in statuses.values()] == phases


def test_the_guard_ends_the_jobs_that_are_left(tmp_path, monkeypatch):
    (tmp_path / "touching.py").write_text(
        "import pathlib\nclass Job(str):\n    def kill(self):\n        pathlib.Path(self).touch()\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    import touching

    guard = JobGuard()
    for number, name in enumerate(["missing/raises", "ended", "left"]):
        guard.add(number, pickle.dumps(touching.Job(tmp_path / name)))
    del sys.modules["touching"]
    guard.remove(1)
    guard.close(60)
    assert [(tmp_path / name).exists() for name in ("ended", "left")] == [False, True]


@pytest.mark.parametrize(("avoided", "reason"), [(["n1"], "Resources"), ([], "PartitionTimeLimit")])
def test_a_job_that_was_given_up_in_the_queue_stays_gone_if_it_starts(monkeypatch, avoided, reason):
    monkeypatch.setattr(SlurmSubmission, "_serve", lambda _: None)
    submission = SlurmSubmission(SimpleNamespace(_slurm_args=[]), ("h",), None, avoided)
    submission.id = "7"
    submission._submitted_s -= 1e6
    for listed in (ListedJob("7", "PENDING", reason=reason), ListedJob("7", "RUNNING", ("n2",))):
        assert submission.statuses({"7": listed})["h"].phase is HostPhase.GONE
        submission.retire()
