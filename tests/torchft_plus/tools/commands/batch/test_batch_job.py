"""The decisions of a SLURM batch job."""

import argparse
import math
import os
import signal
import subprocess
from dataclasses import replace
from signal import SIGTERM, SIGUSR1

import pytest

from torchft_plus.core.config import ConfigError, secret_arguments
from torchft_plus.core.config.paths import Expander, for_shell, if_path_for_shell
from torchft_plus.tools.commands.batch import decisions, hosts_job, one_job, two_jobs
from torchft_plus.tools.commands.batch.decisions import Job, Next, Start
from torchft_plus.tools.commands.batch.launches import Launches

LINE = "7|RUNNING|1000|N/A|None|train|2|n[1-2]"
JOB = Job.parse(LINE)


@pytest.mark.parametrize(
    ("status", "job_signal", "has_lost_nodes", "is_preempted", "expected"),
    [
        (0, 0, True, False, Next.END),
        (5, 0, True, False, Next.END),
        (2, SIGUSR1, True, True, Next.END),
        (9, SIGUSR1, True, True, Next.END),
        (1, 0, False, False, Next.END),
        (1, 0, True, False, Next.REQUEST_NODES),
        (143, 0, True, False, Next.REQUEST_NODES),
        (143, SIGTERM, True, False, Next.END),
        (138, SIGTERM, False, False, Next.END),
        (138, 0, True, False, Next.CHAIN),
        (138, SIGUSR1, False, True, Next.REQUEUE),
        (75, 0, False, False, Next.RETRY),
        (75, SIGTERM, False, False, Next.END),
    ],
)
def test_what_follows_a_launch(status, job_signal, has_lost_nodes, is_preempted, expected):
    assert decisions.after_launch(status, job_signal, has_lost_nodes, is_preempted) is expected


def test_the_end_of_a_grace_time_is_not_taken_for_the_time_limit():
    jobs = (JOB, replace(JOB, state="SUSPENDED"), Job.parse(LINE.replace("N/A", "900")), None)
    assert [decisions.stop_signal(job, 950, 60) for job in jobs] == [SIGUSR1, 0, SIGTERM, SIGTERM]
    assert decisions.stop_signal(JOB, 930, 60) == 0


def test_only_a_killed_launcher_is_replaced_and_not_for_ever():
    assert [status for status in (0, 1, 137, 138, 143) if decisions.restarts_launcher(status, [0])] == [137]
    assert not decisions.restarts_launcher(137, range(5))
    assert decisions.restarts_launcher(137, range(0, 9000, 200))


@pytest.mark.parametrize(
    ("nodes", "most", "reason", "advice"),
    [
        ("ab", math.inf, "Resources", "use one job"),
        ("bcd", 1, "PartitionNodeLimit", "at most 1"),
        ("bc", math.inf, "QOSMaxNodePerJobLimit", "--qos"),
        ("bc", math.inf, "PartitionNodeLimit", ""),  # A node is down.
        ("abc", math.inf, "Resources", ""),
        ("", math.inf, "Priority", ""),
    ],
)
def test_only_a_hopeless_request_is_refused(nodes, most, reason, advice):
    text = decisions.why_never(replace(JOB, reason=reason), set(nodes), most, "a")
    assert advice in text and bool(text) == bool(advice)


def test_a_failed_query_does_not_mean_that_the_nodes_are_gone(monkeypatch):
    failures = [ConfigError("the controller is down")]

    def query(*_):
        if failures:
            raise failures.pop()
        return f"{hosts.name}|{LINE}"

    hosts = hosts_job.HostsJob("run", "6", 60)
    monkeypatch.setattr(hosts_job, "query", query)
    monkeypatch.setattr(hosts_job, "_RETRY_EVERY_S", 0)
    assert hosts.find() == JOB


@pytest.mark.parametrize("state", ["PENDING", "COMPLETING"])
def test_only_the_runs_own_job_is_cancelled(monkeypatch, state):
    def query(words, *_):
        calls.append(list(words))
        jobs = {"a|b": "1|RUNNING", f"{hosts.name}0": "2|RUNNING", hosts.name: f"3|{state}"}
        return "\n".join(f"{name}|{job}|N/A|N/A|None|gpu|2|" for name, job in jobs.items())

    calls = []
    hosts = hosts_job.HostsJob("run", "6", 60)
    monkeypatch.setattr(hosts_job, "query", query)
    hosts.release()
    assert calls[1:] == [["scancel", "--quiet", "3"]] * (state == "PENDING")


def test_a_requeued_job_names_the_autosave_that_an_earlier_launch_has_left(tmp_path, monkeypatch):
    calls = []
    monkeypatch.setenv("TORCHFT_PLUS_CHAIN", "7")
    monkeypatch.setenv("TORCHFT_PLUS_DEFAULT_AUTOSAVE", "")
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(Launches, "call", lambda _, words, *__, **___: calls.append(words) or 143)
    options = argparse.Namespace(folder=str(tmp_path), max_jobs=1, share_autosave=True)
    (tmp_path / "7-1/autosave").mkdir(parents=True)
    for name in ("7", "7-1", "7-2", "7-3"):
        Launches(options, ["run.toml"]).train(name, print)
    named = [f"--fault_tolerance.autosave={tmp_path}/7-1/autosave" in words for words in calls]
    assert named == [False, False, True, True]
    assert os.environ["TORCHFT_PLUS_DEFAULT_AUTOSAVE"] == f"{tmp_path}/7-1/autosave"


