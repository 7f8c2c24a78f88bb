"""Real trainers at a real Lighthouse, with no launcher: the Lighthouse's report and the folder's must agree."""

import json
import os
import runpy
import sys
import time
from pathlib import Path

import pytest
from support.event_logs import violations
from support.forks import Forked

from lighthouse.calls import fetch_report, give_order, tell_events_of
from lighthouse.common import wire
from lighthouse.common.events import EventLog
from lighthouse.common.messages import Process
from lighthouse.history.event import parse_event, source_of
from lighthouse.history.report import report_of
from lighthouse.server.histories import JobHistory
from lighthouse.server.threaded import LighthouseServer
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.events.event_folder import read_history
from torchft_plus.core.launch.host.rank_environment import common_environment
from torchft_plus.core.manager.end import exit_report

pytestmark = pytest.mark.e2e
TRAINER = str(Path(__file__).with_name("leaving_trainer.py"))


def eventually(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def outcome(report):
    failures = sorted((one["what"], one["message"]) for one in report["failures"])
    states = [group["state"] for group in report["groups"]]
    return report["state"], report["exit_code"], states, failures


@pytest.mark.parametrize(
    ("stop", "endings", "expected"),
    [
        (
            True,
            ("0", "raise"),
            (
                "ended",
                1,
                ["left", "lost"],
                [("replica_1.0 failed (exit status 1)", "KeyError: 'the checkpoint folder'")],
            ),
        ),
        (
            False,
            ("0", "3"),
            ("finished", 0, ["left", "lost"], [("replica_1.0 failed (exit status 3)", "sys.exit(3)")]),
        ),
    ],
)
def test_both_reports_show_the_end_and_the_crash_after_a_graceful_leave(tmp_path, stop, endings, expected):
    log = EventLog(tmp_path / "lighthouse.jsonl", "lighthouse")
    server, trainers = LighthouseServer("127.0.0.1:0", expected_replicas=2, events=log), []
    address = server.address()
    try:
        for index, ending in enumerate(endings):
            environment = {
                **os.environ,
                "TORCHFT_LIGHTHOUSE": address,
                "TORCHFT_PLUS_EVENTS": str(tmp_path),
                "REPLICA_ID": f"replica_{index}",
                "STEPS": "100000" if stop else "20",
                "ENDING": ending,
            }
            trainers.append(Forked([TRAINER], environment, tmp_path / f"{index}.log"))
        if stop:
            eventually(lambda: read_history(tmp_path).record.step > 10)
            give_order(address, "", "stop", "")
        assert [trainer.wait(60) for trainer in trainers] == [
            1 if one == "raise" else int(one) for one in endings
        ]
        of_folder = report_of(read_history(tmp_path))
        assert outcome(of_folder) == expected and not of_folder["summary"][-1].endswith("all promises kept.")
        eventually(lambda: fetch_report(address)["failure_count"])
        eventually(lambda: fetch_report(address)["summary"][-2:] == of_folder["summary"][-2:])
        live = fetch_report(address)
    finally:
        for trainer in trainers:
            trainer.kill()
            trainer.wait(60)
        server.shutdown()
    assert (outcome(live), live["steps"], live["unseen_event_count"]) == (expected, of_folder["steps"], 0)
    # The Lighthouse corrects the senders' clocks by the delay of their messages, which load can make noticeable.
    assert live["goodput"] == pytest.approx(of_folder["goodput"], abs=0.05)
    (tmp_path / "lighthouse.jsonl").rename(tmp_path / "lighthouse.aside")
    assert report_of(read_history(tmp_path))["goodput"] == pytest.approx(of_folder["goodput"])

    for path in [*tmp_path.glob("*.jsonl"), tmp_path / "lighthouse.aside"]:
        for event in (parse_event(*source_of(path.stem), line) for line in path.read_bytes().splitlines()):
            assert violations(event.replica_id, event.kind, event.fields) == []


def test_events_that_the_stream_lost_at_its_end_arrive_exactly_once(tmp_path, monkeypatch):
    decode, hold, lost, arrived = wire.decode_up, JobHistory._hold, [], []

    def lose_all_but_the_first_batch(data):
        message = decode(data)
        if isinstance(message, wire.Events) and message.first_line:
            lost.extend(message.lines)
            return wire.Events(0, (), message.sent_s)
        return message

    def record(history, event):
        arrived.append(event)
        hold(history, event)

    monkeypatch.setattr(wire, "decode_up", lose_all_but_the_first_batch)
    monkeypatch.setattr(JobHistory, "_hold", record)
    server = LighthouseServer("127.0.0.1:0", expected_replicas=1)
    variables = {"TORCHFT_LIGHTHOUSE": server.address(), "TORCHFT_PLUS_EVENTS": str(tmp_path)}
    variables |= {"REPLICA_ID": "a", "STEPS": "40", "ENDING": "0"}
    trainer = Forked([TRAINER], os.environ | variables, tmp_path / "a.log")
    try:
        assert trainer.wait(60) == 0
        assert fetch_report(server.address())["unseen_event_count"] == 0
    finally:
        trainer.kill()
        server.shutdown()
    logged = [json.loads(line)["kind"] for line in (tmp_path / "a.0.jsonl").read_bytes().splitlines()]
    assert lost and [event.kind for event in arrived if event.replica_id == "a"] == logged


def test_an_end_that_the_stream_lost_arrives_although_no_line_follows_it():
    def line(kind, **fields):
        return 0, json.dumps({"time": time.time(), "kind": kind, "log_format": 2, **fields}).encode()

    lost = wire.Events(0, (line("start"), line("end", step=0, done=True, writer="a")))
    with LighthouseServer("127.0.0.1:0") as server:
        address, nothing = server.address(), wire.Events(2, ())
        tell_events_of(Process("a", "1"), address, "default", nothing, repeated=lost, timeout_s=60)
        eventually(lambda: fetch_report(address, "default")["state"] == "finished")
        assert fetch_report(address, "default")["unseen_event_count"] == 0


@pytest.mark.parametrize("has_launcher", [True, False])
def test_sys_exit_is_wrapped_only_without_a_launcher(monkeypatch, has_launcher):
    if has_launcher:
        run = RunFile.from_document(Path("run.toml"), {})
        monkeypatch.setattr(os, "environ", common_environment({}, run))
    monkeypatch.setattr(sys, "exit", before := sys.exit)
    runpy.run_path(exit_report.__file__)
    assert (sys.exit is before) == has_launcher


@pytest.mark.parametrize(
    ("ending", "accepted", "status"), [("0", "", 9), ("no shutdown", "", 9), ("0", "diverged", 0)]
)
@pytest.mark.variants(ci=1)
def test_the_writer_exits_with_status_9_after_a_difference_that_is_not_accepted(
    tmp_path, ending, accepted, status
):
    with LighthouseServer("127.0.0.1:0", expected_replicas=1) as server:
        variables = {
            "TORCHFT_LIGHTHOUSE": server.address(),
            "REPLICA_ID": "replica_0",
            "STEPS": "3",
            "ENDING": ending,
        }
        variables |= {"DIFFERENCE": "diverged", "TORCHFT_PLUS_ACCEPT_DIFFERENCES": accepted}
        assert Forked([TRAINER], os.environ | variables, tmp_path / "log").wait(60) == status
    assert ('add "diverged" to' in (tmp_path / "log").read_text()) == bool(status)
