"""What the launcher concludes from a run's JobSets and Workloads, and how it changes them."""

import pytest
from kubernetes_stand_ins import (
    DELETED,
    PULLING,
    RUNNING,
    Kueue,
    condition,
    containers,
    exited,
    job_set,
    pod,
    workload,
)

from torchft_plus.cli import main
from torchft_plus.core.launch.backends.kubernetes_events import Subject
from torchft_plus.core.launch.backends.kubernetes_objects import Paths, read_job_set, read_pod, read_workload
from torchft_plus.core.launch.backends.kubernetes_reconciler import Needs, Reconciler
from torchft_plus.core.launch.policy.host_status import Cause, HostPhase, HostStatus, Protection

TWO = ["host-0-0", "host-1-0"]
THREE = [*TWO, "host-2-0"]
NO_QUOTA = condition("QuotaReserved", "False", message="insufficient quota for amd.com/gpu")


class Run:
    def __init__(self, hosts, job_sets, pods=(), workloads=None, **needs):
        self.core = Reconciler(hosts, Paths("default", "demo", "abc"), Needs(**needs))
        self.show(job_sets, pods, workloads)
        self.allocations = self.core.choose_allocations()

    def show(self, job_sets=None, pods=None, workloads=None):
        if job_sets is not None:
            self.core.take_job_sets([read_job_set(one) for one in job_sets])
        if pods is not None:
            self.core.pods.take_all([read_pod(one) for one in pods], 0)
        if workloads is not None:
            self.core.take_workloads([read_workload(one) for one in workloads])

    def status(self, host, now_s=0):
        return self.core.plan(now_s).statuses[host]

    def changes(self):
        return {write.path.rpartition("/")[2]: write.body["spec"] for write in self.core.plan(0).writes}


def test_the_layout_comes_from_the_job_sets():
    hosts = [f"host-{group}-{index}" for group in ("0", "1", "2", "roll-out") for index in range(2)]
    job_sets = [job_set(range(2), size=2), job_set(2, size=2), job_set("roll-out", size=2)]
    pods = [pod("a", host="1-1"), pod("b", host="roll-out-0"), pod("c", host="2-0", **DELETED)]
    plan = Run(hosts, job_sets, pods).core.plan(0)
    jobs = ["demo-groups-hosts-0", "demo-groups-hosts-1", "demo-g2-hosts-0", "demo-w0-hosts-0"]
    assert [plan.job_of[host] for host in hosts] == [job for job in jobs for _ in range(2)]
    running = {host for host, status in plan.statuses.items() if status.phase is HostPhase.RUNNING}
    assert plan.ready == running == {"host-1-1", "host-roll-out-0"}
    assert plan.writes == []


def test_a_job_set_is_awaited_then_used_then_gone_then_used_again():
    run = Run(TWO, [job_set(0)], wait_s=100)
    assert run.status("host-1-0").phase is HostPhase.QUEUED
    assert "does not exist" in run.status("host-1-0").reason
    run.show([job_set(0), job_set(1)])
    assert run.status("host-1-0", 50) == HostStatus(HostPhase.STARTING)
    run.show([job_set(0)])
    gone = HostStatus(HostPhase.GONE, "the JobSet demo-g1 was deleted", cause=Cause.CANCELLED)
    assert run.status("host-1-0", 60) == run.status("host-1-0", 1000) == gone
    run.show([job_set(0), job_set(1, uid="second")], [pod("p", host="1-0")])
    run.core.take_job_set(read_job_set(job_set(1)), True)
    assert run.status("host-1-0", 1001).phase is HostPhase.RUNNING


def test_requests_for_a_deleted_job_set_fail():
    run = Run(TWO, [job_set(0, on_demand=True), job_set(1, on_demand=True)])
    run.show([job_set(0, on_demand=True)])
    assert [run.status("host-1-0", now_s).cause for now_s in (0, 11)] == [Cause.CANCELLED, Cause.FAILED]


