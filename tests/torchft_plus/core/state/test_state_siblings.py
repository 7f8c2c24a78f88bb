"""The ranks of a joiner on one host download a replicated state once between them."""

import json
import os
import threading
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
import torch
from support.forks import LAUNCHER, Forked

from lighthouse.common.messages import Head, Process
from lighthouse.common.security import Security
from torchft_plus.core.manager.protocol.group_info import GroupInfo
from torchft_plus.core.state.joiner import shares, siblings
from torchft_plus.core.state.joiner.fetch import _Fetch
from torchft_plus.core.state.model.manifest import PIECE_BYTES
from torchft_plus.core.state.transport.pieces import HttpChannel
from torchft_plus.state import StateError, StateRegistry, StateServer, fetch_state

HEAD, PIECES, LOCAL_BYTES = Head(3, 1), 8, 100
SHARED_BYTES = PIECES * PIECE_BYTES


def tensors_of(seed, rank):
    shared = {str(at): torch.arange(PIECE_BYTES // 8) * seed * (at + 1) for at in range(PIECES)}
    return shared, {"own": torch.full((LOCAL_BYTES,), seed + rank, dtype=torch.uint8)}


class Group:
    """A joiner's ranks and their donors. Ranks with equal ``seeds`` are replicas."""

    def __init__(self, stack, seeds, donors=1):
        self.stack, self.expected = stack, [tensors_of(seed, rank) for rank, seed in enumerate(seeds)]
        self.received = [tensors_of(0, 0) for _ in seeds]
        self.ranks = [self.serve(*tensors) for tensors in self.received]
        self.donors = [[self.serve(*tensors)[1] for _ in range(donors)] for tensors in self.expected]
        self.cancel = [threading.Event() for _ in seeds]
        self.pool = stack.enter_context(ThreadPoolExecutor(len(seeds)))
        for servers in self.donors:
            for server in servers:
                server.pin(HEAD)
                server.publish(HEAD)

    def serve(self, shared, local):
        registry = StateRegistry()
        registry.register_tensors("a", lambda: shared)
        registry.register_tensors("b", lambda: local, shared=False)
        return registry, self.stack.enter_context(closing(StateServer(registry, transfer_stall_ms=60_000)))

    def fetch(self, rank):
        """Fetch and check the state, and then change it at once, as a replay does."""
        report = fetch_state(
            self.ranks[rank][0],
            HEAD,
            [server.address for server in self.donors[rank]],
            transfer_stall_ms=60_000,
            cancel=self.cancel[rank],
            _siblings=[server.address for _, server in self.ranks[rank:] + self.ranks[:rank]],
        )
        for received, expected in zip(self.received[rank], self.expected[rank], strict=True):
            assert all(map(torch.equal, received.values(), expected.values()))
            torch._foreach_zero_(list(received.values()))
        return report

    def fetch_all(self):
        return list(self.pool.map(self.fetch, range(len(self.ranks))))


@pytest.fixture
def stack(monkeypatch):
    monkeypatch.setattr(siblings, "LEAST_BYTES", 1)
    monkeypatch.setattr(siblings, "WAIT_S", 30)
    monkeypatch.setattr(shares, "LEAST_PIECES", 1)
    monkeypatch.setattr("torchft_plus.core.state.joiner.fetch.is_too_slow", lambda *_: False)
    with ExitStack() as stack:
        yield stack


def before_sending(monkeypatch, servers, call):
    """Pass each piece that one of ``servers`` is about to send to ``call``."""
    addresses, send = {server.address for server in servers}, HttpChannel.send

    def watched(channel, ahead, memory, seen):
        if "{}:{}".format(*channel._stream.socket.getsockname()) in addresses:
            call(memory, seen)
        send(channel, ahead, memory, seen)

    monkeypatch.setattr(HttpChannel, "send", watched)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seeds", "donors"), [((1, 1, 1, 1), 1), ((1, 1, 1), 3), ((1, 2), 1), ((1, 2, 1, 2), 1)], ids=str
)
def test_the_donors_send_each_distinct_state_once(stack, monkeypatch, seeds, donors):
    group, sent = Group(stack, seeds, donors), []
    servers = [server for of_rank in group.donors for server in of_rank]
    before_sending(monkeypatch, servers, lambda memory, _: sent.extend(map(len, memory)))
    reports = group.fetch_all()
    assert sum(sent) == len(set(seeds)) * SHARED_BYTES + len(seeds) * LOCAL_BYTES
    assert sum(report.size_bytes - report.sibling_bytes for report in reports) == sum(sent)
    assert not any(report.notes or report.refetched_bytes for report in reports)


def test_tensors_that_a_rank_already_holds_are_passed_on(stack):
    group = Group(stack, (1, 1))
    for name in "0246":
        group.received[0][0][name].copy_(group.expected[0][0][name])
    assert [report.sibling_bytes for report in group.fetch_all()] == [SHARED_BYTES // 4, SHARED_BYTES // 2]


def test_a_rank_downloads_alone_if_its_sibling_is_not_fetching(stack, monkeypatch):
    monkeypatch.setattr(siblings, "WAIT_S", 0.05)
    assert Group(stack, (1, 1)).fetch(0).sibling_bytes == 0


def test_ranks_that_have_met_different_siblings_do_not_wait_for_each_other(stack, monkeypatch):
    group, meet = Group(stack, (1, 1, 1)), _Fetch._connect_to_sibling
    first, _, last = sorted(server.address for _, server in group.ranks)

    def miss_one(fetch, address, *rest):
        return None if (fetch._host_ranks[0], address) == (first, last) else meet(fetch, address, *rest)

    monkeypatch.setattr(_Fetch, "_connect_to_sibling", miss_one)
    assert not any(report.notes for report in group.fetch_all())


def test_damaged_pieces_from_a_sibling_are_fetched_from_the_donors(stack, monkeypatch):
    group = Group(stack, (1, 1))
    before_sending(monkeypatch, [group.ranks[1][1]], lambda _, checksum: checksum(memoryview(b"damage")))
    assert [report.refetched_bytes for report in group.fetch_all()] == [SHARED_BYTES // 2, 0]


@pytest.mark.parametrize("fault", ["ended", "stalled"])
def test_the_donors_send_the_part_of_a_sibling_that_fails(stack, monkeypatch, fault):
    group, released, has_met = Group(stack, (1, 1)), threading.Event(), threading.Event()
    stack.callback(released.set)
    before_sending(monkeypatch, group.donors[1], lambda *_: released.wait(60))
    before_sending(monkeypatch, group.donors[0], lambda *_: has_met.set())
    wait = siblings.SiblingConnection.wait
    if fault == "stalled":
        monkeypatch.setattr(
            siblings.SiblingConnection,
            "wait",
            lambda self, start, end, limit: wait(self, start, end, 0.2 if end else limit),
        )
    healthy, failing = (group.pool.submit(group.fetch, rank) for rank in range(2))
    assert has_met.wait(60)
    if fault == "ended":
        group.cancel[1].set()
    report = healthy.result(60)
    assert report.sibling_bytes == 0 and "so the donors send its part" in report.notes[0]
    group.cancel[1].set()
    with pytest.raises(StateError, match="cancelled"):
        failing.result(60)


@pytest.mark.parametrize(
    ("path", "status"),
    [
        ("3-1/pieces?start=0&end=9", 404),
        ("3-1/pieces?start=9&end=0", 416),
        ("3-1/wait", 400),
        ("x/wait", 404),
    ],
)
def test_a_wrong_request_is_refused(path, status):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with (
        closing(StateServer(StateRegistry(), security=Security())) as server,
        pytest.raises(urllib.error.HTTPError) as refusal,
    ):
        opener.open(f"http://{server.address}/v1/relay/{path}", timeout=60)
    assert refusal.value.code == status


def test_siblings_are_the_ranks_of_one_host():
    addresses = ("near0:1,a:1", "near1:2,a:2", "[::1]:1", "[::1]:2", "b:1")
    group = GroupInfo(Process("group", "1"), "job", "a:9", 5, state_addresses=addresses)
    assert [group.siblings_of(rank) for rank in (1, 2, 4)] == [
        ["a:2", "a:1"],
        ["[::1]:1", "[::1]:2"],
        ["b:1"],
    ]


SCRIPT = """
import os, signal, time
from pathlib import Path
import torch, torchft_plus as ft
from torchft_plus.core.state.joiner import siblings

siblings.LEAST_BYTES, siblings.BLOCK_PIECES = 1, 1
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
manager, model, restarted = ft.Manager(digest_every=1), torch.nn.Linear(1024, 1024, bias=False), Path("killed").exists()
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
model, optimizer = ft.prepare(manager, model, optimizer, rank_local=[])
for step in manager.steps(60):
    if manager.replica_id() == "replica_1" and step >= 3 and not restarted:
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    model(torch.ones(1024)).square().mean().backward()
    optimizer.step()
    if step >= 3 and '"fetched"' not in Path("run/events/replica_1.0.jsonl").read_text():
        time.sleep(1)  # Leave time for the restart.
manager.shutdown()
"""


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_restarted_group_of_two_ranks_downloads_its_state_once(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(SCRIPT)
    command = "run --replicas 2 --ranks-per-replica 2 --launch.folder run -- python train.py"
    launcher = Forked(
        [LAUNCHER, *command.split()], os.environ | {"GLOO_SOCKET_IFNAME": "lo"}, tmp_path / "output"
    )
    try:
        assert launcher.wait(280) == 0, (tmp_path / "output").read_text()
    finally:
        launcher.kill()
    digests = json.loads((tmp_path / "run/summary.json").read_text())["digests"]
    assert digests["compared"] > 10 and digests["unequal"] == 0
    for rank in range(2):
        lines = (tmp_path / f"run/events/replica_1.{rank}.jsonl").read_text().splitlines()
        fetched = [json.loads(line) for line in lines if '"fetched"' in line][-1]
        assert (fetched["size_bytes"], fetched["sibling_bytes"]) == (2 * PIECE_BYTES, PIECE_BYTES)
