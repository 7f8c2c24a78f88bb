"""``dead_link`` fails every communicator of its rank, for as long as it lasts."""

import itertools
import math
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
from torch.distributed import HashStore

from lighthouse.history.event import Event
from lighthouse.history.record import RunRecord
from torchft_plus.core.communicators.base import CommunicatorSpec, carries_state
from torchft_plus.core.communicators.gloo import GlooBackend
from torchft_plus.core.config.chaos import Chaos
from torchft_plus.core.launch.faults.chaos import ChaosSchedule
from torchft_plus.core.launch.faults.chaos_plan import ChaosPlan, PlanOptions
from torchft_plus.core.manager.injected import faults
from torchft_plus.core.manager.injected.dead_link import BackendOverLink, Link


@pytest.fixture
def connect():
    """Return a function that builds one gloo communicator over these backends, and returns its members."""
    built = []

    def connect(*backends):
        store = HashStore()
        specs = [CommunicatorSpec(store, rank, len(backends), 1, 60_000) for rank in range(len(backends))]
        with ThreadPoolExecutor() as pool:
            members = list(pool.map(lambda backend, spec: backend.create(spec), backends, specs))
        built.extend(members)
        return members

    yield connect
    for member in built:
        member.retire()


def errors_of_allreduce(members):
    operations = [member.allreduce(torch.ones(4)) for member in members]
    for operation in operations:
        has_ended = threading.Event()
        operation.add_done_callback(has_ended.set)
        assert has_ended.wait(60)
    return [operation.error for operation in operations]


def test_a_dead_link_fails_old_and_new_communicators_until_its_time_is_over(connect):
    now_s = [100.0]
    link = Link(lambda: now_s[0])
    healthy = GlooBackend("127.0.0.1")
    exposed = BackendOverLink(healthy, link)
    old = connect(exposed, healthy)
    assert carries_state(exposed) and errors_of_allreduce(old) == [None, None]

    link.fail(10)
    link.fail(1)  # A shorter fault does not end the longer one.
    now_s[0] += 9
    own, of_peer = errors_of_allreduce(old)
    assert (str(own), own.peer_rank) == ("injected link outage", None) and of_peer is not None
    # This member's peer takes no part, because gloo may fail its build already.
    new = BackendOverLink(SimpleNamespace(create=lambda spec: connect(healthy, healthy)[0]), link)
    assert str(errors_of_allreduce([new.create(old[0].spec)])[0]) == "injected link outage"
    assert errors_of_allreduce(connect(exposed)) == [None], "a group that trains alone needs no link"

    now_s[0] += 1
    assert errors_of_allreduce(connect(exposed, healthy)) == [None, None]
    link.fail(math.inf)
    link.restore()
    assert errors_of_allreduce(connect(exposed, healthy)) == [None, None]


def test_a_run_without_injected_faults_keeps_its_backend(monkeypatch):
    monkeypatch.setattr(faults, "_target", [])
    backend = GlooBackend()
    assert faults.exposed(backend) is backend


@pytest.mark.parametrize(("for_s", "lasts_s"), [(None, math.inf), (7.0, 7.0)])
def test_a_dead_link_ends_only_if_it_has_a_duration(for_s, lasts_s):
    schedule = ChaosSchedule([Chaos(every_s=1, dead_link="replica_1.1", for_s=for_s)], 0.0)
    (fault,) = schedule.tick(2.0, [])
    assert (fault.target, fault.for_s) == ("replica_1.1", lasts_s)


@pytest.mark.parametrize("is_left_out", [False, True])
def test_what_follows_a_dead_link_counts_as_injected_but_a_later_fault_does_not(is_left_out):
    record = RunRecord()
    numbers = itertools.count(1)

    def log(source, kind, **fields):
        record.add(Event(source, 0, float(next(numbers)), kind, fields=fields))

    def train(groups):
        quorum_id = next(numbers)
        for group in groups:
            log(group, "quorum", quorum_id=quorum_id, members=list(groups), in_sync=True)
        for step in (next(numbers), next(numbers)):
            for group in groups:
                log(group, "commit", quorum_id=quorum_id, step=step, contributed=True)
        return quorum_id

    def fail(quorum_id):
        log("a", "fault", quorum_id=quorum_id, reason="an error")
        if is_left_out:
            log("lighthouse", "suspect", replica_id="b", hosts=["node"], proven=True)
            train("ac")
            log("lighthouse", "cleared", replica_id="b")
        return train("abc")

    quorum_id = train("abc")
    log("launcher", "chaos", action="dead_link", target="b.1")
    fail(fail(quorum_id))
    failures = record.absences.failures if is_left_out else record.communicator_failures.recent
    assert [failure.injected for failure in failures] == [True, False]
    assert record.absences.suspects.host_faults["node"] == is_left_out


@pytest.mark.parametrize(("suspect", "wrong"), [("b", []), ("c", ["c was left out"])])
def test_the_chaos_command_requires_that_only_the_target_is_left_out(suspect, wrong):
    groups = ["a", "b", "c"]
    plan = ChaosPlan(PlanOptions(["dead_link"], ["b"], 0.0, 5.0, 1, 0), groups, ranks=2)
    (fault,) = plan.tick(0.0, groups)
    assert fault.rank is not None and fault.for_s == 5
    plan.feed(Event("lighthouse", 0, 1.0, "suspect", fields={"replica_id": suspect}), 1.0)
    for group in groups:
        plan.feed(Event(group, 0, 6.0, "commit", fields={"step": 9, "contributed": True}), 6.0)
    plan.tick(6.0, groups)
    assert (plan.trials[0].wrong, plan.trials[0].seconds) == (wrong, 6)
