"""Which version and which sources the Lighthouse gives to a reader of published weights."""

from collections import Counter

import pytest
from run_security import TOKEN

from lighthouse.calls import LighthouseRefused, exchange_weights
from lighthouse.common.messages import Head
from lighthouse.common.security import Security
from lighthouse.core.weights import FORGET_AFTER_MS, Held, Learner, Reader, WeightsDirectory
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.server.threaded import LighthouseServer

TOPIC = ("job", "policy")


def note(directory, group, *heads, rank=0, ranks=1, now_ms=0):
    parts = tuple(Held(head, f"{head.step}.{rank}", now_ms) for head in heads)
    directory.note_learner(TOPIC, Learner(group, rank, ranks, f"{group}:{rank + 1}", parts, now_ms))


def test_a_version_needs_every_rank_of_one_group():
    directory, old, new = WeightsDirectory(), Head(1, 1), Head(2, 1)
    note(directory, "a", old, new, rank=0, ranks=2)
    note(directory, "a", old, rank=1, ranks=2)
    note(directory, "b", new, rank=1, ranks=2)
    assert directory.newest(TOPIC).head == old
    assert directory.newest(TOPIC, after=old) is None and directory.newest(("other", "policy")) is None
    note(directory, "b", new, rank=0, ranks=2)
    assert directory.newest(TOPIC).groups == (("b:1", "b:2"),)
    assert directory.newest(TOPIC, failed={("b:2", "2.1")}).head == old


def test_a_later_quorum_is_newer_than_a_higher_step():
    directory = WeightsDirectory()
    note(directory, "cut-off", Head(90, 1))
    note(directory, "restarted", Head(10, 2))
    assert directory.newest(TOPIC, after=Head(90, 1)).head == Head(10, 2)
    assert directory.newest(TOPIC, at_least=11) is None


def test_silent_learners_and_readers_are_forgotten():
    directory = WeightsDirectory()
    note(directory, "dead", Head(2, 1))
    directory.note_reader(TOPIC, "id", Reader("dead", None, 0))
    note(directory, "alive", Head(1, 1), now_ms=FORGET_AFTER_MS)
    directory.expire(FORGET_AFTER_MS + 1)
    assert directory.newest(TOPIC).head.step == 1 and directory.readers("job") == []


def test_readers_form_a_tree_without_cycles_and_with_bounded_load():
    directory, load = WeightsDirectory(), Counter()
    note(directory, "a", Head(1, 1))
    for number in range(200):
        directory.note_reader(TOPIC, str(number), Reader("worker", None, 0))
        learners, readers = directory.assign(TOPIC, str(number), f"reader:{number}", directory.newest(TOPIC))
        assert learners == [("a:1", "1.0")] and len(readers) == (0 if number < 2 else 2)
        assert all(int(address.partition(":")[2]) < number for address in readers)
        load.update(readers)
    assert max(load.values()) == 4


def test_a_late_report_does_not_erase_the_address_of_a_source():
    """A new reader's first report has no address yet, and may arrive after its first query."""
    with LighthouseServer("127.0.0.1:0") as lighthouse:

        def call(**fields):
            request = pb.WeightsRequest(job_id="job", name="policy", **fields)
            return exchange_weights(lighthouse.address(), request, timeout_s=60, security=Security.resolve())

        part = pb.WeightsHeld(head=pb.Head(step=3), digest="abc")
        call(address="127.0.0.1:9", learner={"replica_id": "a", "group_world_size": 1, "parts": [part]})
        for port in "123":
            reader = {"id": port, "worker": "worker"}
            reply = call(address=f"127.0.0.1:{port}", reader=reader | {"query": pb.WeightsQuery()})
            call(reader=reader)
        assert reply.readers == ["127.0.0.1:1", "127.0.0.1:2"]


def test_the_read_only_token_cannot_publish_and_bad_reports_are_refused():
    run = Security(TOKEN)
    read_only = run.read_only()
    assert read_only.read_only() == read_only == Security.resolve(read_only.environment())
    assert TOKEN not in read_only.token and Security().read_only() == Security()
    part = pb.WeightsHeld(head=pb.Head(step=3), digest="abc")
    learner = pb.WeightsLearner(replica_id="a", group_world_size=1, parts=[part])
    report = pb.WeightsRequest(job_id="job", name="policy", address="127.0.0.1:9", learner=learner)
    reader = pb.WeightsReader(id="id", worker="worker", query=pb.WeightsQuery())
    query = pb.WeightsRequest(job_id="job", name="policy", reader=reader)
    with LighthouseServer("127.0.0.1:0", security=run) as lighthouse:

        def call(request, security):
            return exchange_weights(lighthouse.address(), request, timeout_s=60, security=security)

        with pytest.raises(LighthouseRefused, match="cannot publish"):
            call(report, read_only)
        assert not call(query, read_only).HasField("head")
        call(report, run)
        assert call(query, read_only).head.step == 3
        for field, value in (("job_id", "../x"), ("name", ""), ("address", "nowhere")):
            bad = pb.WeightsRequest.FromString(report.SerializeToString())
            setattr(bad, field, value)
            with pytest.raises(ValueError, match=field):
                call(bad, run)
        report.learner.group_rank = 1
        with pytest.raises(ValueError, match="group_rank"):
            call(report, run)
