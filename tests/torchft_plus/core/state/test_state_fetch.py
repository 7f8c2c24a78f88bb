"""Fetching over real sockets: in place, verified, from donors that die, stall, send bad data or keep training."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import threading
from functools import partial

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from state_network import Proxy, big_registry, donor_processes
from state_replicas import InBackground, apply, fetch, head_at, make_replica, serve, until

from lighthouse.common.addresses import join_address
from lighthouse.common.messages import Head
from lighthouse.common.security import Security
from torchft_plus.core.state.transport.pieces import piece_transport
from torchft_plus.state import FetchReport, StateError, StateRegistry, StateServer

HEAD = head_at(3)


@pytest.fixture(name="transport", params=["http", "nixl"], autouse=True)
def _transport(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every test runs over each transport."""
    if request.param == "nixl":
        pytest.importorskip("nixl")
        transport = piece_transport("nixl", Security())
        for name, value in (("StateServer", transport), ("fetch", transport), ("donor_processes", "nixl")):
            monkeypatch.setitem(globals(), name, partial(globals()[name], transport=value))


ODD = {
    "0-dim": torch.tensor(3.5),
    "empty": torch.empty(0, 4),
    "bf16": torch.randn(5, 3).bfloat16(),
    "fp16": torch.randn(5).half(),
    "fp64": torch.randn(5).double(),
    "fp8 e4m3": torch.randn(7).to(torch.float8_e4m3fn),
    "fp8 e5m2": torch.randn(7).to(torch.float8_e5m2),
    "fp8 e4m3 fnuz": torch.randn(7).to(torch.float8_e4m3fnuz),
    "bool": torch.tensor([True, False, True]),
    "int64": torch.tensor([-(1 << 62), 3]),
    "uint8": torch.arange(5, dtype=torch.uint8),
    "uint16": torch.arange(5).to(torch.uint16),
    "complex64": torch.randn(3, dtype=torch.complex64),
    "complex128": torch.randn(3, dtype=torch.complex128),
    "conjugate": torch.randn(3, dtype=torch.complex64).conj(),
    "transposed": torch.randn(4, 6).t(),
    "strided": torch.randn(10)[::2],
    "expanded": torch.randn(1, 3).expand(4, 3),
    "channels last": torch.randn(2, 3, 4, 5).to(memory_format=torch.channels_last),
    "big": torch.randn(3, 1 << 19),
    "nan": torch.tensor([float("nan"), float("inf"), -0.0]),
}


def _zeros_like(tensor: torch.Tensor) -> torch.Tensor:
    """Zeros with the same strides."""
    if tensor.is_conj():
        return torch.zeros(tensor.shape, dtype=tensor.dtype).conj()
    if 0 in tensor.stride():
        return torch.zeros(tensor.shape, dtype=tensor.dtype)
    zeros = torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype)
    zeros.untyped_storage().fill_(0)
    return zeros


def test_every_dtype_and_layout_is_fetched_in_place() -> None:
    own = {name: _zeros_like(tensor) for name, tensor in ODD.items()}
    donor, joiner = StateRegistry(), StateRegistry()
    donor.register_tensors("odd", lambda: ODD)
    joiner.register_tensors("odd", lambda: own)
    addresses = {name: tensor.data_ptr() for name, tensor in own.items()}
    assert joiner.digest() != donor.digest()
    server = StateServer(donor)
    serve(server, HEAD)
    report = fetch(joiner, HEAD, server.address)
    apply(joiner, report)
    assert joiner.digest() == donor.digest()
    assert {name: tensor.data_ptr() for name, tensor in own.items()} == addresses
    assert report.size_bytes == joiner.size_bytes()
    server.close()


def test_aliased_tensors_stay_aliased() -> None:
    """Tied weights and a buffer that two modules share, while the donor keeps training."""

    class Tied(torch.nn.Module):
        def __init__(self, seed: int) -> None:
            super().__init__()
            torch.manual_seed(seed)
            self.one, self.two = torch.nn.Linear(300, 300), torch.nn.Linear(300, 300)
            self.two.weight = self.one.weight
            table = torch.randn(1 << 20)
            self.one.register_buffer("table", table)
            self.two.register_buffer("table", table)

    donor, joiner = Tied(1), Tied(2)
    registries = [StateRegistry(), StateRegistry()]
    for registry, model in zip(registries, (donor, joiner), strict=True):
        registry.register_module("model", model)
    expected = registries[0].digest()
    server = StateServer(registries[0])
    serve(server, HEAD)
    server.before_update()
    with torch.no_grad():
        donor.one.weight.add_(1)
        donor.one.get_buffer("table").add_(1)
    apply(registries[1], fetch(registries[1], HEAD, server.address))
    assert registries[1].digest() == expected
    assert joiner.two.weight is joiner.one.weight
    assert joiner.two.get_buffer("table").data_ptr() == joiner.one.get_buffer("table").data_ptr()
    server.close()


