"""Exchanges among the ranks of a group, through a real store."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from torch.distributed import HashStore, TCPStore

from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.reduce import within_group
from torchft_plus.core.reduce.within_group import WithinGroup


def test_rank_0_may_end_the_store_as_soon_as_its_exchange_returns():
    served = [TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)]
    port = served[0].port
    paused, may_go_on = threading.Event(), threading.Event()

    def exchange(rank, while_waiting):
        group = WithinGroup(TCPStore("127.0.0.1", port), rank, 2, "127.0.0.1", 60_000, while_waiting)
        return group.exchange("last", 10 + rank)

    def pause(failure):
        paused.set()
        may_go_on.wait(60)

    with ThreadPoolExecutor() as pool:
        second = pool.submit(exchange, 1, pause)
        assert paused.wait(60)
        first = exchange(0, lambda failure: may_go_on.set())
        served.clear()
        may_go_on.set()
        assert first == second.result(60) == [10, 11]


def test_a_wait_names_the_missing_rank_and_the_key(monkeypatch, caplog):
    monkeypatch.setattr(within_group, "_REPORT_EVERY_S", 0.0)
    (store := HashStore()).set("first/1", "0")
    with pytest.raises(CommunicatorError, match=r": rank 2 did not reach .* raise busy_timeout_ms"):
        WithinGroup(store, 0, 3, "127.0.0.1", 700, lambda failure: None).exchange("first", 0)
    assert "for rank 2 of its group" in caplog.text
