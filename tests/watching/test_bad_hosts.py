"""The evidence against machines over several launches, and what the next launch reads of it."""

from __future__ import annotations

import time

import pytest

from lighthouse.history.bad_hosts import BadHosts
from lighthouse.history.event import Event, line_of
from torchft_plus.core.launch.watch.earlier_hosts import bad_hosts_in

DAY_S = 86_400


def launch(at_s, *events, backend="slurm"):
    """Return the events of a launch whose group "a" runs on the nodes n0 and n1."""
    start = [
        ("launcher", "run", {"backend": backend, "ranks_per_replica": 2}),
        ("launcher", "scheduler", {"phase": "running", "hosts": ["h0", "h1"], "nodes": ["n0", "n1"]}),
        ("launcher", "spawn", {"replica_id": "a", "incarnation": "1", "hosts": ["h0", "h1"]}),
    ]
    return [
        Event(log, 0, at_s + number, kind, fields=fields)
        for number, (log, kind, fields) in enumerate([*start, *events])
    ]


def suspect(**changes):
    usual = {"replica_id": "a", "incarnation": "1", "ranks": [1], "failures": 1, "proven": True}
    return "lighthouse", "suspect", usual | changes


def moved(**fields):
    return "launcher", "moved", {"replica_id": "a", "left": "h1", "host": "x", "reason": "is slow", **fields}


def checked(passed):
    return "launcher", "host_check", {"host": "h1", "passed": passed}


CLEARED = ("lighthouse", "cleared", {"replica_id": "a", "incarnation": "1"})
INJECTED = ("launcher", "chaos", {"action": "dead_link", "target": "a"})
FLAPS = suspect(broken_quorums=2)


def found(*launches):
    bad_hosts = BadHosts()
    for events in launches:
        for event in events:
            bad_hosts.add(event)
    return [(host.node, host.faults) for host in bad_hosts.current()]


@pytest.mark.parametrize(
    ("events", "is_bad"),
    [
        ([FLAPS], True),
        ([FLAPS, CLEARED], True),
        ([suspect(failures=2)], True),
        ([moved(excluded=True)], True),
        ([checked(False)], True),
        ([suspect()], False),
        ([suspect(failures=2), CLEARED], False),
        ([suspect(broken_quorums=5, proven=False)], False),
        ([INJECTED, FLAPS], False),
        ([moved()], False),
        ([moved(excluded=True), ("launcher", "exit", {"replica_id": "a", "status": 1})], False),
        ([suspect(broken_quorums=4, ranks=[])], False),
        ([checked(False), checked(True)], False),
    ],
)
def test_only_a_lasting_or_repeated_fault_speaks_against_a_machine(events, is_bad):
    assert found(launch(0, *events), launch(100)) == [("n1", 1)] * is_bad


def test_a_local_run_has_no_machine_to_avoid():
    assert found(launch(0, FLAPS, backend="local")) == []


def test_a_machine_is_forgiven_after_a_day_for_each_launch_in_which_it_failed():
    twice = (launch(0, FLAPS, FLAPS), launch(100, FLAPS))
    assert found(launch(0, FLAPS), launch(1.1 * DAY_S)) == []
    assert found(*twice, launch(1.9 * DAY_S)) == [("n1", 2)]
    assert found(*twice, launch(2.1 * DAY_S)) == []


@pytest.mark.parametrize(("age_s", "nodes"), [(100, ["n1"]), (2 * DAY_S, [])])
def test_the_next_launch_reads_the_logs_that_are_left(tmp_path, age_s, nodes):
    (tmp_path / "events").mkdir()
    for event in launch(time.time() - age_s, FLAPS):
        with (tmp_path / "events" / f"{event.replica_id}.jsonl").open("ab") as log:
            log.write(line_of(event) + b'{"cut off\n')
    assert [host.node for host in bad_hosts_in([tmp_path, tmp_path / "gone"])] == nodes
