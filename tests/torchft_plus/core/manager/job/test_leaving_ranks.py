"""The ranks of a group agree on whether it must save before it leaves, however late one of them learns that it has left."""

import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
import torch
from support.file_calls import until
from torch.distributed import DistNetworkError, TCPStore

from lighthouse.common.wire import Order
from lighthouse.server.threaded import LighthouseServer
from torchft_plus import GracefulExit, Manager, ProcessGroupGloo, prepare
from torchft_plus.core.manager.job.exits.exits import Exits
from torchft_plus.core.manager.job.group.exchange import GroupExchange
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.protocol import step_core


class Rank:
    """A rank in a thread of this process."""

    def __init__(self, lighthouse, store, group, rank):
        self.manager = Manager(
            ProcessGroupGloo(),
            lighthouse_addr=lighthouse.address(),
            replica_id=f"replica_{group}",
            rank=rank,
            world_size=2,
            store_addr="127.0.0.1",
            store_port=store.port,
            min_replica_size=1,
        )
        self.job = job_of(self.manager)
        model = torch.nn.Linear(2, 1)
        torch.nn.init.ones_(model.weight)
        torch.nn.init.ones_(model.bias)
        self._model, self._optimizer = prepare(self.manager, model, torch.optim.SGD(model.parameters(), 0.1))

    def step(self):
        self._optimizer.zero_grad()
        self._model(torch.ones(2)).sum().backward()
        self._optimizer.step()

    def has_contributed(self):
        outcome = self.manager.last_outcome
        return outcome is not None and outcome.contributed

    def ask_to_leave(self):
        self.job.parts.get(Exits).on_signal(signal.SIGTERM)

    def leave(self):
        """Start the step that the group does not take, and return whether the script must save."""
        with pytest.raises(GracefulExit) as left:
            self.manager.start_step()
            self.manager.finish_step()
        return left.value.save

    def unread(self, body):
        return sum(command.HasField(body) for command in list(self.manager._runtime.mailbox._commands))


@pytest.fixture
def pool():
    with ThreadPoolExecutor(4) as pool:
        yield pool


@pytest.fixture
def ranks(pool, monkeypatch):
    """The ranks of two groups of two, after a step that they have all committed."""
    monkeypatch.setattr(step_core, "LEAVE_PATIENCE_MS", 60_000)  # A busy machine ends no step early.
    stores = [TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False) for _ in range(2)]
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=2) as lighthouse:
        ranks = list(
            pool.map(lambda index: Rank(lighthouse, stores[index // 2], *divmod(index, 2)), range(4))
        )
        try:
            while not all(rank.has_contributed() for rank in ranks):
                list(pool.map(Rank.step, ranks))
            yield ranks
        finally:
            for rank in reversed(ranks):
                rank.manager.shutdown(wait=False)
                rank.job.peers._barriers.close(script_ended=False)


@pytest.fixture
def exchanges(ranks):
    """Lists the exchanges among the ranks, which fail as they do once rank 0 has exited with the store."""
    with mock.patch.object(GroupExchange, "__call__", side_effect=DistNetworkError("no store")) as exchange:
        yield exchange.call_args_list


def announce_leaving(pool, ranks):
    """Let the first group commit the step in which it tells the second, which stays, that it leaves."""
    ranks[0].ask_to_leave()
    while not ranks[0].job.status.is_leaving:
        list(pool.map(Rank.step, ranks))


def test_a_slow_rank_of_a_relieved_group_does_not_ask_its_leader_that_has_exited(pool, ranks, exchanges):
    leader, slow = ranks[:2]
    announce_leaving(pool, ranks)
    assert not leader.leave()
    leader.manager.shutdown()
    until(lambda: slow.unread("left") == 2, 60)  # The leader's exit repeats the command, without its reasons.
    assert not slow.leave()
    assert not exchanges


def test_an_order_to_stop_does_not_split_the_ranks_of_a_group_that_has_left(pool, ranks, exchanges):
    leader, slow = ranks[:2]
    announce_leaving(pool, ranks)
    assert not leader.leave()
    dispatcher = slow.manager._control_thread._dispatcher
    is_delivered = threading.Event()

    def deliver(command, original=dispatcher.deliver):
        original(command)
        if command.HasField("save"):
            is_delivered.set()

    dispatcher.deliver = deliver
    control_thread = leader.manager._control_thread
    control_thread._call(control_thread._on_lighthouse, Order(stop=True))
    assert is_delivered.wait(60)
    assert not slow.leave()
    assert not exchanges


def test_a_rank_does_not_wait_to_save_with_a_leader_that_has_shut_down(ranks, exchanges):
    leader, other = ranks[:2]
    leader.manager.shutdown(wait=False)
    assert not other.leave()
    assert not exchanges


def test_a_rank_whose_store_has_gone_says_that_it_cannot_save(pool, ranks, exchanges, caplog):
    for leader in ranks[::2]:
        leader.ask_to_leave()
        until(lambda leader=leader: leader.manager._control_thread.core._liveness.leaving, 60)
    list(pool.map(Rank.step, ranks))
    assert not any(pool.map(Rank.leave, ranks))
    assert caplog.text.count("this group cannot save before it leaves: no store") == 4
