"""Publishers and readers in one process, with a real Lighthouse. The oracle is a copy of plain ``state_dict()``."""

from __future__ import annotations

import copy
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import grpc
import pytest
import torch
from run_security import TOKEN, make_security
from support.ports import free_port
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from lighthouse.calls import LighthouseRefused, fetch_status
from lighthouse.common.addresses import parse_address
from lighthouse.common.messages import Head
from lighthouse.common.security import Security
from lighthouse.rpc import SERVICE
from lighthouse.server.status import describe
from lighthouse.server.threaded import LighthouseServer
from torchft_plus import (
    DistributedDataParallel,
    LocalSGD,
    ManagerError,
    Optimizer,
    StateError,
    WeightMismatchError,
    WeightReader,
)
from torchft_plus.core.state.transport.connection import Connection, DonorRefusal
from torchft_plus.core.state.transport.http import request_head
from torchft_plus.core.weights import download, manifest
from torchft_plus.core.weights.publisher import Learner
from torchft_plus.weights import Publisher

WAIT_S = 60


def until(condition):
    end_s = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < end_s
        time.sleep(0.005)


def network(seed, width=32):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(8, width), nn.BatchNorm1d(width), nn.Linear(width, 32))


def assert_holds(model, expected):
    torch.testing.assert_close(dict(model.state_dict()), dict(expected), rtol=0, atol=0)


class Run(ExitStack):
    """Publishers whose committed head the test sets."""

    def __init__(self, security=None):
        super().__init__()
        self.security = security or Security(TOKEN)
        bind = f"127.0.0.1:{free_port()}"  # A test restarts the Lighthouse on this port.
        self.lighthouse = self.enter_context(LighthouseServer(bind, security=self.security))
        self.address, self.head, self.publishers = self.lighthouse.address(), None, []

    def publisher(self, source, group="a", dtype=None, rank=0, ranks=1, security=None):
        learner = Learner(self.address, "default", group, rank, ranks, "127.0.0.1", security or self.security)
        self.publishers.append(Publisher("policy", source, None, dtype, learner, lambda: self.head))
        self.callback(self.publishers[-1].close)
        return self.publishers[-1]

    def publish(self, step):
        """Publish on all ranks, and return once the Lighthouse knows."""
        self.head = Head(step, 7)
        for one in self.publishers:
            assert one.publish() and one.version.step == step
            until(lambda one=one: not one._reporter._wake.is_set())
            assert one._reporter.call(one._report()) is not None

    def reader(self, target=None, **options):
        options = {"security": self.security.read_only(), "timeout_s": WAIT_S} | options
        return self.enter_context(WeightReader("policy", target, lighthouse_addr=self.address, **options))


@pytest.fixture
def run(monkeypatch):
    monkeypatch.setattr(manifest, "PIECE_BYTES", 256)
    with Run() as one:
        yield one


def in_first_piece(monkeypatch, action):
    """Run ``action`` once, when a download is about to receive its first piece."""
    receive, actions = download._Source.receive, [action]

    def interrupted(self, *arguments):
        if actions:
            actions.pop()()
        receive(self, *arguments)

    monkeypatch.setattr(download._Source, "receive", interrupted)


def test_a_manager_publishes_committed_steps(manager):
    model, own = network(0), network(1)
    wrapped = DistributedDataParallel(manager, model)
    optimizer = Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.1))
    weights = manager.publish("policy", wrapped, every=2, dtype=torch.bfloat16)
    address, parameters = manager._runtime.settings.lighthouse_address, dict(model.named_parameters())

    def rounded():
        state = copy.deepcopy(model.state_dict())
        return {name: one.bfloat16().float() if name in parameters else one for name, one in state.items()}

    with WeightReader("policy", own, lighthouse_addr=address, worker="rollout_0") as reader:
        assert not weights.publish() and reader.update() is None
        for step in range(4):
            expected = rounded()
            manager.start_quorum()
            if step % 2 == 0:
                assert (
                    reader.update(WAIT_S) == weights.version and reader.version.head == manager.last_commit()
                )
                assert_holds(own, expected)
            assert reader.update() is None and weights.version.step == step - step % 2
            optimizer.zero_grad()
            wrapped(torch.randn(4, 8)).square().mean().backward()
            optimizer.step()
        until(lambda: [one.head.step for one in fetch_status(address).jobs[0].readers] == [2])
        assert "rollout_0 of policy: step 2" in describe(fetch_status(address))

        optimizer.zero_grad()
        wrapped(torch.randn(4, 8)).square().mean().backward()
        assert manager.current_step() == 5 and not weights.publish(), (
            "the update of step 5 is not applied yet"
        )
        optimizer.step()
        expected = rounded()
        manager.start_quorum()
        assert reader.update(WAIT_S, at_least=5).step == 5
        assert_holds(own, expected)
    until(lambda: not fetch_status(address).jobs[0].readers)


