"""The state over real gloo communicators. Each member is a thread, and the oracle is the donor's own state_dict."""

from __future__ import annotations

import contextlib
import threading
from functools import partial

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from state_replicas import STALL_MS, InBackground, apply, head_at, make_replica, serve, until
from torch.distributed import HashStore

from torchft_plus.core.communicators.base import CommunicatorSpec, StateLink
from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.communicators.gloo import GlooBackend
from torchft_plus.core.state.donor.send import send_state
from torchft_plus.core.state.errors import DigestError
from torchft_plus.core.state.joiner.receive import receive_state
from torchft_plus.core.state.model.segments import Segment
from torchft_plus.core.state.transport import link
from torchft_plus.state import StateError, StateRegistry, StateServer

HEAD = head_at(3)


class Watched:
    """A communicator that counts the bytes that it sends, and calls ``before_send`` with them."""

    def __init__(self, communicator):
        self.communicator, self._link = communicator, StateLink(communicator)
        self.device = self._link.device
        self.sent_bytes = 0
        self.before_send = lambda sends: sends

    def exchange(self, sends, receives):
        if sends:
            sends = self.before_send(sends)
        self._link.exchange(sends, receives)
        self.sent_bytes += sum(tensor.nbytes for tensor, _ in sends)


class Quorum:
    """The donors have the first ranks, and the joiners the rest."""

    def __init__(self, stack, donors, joiners):
        self.joiners = joiners
        self.servers = [stack.enter_context(contextlib.closing(StateServer(one))) for one in donors]
        store, size = HashStore(), len(donors) + len(joiners)
        builds = [
            InBackground(
                partial(GlooBackend("127.0.0.1").create, CommunicatorSpec(store, rank, size, 1, 60_000))
            )
            for rank in range(size)
        ]
        self.links = [Watched(build.result()) for build in builds]
        for one in self.links:
            stack.callback(one.communicator.retire)
        self.cancel = threading.Event()

    def publish(self):
        for server in self.servers:
            serve(server, HEAD, readers=0)
            server.publish(HEAD, update_follows=True)

    def start(self):
        receivers = range(len(self.servers), len(self.links))
        self.sends = [
            InBackground(partial(send_state, server, HEAD, one, receivers))
            for server, one in zip(self.servers, self.links, strict=False)
        ]
        donors = {server.address: rank for rank, server in enumerate(self.servers)}
        receive = partial(receive_state, transfer_stall_ms=STALL_MS, cancel=self.cancel)
        self.receives = [
            InBackground(partial(receive, joiner, HEAD, donors, lambda rank=rank: self.links[rank]))
            for joiner, rank in zip(self.joiners, receivers, strict=True)
        ]

    def transfer(self):
        self.publish()
        self.start()
        reports = [one.result() for one in self.receives]
        for one in self.sends:
            one.result()
        for joiner, report in zip(self.joiners, reports, strict=True):
            apply(joiner, report)
        return reports


@pytest.fixture
def quorum():
    with contextlib.ExitStack() as stack:
        yield partial(Quorum, stack)


def holding(seed, local_seed=None, sizes=(300_000, 7, 0, 1_000_001)):
    """Return a registry and its tensors. ``local`` may differ between replicas."""
    generator = torch.Generator().manual_seed(seed)
    shared = {f"t{index}": torch.randn(size, generator=generator) for index, size in enumerate(sizes)}
    local = {"local": torch.randn(50_000, generator=generator.manual_seed(local_seed or seed))}
    registry = StateRegistry()
    registry.register_tensors("shared", lambda: shared)
    registry.register_tensors("own", lambda: local, shared=False)
    return registry, shared | local


def assert_same(tensors, expected):
    torch.testing.assert_close(tensors, expected, rtol=0, atol=0)


def test_a_new_process_gets_the_model_and_the_optimizer_and_trains_on_alike(quorum):
    donor, joiner = make_replica(1), make_replica(2)
    donor.train(1, 3)
    quorum([donor.registry], [joiner.registry]).transfer()
    for replica in (donor, joiner):
        replica.train(4, 6)
    assert_same(joiner.net.state_dict(), donor.net.state_dict())
    assert_same(joiner.optimizer.state_dict()["state"], donor.optimizer.state_dict()["state"])


