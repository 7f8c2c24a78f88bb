"""The state over NCCL and RCCL: what it costs in host traffic and in the donors' memory, and a death within it."""

from __future__ import annotations

import os
import signal
import threading

import pytest
import torch
from fake_cuda.control import Fake, act_as_rocm
from support.rank_processes import Rank, run_ranks, start_ranks

from lighthouse.common.messages import Head
from torchft_plus.core.communicators.backends import backend
from torchft_plus.core.communicators.base import CommunicatorSpec, StateLink
from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.communicators.rendezvous import StoreRendezvous
from torchft_plus.core.device.threads import become_helper, note_training_thread
from torchft_plus.core.state.donor.send import send_state
from torchft_plus.core.state.joiner.receive import receive_state
from torchft_plus.core.state.model.digest import chunk_sums
from torchft_plus.core.state.transport import link
from torchft_plus.state import StateRegistry, StateServer

HEAD = Head(3, 1)
JOINER = 2
MB = 1 << 20
HOST_TRAFFIC = ("bytes_to_host", "bytes_to_device")


def _values(seed, count):
    """Return tensors of 1 MB, and a counter on the host, as an optimizer has."""
    tensors = {
        f"t{index}": torch.arange(MB // 4, device="cuda") * (index + seed * count + 0.5)
        for index in range(count)
    }
    return tensors | {"step": torch.tensor(float(seed))}


class Member:
    """Ranks 0 and 1 are donors."""

    def __init__(self, rank: Rank, name, count):
        if name == "rccl":
            act_as_rocm()
        torch.cuda.set_device(rank.rank + 1)
        self.rank, self.backend = rank, backend(name)
        self.tensors = _values(rank.rank // JOINER, count)
        note_training_thread()
        self.registry = StateRegistry()
        self.registry.register_tensors("state", lambda: self.tensors)
        self.server = StateServer(self.registry)
        rank.store("addresses").set(str(rank.rank), self.server.address)

    def connect(self, quorum_id, members):
        store, place = self.rank.store(f"quorum {quorum_id}"), members.index(self.rank.rank)
        rendezvous = StoreRendezvous(store, place)
        self.members = members
        self.communicator = self.backend.create(
            CommunicatorSpec(store, place, len(members), quorum_id, 30_000, rendezvous=rendezvous)
        )

    def transfer(self, on_bytes=lambda count: None):
        if self.rank.rank != JOINER:
            self.server.pin(HEAD, 0)
            self.server.publish(HEAD, update_follows=True)
            send_state(self.server, HEAD, StateLink(self.communicator), [self.members.index(JOINER)])
            assert self.server.before_update() == 0
            return
        addresses = self.rank.store("addresses")
        donors = {addresses.get(str(rank)).decode(): place for place, rank in enumerate(self.members[:-1])}
        options = {"transfer_stall_ms": 60_000, "cancel": threading.Event(), "on_bytes": on_bytes}
        report = receive_state(self.registry, HEAD, donors, lambda: StateLink(self.communicator), **options)
        self.registry.apply_tensors(report.plan)

    def assert_has_the_donors_state(self):
        expected = _values(0, len(self.tensors) - 1)
        assert all(torch.equal(self.tensors[name], expected[name]) for name in expected)
        assert Fake()["violations"] == 0


def _count(rank: Rank, name):
    member, fake = Member(rank, name, count=256), Fake()
    member.connect(1, [0, 1, JOINER])
    for lane in (0, 1):  # A process uploads the digest's tables once. They are no part of the state.
        chunk_sums(torch.zeros(4, dtype=torch.uint8, device="cuda"), lane)
    torch.cuda.synchronize()
    become_helper("state")
    torch.cuda.reset_peak_memory_stats()
    held_bytes, host_bytes = torch.cuda.memory_allocated(), sum(fake[name] for name in HOST_TRAFFIC)
    member.transfer()
    counts = {
        "host": sum(fake[name] for name in HOST_TRAFFIC) - host_bytes,
        "extra": torch.cuda.max_memory_allocated() - held_bytes + fake["pinned_bytes"],
        "sent": fake["network_bytes"],
    }
    member.assert_has_the_donors_state()
    rank.store("end").set(str(rank.rank), "")
    rank.store("end").wait(["0", "1", "2"])
    return {name: count / (256 * MB) for name, count in counts.items()}


@pytest.mark.long
def test_the_state_passes_no_host_and_needs_no_copy() -> None:
    *donors, joiner = run_ranks(_count, 3, "rccl", timeout_s=180)
    assert all(one["host"] < 0.01 and one["extra"] < 0.05 for one in (*donors, joiner))
    assert [one["sent"] for one in donors] == pytest.approx([0.5, 0.5], abs=0.01)


def _lose_a_donor(rank: Rank, name):
    link._ROUND_BYTES = 2 * MB
    member = Member(rank, name, count=8)
    member.connect(1, [0, 1, JOINER])
    store = rank.store("fault")
    store.set(f"pid {rank.rank}", str(os.getpid()))

    def kill_after_a_round(count):
        if count >= MB and not store.check(["killed"]):
            os.kill(int(store.get("pid 1")), signal.SIGKILL)
            store.set("killed", "")

    def abort_as_the_leader_would():
        rank.store("fault").wait(["killed"])
        member.communicator.abort("a donor has died")

    threading.Thread(target=abort_as_the_leader_would, daemon=True).start()
    with pytest.raises(CommunicatorError):
        member.transfer(kill_after_a_round)
    assert member.registry.holds_state == (rank.rank != JOINER)
    member.communicator.retire()
    member.connect(2, [0, JOINER])
    member.transfer()
    member.assert_has_the_donors_state()


@pytest.mark.parametrize("name", ["nccl", "rccl"])
def test_after_a_donor_dies_within_the_transfer_the_next_communicator_carries_it(name) -> None:
    with start_ranks(_lose_a_donor, 3, name) as ranks:
        for rank in (0, JOINER):
            ranks.result(rank, timeout_s=120)
