"""Ranks find their leader in torch's store, despite keys left by an earlier incarnation or another program."""

from __future__ import annotations

import queue
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.file_calls import until
from torch.distributed import TCPStore

from lighthouse.common.timeouts import Timeouts
from torchft_plus import Manager, ProcessGroupGloo
from torchft_plus.core.manager.control.communicator_builder import CommunicatorBuilder, serve_store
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


def test_the_store_of_communicators_keeps_only_the_keys_of_the_last_quorum() -> None:
    store, address = serve_store("127.0.0.1", 60_000)
    reports: queue.Queue[pb.RankConfigured] = queue.Queue()
    builders = [
        CommunicatorBuilder(
            ProcessGroupGloo().backend(),
            "job",
            0,
            SharedTimeouts(Timeouts()),
            lambda frame: reports.put(frame.configured),
            lambda: None,
            print,
        )
        for _ in range(2)
    ]
    first: set[str] = set()
    for quorum_id in range(1, 11):
        for rank, builder in enumerate(builders):
            builder.configure(
                pb.ConfigureCommand(
                    quorum_id=quorum_id, replica_rank=rank, replica_world_size=2, store_address=address
                )
            )
        assert [reports.get(timeout=60).failure for _ in builders] == ["", ""]
        first = first or set(store.list_keys())
    # Old keys are deleted after the report, and closing would cancel that.
    until(lambda: len(store.list_keys()) == len(first), 60)
    for builder in builders:
        builder.close(60_000)
    assert len(store.list_keys()) == len(first)
    assert not any(address.partition("/")[2] in key or "job" in key for key in first)
