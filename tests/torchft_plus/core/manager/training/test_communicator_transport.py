"""One rank's part in a transfer over the communicator, and the settings that allow it."""

from __future__ import annotations

import gc
import threading
import weakref
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.manager.control.mailbox import Mailbox
from torchft_plus.core.manager.control.system import System
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.start import state_settings
from torchft_plus.core.manager.training.communicator_transport import CommunicatorTransport
from torchft_plus.pb import peer_pb2 as pb


def make_transport():
    communicator = mock.Mock()
    builder = SimpleNamespace(current={7: communicator}.get, is_building=lambda quorum_id: False)
    system, reports = System(), []
    system.send_state = mock.Mock()
    return CommunicatorTransport(None, builder, Mailbox(), reports.append, system), system.send_state, reports


def test_a_rank_sends_once_and_only_after_the_collectives_of_its_group():
    transport, send_state, _ = make_transport()
    quorum, entered, scattered = (
        pb.ConfigureCommand(quorum_id=7, receivers=[2]),
        threading.Event(),
        threading.Event(),
    )
    transport.before_sending = lambda: entered.set() or scattered.wait(30)
    transport.send(quorum)
    transport.send(quorum)
    assert entered.wait(30) and not send_state.called and transport.is_pending(quorum)
    scattered.set()
    transport.close(30_000)
    assert send_state.call_count == 1 and not transport.is_pending(quorum)


def test_a_failure_ends_the_quorum_and_frees_the_received_memory_at_once():
    transport, _, reports = make_transport()
    kept_by_the_communicator, memory = CommunicatorError("a peer has died", 1), []

    def receive(connect):
        optimizer_state = torch.zeros(3)
        memory.append(weakref.ref(optimizer_state))
        raise kept_by_the_communicator

    gc.disable()
    try:
        transport.receive(pb.DonorsCommand(quorum_id=7, head=pb.PeerHead(step=4)), receive)
        assert memory[0]() is None
    finally:
        gc.enable()
    ((attempt, peer_rank),) = [(one.done.attempt, one.done.peer_rank) for one in reports if one.done.failure]
    assert (attempt.quorum_id, attempt.step, peer_rank) == (7, 5, 1)
    assert transport.is_pending(pb.ConfigureCommand(quorum_id=7, receives=True))


def why_not(transport, tls=None, interfaces=(), backend_can=True):
    security = SimpleNamespace(tls=tls)
    settings = SimpleNamespace(state_transport=transport, security=security, state_interfaces=interfaces)
    return state_settings.why_only_downloads(settings, backend_can)


def test_a_run_keeps_its_tls_its_transport_and_its_interfaces_unless_it_asks_for_the_communicator():
    assert not why_not("auto") and not why_not("communicator", tls=object(), interfaces=("ib0",))
    assert "TLS" in why_not("auto", tls=object())
    assert "state_interfaces" in why_not("auto", interfaces=("ib0",))
    assert "http" in why_not("http") and "nixl" in why_not("nixl")
    assert "process group" in why_not("auto", backend_can=False)
    with pytest.raises(SettingsError, match="state_transport"):
        why_not("communicator", backend_can=False)


def test_the_ranks_of_a_host_share_its_room_for_copies(monkeypatch):
    monkeypatch.setattr(state_settings, "available_bytes", lambda: 1_600)
    tensors = [torch.zeros(100), torch.zeros(300)]
    assert state_settings.copy_room(tensors, {"LOCAL_WORLD_SIZE": "4"}) == 0.25
