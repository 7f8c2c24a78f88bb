"""Groups split a computation through the Lighthouse. Each group gets all results, even if another group fails."""

import sys
import time

import pytest

from lighthouse.common.messages import Head, Process
from lighthouse.common.timeouts import Timeouts
from lighthouse.core.barrier_service import Answer, BarrierAction, BarrierReport, BarrierService
from lighthouse.core.shared_work import LATE_GROUP_MS, Work
from torchft_plus.core.manager.job.peers import shared_work
from torchft_plus.core.manager.job.peers.shared_work import Parts


class Groups:
    def __init__(self):
        self.barrier_service, self.now_ms = BarrierService(Timeouts(60_000)), 0

    def ask(self, name, results=(), key="loss", step=10):
        report = BarrierReport(Process(name, "1"), Head(step, 3), True, work=Work(key, 3, dict(results)))
        return self.send(report)

    def send(self, report):
        self.barrier_service.report(sys.intern(report.process.replica_id), report, self.now_ms)
        return self.barrier_service.answer(report, None, self.now_ms)


def test_each_group_gets_one_part_and_all_results():
    groups = Groups()
    assert [groups.ask(name).part for name in "abacb"] == [0, 1, 0, 2, 1]
    assert groups.ask("a", {0: 1.0}) == Answer(BarrierAction.WAIT, results={0: 1.0})
    groups.ask("c", {2: 3.0})
    groups.barrier_service.closed("c")
    done = Answer(BarrierAction.CONTINUE, results={0: 1.0, 1: 2.0, 2: 3.0})
    assert groups.ask("b", {1: 2.0}) == groups.ask("a", {0: 1.0, 1: 2.5}) == groups.ask("late") == done


@pytest.mark.parametrize("moves_on", [False, True])
def test_one_group_takes_the_part_of_one_that_has_gone(moves_on):
    groups = Groups()
    for name in "abc":
        groups.ask(name)
    if moves_on:
        groups.send(BarrierReport(Process("b", "1"), Head(10, 3), True))
    else:
        groups.barrier_service.closed("b")
    assert (groups.ask("a", {0: 1.0}).part, groups.ask("c", {2: 3.0}).part) == (1, None)


def test_the_part_of_a_late_group_is_kept_for_a_while():
    groups = Groups()
    groups.ask("a")
    assert groups.ask("a", {0: 1.0}).part is None
    groups.now_ms = LATE_GROUP_MS
    assert groups.ask("a", {0: 1.0}).part == 1


def test_other_computations_and_other_steps_share_nothing():
    groups = Groups()
    groups.ask("a", {0: 1.0})
    assert groups.ask("b", key="other") == groups.ask("c", step=11) == Answer(BarrierAction.WAIT, part=0)


def finish(parts):
    computed = []
    while (part := parts.next_part()) is not None:
        computed.append(part)
        parts.computed(part, 10.0 + part, 0.0)
    return computed, parts.results


@pytest.mark.parametrize("answer", [None, Answer(BarrierAction.CONTINUE)], ids=["outage", "older Lighthouse"])
def test_a_group_without_the_board_computes_everything(answer):
    assert finish(Parts(3, lambda _: answer)) == ([0, 1, 2], [10.0, 11.0, 12.0])


def test_a_group_waits_only_once_for_groups_that_hang(monkeypatch):
    groups, pauses = Groups(), []
    monkeypatch.setattr(shared_work, "OTHER_PARTS_S", 0.05)
    sleep = time.sleep
    monkeypatch.setattr(
        time, "sleep", lambda seconds: pauses.append(len(groups.ask("b").results)) or sleep(0.06)
    )
    groups.ask("b"), groups.ask("c")
    assert finish(Parts(3, lambda results: groups.ask("a", results))) == ([2, 0, 1], [10.0, 11.0, 12.0])
    assert set(pauses) <= {1}


def test_a_group_that_must_hurry_waits_for_no_other():
    assert (
        Parts(2, lambda _: Answer(BarrierAction.WAIT), longest_s=3600).next_part(must_hurry=lambda: True) == 0
    )


def test_a_group_that_brings_a_result_gets_another_part_only_when_that_is_late():
    groups = Groups()
    assert groups.ask("a", {1: 2.0}) == Answer(BarrierAction.WAIT, results={1: 2.0})
    assert groups.ask("b", {0: 1.0}).part is None
    groups.now_ms = LATE_GROUP_MS
    assert groups.ask("a", {1: 2.0}).part == 2
