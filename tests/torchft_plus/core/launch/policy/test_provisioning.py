"""The provisioning policy and the restart policy together, against a model of a scheduler."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.policy_driver import LIMITS, exited, gone

from torchft_plus.core.config.restarts import RestartOptions
from torchft_plus.core.launch.policy.budgets import HostState
from torchft_plus.core.launch.policy.groups import Phase
from torchft_plus.core.launch.policy.host_status import Cause, HostAvailability, HostPhase, HostStatus, Offer
from torchft_plus.core.launch.policy.interface import (
    Drained,
    Emit,
    End,
    HostAdded,
    HostLost,
    HostObserved,
    HostReleased,
    HostUp,
    Kill,
    Progressed,
    ReplaceHost,
    Say,
    Scale,
    Start,
    StopRequested,
    Terminate,
)
from torchft_plus.core.launch.policy.placement import Placement
from torchft_plus.core.launch.policy.provisioning import (
    EndRun,
    HostHealth,
    Provisioner,
    Release,
    Replace,
    Request,
)
from torchft_plus.core.launch.policy.restart_policy import RestartPolicy

HOUR_MS = 3_600_000
GROUPS = "abcd"
START_S = 300
RELEASED = HostStatus(HostPhase.RELEASED)
QUEUED = HostStatus(HostPhase.QUEUED, "it waits for resources")


class Scheduler:
    """Grants jobs in the order of their submission, while it has room. It fails the test if a job is submitted twice."""

    def __init__(self, allocations, room):
        self.statuses = dict.fromkeys(allocations, RELEASED)
        self.room = room
        self.submitted = []
        self.jobs = 0
        self.refuses = False
        self.drops = 0
        """The number of calls that will be lost on their way."""

    def observe(self):
        return {
            host: replace(status, node=status.node and f"{status.node}.{place}")
            for allocation, status in self.statuses.items()
            for place, host in enumerate(allocation)
        }

    def held(self, *phases):
        return [one for one, status in self.statuses.items() if status.phase in phases]

    def request(self, allocation):
        assert not self.statuses[allocation].is_held, f"{allocation} is requested twice"
        # After a failure, a lost call would look like the next failure.
        if self.drops and self.statuses[allocation].cause is not Cause.FAILED:
            self.drops -= 1
            return
        self.submitted.append(allocation)
        del self.statuses[allocation]  # It goes to the back of the queue.
        refusal = HostStatus(HostPhase.GONE, "sbatch has refused it", cause=Cause.FAILED)
        self.statuses[allocation] = refusal if self.refuses else QUEUED

    def end(self, allocation, cause, reason="it has ended"):
        self.statuses[allocation] = replace(
            self.statuses[allocation], phase=HostPhase.GONE, cause=cause, reason=reason
        )

    def schedule(self):
        for allocation in self.held(HostPhase.STARTING):
            self.statuses[allocation] = replace(self.statuses[allocation], phase=HostPhase.RUNNING)
        free = self.room - len(self.held(HostPhase.RUNNING))
        for allocation in self.held(HostPhase.QUEUED)[: max(0, free)]:
            self.jobs += 1
            self.statuses[allocation] = HostStatus(HostPhase.STARTING, "", f"n{self.jobs}", str(self.jobs))


class Run:
    """Plays the launcher's shell, the agents and the groups. A job has the hosts of one group."""

    def __init__(self, groups=2, size=1, spare_groups=0, room=9, least=1, can_replace=True, **options):
        allocations = tuple(
            tuple(f"h{job}{place}" for place in range(size)) for job in range(4 + spare_groups)
        )
        self.scheduler = Scheduler(allocations, room)
        self.options = RestartOptions(spare_hosts=size * spare_groups, **options)
        self.offer = Offer(allocations, can_release=True, can_replace=can_replace)
        self.hosts = [host for allocation in allocations[: groups + spare_groups] for host in allocation]
        limits = replace(
            LIMITS, restarts=self.options, hosts_per_replica=size, min_replicas=least, offer=self.offer
        )
        self.policy = RestartPolicy(GROUPS, size, self.hosts, limits, idle=GROUPS[groups:])
        self.provisioner = Provisioner(self.hosts, self.offer, self.options, START_S)
        self.size = size
        self.least = least
        self.now_ms = 0
        self.step = 0
        self.agents = {}
        """The instance on which each connected agent runs."""
        self.broken = set()
        """The instances on which no agent starts."""
        self.running = {}
        self.effects = []

    def decide(self, event):
        effects = self.policy.tick(self.now_ms) if event is None else self.policy.handle(event, self.now_ms)
        self.policy.validate()
        self.effects += effects
        for effect in effects:
            match effect:
                case Start(name, hosts):
                    assert set(hosts) <= self.agents.keys()
                    self.running[name] = hosts
                case Kill(name) if self.running.pop(name, None):
                    self.decide(gone(name))
                case Terminate(name) if self.running.pop(name, None):
                    for rank in range(self.size):
                        self.decide(exited(name, rank, 0))
                    self.decide(gone(name))
                case ReplaceHost(host) | Emit("moved", {"left": host}) if host in self.agents:
                    self.replace(host, self.agents[host])

    def replace(self, host, instance):
        [allocation] = [one for one in self.offer.allocations if host in one]
        if self.scheduler.statuses[allocation].instance == instance:
            self.scheduler.statuses[allocation] = RELEASED
            self.scheduler.request(allocation)

    def turn(self, after_ms=1_000):
        self.now_ms += after_ms
        if self.end is not None:
            return
        self.scheduler.schedule()
        self.follow_agents()
        if not self.policy.is_ending:
            self.provision()
        self.decide(None)
        if len(self.running) >= self.least:
            self.step += 1
            for name in list(self.running):
                self.decide(Progressed(name))

    def follow_agents(self):
        statuses = self.scheduler.observe()
        wanted = {
            host: status.instance
            for host, status in statuses.items()
            if status.phase is HostPhase.RUNNING and host in self.hosts and status.instance not in self.broken
        }
        for host in [host for host, instance in self.agents.items() if wanted.get(host) != instance]:
            self.decide(HostLost(host))
            del self.agents[host]
        for host in sorted(wanted.keys() - self.agents.keys()):
            self.agents[host] = wanted[host]
            self.decide(HostUp(host))

    def provision(self):
        for event in self.provisioner.observe(self.scheduler.observe(), self.now_ms):
            if isinstance(event, HostAdded):
                self.hosts.append(event.host)
            self.decide(event)
        health = HostHealth(self.agents.keys(), self.policy.hosts_in(HostState.LOST), (), self.step)
        for action in self.provisioner.plan(self.policy.host_demand(self.now_ms), health, self.now_ms):
            match action:
                case Request(allocation):
                    self.scheduler.request(allocation)
                case Release(allocation):
                    assert not any(set(allocation) & set(hosts) for hosts in self.running.values())
                    self.scheduler.statuses[allocation] = RELEASED
                    for host in allocation:
                        self.hosts.remove(host)
                        self.agents.pop(host, None)
                        self.decide(HostReleased(host))
                case Replace(host, instance):
                    self.replace(host, instance)
                case EndRun(reason):
                    self.decide(StopRequested(reason))

    def settle(self, turns=12, after_ms=6_000):
        for _ in range(turns):
            self.turn(after_ms)
        return self

    def job_of(self, name):
        return next(one for one in self.offer.allocations if self.running[name][0] in one)

    @property
    def end(self):
        return next((effect for effect in self.effects[-1:] if isinstance(effect, End)), None)

    @property
    def said(self):
        return [effect.text for effect in self.effects if isinstance(effect, Say)]


