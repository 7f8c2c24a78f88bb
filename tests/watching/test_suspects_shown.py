"""What the verdict, the console, the status and the metrics say about a group that fails the link tests."""

import io
import itertools
from dataclasses import replace
from unittest.mock import Mock

import pytest
from made_up import ALL, event, history_of, step
from rich.console import Console

from lighthouse.common.security import Security
from lighthouse.common.timeouts import Timeouts
from lighthouse.history.report import report_of
from lighthouse.history.summary import End
from lighthouse.history.summary_text import summary_lines
from lighthouse.page.metrics import exposition
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.server.status import describe, suspect_statuses
from torchft_plus.core.launch.display.view import View
from torchft_plus.core.launch.own_lighthouse import lighthouse_probe

OTHERS = ALL[:3]
EVIDENCE = "rank 3 on [red]gpu7 failed with a and b, which work with each other"
FAULT = "a network fault at rank 3 on d2"


def started(name, at_s, life, hosts):
    yield event("launcher", at_s, "spawn", replica_id=name, incarnation=str(life), hosts=hosts, life=life)
    yield event(name, at_s, "start", incarnation=str(life))


def quorum(at_s, quorum_id, names):
    return [event(name, at_s, "quorum", quorum_id=quorum_id, in_sync=True, members=names) for name in names]


def steps(first, last, names, quorum_id):
    return [one for n in range(first, last + 1) for one in step(names, n, n, quorum_id=quorum_id)]


def beginning():
    yield event("launcher", 0, "run", groups=ALL, ranks_per_replica=4)
    for name in ALL:
        yield from started(name, 0, 1, [f"{name}1", f"{name}2"])
    yield from quorum(0, 1, ALL) + steps(1, 5, ALL, 1)


def suspect(at_s, life=1, proven=True):
    fields = {"ranks": [3], "hosts": ["gpu7"], "proven": proven, "reason": EVIDENCE}
    return event("lighthouse", at_s, "suspect", replica_id="d", incarnation=str(life), **fields)


def left_out(proven=True):
    return [*beginning(), suspect(5.5, proven=proven), *quorum(5.6, 2, OTHERS), *steps(6, 9, OTHERS, 2)]


def repaired(at_s, action, life, hosts):
    yield event("launcher", at_s, "repair", replica_id="d", action=action, reason="so it is")
    yield event("launcher", at_s, "killing", replica_id="d", incarnation=str(life - 1), cause="suspect")
    yield event("launcher", at_s, "exit", replica_id="d", signal="SIGKILL", first=False)
    if action == "move":
        yield event("launcher", at_s, "moved", replica_id="d", left="d2", host=hosts[1])
    yield from started("d", at_s, life, hosts)


def whole_repair():
    yield from [*left_out(), suspect(9.1), *repaired(9.2, "restart", 2, ["d1", "d2"])]
    yield from [suspect(9.3, 2), suspect(9.4, 2), *repaired(9.5, "move", 3, ["d1", "spare"])]
    yield event("lighthouse", 9.6, "cleared", replica_id="d", incarnation="3")
    yield from quorum(9.7, 3, ALL) + steps(10, 12, ALL, 3)


def test_a_repair_is_one_failure_with_its_node_its_evidence_and_what_was_done():
    history = history_of(whole_repair())
    summary = history.summary(End(True, ""))
    (failure,) = summary.failures
    assert failure.healed and summary.failure_count == 1 and summary.exit_code == 0
    assert summary_lines(summary)[1:6] == [
        f"Failure 1: d was left out ({FAULT}) after step 5.",
        f"  evidence: {EVIDENCE}",
        "  the launcher restarts it, since so it is",
        "  the launcher moves it to another host, since so it is",
        "  it has moved from d2 to spare",
    ]
    report = report_of(history)
    assert report["suspects"] == [] and report["groups"][3]["state"] == "training"
    assert {host["host"]: host["failures"] for host in report["hosts"] if host["failures"]} == {"d2": 1}