def test_a_whole_replica_is_fetched_and_reported() -> None:
    donor, joiner = make_replica(1), make_replica(2)
    donor.train(1, 3)
    server = StateServer(donor.registry)
    serve(server, HEAD)
    progress: list[tuple[int, int]] = []
    report = fetch(
        joiner.registry, HEAD, server.address, on_progress=lambda done, total: progress.append((done, total))
    )
    assert not joiner.registry.holds_state
    apply(joiner.registry, report)
    assert joiner.registry.holds_state
    assert joiner.registry.digest() == donor.registry.digest()
    assert report.donors == (server.address,)
    assert (report.refetched_bytes, report.notes) == (0, ())
    assert progress[-1] == (report.size_bytes, report.size_bytes)
    server.close()


def test_an_empty_registry_can_be_fetched() -> None:
    server = StateServer(StateRegistry())
    serve(server, HEAD)
    joiner = StateRegistry()
    apply(joiner, fetch(joiner, HEAD, server.address))
    assert joiner.holds_state
    server.close()


def test_a_version_does_not_change_while_the_donor_keeps_training() -> None:
    """The donor takes four steps after the first stripe, and more during the rest. The reader still gets its head."""
    donor, joiner = make_replica(1), make_replica(2)
    registry, tensors = big_registry(24, filled=True)
    donor.registry.register_tensors("big", lambda: tensors)
    own_registry, own = big_registry(24, filled=False)
    joiner.registry.register_tensors("big", lambda: own)
    del registry, own_registry
    donor.train(1, 3)
    expected = donor.registry.digest()
    server = StateServer(donor.registry)
    serve(server, HEAD)
    steps, progress = 0, []

    def wait_for_steps(done: int, _total: int) -> None:
        progress.append(done)
        until(lambda: steps > 4)

    transfer = InBackground(
        lambda: fetch(
            joiner.registry, HEAD, server.address, on_progress=wait_for_steps, connections_per_donor=1
        )
    )
    until(lambda: progress or not transfer.running)
    while transfer.running:
        steps += 1
        server.publish(head_at(3 + steps))
        donor.backward(steps)
        server.before_update()
        donor.step()
        for tensor in tensors.values():
            tensor.add_(1)
    report = transfer.result()
    assert isinstance(report, FetchReport)
    apply(joiner.registry, report)
    assert joiner.registry.digest() == expected
    assert donor.registry.digest() != expected
    assert steps > 3 and progress[0] < report.size_bytes / 2, "most of it was read after these steps"
    server.close()


def test_a_reallocated_tensor_is_sent_from_and_received_into_its_new_memory() -> None:
    def registry_of(value: int) -> tuple[StateRegistry, dict[str, torch.Tensor]]:
        tensors = {
            f"{i:03}": torch.full((1 << 16,), value and i + value, dtype=torch.uint8) for i in range(200)
        }
        registry = StateRegistry()
        registry.register_tensors("x", lambda: tensors)
        return registry, tensors

    donor, tensors = registry_of(1)
    server = StateServer(donor)
    serve(server, HEAD, readers=2)
    apply(first := registry_of(0)[0], fetch(first, HEAD, server.address))
    for tensor in tensors.values():
        tensor.share_memory_()
    joiner, received = registry_of(0)
    moved = threading.Event()

    def move(_done: int, _total: int) -> None:
        if not moved.is_set():
            moved.set()
            for tensor in received.values():
                tensor.share_memory_()

    # These reuse the old memory.
    others = [torch.full((1 << 16,), 250, dtype=torch.uint8) for _ in range(400)]
    report = fetch(joiner, HEAD, server.address, on_progress=move, connections_per_donor=1)
    apply(joiner, report)
    assert moved.is_set()
    assert all(torch.equal(received[name], tensors[name]) for name in tensors)
    assert all(bool((other == 250).all()) for other in others)
    server.close()


