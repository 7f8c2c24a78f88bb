"""``launch.alert_command``: when it runs, what it gets, and that it cannot harm the run."""

import argparse
import io
import json
import os
import signal
from pathlib import Path

import pytest
from rich.console import Console
from support.launching import eventually, scripted

from lighthouse.history.event import Event
from lighthouse.history.step_unit import StepUnit
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.launch.alerts import command
from torchft_plus.core.launch.alerts.command import AlertCommand
from torchft_plus.core.launch.alerts.conditions import Alert, Conditions, Kind, Observation
from torchft_plus.core.launch.alerts.messages import end_alert
from torchft_plus.tools.commands.batch import one_job, two_jobs
from torchft_plus.tools.commands.batch.decisions import Job
from torchft_plus.tools.commands.batch.launches import Launches
from torchft_plus.tools.runs import run as runs
from torchft_plus.tools.runs.check import check

ALERT = Alert(Kind.SAVES_FAIL, "cannot save", 7)


class Watched:
    """A run with the default timeouts, whose steps take a second."""

    def __init__(self, **earlier):
        self.conditions = Conditions(60, 1800, **earlier)
        self.commit = earlier.get("commit", 0)
        self.now_s = 0

    def passes(self, seconds, trains=False, normal_s=1.0, **seen):
        alerts = []
        for _ in range(seconds):
            self.now_s += 1
            self.commit += trains
            alerts += self.conditions.look(Observation(self.commit, StepUnit(), normal_s, **seen), self.now_s)
        return alerts

    def log(self, kind, name=""):
        fields = {"name": name, "commit": self.commit, "text": "the disk is full"}
        self.conditions.feed(Event("a", 0, self.now_s, kind, "a", fields))


def test_a_standstill_is_reported_once_and_again_after_progress():
    run = Watched()
    assert run.passes(5, trains=True) + run.passes(300) == []
    (alert,) = run.passes(9_000, cause="a has died")
    assert (alert.kind, alert.step) == (Kind.NO_PROGRESS, 5) and alert.text.endswith("a has died")
    run.commit = 2  # A total loss is no progress.
    assert run.passes(9_000) == []
    assert len(run.passes(1, trains=True) + run.passes(9_000)) == 1


def test_a_start_a_recovery_a_long_step_and_a_stop_are_no_standstill():
    run = Watched()
    assert run.passes(9_000) + run.passes(1, trains=True) + run.passes(9_000, normal_s=None) == []
    assert run.passes(1, trains=True) + run.passes(1_700, is_working=True) + run.passes(200) == []
    assert run.passes(1, trains=True) + run.passes(2_000, normal_s=900.0) == []
    assert run.passes(1, trains=True) + run.passes(9_000, is_ending=True) == []
    assert len(run.passes(1_900, is_working=True)) == 1


def test_groups_that_are_given_up_one_by_one_cause_few_alerts_and_none_is_left_out():
    run = Watched(commit=3, given_up=["0"])
    alerts = []
    for count in range(1, 101):
        alerts += run.passes(2, trains=True, given_up=dict.fromkeys(map(str, range(count)), "an error"))
    alerts += run.passes(3_600, trains=True, given_up=dict.fromkeys(map(str, range(100)), "an error"))
    assert len(alerts) == 4 and alerts[0].text == "has given up 1, and continues: an error"
    assert [name for alert in alerts for name in alert.details["groups"]] == list(map(str, range(1, 100)))


def test_a_failed_save_is_reported_once_unless_another_group_makes_up_for_it():
    run = Watched()
    run.log("not_saved", "checkpoint-1")
    run.log("saving", "checkpoint-5")
    assert run.passes(100, trains=True) == []
    run.log("saved", "checkpoint-5")
    for expected in (["cannot save: the disk is full"], [], []):
        run.log("not_saved", "checkpoint-200")
        run.log("saved", "autosave")
        assert [alert.text for alert in run.passes(100, trains=True)] == expected
    run.log("saved", "checkpoint-500")
    run.log("not_saved", "checkpoint-600")
    run.log("not_saved", "checkpoint-600")
    assert len(run.passes(1)) == 1


@pytest.mark.parametrize(
    ("status", "summary", "continues", "text"),
    [
        (0, {"finished": True, "steps": 9, "saved_step": 9}, False, "has finished at step 9, with status 0"),
        (
            138,
            {"stopped": True, "steps": 2, "saved_step": 2, "steps_per_commit": 5, "reason": "SIGUSR1."},
            True,
            "has stopped at step 10, with status 138: SIGUSR1. Step 10 is saved. It is launched again",
        ),
        (
            1,
            {"steps": 0, "reason": "no module"},
            False,
            "has failed before its first step, with status 1: no module. It is not launched again",
        ),
        (2, {}, None, "has failed, with status 2: no folder. Its scheduler may launch it again"),
    ],
)
def test_the_end_says_what_has_happened_and_what_follows(status, summary, continues, text):
    assert end_alert(status, summary, "no folder", continues).text == text


