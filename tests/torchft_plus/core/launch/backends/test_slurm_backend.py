"""The backend of an allocation, and the shell code of its guards, against a model of SLURM's commands."""

import os
import subprocess

import pytest

from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.backends import slurm, slurm_growth, slurm_status
from torchft_plus.core.launch.backends.slurm import SlurmBackend
from torchft_plus.core.launch.backends.slurm_commands import without_job
from torchft_plus.core.launch.backends.slurm_growth import RunJobs
from torchft_plus.core.launch.policy.host_status import Cause, HostPhase
from torchft_plus.tools.commands.batch import decisions, hosts_job
from torchft_plus.tools.commands.batch.decisions import Job

EXTRA = ("extra-0",)


class Site:
    """Hides its nodes. Job 7 is the first allocation."""

    def __init__(self):
        self.jobs = {"7": ["RUNNING", "n[1-256]", "hosts"]}
        self.calls = []
        self.sbatch_error = ""

    def query(self, words, *_):
        self.calls.append(" ".join(words))
        name = next((word.partition("=")[2] for word in words if word.startswith("--job-name=")), "")
        if "--states=all" in words:
            rows = self.jobs.items()
            return "\n".join(
                f"{job}|{state}|0|1:00|N/A|{nodes}|None|{name}" for job, (state, nodes, name) in rows
            )
        if "node" in words:
            raise ConfigError("Access/permission denied")
        if words[0] == "sbatch":
            job = str(7 + len(self.jobs))
            if self.sbatch_error != "refused":
                self.jobs[job] = ["PENDING", "", name]
            if self.sbatch_error:
                raise ConfigError(self.sbatch_error)
            return f"{job};cluster"
        if words[0] == "scancel":
            for job, row in self.jobs.items():
                if job in words:
                    row[0] = "COMPLETING"
        return "Partition=gpu" if words[0] == "scontrol" else "1:00:00"

    def count(self, text):
        return sum(text in call for call in self.calls)


@pytest.fixture
def site(monkeypatch):
    site = Site()
    for module in (slurm, slurm_growth, slurm_status):
        monkeypatch.setattr(module, "query", site.query)
    monkeypatch.setattr(slurm, "route_to", lambda *_: "192.0.2.9")
    return site


def test_hundreds_of_nodes_need_one_listing_in_a_turn(site, monkeypatch):
    monkeypatch.setattr(slurm, "_LIST_EVERY_S", 3600)
    backend = SlurmBackend("7", {}, most_extra=256)
    try:
        assert backend.neighbour == "n1"
        site.calls.clear()
        for _ in range(100):
            assert all(backend.observe()[host].has_node for host in backend.hosts)
            assert backend.poll() == []
        assert site.calls == []
    finally:
        backend.close(keep_agents=True)

    jobs = RunJobs("7", {}, 256, 60)
    site.calls.clear()
    for allocation in jobs.reserve:
        jobs.submit(allocation)
    assert (site.count("--partition=gpu --time=1:00:00"), len(site.calls)) == (256, 258)
    site.calls.clear()
    assert len(jobs.look()) == 512
    assert len(site.calls) == 1


def test_the_next_launcher_finds_the_jobs_and_cancels_only_those_of_its_run(site):
    RunJobs("7", {}, 2, 60).submit(("extra-1",))
    site.jobs["8"][:2] = ["RUNNING", "x5"]
    site.jobs["10"] = ["RUNNING", "x7", "torchft-plus-more-77-0"]
    site.jobs["7"][1] = "n2"
    jobs = RunJobs("7", {}, 2, 60, used_hosts={"n1", "n2", "extra-1"})
    found = {host: (status.node, status.has_node) for host, status in jobs.look().items()}
    assert found == {
        "n1": ("n1", False),
        "n2": ("n2", True),
        "extra-1": ("x5", True),
    }
    jobs.cancel_extra_jobs()
    assert [job for job, row in site.jobs.items() if row[0] == "RUNNING"] == ["7", "10"]


@pytest.mark.parametrize(("error", "phase"), [("refused", HostPhase.GONE), ("timed out", HostPhase.QUEUED)])
def test_a_failed_sbatch_counts_only_if_it_has_left_no_job(site, error, phase):
    site.sbatch_error = error
    jobs = RunJobs("7", {}, 1, 60)
    jobs.submit(EXTRA)
    assert jobs.look()["extra-0"].phase is phase
    jobs.cancel(EXTRA)
    assert "extra-0" not in jobs.look()


