"""The stages and the report of a rehearsal, from scripted events and from real runs."""

import os
import re
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from support import forks, own_processes

from lighthouse.common import exit_status
from lighthouse.common.reservations import Code, Reservation, warning_fields
from lighthouse.history.event import Event
from torchft_plus.core.config import RunFile
from torchft_plus.core.config.run_file import NO_FILE
from torchft_plus.core.launch.host.rank_environment import Place, rank_environment
from torchft_plus.core.manager.injected import faults
from torchft_plus.core.manager.job.resuming.rehearsal_guard import RehearsalGuard
from torchft_plus.core.manager.protocol.proof_gate import RESERVATIONS
from torchft_plus.core.process import recorder_notes
from torchft_plus.core.process.verify_orders import REHEARSAL_VARIABLE
from torchft_plus.core.recording import channel
from torchft_plus.tools.verify.rehearsal import one_job, session
from torchft_plus.tools.verify.rehearsal.measurements import Span
from torchft_plus.tools.verify.rehearsal.report import StockTiming, conclude
from torchft_plus.tools.verify.rehearsal.stages import Stage, Stages, StockWatch
from torchft_plus.tools.verify.steps import Agreement

GROUPS = A, B = "replica_0", "replica_1"
C = "replica_2"
SAME_STEPS = Agreement(equal=dict.fromkeys(("batches", "losses"), "steps 1 to 10"), is_complete=True)
ONLY_FAILURES = "--launch.compare_with_stock=false"
LINK_SPANS = {Span.DEAD_LINK, Span.READMIT}


class Script:
    """Plays the launcher and the ranks. A step takes a second."""

    def __init__(self, groups=GROUPS):
        self.stages = Stages(groups, 5400, 2)
        self.groups = groups
        self.members = groups
        self.now_s, self.step, self.injected = 0.0, 0, []
        self.log("launcher", "spawn", replica_id=A)

    def log(self, source, kind, after_s=0.0, **fields):
        self.now_s += after_s
        self.stages.feed(Event(source, 0, self.now_s, kind, fields=fields), self.now_s)
        for fault in self.stages.tick(self.now_s, self.groups):
            self.injected.append((fault.action, fault.target))
            fields = {"action": fault.action, "target": fault.target, "step": fault.step}
            self.stages.feed(Event("launcher", 0, self.now_s, "chaos", fields=fields), self.now_s)

    def train(self, steps, *groups):
        groups = groups or self.groups
        if groups != self.members:
            self.members = groups
            for group in groups:
                self.log(group, "quorum", members=list(groups))
        for _ in range(steps):
            self.step += 1
            self.now_s += 1
            for group in groups:
                self.log(group, "commit", step=self.step, contributed=True)

    def restart(self, *groups):
        for group in groups:
            self.log("launcher", "exit", replica_id=group, first=True, injected=True)
        for group in groups:
            self.log(group, "start", 2)

    def play(self, save_s=1.0, lost_steps=0, steps_without_victim=4):
        self.train(11)
        if len(self.groups) > 1:
            self.train(1)  # The victim's last commit arrives after its kill.
            self.restart(A)
            self.train(steps_without_victim, *self.groups[1:])
            self.train(3)
        self.train(1)
        self.log(A, "saving", step=self.step)
        self.log(A, "saved", save_s, step=self.step)
        self.restart(*self.groups)
        self.step -= lost_steps
        self.train(3)
        return self

    def report(self, *options, finished=False, equal=True, steps=SAME_STEPS, **facts):
        run = RunFile.load(NO_FILE, ['--launch.command=["true"]', "--launch.replicas=2", *options])
        digests = SimpleNamespace(good=equal)
        summary = SimpleNamespace(
            finished=finished,
            steps=self.step,
            divergences=[],
            coded_reservations=[],
            forked_steps=[],
            digests=digests,
            reason="SIGINT",
            halted_for="",
            unaccepted=[],
        )
        vars(summary).update(facts)
        return conclude(run, self.stages, summary, StockTiming(0.8), steps)