@pytest.mark.variants(ci=1)
@pytest.mark.slow
def test_a_donor_killed_half_way_is_replaced() -> None:
    with donor_processes(2, 180, HEAD) as (processes, addresses):
        joiner, _ = big_registry(180, filled=False)
        reference, _ = big_registry(180, filled=True)
        killed = threading.Event()

        def kill_half_way(done: int, total: int) -> None:
            if done * 2 >= total and not killed.is_set():
                killed.set()
                processes[0].kill()

        report = fetch(joiner, HEAD, *addresses, on_progress=kill_half_way)
        apply(joiner, report)
        assert killed.is_set()
        assert joiner.digest() == reference.digest()
        assert report.refetched_bytes < report.size_bytes / 10
        assert addresses[1] in report.donors

        processes[1].kill()
        processes[1].wait()
        with pytest.raises(StateError, match=r"could not be fetched: donor .*; donor "):
            fetch(joiner, HEAD, *addresses)


@pytest.mark.variants(ci=1)
@pytest.mark.slow
@pytest.mark.usefixtures("slow_donors_are_replaced")
def test_a_donor_that_freezes_is_replaced() -> None:
    with donor_processes(2, 90, HEAD) as (processes, addresses):
        joiner, _ = big_registry(90, filled=False)
        frozen = threading.Event()

        def freeze(done: int, _total: int) -> None:
            if done and not frozen.is_set():
                frozen.set()
                os.kill(processes[0].pid, signal.SIGSTOP)

        report = fetch(joiner, HEAD, *addresses, transfer_stall_ms=2_000, on_progress=freeze)
        apply(joiner, report)
        assert frozen.is_set()
        assert joiner.digest() == big_registry(90, filled=True)[0].digest()


def test_a_silent_donor_has_a_deadline() -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    address = join_address("127.0.0.1", listener.getsockname()[1])
    with pytest.raises(StateError, match="no data arrived within transfer_stall_ms"):
        fetch(make_replica(1).registry, HEAD, address, transfer_stall_ms=200)
    listener.close()


def test_donors_with_another_head_or_state_are_rejected(
    caplog: pytest.LogCaptureFixture,
) -> None:
    joiner, donor, odd = (
        make_replica(9),
        make_replica(1),
        make_replica(1),
    )  # the same tensors, other plain values
    servers = [StateServer(replica.registry) for replica in (donor, odd)]
    for server in servers:
        serve(server, HEAD)
    report = fetch(joiner.registry, HEAD, servers[0].address, wait_ms=0)
    apply(joiner.registry, report)
    odd.optimizer.param_groups[0]["lr"] = 0.7
    servers[1].before_update()
    serve(servers[1], head_at(4))
    servers[0].before_update()
    serve(servers[0], head_at(4))
    # The fetch must not end before the second manifest has been examined.
    addresses = [server.address for server in servers]
    report = fetch(
        joiner.registry,
        head_at(4),
        *addresses,
        only_differing=False,
        on_progress=lambda *_: until(lambda: "differs" in caplog.text),
    )
    assert any("its manifest differs from that of" in note for note in report.notes)
    with pytest.raises(StateError, match="version 3-78 is not served yet: this replica serves"):
        fetch(joiner.registry, Head(3, 78), servers[0].address, wait_ms=0)
    with pytest.raises(StateError, match=r"version 2-77 is not served: no joiner had requested it"):
        fetch(joiner.registry, head_at(2), servers[0].address)
    with pytest.raises(StateError, match="there is no donor"):
        fetch(joiner.registry, HEAD)
    with pytest.raises(StateError, match="use host:port"):
        fetch(joiner.registry, HEAD, "nowhere")
    for server in servers:
        server.close()


def test_a_mismatch_gets_a_clear_error_and_changes_nothing() -> None:
    donor = make_replica(1, lambda groups: torch.optim.AdamW(groups, lr=0.1, fused=True))
    joiner = make_replica(2)
    before = joiner.registry.digest()
    server = StateServer(donor.registry)
    serve(server, HEAD)
    with pytest.raises(StateError, match=r"'optimizer.group 0.fused' is 'True' at the donor and 'None' here"):
        fetch(joiner.registry, HEAD, server.address)
    assert joiner.registry.holds_state
    assert joiner.registry.digest() == before
    server.close()