@pytest.mark.parametrize(
    ("job_sets", "pods", "text"),
    [
        ([], [], "does not exist"),
        ([job_set(0, size=2, ending="Completed")], [], "demo-g0 has completed"),
        ([job_set(0, size=1)], [], "too few pods"),
        ([job_set(0, size=2)], [pod("p", containers("Succeeded", agent=exited(0)), "0-1")], "left for good"),
    ],
)
def test_a_new_launcher_says_at_once_what_only_an_apply_can_repair(job_sets, pods, text):
    run = Run(["host-0-0", "host-0-1"], job_sets, pods, wait_s=100, adopts=True)
    status = run.status("host-0-1")
    assert status.phase is HostPhase.QUEUED and text in status.reason and "apply" in status.reason
    assert "host-0-1" in [loss.host for loss in run.core.take_losses()]
    run.show([])
    assert run.status("host-0-1", 99).phase is HostPhase.QUEUED, "it must vanish before it is created again"
    assert run.status("host-0-1", 100).phase is HostPhase.GONE
    assert "host-0-1" not in [loss.host for loss in run.core.take_losses()]


def test_finished_job_sets_are_made_to_vanish():
    core = Run(TWO, [job_set(0, ttl=False), job_set(1, ttl=False, ending="Completed")]).core
    assert [write.body["spec"] for write in core.plan(0).writes] == [{"ttlSecondsAfterFinished": 0}] * 2


def test_a_job_set_that_an_apply_has_suspended_is_resumed():
    applied = [job_set(0, on_demand=True), job_set(1, on_demand=True, suspend=True)]
    run = Run(TWO, applied)
    assert run.status("host-1-0").phase is HostPhase.RELEASED and run.changes() == {}
    run.core.request(("host-1-0",))
    for _ in range(2):
        assert run.changes() == {"demo-g1": {"suspend": False}}
        run.show([job_set(0, on_demand=True), job_set(1, on_demand=True)])
        assert run.changes() == {}
        run.show(applied)


def test_a_job_set_that_is_requested_right_after_its_release_gets_new_pods():
    run = Run(["host-0-0"], [job_set(0, on_demand=True)], [pod("old")])
    run.core.release(("host-0-0",))
    run.core.request(("host-0-0",))
    assert run.changes() == {"demo-g0": {"suspend": True}}
    assert run.status("host-0-0").phase is HostPhase.QUEUED
    run.show([job_set(0, on_demand=True, suspend=True)])
    assert run.changes() == {}, "the controllers have yet to see the suspension"
    run.show(pods=[pod("old", **DELETED)])
    assert run.changes() == {"demo-g0": {"suspend": False}}


def test_a_fixed_job_set_that_the_user_has_suspended_stays_so():
    run = Run(["host-0-0"], [job_set(0, suspend=True)])
    assert run.status("host-0-0", 1e9) == HostStatus(HostPhase.QUEUED, "the JobSet demo-g0 is suspended")
    assert run.changes() == {} and run.allocations == ()


def test_no_quota_is_held_while_the_first_groups_are_queued():
    def job_sets(is_first_queued, is_rest_queued):
        rest = [job_set(group, queue=True, suspend=is_rest_queued) for group in (2, "pool")]
        return [job_set(range(2), queue=True, suspend=is_first_queued), *rest]

    rest = ["demo-g2", "demo-w0"]
    workloads = [workload("demo-groups", NO_QUOTA), *map(workload, rest), workload("other")]
    run = Run([*THREE, "host-pool-0"], job_sets(True, False), [], workloads, least_groups=2)
    assert run.changes() == {f"jobset-{name}": {"active": False} for name in rest}
    assert run.status("host-0-0").reason.endswith("demo-groups: insufficient quota for amd.com/gpu")

    held = [workload(name, active=False, held=True) for name in rest]
    run.show(job_sets(True, True), workloads=[workloads[0], *held])
    assert run.changes() == {}
    assert run.status("host-2-0", 1e9) == HostStatus(
        HostPhase.QUEUED, "its JobSet stays out of Kueue's queue until demo-groups is admitted"
    )
    run.show(job_sets(False, True))
    assert run.changes() == {f"jobset-{name}": {"active": True} for name in rest}