def test_buffers_of_an_uncommitted_forward_are_not_published(manager):
    model, own = network(0), network(1)
    wrapped = DistributedDataParallel(manager, model)
    optimizer = Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.1))
    weights = manager.publish("policy", wrapped, every=None)
    with WeightReader("policy", own, lighthouse_addr=manager._runtime.settings.lighthouse_address) as reader:
        for _ in range(2):
            expected = copy.deepcopy(model.state_dict())
            optimizer.zero_grad()
            loss = wrapped(torch.randn(4, 8)).square().mean()
            assert weights.publish() and reader.update(WAIT_S) == weights.version
            assert_holds(own, expected)
            loss.backward()
            optimizer.step()
        assert weights.publish() and reader.update(WAIT_S).step == 2
        assert_holds(own, model.state_dict())


def test_a_resumed_run_publishes_its_first_step(manager):
    manager.restore_commit(Head(5, 1))
    manager.state.register_module("model", model := network(0))
    weights = manager.publish("policy", model, every=4)
    manager.start_quorum()
    assert weights.version.head == Head(5, 1)


def test_a_state_that_awaits_its_check_is_not_published(manager, monkeypatch):
    manager.restore_commit(Head(5, 1))
    manager.state.register_module("model", model := network(0))
    weights = manager.publish("policy", model, every=None)
    manager.start_quorum()
    core = manager._loop.core
    with_a_peer = type(core.quorum)(replica_world_size=2)
    manager._publishing._caught_up_step = 4
    for flags in ({"catching_up": True}, {"unverified": True}, {"check_comes": True, "quorum": with_a_peer}):
        with monkeypatch.context() as patch:
            for name, value in flags.items():
                patch.setattr(core, name, value)
            assert not weights.publish() and weights.version is None
    assert weights.publish()


def test_bad_arguments_are_refused(manager):
    model = network(0)
    for arguments, error, named in [
        (("a/b", model), ValueError, "name"),
        (("policy", model, 0), ValueError, "every"),
        (("policy", model, 1, torch.int8), ValueError, "dtype"),
        (("policy", nn.ReLU()), ValueError, "no tensors"),
        (("policy", {"scale": 2.0}), TypeError, "'scale'"),
        (("policy", {"0.bias": torch.ones(1), "0": model[0]}), ValueError, "'0.bias'"),
        (("policy", nn.Linear(1, 1, device="meta")), StateError, "weight"),
    ]:
        with pytest.raises(error, match=named):
            manager.publish(*arguments)
    manager.publish("policy", model)
    with pytest.raises(ValueError, match="already"):
        manager.publish("policy", model)
    with (
        pytest.raises(ManagerError, match="DiLoCo"),
        LocalSGD(manager, model, torch.optim.SGD(model.parameters()), sync_every=2),
    ):
        pass


def test_tensors_of_every_kind_arrive_whole_and_by_plain_names(run):
    def tensors(seed):
        model = network(seed)
        model.tied = nn.Linear(32, 32)
        model.tied.weight = model[2].weight
        others = {
            "scalar": torch.randn((), dtype=torch.float64),
            "empty": torch.zeros(0, 3),
            "transposed": torch.randn(5, 3).t(),
            "mask": torch.rand(7) > 0.5,
        }
        return model, others

    (model, others), (own, own_others) = tensors(0), tensors(1)
    expected = {f"actor.{name}": one for name, one in model.state_dict().items()} | others
    model[0] = checkpoint_wrapper(model[0])
    run.publisher(lambda: {"actor": model, **others})
    run.publish(1)
    streaming = run.reader()
    next(iter(streaming.stream(WAIT_S)))[1].zero_()
    assert streaming.version is None, "the stream was abandoned"
    torch.testing.assert_close(dict(streaming.stream()), expected, rtol=0, atol=0)
    assert streaming.version.step == 1 and list(streaming.stream()) == []
    with torch.inference_mode():
        own_others["scalar"] = torch.zeros((), dtype=torch.float64)
    assert run.reader({"actor": own, **own_others}).update(WAIT_S) == streaming.version
    assert_holds(own, model.state_dict())
    torch.testing.assert_close(own_others, others, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("change", "named"),
    [
        (lambda tensors: tensors.update(b=torch.ones(3, 2)), r"'b' is published as float32\[3, 2\]"),
        (lambda tensors: tensors.update(b=torch.ones(2, dtype=torch.int64)), "'b' is published as int64"),
        (lambda tensors: tensors.update(c=torch.ones(2)), "'c' is published"),
        (lambda tensors: tensors.pop("b"), "'b' is in this model"),
        (lambda tensors: tensors.update(b=torch.ones(2)), "'b' is tied to 'a'"),
    ],
)
def test_a_mismatch_names_the_tensor_and_keeps_the_version(run, change, named):
    published, own = dict.fromkeys("ab", torch.full((2,), 3.0)), dict.fromkeys("ab", torch.zeros(2))
    run.publisher(published)
    run.publish(1)
    reader = run.reader(own)
    first = reader.update(WAIT_S)
    published["a"].add_(1)
    change(published)
    run.publish(2)
    with pytest.raises(WeightMismatchError, match=named):
        reader.update(WAIT_S)
    assert reader.version == first and own["a"].tolist() == [3, 3]