@pytest.mark.parametrize("tensor", [torch.zeros(1).expand(4), torch.zeros(3, 1).expand(3, 4)])
def test_an_expanded_tensor_can_be_sent_but_not_received_into(tensor: torch.Tensor) -> None:
    donor, whole, joiner = StateRegistry(), StateRegistry(), StateRegistry()
    target = tensor.contiguous() + 1
    donor.register_tensors("x", lambda: {"a": tensor})
    whole.register_tensors("x", lambda: {"a": target})
    joiner.register_tensors("x", lambda: {"a": tensor})
    server = StateServer(donor)
    serve(server, HEAD, readers=2)
    apply(whole, fetch(whole, HEAD, server.address))
    assert torch.equal(target, tensor)
    with pytest.raises(StateError, match="was expanded"):
        fetch(joiner, HEAD, server.address)
    assert joiner.holds_state
    server.close()


def test_an_early_reader_waits_for_the_boundary(monkeypatch: pytest.MonkeyPatch) -> None:
    donor, joiner = make_replica(1), make_replica(2)
    server = StateServer(donor.registry)
    server.publish(head_at(2))
    acquire, asked = server.acquire, []

    def time_out_twice(head: Head, wait_ms: int, reader: str | None) -> object:
        asked.append(head)
        return acquire(head, wait_ms if len(asked) > 2 else 1, reader)

    monkeypatch.setattr(server, "acquire", time_out_twice)
    transfer = InBackground(lambda: fetch(joiner.registry, HEAD, server.address))
    until(lambda: len(asked) > 2)
    assert transfer.running
    donor.train(3, 3)
    server.publish(HEAD)
    report = transfer.result()
    assert isinstance(report, FetchReport)
    apply(joiner.registry, report)
    assert joiner.registry.digest() == donor.registry.digest()
    server.close()


RESPONSES = st.one_of(
    st.binary(max_size=60),
    st.builds(
        lambda status, length, body: (
            f"HTTP/1.1 {status} X\r\nContent-Length: {length}\r\n\r\n".encode() + body
        ),
        st.sampled_from([200, 206, 404, 410, 500, 503, 99]),
        st.integers(-1, 200) | st.just(1 << 70) | st.just(1 << 40),
        st.binary(max_size=120) | st.just(b'{"format": 2}') | st.just(b"[" * 100),
    ),
)


@pytest.mark.slow
@settings(max_examples=20, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(RESPONSES, min_size=1, max_size=3))
def test_any_response_from_a_hostile_donor_raises_a_state_error(responses: list[bytes]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = join_address("127.0.0.1", listener.getsockname()[1])

        def answer() -> None:
            for response in responses:
                try:
                    connection, _ = listener.accept()
                except OSError:
                    return
                with connection:
                    connection.settimeout(2)
                    with contextlib.suppress(OSError):
                        connection.recv(1 << 14)
                        connection.sendall(response)

        server = threading.Thread(target=answer, daemon=True)
        server.start()
        registry = StateRegistry()
        with pytest.raises(StateError, match="could not be fetched"):
            fetch(registry, HEAD, address, transfer_stall_ms=100, wait_ms=0, security=Security())
        assert registry.holds_state
        with contextlib.suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)
        server.join(5)
        assert not server.is_alive()


@pytest.mark.slow
@settings(max_examples=12, deadline=None, suppress_health_check=list(HealthCheck))
@given(
    st.integers(0, 40_000) | st.integers(0, 9_000_000),
    st.sampled_from(["flip", "cut", "drop", "repeat"]),
    st.integers(0, 7),
)
def test_corruption_anywhere_is_repaired_or_reported(where: int, damage: str, bit: int) -> None:
    """Corrupt the headers, manifest, data or checksums of one connection. Expect the correct state or a clear error."""
    donor, joiner = make_replica(1), make_replica(2)
    donor.train(1, 3)
    for replica, filled in ((donor, True), (joiner, False)):
        _, tensors = big_registry(9, filled)
        replica.registry.register_tensors("big", lambda tensors=tensors: tensors)
    done = threading.Event()

    def change(data: bytes, offset: int) -> bytes:
        if done.is_set() or not offset <= where < offset + len(data):
            return data
        done.set()
        at = where - offset
        if damage == "cut":
            raise ConnectionError
        if damage == "flip":
            return data[:at] + bytes([data[at] ^ 1 << bit]) + data[at + 1 :]
        return data[:at] + (data[at:] if damage == "repeat" else b"") + data[at + 1 :]

    server = StateServer(donor.registry)
    proxy = Proxy(server.address, change)
    serve(server, HEAD)
    try:
        report = fetch(joiner.registry, HEAD, proxy.address, transfer_stall_ms=300, wait_ms=1_000)
    except StateError as error:
        assert "could not be fetched" in str(error)
    else:
        apply(joiner.registry, report)
        assert joiner.registry.digest() == donor.registry.digest()
    proxy.close()
    server.close()