def test_a_healthy_job_passes_each_stage():
    script = Script().play()
    assert script.injected == [("kill", A), ("terminate", A), ("terminate", B)]
    assert script.stages.finished and script.stages.passed == list(Stage)[:4]
    assert script.stages.measurements.seconds == {
        Span.START: 1,
        Span.STEP: 1,
        Span.STALL: 3,
        Span.RETURN: 8,
        Span.SAVE: 1,
        Span.STOP: 2,
        Span.RESUME: 5,
    }
    status, report = script.report()
    assert status == 0 and re.search(r"usual step +1.000 s \(1.25 x\) +0.800 s", report)
    assert script.report(equal=False)[0] == 1


def test_the_report_has_the_network_and_its_measured_rate():
    script = Script()
    script.log(A, "start", network="bond0 at 200 Gb/s")
    for seconds in (4, 0, 1):
        script.log(A, "fetched", size_bytes=10**9, seconds=seconds)
    report = script.play().report()[1]
    assert re.search(r"state served on +bond0 at 200 Gb/s", report) and "250.0 MB/s" in report


def test_a_window_is_compared_with_as_many_steps_of_the_stock_job():
    script = Script()
    script.log(A, "plan", steps_per_commit=4)
    seconds = script.play().stages.measurements.seconds
    assert (seconds[Span.STEP], seconds[Span.STALL]) == (0.25, 2.25)
    assert re.search(r"usual step +0.250 s \(0.31 x\) +0.800 s", script.report()[1])


def test_the_verdict_says_how_far_the_stock_job_was_compared():
    script = Script().play()
    status, report = script.report(steps=Agreement(differences=["step 3 differs"]))
    assert status == 7 and report.endswith("Not stock: step 3 differs.")
    status, report = script.report()
    verdict = report.splitlines()[-1]
    assert status == 0 and verdict.startswith("Passed: ")
    assert "the same batches, losses. Its weights and its steps after the first 10 were not" in verdict


@pytest.mark.parametrize("save_s", [1, 1000], ids=["in time", "near a limit"])
@pytest.mark.parametrize(
    "steps",
    [
        Agreement(not_compared=["steps: why"]),
        Agreement(equal={"losses": "steps 1 to 2"}, not_compared=["step 3 and later ones: why"]),
        Agreement(equal={"batches": "all"}, not_compared=["losses, gradient norms: why"], is_complete=True),
    ],
    ids=["no step", "some steps", "no numbers"],
)
def test_a_rehearsal_that_could_not_compare_does_not_pass(steps, save_s):
    status, report = Script().play(save_s).report(steps=steps)
    verdict = report.splitlines()[-1]
    assert status == 5 and verdict.startswith("Inconclusive: ") and "Passed" not in report
    assert steps.not_compared[0] in verdict and ONLY_FAILURES in verdict


@pytest.mark.parametrize(
    ("options", "window", "why"), [([ONLY_FAILURES], 1, "on request"), ([], 4, "DiLoCo")]
)
def test_only_the_user_exempts_a_job_from_the_comparison(options, window, why):
    script = Script()
    script.log(A, "plan", steps_per_commit=window)
    status, report = script.play().report(*options, steps=Agreement())
    verdict = report.splitlines()[-1]
    assert status == 0 and verdict.startswith("Passed without a comparison: ") and why in verdict


@pytest.mark.parametrize("options", [[], [ONLY_FAILURES]])
def test_a_known_difference_passes_only_if_it_is_accepted(options):
    script = Script().play()
    found = [Reservation(Code.DIVERGED, "it has diverged")]
    status, report = script.report(*options, coded_reservations=found, unaccepted=["diverged"])
    verdict = report.splitlines()[-1]
    assert status == 7 and "it has diverged [diverged]" in verdict and "accept_differences" in verdict
    assert script.report(*options, coded_reservations=found)[0] == 0


def test_a_job_that_stops_for_a_difference_is_not_stock():
    script = Script()
    script.log("launcher", "exit", replica_id=A, first=True, status=2)
    status, report = script.report(halted_for="same_data", reason="The run ends: split the data.")
    assert status == 7 and report.endswith("Not stock: the job has stopped itself: split the data.")


def test_an_accepted_difference_is_named_but_excuses_no_step():
    accepted = [Reservation(Code.LOSS_NEEDS_WHOLE_BATCH, "the loss differs")]
    steps = Agreement(differences=["step 1 differs"])
    status, report = Script().play().report(steps=steps, coded_reservations=accepted)
    verdict = report.splitlines()[-1]
    assert status == 7 and "may be loss_needs_whole_batch" in verdict and ONLY_FAILURES in verdict


