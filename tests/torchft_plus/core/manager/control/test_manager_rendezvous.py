"""Ranks find their leader in torch's store, despite keys left by others. Groups find each other without any store."""

from __future__ import annotations

import contextlib
import os
import queue
import socket
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import torch
from support import own_processes
from support.rank_processes import wait_ended
from torch.distributed import HashStore, TCPStore

from lighthouse.common.timeouts import Timeouts
from torchft_plus import Manager, ProcessGroupGloo
from torchft_plus.core.communicators.backends import backend
from torchft_plus.core.manager.control import communicator_builder
from torchft_plus.core.manager.control.communicator_builder import CommunicatorBuilder
from torchft_plus.core.manager.settings import SharedTimeouts
from torchft_plus.pb import peer_pb2 as pb


def test_ranks_find_their_leader_despite_a_stale_address_and_differing_restart_counts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)

    def rank(number: int) -> Manager:
        place = {"store_addr": "127.0.0.1", "store_port": store.port, "lighthouse_addr": "127.0.0.1:9"}
        return Manager(ProcessGroupGloo(), rank=number, world_size=2, replica_id="a", **place)

    with socket.create_server(("127.0.0.1", 0)) as false, ThreadPoolExecutor(2) as pool:
        store.set("torchft_plus/a/leader", f"127.0.0.1:{false.getsockname()[1]}")
        false.settimeout(60)
        follower = pool.submit(rank, 1)
        with false.accept()[0] as called:
            false.close()
            called.sendall(2 * b"\0\0\0\1x")  # A challenge, and a wrong proof.
            monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "3")
            leader = pool.submit(rank, 0)
            for manager in (leader.result(60), follower.result(60)):
                manager.shutdown()


class Members:
    """The builders of one rank in each of several groups. This class stands in for their leaders."""

    def __init__(self, name: str, size: int, timeout_ms: int = 600_000) -> None:
        self.reports: queue.Queue[pb.RankConfigured] = queue.Queue()
        timeouts = SharedTimeouts(Timeouts(timeout_ms=timeout_ms))
        self.builders = [
            CommunicatorBuilder(
                backend(name),
                f"127.0.0.{rank + 1}",
                timeouts,
                partial(self._on_report, rank),
                lambda: None,
                print,
            )
            for rank in range(size)
        ]

    def _on_report(self, rank: int, frame: pb.RankFrame) -> None:
        if frame.HasField("configured"):
            self.reports.put(frame.configured)
            return
        frame.rendezvous.replica_rank = rank
        for builder in self.builders:
            builder.received(frame.rendezvous)

    def configure(self, quorum_id: int, rank: int) -> None:
        size = len(self.builders)
        self.builders[rank].configure(
            pb.ConfigureCommand(quorum_id=quorum_id, replica_rank=rank, replica_world_size=size)
        )

    def close(self) -> None:
        for builder in self.builders:
            builder.close(60_000)


class StoreOfTorch29(HashStore):
    @property
    def list_keys(self):
        raise AttributeError


@pytest.mark.parametrize(
    ("name", "store"), [("gloo", HashStore), ("gloo", StoreOfTorch29), ("torch_gloo", HashStore)]
)
def test_communicators_are_built_from_the_values_that_the_leaders_pass_on(name, store, monkeypatch) -> None:
    if name == "torch_gloo" and not hasattr(torch.distributed.ProcessGroup, "reconfigure"):
        pytest.skip("this torch has no reconfigurable process groups")
    monkeypatch.setattr(communicator_builder, "HashStore", store)
    before = own_processes.listeners(os.getpid())
    with contextlib.closing(Members(name, 3)) as members:
        for quorum_id in range(1, 4):
            for rank in range(3):
                members.configure(quorum_id, rank)
            assert [members.reports.get(timeout=60).failure for _ in range(3)] == [""] * 3
            tensors = [torch.tensor([1.0 + rank]) for rank in range(3)]
            pairs = zip(members.builders, tensors, strict=True)
            wait_ended([builder.current(quorum_id).allreduce(tensor) for builder, tensor in pairs])
            assert [tensor.item() for tensor in tensors] == [6] * 3
        added = own_processes.listeners(os.getpid()) - before
        assert {address[0] for _, address in added} == {"127.0.0.1", "127.0.0.2", "127.0.0.3"}


def test_a_build_names_the_member_whose_values_do_not_arrive() -> None:
    with contextlib.closing(Members("gloo", 2, timeout_ms=2_000)) as members:
        members.configure(1, 0)
        report = members.reports.get(timeout=60)
    assert report.peer_rank == 1 and "missing: replica rank 1" in report.failure