@pytest.mark.parametrize(
    ("proven", "cause"), [(True, FAULT), (False, "failed link tests at rank 3 on d2, with no proven culprit")]
)
def test_a_run_that_ends_without_a_suspect_says_why_and_blames_only_a_proven_one(proven, cause):
    history = history_of(left_out(proven), [suspect(9.5, proven=proven)])
    summary = history.summary(End(True, ""))
    assert summary.failure_count == 1 and f"it ended without d ({cause})" in summary_lines(summary)[-1]
    metrics = exposition([report_of(history, "job")]).decode()
    assert 'torchft_plus_groups{job_id="job",state="suspect"} 1.0' in metrics
    assert ('host_failures_total{host="d2",job_id="job"} 1.0' in metrics) == proven


def test_the_tests_explain_an_absence_that_was_logged_first_but_no_later_crash():
    dropped = [*beginning(), *quorum(5.6, 2, OTHERS), *steps(6, 9, OTHERS, 2)]
    died = event("launcher", 9.6, "exit", replica_id="d", signal="SIGSEGV", first=True)
    failures = history_of(dropped, [suspect(9.5), died]).summary().failures
    assert [one.what for one in failures] == [f"d was left out ({FAULT})", "d.0 died (SIGSEGV)"]


def test_the_failed_test_of_a_successor_is_no_failure_of_its_group():
    report = report_of(history_of(beginning(), [suspect(5.5, life=2)]))
    assert (report["failure_count"], report["suspects"], report["groups"][3]["state"]) == (0, [], "training")


def test_without_a_launcher_the_rank_names_its_host():
    history = history_of(quorum(0, 1, ALL), steps(1, 5, ALL, 1), [suspect(5.5)])
    assert history.summary().failures[0].what == "d was left out (a network fault at rank 3 on gpu7)"


def test_a_suspect_gives_the_watchdog_no_reason_to_kill_it():
    evicted = event("lighthouse", 5.4, "lost", replica_id="d", incarnation="1")
    health = history_of(beginning(), [evicted, suspect(5.5)]).progress.replicas["d"].health
    assert not (health.is_out or health.is_stuck)


def test_the_console_reports_each_finding_and_repair_once():
    output = io.StringIO()
    with View(Console(file=output), None) as view:
        events = whole_repair()
        for one in itertools.islice(events, len(left_out())):
            view.show_event(one)
        status = view._status(history_of(left_out()))
        for one in events:
            view.show_event(one)
    assert status[-1].plain == f"d: left out because of {FAULT}"
    assert [line.partition("  ")[2] for line in output.getvalue().splitlines()] == [
        f"d is left out because of {FAULT}: {EVIDENCE}",
        "d fails the link tests: the launcher restarts it, since so it is",
        "d is restarted (incarnation 2)",
        "d fails the link tests: the launcher moves it to another host, since so it is",
        "d is restarted (incarnation 3)",
        "d is no longer a suspect, and may rejoin",
    ]


def test_the_status_shows_a_suspect_and_gives_each_of_its_tests_to_the_launcher_once(monkeypatch):
    waits = event("launcher", 9.1, "repair", replica_id="d", action="none", reason="no spare is free")
    history = history_of(left_out(), [waits])
    probe = lighthouse_probe.LighthouseProbe(lambda: "", "job", Security(), Timeouts())
    probe.close()

    def ask():
        job = pb.JobStatus(job_id="job", suspects=suspect_statuses(history.record.absences.suspects))
        reply = pb.StatusReply(jobs=[job])
        monkeypatch.setattr(lighthouse_probe, "fetch_status", Mock(return_value=reply))
        probe._call("unused", True, 0)
        return describe(reply), probe.take_failed_tests()

    text, tests = ask()
    assert f"{FAULT}: {EVIDENCE}; the launcher leaves it waiting, since no spare is free" in text
    assert tests == [suspect(5.5)] and ask()[1] == []
    history.add(suspect(9.5))
    assert ask()[1] == [suspect(9.5)]
    logged = history_of(beginning(), [replace(tests[0], replica_id="launcher")])
    assert report_of(logged)["groups"][3]["state"] == "suspect" and logged.summary().failure_count == 1