def test_the_stock_job_has_a_deadline():
    watch = StockWatch(10)
    for now_s in (100, 110, 111):
        assert not watch.finished
        watch.tick(now_s, [])
    assert watch.finished


def test_a_single_group_is_only_stopped():
    script = Script((A,)).play()
    assert script.injected == [("terminate", A)] and script.report()[0] == 0


def test_a_job_that_repeats_a_step_fails():
    status, report = Script().play(lost_steps=1).report()
    assert status == 1 and "it stopped after step 20, and continued with step 20" in report
    assert re.search(r"without repeating a step +FAILED", report)


def test_a_job_that_resumes_from_a_later_step_fails():
    status, report = Script().play(lost_steps=-1).report()
    assert status == 1 and "after step 20, and continued with step 22. It has loaded another run's" in report
    assert re.search(r"without repeating a step +FAILED", report)


def test_a_job_that_would_continue_an_earlier_run_is_inconclusive():
    script = Script()
    script.log("launcher", "exit", replica_id=A, first=True, status=2)
    script.log(A, "fatal", status=2, reason="it would continue a run", cause="earlier_run")
    status, report = script.report(steps=Agreement(differences=["step 1 differs"]))
    assert (status, report) == (5, "Inconclusive: it would continue a run.")


@pytest.mark.parametrize(("lost_steps", "status"), [(0, 0), (1, 1)])
def test_a_job_that_starts_from_another_folder_is_rehearsed_from_that_step(lost_steps, status):
    script = Script()
    script.step = 500
    script.log(A, "quorum", base_step=500, in_sync=True)
    outcome, report = script.play(lost_steps=lost_steps).report()
    assert script.injected == [("kill", A), ("terminate", A), ("terminate", B)]
    assert outcome == status and ("after step 520, and continued with step 520" in report) == bool(status)


@pytest.mark.parametrize(
    ("rehearses", "is_first", "value"), [(True, True, "first"), (True, False, "later"), (False, True, None)]
)
def test_the_ranks_know_their_incarnation_in_a_rehearsal(rehearses, is_first, value):
    run = RunFile.load(NO_FILE, ['--launch.command=["true"]', f"--launch.rehearse={str(rehearses).lower()}"])
    place = Place(0, 0, "incarnation", 1, "127.0.0.1:1", Path("events"), is_first=is_first)
    assert rank_environment({}, run, place, 0).get(REHEARSAL_VARIABLE) == value


@pytest.mark.parametrize(
    ("step", "is_late", "ends"), [(0, False, False), (500, False, True), (4, True, False)]
)
def test_a_script_is_ended_unless_it_starts_at_step_0_or_is_late(monkeypatch, step, is_late, ends):
    statuses = []
    monkeypatch.setenv(REHEARSAL_VARIABLE, "first")
    monkeypatch.setattr(exit_status, "end_now", lambda message, status: statuses.append(status))
    script = Script()
    guard = RehearsalGuard(
        settings=SimpleNamespace(group_rank=0),
        status=SimpleNamespace(head=SimpleNamespace(step=step)),
        peers_hold_state=lambda: is_late,
        events=SimpleNamespace(emit=partial(script.log, A)),
    )
    guard.before_first_step()
    assert statuses == [2] * ends and bool(script.stages.refusal) == ends


def test_a_stop_is_held_against_the_warning_of_slurm():
    script = Script().play(save_s=200)
    assert script.report()[0] == 0
    status, report = script.report("--launch.backend=slurm")
    assert status == 8 and "from SIGTERM to the last exit took 3.4 min, so raise --warning-s" in report


def test_a_failure_that_was_not_injected_ends_the_rehearsal():
    script = Script()
    script.train(11)
    script.restart(A)
    script.log("launcher", "exit", replica_id=A, first=True, status=1, last_line="out of memory")
    status, report = script.report()
    assert script.stages.finished and status == 1
    assert "Failed: replica_0 ended with exit status 1: out of memory." in report


def test_a_job_whose_folder_is_in_use_does_not_pass():
    script = Script()
    script.log("launcher", "exit", replica_id=A, first=True, status=2, last_line="another launch writes it")
    status, report = script.play().report()
    assert status == 1 and report.endswith("another launch writes it.") and "assed" not in report