JOBS = st.integers(0, 5)
EVENTS = st.one_of(
    st.tuples(st.sampled_from(["preempt", "requeue", "time_limit"]), JOBS),
    st.tuples(st.just("room"), st.integers(0, 6)),
    st.tuples(st.just("wait"), st.sampled_from([1_000, 60_000, HOUR_MS, 1_000 * HOUR_MS])),
    st.tuples(st.just("scale"), st.integers(2, 4)),
    st.tuples(st.just("drop"), st.integers(1, 2)),
    st.tuples(st.just("new_launcher"), st.just(0)),
)


def play(run, kind, value):
    scheduler = run.scheduler
    running = scheduler.held(HostPhase.RUNNING)
    if kind == "room":
        scheduler.room = value
    elif kind == "wait":
        run.settle(4, 100)  # Only the queue takes any length of time. A job that has begun to start is quick.
        run.turn(value)
    elif kind == "scale":
        run.decide(Scale("", value))
    elif kind == "drop":
        scheduler.drops = value
    elif kind == "new_launcher":
        run.provisioner = Provisioner(run.hosts, run.offer, run.options, START_S)
    elif running and kind == "preempt":
        scheduler.end(running[value % len(running)], Cause.LOST)
    elif running and kind == "requeue":  # As Kueue does, which admits a preempted job again by itself.
        scheduler.statuses[running[value % len(running)]] = QUEUED
    elif running and len(run.running) >= run.least:
        scheduler.end(running[value % len(running)], Cause.FAILED)
    run.turn()


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(
    size=st.integers(1, 2),
    spare_groups=st.integers(0, 1),
    least=st.integers(1, 2),
    room=st.integers(0, 4),
    events=st.lists(EVENTS, max_size=30),
)
def test_all_groups_train_once_there_is_room_and_no_host_is_held_unused(
    size, spare_groups, least, room, events
):
    run = Run(2, size, spare_groups, room, least)
    for kind, value in events:
        play(run, kind, value)
        assert not run.policy.is_ending and not run.policy.ended_groups, run.said
    run.scheduler.room = 9
    run.settle(20)
    assert sorted(run.running) == run.policy.wanted
    held = run.scheduler.held(HostPhase.QUEUED, HostPhase.STARTING, HostPhase.RUNNING)
    busy = [job for job in held if any(set(job) & set(hosts) for hosts in run.running.values())]
    assert len(held) >= len(run.running) + spare_groups, "it has its spares"
    assert len(held) - len(busy) <= spare_groups, "a job without a group is held only for launch.spare_hosts"