def test_a_large_model_is_loaded_by_several_threads(run, monkeypatch):
    monkeypatch.setattr("torchft_plus.core.weights.reader._BYTES_PER_THREAD", 1)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 1)
    model, own = network(0), network(1)
    run.publisher(model)
    run.publish(1)
    assert run.reader(own).update(WAIT_S)
    assert_holds(own, model.state_dict())


def test_the_learners_send_two_copies_however_many_read(run):
    model, owns = network(0), [network(1) for _ in range(8)]
    publishers = [run.publisher(model, group) for group in "ab"]
    readers = [run.reader(own) for own in owns]
    run.publish(1)
    threads = [threading.Thread(target=one.update, args=(WAIT_S,)) for one in readers]
    for thread in threads:
        thread.start()
    for thread, own in zip(threads, owns, strict=True):
        thread.join()
        assert_holds(own, model.state_dict())
    learners = {one._server.address for one in publishers}
    direct = [one for one in readers if one.received_bytes.keys() & learners]
    assert len(direct) == 2
    until(lambda: sum(one.sent_bytes for one in publishers) == 2 * sum(direct[0].received_bytes.values()))


def test_corrupt_bytes_from_another_reader_are_refetched_from_the_learners(run):
    model, own = network(0), network(1)
    publisher = run.publisher(model)
    run.publish(1)
    damaged, dead = run.reader(network(2)), run.reader(network(2))
    assert damaged.update(WAIT_S) and dead.update(WAIT_S)
    damaged._memory[1000] ^= 1
    dead._server.close()
    reader = run.reader(own)
    assert reader.update(WAIT_S) == publisher.version
    assert reader.received_bytes.keys() == {damaged._server.address, publisher._server.address}
    assert_holds(own, model.state_dict())


def test_a_download_survives_any_number_of_publications_with_two_copies(run, monkeypatch):
    model, own = network(0), network(1)
    publisher = run.publisher(model)
    run.publish(1)
    expected, memories = copy.deepcopy(model.state_dict()), set()

    def train_on():
        for step in range(2, 8):
            model.load_state_dict(network(step).state_dict())
            run.publish(step)
            memories.update(one.part.memory for one in publisher._copies)

    in_first_piece(monkeypatch, train_on)
    reader = run.reader(own)
    assert reader.update().step == 1 and len(memories) == 2
    assert_holds(own, expected)
    assert reader.update().step == 7
    assert_holds(own, model.state_dict())


def test_an_interrupted_download_leaves_the_target_unchanged(run, monkeypatch):
    model, own = network(0), network(1)
    publisher = run.publisher(model)
    run.publish(1)
    reader = run.reader(own)
    first, expected = reader.update(WAIT_S), copy.deepcopy(model.state_dict())
    model.load_state_dict(network(2).state_dict())
    run.publish(2)
    in_first_piece(monkeypatch, publisher._server.close)
    assert reader.update() is None and reader.version == first
    assert_holds(own, expected)


def test_an_abandoned_stream_leaves_no_version_and_is_repeated_without_the_learners(run):
    model, own = network(0), network(1)
    publisher, reader = run.publisher(model), run.reader()
    run.publish(1)
    own.load_state_dict(dict(reader.stream(WAIT_S)))
    model.load_state_dict(network(2).state_dict())
    run.publish(2)
    abandoned = reader.stream(WAIT_S)
    own.load_state_dict(dict([next(abandoned)]), strict=False)
    assert reader.version is None, "the engine holds a mixture"
    publisher.close()
    run.lighthouse.shutdown()
    assert list(reader.stream(at_least=3)) == [] and reader.version is None
    own.load_state_dict(dict(reader.stream()))
    assert_holds(own, model.state_dict())
    with pytest.raises(StateError, match="overtaken"):
        next(abandoned)
    assert reader.version.step == 2 and list(reader.stream()) == []


def test_a_streamed_version_is_still_loaded_into_the_target(run):
    model, own = network(0), network(1)
    run.publisher(model)
    run.publish(1)
    reader = run.reader(own)
    assert dict(reader.stream(WAIT_S)) and reader.update().step == 1
    assert_holds(own, model.state_dict())
    assert reader.update() is None