def after_the_kill():
    script = Script()
    for group in GROUPS:
        script.log(group, "start", incarnation="1")
    script.train(11)
    script.log(A, "start", incarnation="2")
    return script


@pytest.mark.parametrize(
    ("source", "kind", "fields", "text"),
    [
        ("lighthouse", "lost", {"replica_id": B, "incarnation": "1"}, "replica_1 was evicted: why"),
        ("lighthouse", "lost", {"replica_id": A, "incarnation": "2"}, "replica_0 was evicted: why"),
        (
            "lighthouse",
            "announce",
            {"replica_id": B, "cause": "failed_together", "text": "it is out"},
            "it is out",
        ),
        (B, "catching_up", {}, "replica_1 was left behind; the Lighthouse's log says why"),
        (A, "replay_rejected", {}, "the state of replica_0 was rejected when it returned: why"),
    ],
)
def test_an_eviction_or_a_rejection_fails_although_all_train_again(source, kind, fields, text):
    script = after_the_kill()
    script.log(source, kind, reason="why", **fields)
    script.train(3)
    status, report = script.report()
    assert status == 1 and report.endswith(f"Failed: {text}.")
    assert re.search(r"a killed group returns +FAILED", report)


def test_a_restarted_or_busy_group_may_catch_up():
    script = after_the_kill()
    script.log(B, "away")
    for group in GROUPS:
        script.log(group, "catching_up")
    script.train(3)
    assert script.stages.passed == [Stage.TRAIN, Stage.RETURN]


def test_the_late_eviction_of_the_killed_process_is_expected():
    script = after_the_kill()
    script.log("lighthouse", "lost", replica_id=A, incarnation="1")
    script.train(3)
    assert script.stages.passed == [Stage.TRAIN, Stage.RETURN]


@pytest.mark.parametrize(("kind", "text"), [("exit", "exit status 80"), ("resumed", "was evicted")])
def test_what_follows_an_eviction_explains_it(kind, text):
    script = after_the_kill()
    script.log("lighthouse", "lost", replica_id=A, incarnation="2")
    script.log("launcher", kind, replica_id=A, first=True, status=80)
    assert text in script.stages.failure


@pytest.mark.parametrize(("reservation", "status"), [(None, 0), *((one, 5) for one in RESERVATIONS.values())])
def test_a_proof_with_a_reservation_is_inconclusive(reservation, status):
    script = Script()
    script.log(A, "warning", **warning_fields("a doubt", reservation))
    assert script.play().report()[0] == status


def test_a_stage_has_a_deadline():
    script = Script()
    script.train(11)
    script.train(5500, B)  # The survivor's steps do not bring the killed group back.
    assert "no progress for 90 min" in script.report()[1]


def test_a_stage_waits_as_long_as_its_steps_keep_coming():
    script = Script()
    for _ in range(11):
        script.log(A, "busy", 5000)
        script.train(1)
    assert script.stages.passed == [Stage.TRAIN] and not script.stages.failure


def test_neither_a_short_job_nor_an_interrupted_one_passes():
    script = Script()
    script.train(12)
    assert [script.report(finished=finished)[0] for finished in (True, False)] == [5, 1]


def with_a_dead_link():
    script = Script((A, B, C)).play()
    assert script.injected[-1] == ("dead_link", f"{B}.1")
    script.train(2)  # These commits arrive after the order.
    script.log(B, "fault", 3)
    return script


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_group_with_a_dead_link_is_left_out_and_returns(is_restarted):
    script = with_a_dead_link()
    script.log("lighthouse", "suspect", replica_id=B)
    assert Stage.LEAVE_OUT not in script.stages.passed
    script.train(1, A, C)
    assert script.injected[-1] == ("restore_link", f"{B}.1")
    if is_restarted:
        script.log("launcher", "killing", replica_id=B, cause="suspect")
        script.log(B, "start")
    script.train(5, A, C)
    script.log(B, "catching_up")
    script.train(2)
    assert not script.stages.finished
    script.train(1)
    status, report = script.report()
    assert status == 0 and report.count("  passed") == len(Stage) and "not rehearsed" not in report
    seconds = script.stages.measurements.seconds
    assert (seconds[Span.STALL], seconds[Span.DEAD_LINK], seconds[Span.READMIT]) == (3, 4, 6)