@pytest.mark.parametrize(("status", "retries"), [(75, decisions.MAX_RETRIES), (1, 0), (2, 0), (9, 0)])
def test_a_job_without_a_usable_quorum_is_requeued_but_not_for_ever(status, retries, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "environ", {"TORCHFT_PLUS_CHAIN": "7", "TORCHFT_PLUS_STEP": str(tmp_path)})
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(Launches, "call", lambda *_, **__: status)
    monkeypatch.setattr(one_job.prctl, "show_as", lambda *_: None)
    folders = [tmp_path / f"nodes-7-{restarts}.aaaa" for restarts in range(decisions.MAX_RETRIES + 1)]
    for nodes in folders:
        nodes.mkdir()
        (nodes / "nodes").touch()
        one_job.main([f"--folder={tmp_path}", "--max-jobs=1", f"--nodes-folder={nodes}", "--name=7", "--"])
    assert [nodes for nodes in folders if (nodes / "retry").exists()] == folders[:retries]


@pytest.fixture
def secret_run(tmp_path, monkeypatch):
    """The options and the words of a batch script whose run is only valid with its secret overrides."""
    workers = '--launch.workers=[{name = "judge", command = ["true"], env = {KEY = "k"}}]'
    secret = secret_arguments.encoded([f"--launch.env.OUT={tmp_path}", workers])
    monkeypatch.setattr(os, "environ", {"TORCHFT_PLUS_CHAIN": "7", secret_arguments.VARIABLE: secret})
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    (tmp_path / "run.toml").write_text(
        '[fault_tolerance]\nenable = true\nautosave = "$OUT/saves"\n'
        '[launch]\nreplicas = 2\ncommand = ["python", "train.py"]\nhost_python = "/opt/python"\n'
        '[[chaos]]\nevery_s = 1\nkill = "judge_0"\n'
    )
    options = argparse.Namespace(folder=str(tmp_path), check=True, name="run", job="7", grace_s=60)
    return options, [str(tmp_path / "run.toml")]


def test_the_check_on_a_granted_node_has_the_secret_overrides(secret_run, tmp_path, monkeypatch):
    options, words = secret_run
    calls = []
    monkeypatch.setattr(Launches, "call", lambda _, words: calls.append((words, dict(os.environ))) or 0)
    assert two_jobs._BatchJob(options, 0, [], words)._check_on_host(JOB) == 0
    ((command, environment),) = calls
    assert "/opt/python" in command and "launch.env" not in str(command)
    assert f"--launch.env.OUT={tmp_path}" in environment[secret_arguments.VARIABLE]


def test_a_second_step_finds_the_status_of_a_run_with_secret_overrides(secret_run, tmp_path):
    (tmp_path / "7").mkdir()
    (tmp_path / "7/summary.json").write_text('{"exit_code": 5}')
    assert Launches(*secret_run).verdict("7", 0) == 5


def test_a_script_that_does_not_mark_the_launchers_step_is_refused(tmp_path, monkeypatch, capsys):
    monkeypatch.delenv("TORCHFT_PLUS_STEP", raising=False)
    with pytest.raises(SystemExit, match="2"):
        one_job.main([f"--folder={tmp_path}", "--max-jobs=1", f"--nodes-folder={tmp_path}", "--name=7", "--"])
    assert "print it again with `torchft-plus slurm`" in capsys.readouterr().err


@pytest.mark.parametrize("text", ["~/$A/${A}x", "/a$$A/`id`/$(id)/'*\"", "--image=~/a", "--image=$A/b", "~"])
def test_bash_expands_a_path_as_the_launcher_does(text):
    paths = Expander({"HOME": "/my home", "A": "* $HOME", "PATH": os.environ["PATH"]})
    script = f"printf '%s\\n' {for_shell(text)} {if_path_for_shell(text)}"
    printed = subprocess.check_output(
        ["bash", "--norc", "-c", script], env=paths.environment, text=True, timeout=60
    )
    assert printed.splitlines() == [paths.path(text, "key"), paths.if_path(text, "key")]


def test_the_folder_of_the_nodes_names_the_start():
    assert [Start.of_folder(name).succession for name in ("nodes-7.aB3x", "nodes-7-12.0000")] == [
        "7.0",
        "7.12",
    ]
    assert Start.of_folder("7-1") is None


def test_only_a_later_start_of_the_same_job_ends_a_launcher(tmp_path, monkeypatch):
    monkeypatch.setattr(one_job, "_LIST_EVERY_S", 0)
    (tmp_path / "nodes-7-5.old0").mkdir()
    later_starts = one_job._LaterStarts(tmp_path / "nodes-7-1.mine")
    found = []
    for name in ("nodes-7-1.mine", "nodes-7.aaaa", "nodes-8-2.aaaa", "nodes-77-2.aaaa", "nodes-7-2.aaaa"):
        (tmp_path / name).mkdir()
        found.append(later_starts.has_found_one())
    assert found == [False, False, False, False, True]


@pytest.mark.parametrize(("listed", "expected"), [("", False), ("1", False), ("2", True)])
def test_only_a_running_later_start_takes_the_hosts_job(listed, expected, monkeypatch):
    monkeypatch.setattr(hosts_job, "query", lambda *_: listed)
    assert hosts_job.HostsJob("run", "6", 60).has_later_start(1) is expected