def test_groups_that_differ_are_never_mixed(run):
    right, own = network(0), network(3)
    for group, model in zip("abc", (network(1), right, right), strict=True):
        run.publisher(model, group)
    run.publish(1)
    assert run.reader(own).update(WAIT_S)
    assert_holds(own, right.state_dict())


def test_plain_tensors_come_from_rank_0_unless_ranks_hold_different_parts(run):
    models, own = [network(0), network(0)], network(1)
    models[1][1].running_mean.add_(1)
    for rank, model in enumerate(models):
        run.publisher(model, rank=rank, ranks=2)
    run.publish(1)
    reader = run.reader(own)
    assert reader.update(WAIT_S)
    assert_holds(own, models[0].state_dict())
    models[1][2].reset_parameters()
    run.publish(2)
    with pytest.raises(StateError, match=r"'2\.weight' is a plain tensor that differs"):
        reader.update(WAIT_S)


def test_a_restarted_lighthouse_learns_the_versions_again(run):
    model, own = network(0), network(1)
    publisher, reader = run.publisher(model), run.reader(own)
    run.publish(1)
    assert run.reader(network(2)).update(WAIT_S)
    run.lighthouse.shutdown()
    assert reader.update() is None
    publisher._reporter.report_now()
    run.enter_context(LighthouseServer(run.address, security=run.security))
    assert reader.update(WAIT_S) == publisher.version
    assert_holds(own, model.state_dict())


@pytest.mark.parametrize("token", ["", "another-token-for-tests"])
def test_a_reader_without_the_token_is_refused(run, token):
    publisher = run.publisher(network(0))
    run.publish(1)
    with pytest.raises(LighthouseRefused, match="token"):
        run.reader(network(1), security=Security(token)).update(WAIT_S)
    connection = Connection(publisher._server.address, 1000 * WAIT_S, Security(token).read_only())
    with pytest.raises(DonorRefusal) as refusal:
        connection.open()
        connection._stream.write([request_head("GET", f"/v1/weights/{publisher.version.digest}", "x")])
        connection._answer(1 << 20)
    connection.close()
    assert refusal.value.status == 401


def test_a_lighthouse_without_the_call_is_named_as_too_old():
    handlers = {"Challenge": grpc.unary_unary_rpc_method_handler(lambda *_: b"")}
    server = grpc.server(ThreadPoolExecutor(1), [grpc.method_handlers_generic_handler(SERVICE, handlers)])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    server.start()
    with (
        WeightReader("policy", lighthouse_addr=address) as reader,
        pytest.raises(LighthouseRefused, match="too old"),
    ):
        list(reader.stream(WAIT_S))
    server.stop(0).wait()


def test_weights_travel_under_tls(tmp_path):
    with Run(make_security(tmp_path)) as run:
        model, own = network(0), network(1)
        publisher = run.publisher(model)
        run.publish(1)
        assert run.reader(own).update(WAIT_S)
        assert_holds(own, model.state_dict())
        with socket.create_connection(parse_address(publisher._server.address), WAIT_S) as plain:
            plain.sendall(request_head("GET", "/v1/challenge", "x"))
            assert plain.recv(100).startswith(b"HTTP/1.1 400")


def test_a_manifest_other_than_the_published_one_is_refused(run, caplog):
    publisher, own = run.publisher(network(0)), network(1)
    run.publish(1)
    assert publisher.version
    publisher._copies[0].part.encoded += b" "
    reader = run.reader(own)
    until(lambda: reader.update() or "not the published one" in caplog.text)
    assert reader.version is None
    assert_holds(own, network(1).state_dict())


def test_a_target_that_changes_during_the_download_is_checked_again(run, monkeypatch):
    run.publisher(network(0))
    run.publish(1)
    own = network(1)
    in_first_piece(monkeypatch, lambda: own.register_buffer("late", torch.zeros(1)))
    with pytest.raises(WeightMismatchError, match="late"):
        run.reader(own).update(WAIT_S)
    torch.testing.assert_close(own[0].weight, network(1)[0].weight, rtol=0, atol=0)


def test_a_reader_serves_only_callers_with_the_token(run):
    run.publisher(network(0))
    run.publish(1)
    reader = run.reader(network(1))
    version = reader.update(WAIT_S)
    connection = Connection(reader._server.address, 1000 * WAIT_S)
    with pytest.raises(DonorRefusal) as refusal:
        connection.open()
        connection._stream.write([request_head("GET", f"/v1/weights/{version.digest}", "x")])
        connection._answer(1 << 20)
    connection.close()
    assert refusal.value.status == 401
