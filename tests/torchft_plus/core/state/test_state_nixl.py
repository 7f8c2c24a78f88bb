"""The real NIXL over UCX, where a proxy cannot reach its bytes. test_state_fetch.py runs over it too."""

from __future__ import annotations

import os
import signal
import threading

import pytest
from state_network import Proxy, big_registry, donor_processes
from state_replicas import apply, fetch, head_at, serve

from lighthouse.common.security import Security
from torchft_plus.core.state.joiner.donor_connection import DonorConnection
from torchft_plus.core.state.transport.pieces import piece_transport
from torchft_plus.state import StateError, StateServer

nixl_transport = pytest.importorskip("torchft_plus.core.state.transport.nixl")
NIXL = piece_transport("nixl", Security())
HEAD = head_at(3)


@pytest.fixture(autouse=True, params=["tcp", "all"])
def _wire(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("UCX_TLS", request.param)


@pytest.mark.variants(ci=2, long=2)
@pytest.mark.slow
@pytest.mark.parametrize("fault", ["none", "flip", "break", "donor without"])
def test_pieces_bypass_http_and_arrive_intact(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    (donor, _), (joiner, _) = big_registry(150, filled=True), big_registry(150, filled=False)
    read, reads, passed = nixl_transport._Channel._read, [], []

    def disturbed(channel, address: int, size_bytes: int) -> None:
        reads.append(address)
        read(channel, 8 if (fault, len(reads)) == ("break", 5) else address, size_bytes)
        channel._ring[0, 99] ^= (fault, len(reads)) == ("flip", 5)

    monkeypatch.setattr(nixl_transport._Channel, "_read", disturbed)
    server = StateServer(donor, transport=None if fault == "donor without" else NIXL)
    serve(server, HEAD)
    proxy = Proxy(server.address, lambda data, _: passed.append(len(data)) or data)
    report = fetch(joiner, HEAD, proxy.address, transport=NIXL)
    apply(joiner, report)
    assert joiner.digest() == donor.digest()
    assert (sum(passed) > 1e6) == (fault == "donor without")
    assert bool(report.notes) == (fault in ("flip", "break"))
    proxy.close()
    server.close()


@pytest.mark.variants(ci=1, long=2)
@pytest.mark.slow
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP, None], ids=["kill", "freeze", "cancel"])
def test_a_read_in_progress_ends_on_a_cancel_or_a_donor_fault(
    fault: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    read, cancel, reads = nixl_transport._Channel._read, threading.Event(), []
    abort, aborted = DonorConnection.abort, threading.Event()
    monkeypatch.setattr(DonorConnection, "abort", lambda one: (abort(one), aborted.set()))
    with donor_processes(1, 96, HEAD, "nixl") as ((donor,), (address,)):

        def disturbed(*arguments: object) -> None:
            reads.append(arguments[1])
            if len(reads) == 3:
                os.kill(donor.pid, fault) if fault else cancel.set()
            if len(reads) == 6 and not fault:
                assert aborted.wait(30)  # Otherwise the rest could arrive before the fetch checks the event.
            read(*arguments)

        monkeypatch.setattr(nixl_transport._Channel, "_read", disturbed)
        with pytest.raises(StateError):
            fetch(
                big_registry(96, filled=False)[0],
                HEAD,
                address,
                transport=NIXL,
                cancel=cancel,
                transfer_stall_ms=2_000,
            )
        if fault is None:
            assert fetch(big_registry(96, filled=False)[0], HEAD, address, transport=NIXL), (
                "the donor is none the worse"
            )


@pytest.mark.variants(ci=1)
@pytest.mark.slow
def test_a_cancel_lets_a_posted_read_finish(monkeypatch: pytest.MonkeyPatch) -> None:
    """UCX may end the donor of an abandoned read. It does so only now and then, so this checks the joiner's side."""
    call, abort = nixl_transport._Agent.call, DonorConnection.abort
    cancel, aborted, calls = threading.Event(), threading.Event(), []

    def cancel_within_read(agent: object, name: str, *arguments: object) -> object:
        calls.append(name)
        result = call(agent, name, *arguments)
        if name == "postXferReq":
            cancel.set()
            assert aborted.wait(30)
            return nixl_transport._nixl.NIXL_IN_PROG
        return result

    monkeypatch.setattr(nixl_transport, "CANCELLED_READ_S", 30)
    monkeypatch.setattr(DonorConnection, "abort", lambda one: (abort(one), aborted.set()))
    monkeypatch.setattr(nixl_transport._Agent, "call", cancel_within_read)
    joiner, _ = big_registry(96, filled=False)
    with (
        donor_processes(1, 96, HEAD, "nixl") as (_, (address,)),
        pytest.raises(StateError, match="cancelled"),
    ):
        fetch(joiner, HEAD, address, transport=NIXL, cancel=cancel, connections_per_donor=1)
    assert calls[calls.index("postXferReq") + 1] == "getXferStatus"


@pytest.mark.slow
def test_a_joiner_makes_one_agent_once_it_has_the_manifest(monkeypatch: pytest.MonkeyPatch) -> None:
    (donor, _), (joiner, _) = big_registry(64, filled=True), big_registry(64, filled=False)
    make, calls = nixl_transport._Agent.__init__, []

    def noted(agent: object, serves: bool) -> None:
        calls.append("donor's agent" if serves else "joiner's agent")
        make(agent, serves)

    monkeypatch.setattr(nixl_transport._Agent, "__init__", noted)
    joiner.on_manifest = lambda: calls.append("manifest")
    server = StateServer(donor, transport=NIXL)
    serve(server, HEAD)
    apply(joiner, fetch(joiner, HEAD, server.address, transport=NIXL, connections_per_donor=3))
    assert joiner.digest() == donor.digest()
    assert calls[0] == "manifest" and calls.count("joiner's agent") == 1 and calls.count("donor's agent") > 1
    server.close()
