"""Which hosts a drain may take, and the PodDisruptionBudget that says so."""

import time
from types import SimpleNamespace

import pytest

from torchft_plus.core.launch.backends import kubernetes_budget
from torchft_plus.core.launch.backends.kubernetes_budget import DisruptionBudget, budget_spec
from torchft_plus.core.launch.policy.budgets import Budget, Host
from torchft_plus.core.launch.policy.disruptions import Disruptions
from torchft_plus.core.launch.policy.groups import Phase, SupervisedGroup
from torchft_plus.core.launch.policy.host_status import HostPhase, HostStatus, Protection
from torchft_plus.core.launch.policy.incarnation import Suspicion

START_S = 300
WAIT_S = 1800
PULLING = HostStatus(HostPhase.STARTING, node="node1", instance="pod")
UNSCHEDULABLE = HostStatus(HostPhase.QUEUED, instance="pod")
UNADMITTED = HostStatus(HostPhase.QUEUED)


def group(name, phase=Phase.RUNNING, trains=False, has_started=True):
    """Return a group on the hosts NAME0 and NAME1."""
    hosts = [Host(f"{name}{index}", Budget(1, 1)) for index in range(2)]
    made = SupervisedGroup(name, hosts, Budget(1, 1), hosts[0], phase, has_started=has_started)
    if trains:
        made.incarnation.contributed()
    return made


def protection(*groups, after_s=0, **statuses):
    disruptions = Disruptions(START_S, WAIT_S)
    disruptions.protection(groups, statuses, 0)
    return disruptions.protection(groups, statuses, after_s)


def only_a(may_take_one):
    return Protection(frozenset({"a0", "a1"}), may_take_one)


def test_one_host_of_the_groups_that_train_may_be_taken():
    found = protection(group("a", trains=True), group("b", trains=True), spare=HostStatus(HostPhase.RUNNING))
    assert found == Protection(frozenset({"a0", "a1", "b0", "b1"}), may_take_one=True)


def test_an_evicted_group_frees_its_other_hosts_and_holds_up_the_next_while_it_still_saves():
    assert protection(group("a", trains=True), group("b", trains=True), b0=PULLING) == only_a(False)


def test_a_group_that_loads_holds_up_the_next_however_long_it_takes():
    assert protection(group("a", trains=True), group("b"), after_s=10 * WAIT_S) == only_a(False)


@pytest.mark.parametrize(("status", "limit_s"), [(PULLING, WAIT_S), (UNSCHEDULABLE, START_S)])
def test_a_group_whose_pod_does_not_start_holds_up_a_drain_for_a_limited_time(status, limit_s):
    groups = [group("a", trains=True), group("b", Phase.WAITING_FOR_HOST)]
    assert protection(*groups, after_s=limit_s - 1, b0=status) == only_a(False)
    assert protection(*groups, after_s=limit_s, b0=status) == only_a(True)


def test_each_absence_has_the_full_time():
    disruptions = Disruptions(START_S, WAIT_S)
    groups = [group("a", trains=True), group("b", trains=True)]
    disruptions.protection(groups, {"b0": UNSCHEDULABLE}, 0)
    disruptions.protection(groups, {}, 1)
    assert disruptions.protection(groups, {"b0": UNSCHEDULABLE}, 2 * START_S) == only_a(False)


@pytest.mark.parametrize(
    ("other", "status"),
    [
        (group("b", Phase.WAITING_FOR_HOST, has_started=False), UNSCHEDULABLE),
        (group("b", Phase.WAITING_FOR_HOST), UNADMITTED),
        (group("b", Phase.WAITING_FOR_HOST), HostStatus(HostPhase.GONE, instance="pod")),
        (group("b", Phase.GIVEN_UP), HostStatus(HostPhase.RUNNING)),
        (group("b", Phase.IDLE), HostStatus(HostPhase.RUNNING)),
    ],
)
def test_a_group_without_a_prospect_of_training_blocks_nothing(other, status):
    assert protection(group("a", trains=True), other, b0=status) == only_a(True)


def test_a_group_that_cannot_train_without_a_queued_one_blocks_nothing():
    groups = [group("a", trains=True), group("b"), group("c", Phase.WAITING_FOR_HOST)]
    disruptions = Disruptions(START_S, WAIT_S)
    assert disruptions.protection(groups, {"c0": UNADMITTED}, 0, least_groups=2) == only_a(False)
    assert disruptions.protection(groups, {"c0": UNADMITTED}, 0, least_groups=3) == only_a(True)


@pytest.mark.parametrize("trains", [False, True])
def test_without_a_checkpoint_the_groups_that_train_have_the_only_copy(trains):
    found = Disruptions(START_S, WAIT_S).protection([group("a", trains=trains)], {}, 0, has_checkpoint=False)
    assert found.has_only_copy == trains


def test_a_group_with_a_dead_link_blocks_nothing():
    suspect = group("b", trains=True)
    suspect.incarnation.suspect(Suspicion((), is_dispensable=True, needs_host=False))
    assert protection(group("a", trains=True), suspect) == only_a(True)


def test_before_the_first_step_the_running_groups_are_taken_one_at_a_time():
    assert protection(group("a"), group("b")) == Protection(frozenset({"a0", "a1", "b0", "b1"}), True)
    assert protection(group("a"), group("b"), b1=PULLING) == only_a(False)


JOB_OF = {f"{job}{index}": f"job-{job}" for job in "abc" for index in range(2)}


def evictions_allowed(protected, may_take_one, ready):
    """Return the selected Jobs, and the number that the disruption controller computes."""
    spec = budget_spec(Protection(frozenset(protected.split()), may_take_one), JOB_OF, ready.split())
    [jobs] = [expression["values"] for expression in spec["selector"]["matchExpressions"]]
    healthy = sum(JOB_OF[host] in jobs for host in ready.split())
    return jobs, max(0, healthy - spec["minAvailable"])


def test_the_budget_selects_only_the_jobs_with_a_protected_host():
    everything = " ".join(JOB_OF)
    assert evictions_allowed("a0 a1 b0 b1", True, everything) == (["job-a", "job-b"], 1)
    assert evictions_allowed("a0 a1", False, everything) == (["job-a"], 0)


def test_a_pending_spare_in_a_protected_job_blocks_nothing():
    assert evictions_allowed("a0 b0", True, "a0 b0 b1") == (["job-a", "job-b"], 1)


def test_an_eviction_that_the_policy_has_not_seen_yet_allows_no_second_one():
    assert evictions_allowed("a0 a1 b0 b1", True, "a1 b0 b1") == (["job-a", "job-b"], 0)


class Api:
    namespace = "space"

    def __init__(self, status):
        self.status = status
        self.patches = []

    def call(self, method, path, body=None, allowed=()):
        assert method == "PATCH" and (self.status == 200 or self.status in allowed)
        self.patches.append(body["spec"])
        return self.status, {}


@pytest.mark.parametrize("status", [200, 404])
def test_the_budget_is_written_when_it_changes_and_once_a_minute(status, monkeypatch):
    api = Api(status)
    budget = DisruptionBudget(api, "demo")
    for wanted in (only_a(True), only_a(True), Protection(), Protection()):
        budget.keep(wanted, JOB_OF, JOB_OF)
    assert [patch["minAvailable"] for patch in api.patches] == [1, 0]
    assert api.patches[-1]["selector"] is None
    later_s = time.monotonic() + 60
    monkeypatch.setattr(kubernetes_budget, "time", SimpleNamespace(monotonic=lambda: later_s))
    for _ in range(2):
        budget.keep(Protection(), JOB_OF, JOB_OF)
    assert len(api.patches) == 3
