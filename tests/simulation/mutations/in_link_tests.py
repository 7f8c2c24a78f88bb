"""Bugs planted in the search for a lasting link fault, and in giving up."""

from __future__ import annotations

import pytest
import test_flapping_links
import test_lasting_faults

from lighthouse.core import link_search
from lighthouse.core.flapping import Flapping
from lighthouse.core.link_faults import LinkFaults
from lighthouse.core.suspects import Suspects
from mutations.registry import mutation
from torchft_plus.core.manager.control import link_tester
from torchft_plus.core.manager.control.group_link_test import GroupLinkTest
from torchft_plus.pb import peer_pb2 as pb


def _a_partition(m: pytest.MonkeyPatch) -> None:
    test_lasting_faults.test_a_partition_keeps_the_larger_half({1, 3, 5})


def _a_second_rank_fails(m: pytest.MonkeyPatch) -> None:
    test_lasting_faults.test_the_evidence_names_the_rank_whose_nic_is_dead()


def _a_fault_stays(m: pytest.MonkeyPatch) -> None:
    test_lasting_faults.test_the_retests_of_a_suspect_do_not_stall_the_others()


def _an_outage_passes(m: pytest.MonkeyPatch) -> None:
    test_lasting_faults.test_an_outage_of_the_whole_fabric_that_passes_restarts_nobody(4)


def _a_fault_passes(m: pytest.MonkeyPatch) -> None:
    test_lasting_faults.test_a_suspect_returns_after_its_repair("time", 0)


def _an_outage_lasts(m: pytest.MonkeyPatch) -> None:
    test_lasting_faults.test_an_outage_that_lasts_ends_the_run_with_a_save()


def _a_nic_flaps(m: pytest.MonkeyPatch) -> None:
    test_flapping_links.test_a_flapping_nic_costs_about_as_much_as_a_dead_one_and_is_moved()


@mutation("L17: a quorum that fails in its communicator is followed by a search", "nics")
def no_links_are_tested(m: pytest.MonkeyPatch) -> None:
    m.setattr(LinkFaults, "_needs_search", lambda self, plan: False)


@mutation("L17: a suspect is tested again", schedule=_a_fault_passes)
def suspects_stay_out(m: pytest.MonkeyPatch) -> None:
    m.setattr(Suspects, "start_retests", lambda self: None)


@mutation("L17: a suspect returns only by passing", schedule=_a_fault_stays)
def suspects_return_after_a_delay(m: pytest.MonkeyPatch) -> None:
    m.setattr(Suspects, "_follow", lambda self, suspect, test: self.clear(test.peers[-1]))


@mutation("L17: a partition proves no fault", schedule=_a_partition)
def suspects_meet_only_those_that_continue(m: pytest.MonkeyPatch) -> None:
    m.setattr(link_search._Clusters, "pairs_outside", lambda self, best: [])


@mutation("L18: a run without a usable quorum ends", schedule=_an_outage_lasts)
def the_run_never_gives_up(m: pytest.MonkeyPatch) -> None:
    m.setattr(LinkFaults, "_gives_up", lambda self, plan: False)


@mutation("L18: the limit outlasts a passing outage", schedule=_an_outage_passes)
def the_run_gives_up_after_three_failures(m: pytest.MonkeyPatch) -> None:
    original = LinkFaults._gives_up

    def gives_up(self: LinkFaults, plan):
        if self._standstill is not None:
            self._standstill.since_ms = -(10**9)
        return original(self, plan)

    m.setattr(LinkFaults, "_gives_up", gives_up)


@mutation("L19: evidence outlives a commit", schedule=_a_nic_flaps)
def a_commit_drops_the_evidence(m: pytest.MonkeyPatch) -> None:
    original = LinkFaults._count_failure

    def count_failure(self: LinkFaults, plan) -> None:
        if plan.committed and not self._is_reviewed:
            flapping: Flapping = self._flapping
            flapping._breaks = []
            flapping._patrol.stop()
            flapping._offenders._offenders.clear()
        original(self, plan)

    m.setattr(LinkFaults, "_count_failure", count_failure)


@mutation("M33: a test reduces data", "nics")
def a_test_only_builds(m: pytest.MonkeyPatch) -> None:
    m.setattr(link_tester, "reduce_ones", lambda communicator, wait: None)


@mutation("M33: every rank must pass", schedule=_a_second_rank_fails)
def only_the_leader_is_tested(m: pytest.MonkeyPatch) -> None:
    original = GroupLinkTest.on_report

    def on_report(self: GroupLinkTest, rank: int, frame: pb.RankFrame) -> None:
        self._unfinished &= {0}
        if rank == 0 or not frame.HasField("tested"):
            original(self, rank, frame)

    m.setattr(GroupLinkTest, "on_report", on_report)