def test_the_queue_uses_up_no_deadline_and_the_first_host_goes_to_the_first_group():
    run = Run(room=0).settle(3, 100 * HOUR_MS)
    assert run.policy.is_queued and len(run.scheduler.submitted) == 2
    first = run.scheduler.submitted[0]
    run.scheduler.statuses[first] = run.scheduler.statuses.pop(first)
    run.scheduler.room = 1
    assert run.settle().running == {"a": ("h10",)} and not run.policy.is_queued
    run.settle(3, 100 * HOUR_MS).scheduler.room = 2
    assert run.settle().running == {"a": ("h10",), "b": ("h00",)} and not run.said


def test_an_agent_has_the_time_to_start_even_if_the_wait_for_a_host_is_shorter():
    run = Run(room=0, host_wait_s=10).settle()
    run.broken = {"1", "2"}
    run.scheduler.room = 2
    assert not run.settle(START_S // 6 - 5).policy.ended_groups
    run.broken.clear()
    assert len(run.settle().running) == 2


def test_a_spare_that_leaves_the_queue_first_takes_the_place_of_a_queued_host():
    run = Run(spare_groups=1, room=0).settle()
    run.scheduler.statuses["h10",] = run.scheduler.statuses.pop(("h10",))
    run.scheduler.room = 2
    assert run.settle().running == {"a": ("h00",), "b": ("h20",)}


@pytest.mark.parametrize("spare_groups", [0, 1])
def test_a_job_whose_agent_is_still_starting_gets_no_substitute(spare_groups):
    run = Run(spare_groups=spare_groups, can_replace=False).settle()
    first = list(run.scheduler.submitted)
    for job in first:
        run.scheduler.end(job, Cause.LOST)
    assert len(run.settle().running) == 2 and run.scheduler.submitted == 2 * first


def test_a_cancelled_job_is_replaced_unless_it_is_the_last():
    run = Run().settle()
    run.scheduler.end(run.job_of("a"), Cause.CANCELLED)
    assert len(run.settle().running) == 2 and len(run.scheduler.submitted) == 3
    run.scheduler.end(run.job_of("a"), Cause.CANCELLED, "job 3 was cancelled")
    run.settle(2, 3_000)
    run.scheduler.end(run.job_of("b"), Cause.CANCELLED)
    assert run.settle().end == End(False, "The run ends: job 3 was cancelled, and it has no other host.")
    assert len(run.scheduler.submitted) == 3


def test_a_request_that_vanishes_from_the_queue_is_not_repeated_for_ever():
    run = Run(groups=4, room=0)
    for _ in range(60):
        run.turn()
        for job in run.scheduler.held(HostPhase.QUEUED):
            run.scheduler.end(job, Cause.LOST, "SLURM does not list it")
    assert "SLURM does not list it" in run.end.reason and len(run.scheduler.submitted) == 4 * 4


def test_a_request_that_has_never_worked_ends_the_run_soon_with_its_reason():
    run = Run(groups=4)
    run.scheduler.refuses = True
    assert run.settle(30, 1_000).end.reason == (
        "The run ends: too few groups can train without h00, which does not return (4 requests have failed in a row, the"
        " last because sbatch has refused it)."
    )


@pytest.mark.parametrize(("outage_minutes", "goes_on"), [(20, True), (90, False)])
def test_requests_that_have_worked_are_repeated_through_an_outage(outage_minutes, goes_on):
    run = Run(groups=4).settle()
    run.scheduler.refuses = True
    for job in run.scheduler.held(HostPhase.RUNNING):
        run.scheduler.end(job, Cause.LOST)
    run.settle(6 * outage_minutes, 10_000)
    assert len(run.scheduler.submitted) <= 4 * 14, "the delay doubles"
    run.scheduler.refuses = False
    assert len(run.settle(70, 10_000).running) == 4 * goes_on and (run.end is None) == goes_on


def test_a_group_that_keeps_failing_gets_a_new_job_once_and_its_last_job_is_given_back():
    run = Run().settle()
    for _ in range(8):
        while "b" not in run.running:
            run.now_ms += 10_000
            run.scheduler.schedule()
            run.follow_agents()
            run.provision()
            run.decide(None)
        run.decide(exited("b"))
    assert run.scheduler.submitted == [("h00",), ("h10",), ("h10",)]
    assert [effect.host for effect in run.effects if isinstance(effect, ReplaceHost)] == ["h10"]
    assert run.policy.groups["b"].phase is Phase.GIVEN_UP
    assert run.settle().scheduler.held(HostPhase.RUNNING, HostPhase.QUEUED) == [("h00",)]


def test_a_job_that_runs_without_an_agent_is_replaced():
    run = Run().settle()
    run.broken.add(run.agents["h10"])
    assert list(run.settle(4, 60_000).running) == ["a"] and len(run.scheduler.submitted) == 2
    assert len(run.settle(6, 60_000).running) == 2 and len(run.scheduler.submitted) == 3


def test_a_drained_groups_job_is_given_back():
    run = Run().settle()
    run.decide(Drained("b"))
    run.decide(exited("b", 0, 1))
    assert run.settle().scheduler.held(HostPhase.RUNNING, HostPhase.QUEUED) == [("h00",)]


def fixed(spares=0):
    hosts = ["n1", "n2", "n3"][: 2 + spares]
    policy = RestartPolicy("ab", 1, hosts, LIMITS)
    for host in hosts:
        policy.handle(HostUp(host), 0)
    policy.tick(0)
    return policy, Provisioner(hosts, Offer(), RestartOptions(), START_S)


@pytest.mark.parametrize(
    ("spares", "lost", "ends"), [(0, "n1", False), (0, "n1 n2", True), (1, "n1 n2", False)]
)
def test_a_run_on_fixed_hosts_ends_at_once_if_too_few_are_left(spares, lost, ends):
    policy, provisioner = fixed(spares)
    statuses = {host: HostStatus(HostPhase.GONE, "its node has failed") for host in lost.split()}
    events = provisioner.observe(statuses, 1)
    for event in (*events, *map(HostLost, statuses), *map(gone, "ab"[: len(statuses)])):
        policy.handle(event, 1)
    policy.tick(1)
    reason = "The run ends: too few groups can train without n1, which does not return (its node has failed)."
    assert (
        provisioner.plan(policy.host_demand(1), HostHealth((), statuses, (), 0), 1) == [EndRun(reason)] * ends
    )


def test_a_group_that_was_left_out_returns_with_its_host():
    policy, _ = fixed()
    for event in (Progressed("a"), HostLost("n2"), gone("b")):
        policy.handle(event, 1)
    policy.tick(1)
    assert policy.tick(HOUR_MS) == [Say("b found no host within 1800 s, and is left out until one arrives.")]
    assert policy.ended_groups == ["b"]
    effects = policy.handle(HostUp("n2"), 100 * HOUR_MS)
    assert (
        effects == [Say("b returns, because it has hosts again."), Start("b", ("n2",))]
        and not policy.ended_groups
    )


def test_a_removed_group_trains_on_if_the_group_that_was_to_stay_loses_its_node():
    policy, provisioner = fixed()
    for event in (Progressed("a"), Progressed("b"), Scale("", 1)):
        policy.handle(event, 1)
    statuses = {"n1": HostStatus(HostPhase.GONE, "its node has failed")}
    for event in (*provisioner.observe(statuses, 1), HostLost("n1"), gone("a")):
        policy.handle(event, 1)
    policy.tick(1)
    assert provisioner.plan(policy.host_demand(1), HostHealth(["n2"], statuses, (), 0), 1) == []
    policy.tick(HOUR_MS)
    assert "b" in policy.wanted and not policy.is_ending


def test_the_schedulers_word_on_one_host_concerns_only_its_group(monkeypatch):
    """Otherwise a JobSet of 2,048 hosts that leaves the queue stalls the launcher for many seconds."""
    run = Run(groups=4, room=0).settle()
    asked = []
    for method in ("awaits", "replace_lost"):
        monkeypatch.setattr(Placement, method, lambda _, group, __: asked.append(group.replica_id) or [])
    run.policy.handle(HostObserved("h10", HostAvailability.ARRIVING), run.now_ms)
    assert asked == ["b"]


@pytest.mark.parametrize("status", [0, -15, 143])
def test_preemptions_before_the_first_step_use_up_no_budget(status):
    run = Run(groups=1, max_run_failures=1, max_restarts=1, host_wait_s=40)
    run.least = 2  # So the group never takes a step.
    for _ in range(5):
        run.scheduler.room = 1
        job = run.settle().job_of("a")
        run.scheduler.room = 0
        run.scheduler.statuses[job] = QUEUED
        run.provision()
        del run.running["a"]
        run.decide(exited("a", 0, status))
        run.decide(gone("a"))
        run.settle(after_ms=HOUR_MS)
        assert run.end is None and run.policy.is_queued and not run.policy.groups["a"].failures