@pytest.mark.parametrize(
    ("source", "kind", "fields", "text"),
    [
        ("lighthouse", "suspect", {"replica_id": C}, "replica_2 was left out, although its link was not"),
        (C, "catching_up", {}, "replica_2 was left behind"),
        ("launcher", "killing", {"replica_id": C, "cause": "suspect"}, "replica_2 was killed"),
        ("launcher", "killing", {"replica_id": B, "cause": "hung"}, "replica_1 was killed"),
        ("launcher", "exit", {"replica_id": B, "first": True, "status": 1}, "replica_1 ended"),
        (A, "fault", {"after_s": 5401}, "it has made no progress"),
    ],
)
def test_a_dead_link_may_cost_nothing_but_the_place_of_its_group(source, kind, fields, text):
    script = with_a_dead_link()
    script.log(source, kind, **fields)
    script.stages.end_with_job()
    status, report = script.report()
    assert status == 1 and f"Failed: {text}" in report and re.search(r"dead link is left out +FAILED", report)


@pytest.mark.parametrize(
    ("script", "steps_without_victim", "text"),
    [
        (partial(Script), 4, "with fewer than three groups"),
        (partial(Script, (A, B, C)), 0, "the others took no step without the killed group"),
    ],
)
def test_no_link_is_broken_if_the_job_could_not_train_on(script, steps_without_victim, text):
    played = script().play(steps_without_victim=steps_without_victim)
    status, report = played.report()
    assert played.stages.finished and played.injected[-1][0] == "terminate"
    assert status == 0 and f"A dead link was not rehearsed: {text}" in report
    assert "each stage but those with a dead link" in report.splitlines()[-1]


def test_a_group_may_be_left_out_and_restarted_within_one_long_step():
    script = Script((A, B, C)).play()
    for group in (A, C):
        script.log(group, "quorum", members=[A, C])
    script.log(B, "start", 100)
    script.train(4, B, A, C)
    assert script.stages.passed == list(Stage)


def test_a_job_that_ends_during_the_dead_link_has_passed_the_other_stages():
    script = with_a_dead_link()
    script.train(1, A, C)
    script.stages.end_with_job()
    status, report = script.report(finished=True)
    assert status == 0 and "The return after a dead link was not rehearsed: the job ended too" in report


def test_a_rank_without_a_pipe_for_faults_does_not_fail_the_rehearsal(monkeypatch, tmp_path):
    run = RunFile.load(NO_FILE, ['--launch.command=["true"]', "--launch.rehearse=true"])
    place = Place(0, 0, "incarnation", 1, "127.0.0.1:1", tmp_path / "missing")
    monkeypatch.setattr(os, "environ", rank_environment({}, run, place, 0))
    monkeypatch.setattr(faults, "_target", [])
    faults.listen()
    assert faults._target, "a rehearsal's ranks try to listen"
    script = Script((A, B, C)).play()
    script.train(30)
    assert not script.stages.finished
    script.train(1)
    status, report = script.report()
    assert status == 0 and "not rehearsed: the fault has not reached replica_1.1" in report