def test_a_group_with_the_only_copy_of_the_model_keeps_its_quota():
    job_sets = [job_set(range(2), queue=True, suspend=True), job_set(2, queue=True)]
    run = Run(THREE, job_sets, [], [workload("demo-groups", NO_QUOTA), workload("demo-g2")], least_groups=2)
    run.core.protect(Protection(frozenset({"host-2-0"}), has_only_copy=True))
    assert run.changes() == {}
    run.core.protect(Protection(frozenset({"host-2-0"})))
    assert run.changes() == {"jobset-demo-g2": {"active": False}}


def test_deleting_a_job_set_that_kueue_has_given_up_cancels_nothing():
    finished = workload("demo-groups", condition("Finished", message="failed to start"))
    run = Run(TWO, [job_set(range(2), queue=True, suspend=True)], [], [finished])
    assert "delete it" in run.status("host-0-0").reason
    run.show([], workloads=[])
    assert run.status("host-0-0").phase is HostPhase.QUEUED


def test_groups_that_suffice_train_on_without_the_first_ones():
    job_sets = [job_set(range(2), queue=True, suspend=True), job_set(2, queue=True), job_set(3, queue=True)]
    workloads = [workload(name) for name in ("demo-groups", "demo-g2", "demo-g3")]
    assert Run([*THREE, "host-3-0"], job_sets, [], workloads, least_groups=2).changes() == {}


def test_queued_groups_stay_in_the_queue_if_any_one_can_train():
    job_sets = [job_set(group, queue=True, suspend=True) for group in range(2)]
    assert Run(TWO, job_sets, [], [workload("demo-g0"), workload("demo-g1")]).changes() == {}


def play(kueue, hosts, starts, until_s, **needs):
    """Return the hosts' states at each half minute. ``starts(group, now_s)`` says whether its pod can run then."""
    run = Run(hosts, kueue.job_sets, [], kueue.workloads, wait_s=600, **needs)
    states = []
    for now_s in range(0, until_s, 30):
        kueue.turn(now_s, lambda group, now_s=now_s: starts(group, now_s))
        pods = [
            pod(
                f"{group}-{kueue.evictions[group]}",
                RUNNING if starts(group, now_s) else PULLING,
                f"{group}-0",
            )
            for group, one in enumerate(kueue.job_sets)
            if not one["spec"]["suspend"]
        ]
        run.show(kueue.job_sets, pods, kueue.workloads)
        plan = run.core.plan(now_s)
        for write in plan.writes:
            kueue.apply(write)
        states.append(plan.statuses)
    return states


