"""Ranks find their leader in torch's store, whatever an earlier life or a stranger has left there."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
from torch.distributed import TCPStore

from torchft_plus import Manager, ProcessGroupGloo


def test_a_false_address_and_restart_counts_that_differ_decide_nothing(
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