def test_no_node_is_requested_once_the_first_allocation_has_ended(site):
    jobs = RunJobs("7", {}, 1, 60)
    site.jobs["7"][0] = "TIMEOUT"
    assert {status.reason for status in jobs.look().values()} == {"job 7 has reached its time limit"}
    jobs.submit(EXTRA)
    assert jobs.look()["extra-0"].cause is Cause.CANCELLED
    assert not site.count("sbatch")


def install(folder, **programs):
    for name, script in programs.items():
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)


def test_a_silent_scancel_does_not_hold_the_exit(tmp_path, monkeypatch, caplog):
    rows = "7|RUNNING|0|1:00|N/A|n1|None|hosts\n8|RUNNING|0|1:00|N/A|n2|None|torchft-plus-more-7-0"
    install(tmp_path, squeue=f"echo '{rows}'", scancel="exec /bin/sleep 20")
    monkeypatch.setattr(deadlines, "RELEASE_HOSTS_S", 0.1)
    RunJobs("7", {"PATH": str(tmp_path)}, 1, 60).cancel_extra_jobs()
    assert "end with job 7" in caplog.text and "timed out" in caplog.text


WAIT = ["sleep"] * 3
GUARD = "StepId=7.0 NodeList=n1 Nodes=1 Name=guard Network=(null)"


@pytest.mark.parametrize(
    ("scontrol", "before"),
    [
        (f"echo '{GUARD}'; echo 'StepId=8.batch Name=batch '", []),
        (
            f"echo '{GUARD}'; [ $5 = 7 ] || echo 'StepId=8.0 Name=agent-extra-0 '",
            ["--signal=TERM 8.0", *WAIT],
        ),
        (f"echo '{GUARD}'; [ $5 = 7 ]", ["--signal=TERM 7 8", *WAIT]),
        ("echo 'StepId=7.extern Name=extern '", ["--signal=TERM 7 8", *WAIT]),
    ],
    ids=["saved", "an additional node saves", "no answer", "hidden steps"],
)
def test_a_drain_ends_early_only_if_it_sees_that_the_agents_have_exited(tmp_path, scontrol, before):
    install(
        tmp_path,
        squeue="printf '7 hosts\n8 torchft-plus-more-7-0\n77 other\n9 torchft-plus-more-77-0\n'",
        scontrol=scontrol,
        scancel='echo "$@" >>calls',
        sleep="echo sleep >>calls",
        date="cat calls | wc -l",  # Each call takes a second.
    )
    (tmp_path / "calls").touch()
    job = Job.parse("7|RUNNING|NONE|N/A|None|gpu|1|n1")
    script = hosts_job.HostsJob("run", "6", 3)._drain(job)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    subprocess.run(["sh", "-c", script], cwd=tmp_path, env=environment, check=True, timeout=60)
    assert (tmp_path / "calls").read_text().splitlines() == [*before, "7 8"]


@pytest.mark.parametrize(("given", "passed"), [("other", "other"), ("other,own", "own"), ("all", "own")])
def test_slurms_commands_get_the_sites_variables_and_none_of_the_job(given, passed):
    names = "CONF CONF_SERVER WORKING_CLUSTER JWT SACK_SOCKET SACK_KEY SACK_JWKS"
    of_site = {f"SLURM_{name}": "1" for name in names.split()} | {"PATH": "/bin"}
    of_job = dict.fromkeys(("SLURM_JOB_ID", "SLURM_MEM_PER_CPU", "SLURM_CONFIG_FETCH", "SQUEUE_STATES"), "1")
    environment = of_site | of_job | {"SLURM_CLUSTERS": given, "SLURM_CLUSTER_NAME": "own"}
    assert without_job(environment) == of_site | {"SLURM_CLUSTERS": passed}


def test_a_hopeless_request_is_refused_although_the_nodes_are_private(monkeypatch):
    def query(words, *_):
        if words[0] == "sinfo":
            raise ConfigError("Access/permission denied")
        return f"{hosts.name}|7|PENDING|N/A|N/A|PartitionTimeLimit|gpu|2|"

    monkeypatch.setattr(hosts_job, "query", query)
    hosts = hosts_job.HostsJob("run", "6", 60)
    assert "lower --minutes" in hosts.why_never(hosts.find(), "b1")


@pytest.mark.parametrize(("reason", "has_advice"), [("Priority", False), ("PartitionNodeLimit", True)])
def test_a_request_that_hidden_nodes_keep_from_being_judged_gives_slurms_reason(reason, has_advice):
    text = decisions.why_waiting(decisions.Job.parse(f"7|PENDING|N/A|N/A|{reason}|train|5|"))
    assert text.startswith(f"job 7 waits for the 5 nodes of the groups and spares ({reason}).")
    assert ("lower launch.replicas" in text) == has_advice