def run_file(folder, *words, more=""):
    path = folder / "llama.toml"
    path.write_text(
        f'[fault_tolerance]\nenable = true\n[launch]\ncommand = ["true"]\nalert_command = {json.dumps(words)}\n{more}'
    )
    return RunFile.load(path)


def recording(folder):
    return "sh", "-c", f"cat >> {folder}/alerts"


def received(folder):
    file = folder / "alerts"
    return list(map(json.loads, file.read_text().splitlines())) if file.exists() else []


def deliver(run, *alerts, limit_s=60.0, **environment):
    sender = AlertCommand(run, {"PATH": os.environ["PATH"], **environment})
    for alert in alerts:
        sender.send(alert)
    sender.finish(limit_s)


def test_neither_the_message_nor_the_environment_has_a_secret(tmp_path):
    script = f"cat > {tmp_path}/alerts; env > {tmp_path}/env"
    run = run_file(tmp_path, "sh", "-c", script, more='env = {HOOK = "of-the-run"}')
    text = "cannot save:\nof-the-run\x1b hf_abcdef the-run-token s3://me:word@host/a?sign=abc " + "x" * 9_000
    deliver(run, Alert(Kind.SAVES_FAIL, text, 7), HF_TOKEN="hf_abcdef", TORCHFT_PLUS_TOKEN="the-run-token")
    (alert,) = received(tmp_path)
    assert alert["message"].startswith("The run llama cannot save: *** *** *** s3://***@host/a?*** x")
    assert len(alert["message"]) <= 1_000 and (alert["event"], alert["step"]) == ("saves_fail", 7)
    variables = (tmp_path / "env").read_text()
    assert "HOOK=of-the-run" in variables and "the-run-token" not in variables


def test_the_manual_has_every_field_and_event(tmp_path):
    page = (Path(__file__).parents[4] / "docs/alerts.md").read_text()
    run = Watched(commit=1)
    alerts = [end_alert(0, {}, "", False), *run.passes(400, given_up={"a": ""})]
    deliver(run_file(tmp_path, *recording(tmp_path)), *alerts)
    names = {name for alert in received(tmp_path) for name in alert} | set(Kind)
    assert len(received(tmp_path)) == 3 and [name for name in names if f"`{name}`" not in page] == []


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (["no-such-program"], "no-such-program cannot be run"),
        (["sh", "-c", "head -c 30000000 /dev/zero; echo; echo refused; exit 3"], "status 3: refused"),
    ],
)
def test_a_command_that_fails_is_logged_once(words, problem, tmp_path, caplog):
    deliver(run_file(tmp_path, *words), ALERT, ALERT)
    (record,) = caplog.records
    assert problem in record.getMessage()


@pytest.mark.parametrize("ends_by", ["its deadline", "the end of the run"])
def test_a_command_that_hangs_is_killed_with_its_children(ends_by, tmp_path, caplog, monkeypatch):
    script = f"trap '' TERM; sleep 600 & echo $! > {tmp_path}/pid; mv {tmp_path}/pid {tmp_path}/child; wait"
    sender = AlertCommand(run_file(tmp_path, "sh", "-c", script), os.environ)
    monkeypatch.setattr(command, "COMMAND_S", 3.0 if ends_by == "its deadline" else 600.0)
    sender.send(ALERT)
    eventually((tmp_path / "child").exists)
    sender.finish(600.0 if ends_by == "its deadline" else 0.0)
    child = Path(f"/proc/{(tmp_path / 'child').read_text().strip()}/cwd")
    eventually(lambda: not child.exists())
    assert "was killed" in caplog.text


def test_a_child_may_complete_the_delivery_and_a_signal_does_not_end_the_wait(tmp_path):
    script = f"exec 3<&0; (sleep 0.5; kill -TERM {os.getpid()}; cat <&3 > {tmp_path}/alerts) &"
    signals = []
    previous = signal.signal(signal.SIGTERM, lambda *_: signals.append("SIGTERM"))
    try:
        deliver(run_file(tmp_path, "sh", "-c", script), ALERT)
    finally:
        signal.signal(signal.SIGTERM, previous)
    assert (len(received(tmp_path)), signals) == (1, ["SIGTERM"])


@pytest.mark.parametrize("words", [["no-such-program"], ["python", "no-such.py"], ["$NO_SUCH/alert"]])
def test_a_missing_command_is_a_warning_at_the_start(words, tmp_path, capsys):
    check(run_file(tmp_path, *words), thorough=False)
    assert "can send no alerts: launch.alert_command" in capsys.readouterr().err
    with pytest.raises(ConfigError, match=r"launch\.alert_command is not a command"):
        run_file(tmp_path, "")


