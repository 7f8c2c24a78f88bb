"""What the writer of a run without a launcher prints, given the events that a real Lighthouse has received."""

import json
import socket
import time
from collections import Counter
from dataclasses import replace

import pytest

from lighthouse.calls import fetch_report, tell_events_of
from lighthouse.common import wire
from lighthouse.common.messages import Process
from lighthouse.server.threaded import LighthouseServer
from torchft_plus.core.manager.end import closing_verdict, exit_report, process_end
from torchft_plus.core.manager.settings import Settings

EVENTS_SETTLE_S = closing_verdict.EVENTS_SETTLE_S
SHORT_STEPS = {"text": "short", "reservation": "steps were short", "code": "short_steps"}


class Run:
    """Two groups that have committed step 1."""

    def __init__(self, address):
        self.address = address
        self.lines = Counter()
        for name in "ab":
            self.tell(name, "start", incarnation="1")
            self.tell(name, "quorum", quorum_id=1, in_sync=True, members=["a", "b"])
        for name in "ab":
            self.commit(name, 1)
            self.tell(name, "checked", step=1, commits=1)

    def tell(self, name, kind, /, **fields):
        line = json.dumps({"time": time.time(), "kind": kind, "log_format": 2, **fields}).encode()
        events = wire.Events(self.lines[name], ((0, line),))
        self.lines[name] += 1
        tell_events_of(Process(name, "1"), self.address, "default", events, timeout_s=60)

    def commit(self, name, step):
        self.tell(name, "commit", step=step, quorum_id=1, contributors=2, contributed=True)

    def end(self, name, done=True):
        self.tell(name, "end", step=1, done=done, exiting=False)
        self.tell(name, "left")

    def until(self, condition):
        end_s = time.monotonic() + 60
        while not condition(fetch_report(self.address)):
            assert time.monotonic() < end_s
            time.sleep(0.05)


@pytest.fixture
def run():
    with LighthouseServer("127.0.0.1:0") as server:
        yield Run(server.address())


@pytest.fixture
def limit(monkeypatch):
    def set_limit(seconds):
        for name in ("_VERDICT_S", "_EARLY_VERDICT_S", "STATUS_CALL_S"):
            monkeypatch.setattr(closing_verdict, name, seconds)

    set_limit(60)
    monkeypatch.setattr(closing_verdict, "EVENTS_SETTLE_S", 0)
    return set_limit


@pytest.fixture
def printed(monkeypatch, capsys, limit):
    def end_writer(address, has_finished=True, **changes):
        settings = Settings.resolve(
            min_replica_size=1, replica_id="a", lighthouse_address=address, environment={}
        )
        speakers = []
        monkeypatch.setattr(process_end, "say_last", speakers.append)
        closing_verdict.print_at_exit(
            replace(settings, **changes), closing_verdict.WriterEnd("a", 1, has_finished)
        )
        for speak in speakers:
            speak()
        return [line.removeprefix("torchft-plus: ") for line in capsys.readouterr().err.splitlines()]

    monkeypatch.setattr(exit_report, "exit_code", lambda: None)
    return end_writer


def test_only_the_leader_of_a_group_without_a_launcher_prints(run, printed):
    run.end("a")
    run.end("b")
    assert printed(run.address)[-1] == "Verdict: all promises kept."
    assert printed(run.address, has_watchdog=True) == printed(run.address, group_rank=1) == []


def test_the_verdict_waits_for_the_reservation_of_a_group_that_ends_later(run, printed, monkeypatch):
    def fetch_then_end(*arguments, **named):
        report = fetch_report(*arguments, **named)
        if report["state"] == "finished" and run.lines["b"] < run.lines["a"]:
            run.tell("b", "warning", **SHORT_STEPS)
            run.end("b")
        return report

    monkeypatch.setattr(closing_verdict, "fetch_report", fetch_then_end)
    run.end("a")
    assert printed(run.address)[-1].endswith("MAY BE AFFECTED: steps were short [short_steps].")


def test_a_group_that_does_not_end_leaves_only_the_reservations_so_far(run, printed, limit, monkeypatch):
    run.tell("a", "warning", **SHORT_STEPS)
    run.end("a")
    run.until(lambda report: "left" in [group["state"] for group in report["groups"]])
    monkeypatch.setattr(closing_verdict, "fetch_report", lambda address, *_, **__: fetch_report(address))
    limit(0)
    known, last = printed(run.address)
    assert known == "Reservation so far: steps were short [short_steps]."
    assert last.startswith("No verdict: the Lighthouse has not seen the end of b.")


def test_a_lighthouse_that_has_missed_events_does_not_say_that_all_is_well(run, printed):
    run.lines["b"] += 3
    run.end("a")
    run.end("b")
    assert printed(run.address)[-1].endswith("[events_dropped].")


def test_the_verdict_of_a_stopped_run_knows_the_save_that_follows_the_leave(run, printed, monkeypatch):
    for name in "ab":
        run.tell(name, "left")
    run.until(lambda report: report["state"] == "ended")
    run.tell("a", "saved", step=1, commit=1, name="step-1", resumable=True)
    monkeypatch.setattr(closing_verdict, "EVENTS_SETTLE_S", EVENTS_SETTLE_S)
    assert printed(run.address, has_finished=False)[-2:] == [
        "The checkpoint of step 1 is on disk, so no step is lost.",
        "Verdict: the run was stopped, and can continue from step 1.",
    ]


def test_a_writer_that_the_run_outlives_prints_nothing(run, printed):
    run.end("a", done=False)
    run.commit("b", 2)
    assert printed(run.address, has_finished=False) == []


def test_a_script_that_fails_after_training_does_not_call_the_run_finished(run, printed, limit, monkeypatch):
    run.end("a")
    run.end("b")
    run.until(lambda report: [group["state"] for group in report["groups"]] == ["left", "left"])
    monkeypatch.setattr(closing_verdict, "fetch_report", lambda address, *_, **__: fetch_report(address))
    monkeypatch.setattr(exit_report, "exit_code", lambda: 3)
    limit(0)
    assert printed(run.address) == []


@pytest.mark.parametrize("listens", [False, True], ids=["dead", "frozen"])
def test_a_lighthouse_that_does_not_answer_gives_no_verdict(printed, limit, listens):
    limit(0.2)
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        if listens:
            port.listen()
        (line,) = printed(f"127.0.0.1:{port.getsockname()[1]}")
    assert line.startswith("No verdict: the Lighthouse at 127.0.0.1")


def test_a_lighthouse_that_does_not_know_the_run_gives_no_verdict(printed):
    with LighthouseServer("127.0.0.1:0") as server:
        (line,) = printed(server.address())
    assert line.startswith("No verdict: the Lighthouse knows no such job")


def test_a_report_of_another_form_gives_no_verdict(printed, monkeypatch):
    monkeypatch.setattr(closing_verdict, "fetch_report", lambda *_, **__: {"schema": 99})
    (line,) = printed("127.0.0.1:1")
    assert line.startswith("No verdict: this release cannot read")