def test_the_stock_job_numbers_the_ranks_of_all_groups():
    rank = {"WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "2", "RANK": "3", "REPLICA_ID": "replica_10"}
    found = one_job.variables(rank | {"TORCHFT_LIGHTHOUSE": "10.0.0.1:29510"}, 12, "7")
    names = ("RANK", "WORLD_SIZE", "GROUP_RANK", "MASTER_ADDR", "MASTER_PORT")
    assert [found[name] for name in names] == ["43", "48", "21", "10.0.0.1", "7"]
    assert [found[name] for name in ("ROLE_RANK", "ROLE_WORLD_SIZE", "GROUP_WORLD_SIZE")] == [
        "43",
        "48",
        "24",
    ]


LOOP = """
import time, torch, torchft_plus
model, manager = torch.nn.Linear(4, 4), torchft_plus.Manager()
model, optimizer = torchft_plus.prepare(manager, model, torch.optim.SGD(model.parameters(), 0.01))
for step in manager.steps(100_000):
    optimizer.zero_grad()
    model(torch.randn(4)).sum().backward()
    optimizer.step()
    time.sleep(0.05)
"""


@pytest.mark.e2e
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("own_state_folder")
@pytest.mark.parametrize(
    ("options", "status", "text"),
    [
        (["--replicas=3", "--autosave=saves", ONLY_FAILURES], 0, "Passed without a comparison:"),
        pytest.param(["--replicas=2"], 1, "continued with step 1.", marks=pytest.mark.long),
    ],
)
def test_a_real_job_passes_only_if_it_resumes(options, status, text, tmp_path):
    (tmp_path / "train.py").write_text(LOOP)
    done = forks.run(
        [sys.executable, forks.LAUNCHER, "verify", "--rehearse", *options, "train.py"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(Path(__file__).parents[4])},
        capture_output=True,
        text=True,
        timeout=560,
    )
    print(done.stdout, done.stderr)
    report = next(tmp_path.glob("outputs/*/rehearsal.txt")).read_text()
    assert done.returncode == status and text in report and report in done.stdout
    spans = set(Span) if status == 0 else set(Span) - {Span.SAVE} - LINK_SPANS
    assert all(span.value in report for span in spans) and re.search(r"\ntorch +2\.", report)


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("own_state_folder")
def test_a_rehearsal_leaves_the_saves_of_a_stopped_run_alone(tmp_path):
    def launch(*words):
        return forks.run(
            [sys.executable, forks.LAUNCHER, *words, "--replicas=2", "--autosave=saves", "train.py"],
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": str(Path(__file__).parents[4])},
            capture_output=True,
            text=True,
            timeout=280,
        )

    def saves():
        paths = (path for path in (tmp_path / "saves").rglob("*") if ".torchft_plus" not in path.parts)
        # Each launch writes its claim to the folder before it loads.
        return {path: path.read_bytes() for path in paths if path.is_file() and path.name != "owner.json"}

    (tmp_path / "train.py").write_text(LOOP)
    done = launch("verify", "--rehearse")
    assert done.returncode == 5 and "--stock" in done.stdout.splitlines()[-1], done.stdout
    assert "the job has survived" in done.stdout.splitlines()[-1]
    before = saves()
    done = launch("verify", "--rehearse")
    assert done.returncode == 5 and "continue an earlier run" in done.stdout, done.stdout
    assert before and saves() == before


@pytest.mark.parametrize(
    ("backend", "bind", "host"),
    [
        ("local", "", "127.0.0.1"),
        ("local", "127.0.0.1:0", "127.0.0.1"),
        ("local", "127.0.0.2:0", "127.0.0.2"),
        ("local", "0.0.0.0:0", "127.0.0.1"),
        ("agents", "127.0.0.2:0", "127.0.0.2"),
    ],
)
def test_the_store_of_a_rehearsal_listens_only_where_its_ranks_look(
    backend, bind, host, tmp_path, monkeypatch
):
    monkeypatch.setattr(session, "supervise", lambda *_, **__: None)
    flags = [f"--launch.backend={backend}", f"--lighthouse.bind={bind}"]
    run = RunFile.load(NO_FILE, ['--launch.command=["python", "train.py"]', *flags])
    stock = session._StockJob(run, tmp_path)
    before = own_processes.listeners(os.getpid())
    stock.start({}, 60)
    assert own_processes.listeners(os.getpid()) - before == {("tcp", (host, stock._store.port))}


def test_the_notes_in_a_rehearsals_store_need_its_secret(tmp_path, monkeypatch):
    monkeypatch.setattr(session, "supervise", lambda *_, **__: None)
    stock = session._StockJob(RunFile.load(NO_FILE, ['--launch.command=["python", "train.py"]']), tmp_path)
    stock.start({}, 60)
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    monkeypatch.setenv(recorder_notes.VARIABLE, stock._recorder_settings.text())
    settings = recorder_notes.RecorderSettings.of_process()
    channel.send(settings, loss=0.25)
    assert b"loss" not in stock._store.get(recorder_notes.NOTES)
    stock._store.append(recorder_notes.NOTES, b'\xff{"loss": 9}\n')
    channel.send(replace(settings, secret=""), loss=9)
    channel.send(settings, loss=0.5)
    assert stock._take_notes() == [{"loss": 0.25}, {"loss": 0.5}]