@pytest.mark.parametrize("block_admission", [False, True])
@pytest.mark.parametrize("fails_at_s", [0, 600], ids=["start", "recovery"])
def test_a_group_that_kueue_evicts_for_unready_pods_waits_and_returns(block_admission, fails_at_s):
    def starts(group, now_s):
        return group == 0 or not fails_at_s <= now_s < 5000

    kueue = Kueue([job_set(group, queue=True, suspend=True) for group in range(2)], block_admission)
    states = play(kueue, TWO, starts, 6000, least_groups=2)
    assert kueue.evictions == [0, 2]
    assert {state["host-0-0"].phase for state in states} == {HostPhase.RUNNING}
    assert HostPhase.GONE not in {state["host-1-0"].phase for state in states}
    evicted = states[(fails_at_s + Kueue.TIMEOUT_S) // 30 + 1]["host-1-0"]
    assert evicted.phase is HostPhase.QUEUED and "Exceeded the PodsReady timeout" in evicted.reason
    assert states[-1]["host-1-0"].phase is HostPhase.RUNNING


def test_a_group_that_kueue_stops_requeuing_stays_out_and_says_how_to_continue():
    kueue = Kueue([job_set(group, queue=True, suspend=True) for group in range(2)], backoff_limit=1)
    last = play(kueue, TWO, lambda group, _: group == 0, 6000)[-1]
    assert kueue.evictions == [0, 2] and last["host-0-0"].phase is HostPhase.RUNNING
    assert last["host-1-0"].phase is HostPhase.QUEUED
    assert "re-queuing retries): set its spec.active to continue" in last["host-1-0"].reason


def test_a_workload_that_somebody_else_has_deactivated_is_only_reported():
    evicted = condition("Evicted", message="exceeding the maximum number of re-queuing retries")
    workloads = [workload("demo-g0", evicted, active=False)]
    run = Run(["host-0-0"], [job_set(0, queue=True, suspend=True)], [], workloads)
    assert run.changes() == {}
    assert "jobset-demo-g0 was deactivated (exceeding the maximum" in run.status("host-0-0").reason
    run.core.release(("host-0-0",))
    assert run.changes() == {}
    run.core.request(("host-0-0",))
    assert run.changes() == {}


@pytest.mark.parametrize("version", ["v1beta2", "v1beta1"])
def test_the_reserve_and_released_groups_hold_no_quota(version):
    job_sets = [job_set(group, queue=True) for group in range(3)]
    workloads = [workload(f"demo-g{group}", version=version) for group in range(3)]
    run = Run(THREE, job_sets, [], workloads, reserve={"host-2-0"})
    assert run.allocations == tuple((host,) for host in THREE)
    run.core.release(("host-1-0",))
    assert run.changes() == {"jobset-demo-g1": {"active": False}, "jobset-demo-g2": {"active": False}}
    for write in run.core.plan(0).writes:
        assert f"/{version}/" in write.path and write.body["metadata"]["resourceVersion"] == "1"
    adopted = Run(THREE, job_sets, [], workloads, reserve={"host-2-0"}, adopts=True)
    assert adopted.changes() == {}, "the earlier launcher may have scaled the run up"


def test_without_its_workloads_a_queued_job_set_is_left_to_kueue():
    run = Run(["host-0-0"], [job_set(0, queue=True, on_demand=True, suspend=True)])
    assert run.allocations == () and run.changes() == {}


def test_events_explain_what_is_stuck_at_a_rate_that_the_run_does_not_raise():
    hosts = [f"host-0-{index}" for index in range(500)]
    pods = [pod(f"p{index}", PULLING, f"0-{index}") for index in range(1, 500)]
    run = Run(hosts, [job_set(0, size=500)], pods)
    asked = []
    for now_s in range(60):
        run.core.plan(now_s)
        if subject := run.core.event_queries.take_due(now_s):
            asked.append(subject)
            run.core.event_queries.answer(subject, f"warning of {subject.name}")
    assert asked[:2] == [Subject("Job", "demo-g0-hosts-0"), Subject("Pod", "p1")] and len(asked) <= 20
    assert run.status("host-0-0", 60).reason == "warning of demo-g0-hosts-0"
    assert run.status("host-0-1", 60) == HostStatus(HostPhase.STARTING, "warning of p1", "a", "p1")
    run.show(pods=[pod("p1", host="0-1")])
    assert run.status("host-0-1", 61).reason == ""


@pytest.mark.parametrize(("keys", "groups"), [("", 1), ("min_replica_size = 2", 2), ('batch = "wait"', 3)])
def test_the_groups_that_a_step_needs_are_admitted_together(tmp_path, capsys, keys, groups):
    file = tmp_path / "run.toml"
    file.write_text(
        f'[fault_tolerance]\nenable = true\n{keys}\n[launch]\nreplicas = 3\ncommand = ["sleep", "1"]\n'
    )
    assert main(["kubernetes", str(file), "--image=train", "--no-check", "--queue=gpus", "--values"]) == 0
    assert f"minGroups: {groups}\n" in capsys.readouterr().out