def test_all_donors_send_equal_parts_to_each_joiner_in_place_and_copy_nothing(quorum, monkeypatch):
    monkeypatch.setattr(link, "_ROUND_BYTES", 600_000)
    donors = [holding(1, local_seed=10 + rank) for rank in range(3)]
    joiners = [holding(2), holding(3)]
    places = [tensor.data_ptr() for _, tensors in joiners for tensor in tensors.values()]
    members = quorum([registry for registry, _ in donors], [registry for registry, _ in joiners])
    reports = members.transfer()
    for _, tensors in joiners:
        assert_same(tensors, donors[0][1])
    assert places == [tensor.data_ptr() for _, tensors in joiners for tensor in tensors.values()]
    assert [report.size_bytes for report in reports] == [4 * 1_350_008] * 2
    parts = [one.sent_bytes / 2 for one in members.links[:3]]
    parts[0] -= 4 * 50_000
    assert parts == pytest.approx([4 * 1_300_008 / 3] * 3, abs=600_000 / 3)
    assert [server.before_update() for server in members.servers] == [0] * 3


def test_tensors_that_the_joiner_holds_are_not_sent(quorum):
    (donor, theirs), (joiner, own) = holding(1), holding(1)
    own["t0"][-1] += 1
    (report,) = quorum([donor], [joiner]).transfer()
    assert_same(own, theirs)
    assert report.size_bytes == 4 * (300_000 + 50_000)


def test_a_donor_outside_the_majority_sends_nothing_and_is_not_left_waiting(quorum):
    donors, (joiner, own) = [holding(5), holding(1), holding(1)], holding(2)
    members = quorum([registry for registry, _ in donors], [joiner])
    (report,) = members.transfer()
    assert_same(own, donors[1][1])
    assert members.links[0].sent_bytes == 0 and "differs" in report.notes[0]


@pytest.mark.parametrize("size_bytes", [4 * 300_000, 4 * 50_000], ids=["shared", "local"])
def test_a_bit_that_flips_on_the_way_is_found(quorum, size_bytes):
    def flip(sends):
        damaged = [(tensor.clone(), rank) for tensor, rank in sends]
        for tensor, _ in damaged:
            tensor[-1] ^= len(tensor) == size_bytes
        return damaged

    joiner = holding(2)[0]
    members = quorum([holding(1)[0]], [joiner])
    members.links[0].before_send = flip
    with pytest.raises(DigestError):
        members.transfer()
    assert not joiner.holds_state


@pytest.mark.parametrize("victim", [0, 2], ids=["donor", "joiner"])
@pytest.mark.parametrize("rounds", [0, 1, 8])
def test_a_member_that_is_lost_in_any_round_ends_the_transfer_for_all(quorum, monkeypatch, victim, rounds):
    monkeypatch.setattr(link, "_ROUND_BYTES", 600_000)
    joiner = holding(2)[0]
    members = quorum([holding(1)[0], holding(1)[0]], [joiner])
    left = iter(range(rounds, -1, -1))

    def lose(sends):
        if not next(left):
            members.links[victim].communicator.abort("it is lost")
        return sends

    members.links[0].before_send = lose
    with pytest.raises(CommunicatorError):
        members.transfer()
    assert not joiner.holds_state
    until(lambda: not any(one.running for one in members.sends))


def test_the_joiner_waits_for_a_donor_to_reach_its_boundary_until_it_is_cancelled(quorum):
    members = quorum([holding(1)[0]], [holding(2)[0]])
    members.start()
    until(lambda: members.servers[0].is_asked_for(HEAD))
    assert members.receives[0].running
    members.cancel.set()
    with pytest.raises(StateError, match="cancelled"):
        members.receives[0].result(timeout=STALL_MS / 4000)


def test_a_donor_with_another_model_is_refused_before_any_byte_is_written(quorum):
    joiner, own = holding(2, sizes=(5,))
    with pytest.raises(StateError, match="t0"):
        quorum([holding(1, sizes=(6,))[0]], [joiner]).transfer()
    assert joiner.holds_state
    assert_same(own, holding(2, sizes=(5,))[1])


@given(
    st.lists(st.tuples(st.integers(0, 400 << 20), st.booleans(), st.booleans()), max_size=80),
    st.integers(1, 16),
)
def test_the_orders_cover_each_wanted_byte_once(kinds, donors):
    segments, present, offset = [], [], 0
    for index, (size_bytes, is_shared, is_held) in enumerate(kinds):
        segments.append(Segment(index, index + 1, offset, offset + size_bytes, "t", "cpu", is_shared))
        present += [(offset, offset + size_bytes)] * (is_held and is_shared and size_bytes > 0)
        offset += size_bytes
    orders = link.plan_orders(segments, present, donors)
    spans = sorted([(row.start, row.end) for rows in orders for row in rows] + present)
    assert [start for start, _ in spans] + [offset] == [0] + [end for _, end in spans]
    for rank, rows in enumerate(orders):
        assert [row.round for row in rows] == sorted(row.round for row in rows)
        for row in rows:
            (segment,) = [one for one in segments if one.offset <= row.start < row.end <= one.end]
            assert segment.shared or rank == 0