def test_a_run_that_cannot_start_is_reported(tmp_path):
    run = run_file(tmp_path, *recording(tmp_path), more='folder = "/dev/null/run"')
    with pytest.raises(ConfigError):
        runs.train(run, {"PATH": os.environ["PATH"]}, Console(file=io.StringIO()))
    (alert,) = received(tmp_path)
    assert (alert["outcome"], alert["exit_code"], alert["continues"]) == ("failed", 2, False)
    assert "launch.folder" in alert["message"]


@pytest.mark.parametrize(
    ("next_launch", "is_handed_over", "expected"),
    [
        ("", False, [None]),
        ("after-75", False, [True]),
        ("never", False, [False]),
        ("parent", False, []),
        ("", True, []),
    ],
)
def test_the_launcher_reports_an_end_only_if_no_other_process_does(
    next_launch, is_handed_over, expected, tmp_path, monkeypatch
):
    def supervise(*_, alerts, **__):
        alerts.is_handed_over = is_handed_over

    monkeypatch.setattr(runs, "supervise", supervise)
    verdict = runs.Verdict(exit_code=75, message="no quorum", folder=tmp_path, summary={})
    monkeypatch.setattr(runs, "verdict_of", lambda *_: verdict)
    environment = {"PATH": os.environ["PATH"], command.NEXT_LAUNCH_VARIABLE: next_launch}
    runs.train(run_file(tmp_path, *recording(tmp_path)), environment, Console(file=io.StringIO()))
    assert [alert["continues"] for alert in received(tmp_path)] == expected


@pytest.mark.parametrize("form", ["one job", "two jobs"])
@pytest.mark.parametrize(
    ("status", "max_jobs", "continues"), [(138, 2, True), (138, 1, False), (75, 1, True), (137, 2, False)]
)
def test_a_batch_job_says_whether_another_launch_follows(
    form, status, max_jobs, continues, tmp_path, monkeypatch
):
    variables = {"TORCHFT_PLUS_CHAIN": "7", "TORCHFT_PLUS_STEP": str(tmp_path), "PATH": os.environ["PATH"]}
    monkeypatch.setattr(os, "environ", variables)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(Launches, "call", lambda *_, **__: status)
    run = str(run_file(tmp_path, *recording(tmp_path)).path)
    options = [f"--folder={tmp_path}", f"--max-jobs={max_jobs}", "--name=7"]
    if form == "one job":
        monkeypatch.setattr(one_job.prctl, "show_as", lambda *_: None)
        (tmp_path / "nodes").touch()
        one_job.main([*options, f"--nodes-folder={tmp_path}", "--", run])
    else:

        class Hosts(argparse.Namespace):
            def __getattr__(self, name):
                return lambda *words, **_: (
                    alerts_before.setdefault(words[:1], len(received(tmp_path))) and None
                )

        alerts_before = {}
        hosts = Hosts(find=lambda: Job.parse("8|RUNNING|1000|N/A|None|train|2|n[1-2]"))
        monkeypatch.setattr(two_jobs, "HostsJob", lambda *_: hosts)
        limits = ["--minutes=9", "--warning-s=9", "--grace-s=9"]
        two_jobs.main([*options, *limits, "--job=7", "--script=job.sh", "--", "--", run])
        # A requeue ends the job at once, and the next job must not wait for the command.
        assert (alerts_before.get(("scontrol",), 1), alerts_before.get(("sbatch",), 0)) == (1, 0)
    assert [(alert["exit_code"], alert["continues"]) for alert in received(tmp_path)] == [(status, continues)]


@pytest.mark.long
def test_a_run_reports_its_troubles_and_its_end_through_a_command_that_fails(tmp_path):
    words = ["sh", "-c", f"cat >> {tmp_path}/alerts; exit 1"]
    step = f"""
alerts = Path({str(tmp_path / "alerts")!r})
if step == 4 and GROUP == 0:
    emit("not_saved", step=4, commit=4, text="the disk is full")
    emit("not_saved", step=4, commit=4, text="the disk is full")
    wait(lambda: alerts.exists() and "no_progress" in alerts.read_text())
elif step == 4:
    wait(lambda: alerts.exists() and "no_progress" in alerts.read_text())
if step == 5 and GROUP == 1:
    os._exit(80)
elif step == 5:
    wait(lambda: "group_given_up" in alerts.read_text())
"""
    table = f"alert_command = {json.dumps(words)}\nhang_timeout_s = 0"
    run = scripted(
        tmp_path, table, fault_tolerance="timeout_ms = 1000", STEP=step, TORCHFT_PLUS_NEXT_LAUNCH=""
    )
    status, output = run.finish()
    alerts = received(tmp_path)
    assert sorted(alert["event"] for alert in alerts) == sorted(Kind), output
    assert (alerts[-1]["exit_code"], alerts[-1]["folder"]) == (status, str(run.folder))
    assert status == run.summary()["exit_code"] and output.count("launch.alert_command") == 1
    assert not run.left_behind()
