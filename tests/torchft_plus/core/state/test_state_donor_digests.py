"""A joiner never mixes pieces of donors whose digests differ, and the received state equals the donors' (P11)."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
import torch
from state_replicas import InBackground, apply, fetch, head_at, make_replica, serve, until

from torchft_plus.core.state.joiner.donor_choice import DonorChoice, largest_set
from torchft_plus.core.state.model.manifest_parser import parse_manifest
from torchft_plus.state import StateError, StateRegistry, StateServer

HEAD = head_at(3)


def flip(tensor: torch.Tensor) -> None:
    """Flip one bit without changing the tensor's version counter."""
    tensor.detach().reshape(-1).view(torch.uint8).numpy()[-1] ^= 4


@contextmanager
def donors(*seeds: int, flipped: tuple[int, ...] = ()) -> Iterator[list[StateServer]]:
    replicas = [make_replica(seed) for seed in seeds]
    for replica in replicas:
        replica.train(1, 3)
    for index in flipped:
        flip(replicas[index].net.second.weight)
    servers = [StateServer(replica.registry) for replica in replicas]
    try:
        for server in servers:
            serve(server, HEAD, readers=2)
        yield servers
    finally:
        for server in servers:
            server.close()


def expected(flipped: bool = False) -> str:
    replica = make_replica(1)
    replica.train(1, 3)
    if flipped:
        flip(replica.net.second.weight)
    return replica.registry.digest()


@pytest.fixture
def all_donors_are_awaited(monkeypatch: pytest.MonkeyPatch) -> None:
    """The grace period is then a quarter of ``transfer_stall_ms``, so a late donor still counts in the choice."""
    monkeypatch.setattr("torchft_plus.core.state.joiner.fetch.CHOICE_GRACE_S", 60.0)


@pytest.mark.usefixtures("all_donors_are_awaited")
@pytest.mark.parametrize("bad", [0, 1, 2])
def test_stripes_come_from_the_largest_set_of_equal_donors(
    bad: int, caplog: pytest.LogCaptureFixture
) -> None:
    joiner = make_replica(9)
    with donors(1, 1, 1, flipped=(bad,)) as servers:
        addresses = [server.address for server in servers]
        # The fetch must not end before the differing donor is rejected.
        report = fetch(
            joiner.registry,
            HEAD,
            *addresses,
            transfer_stall_ms=60_000,
            on_progress=lambda *_: until(lambda: "differs" in caplog.text),
        )
        apply(joiner.registry, report)
    assert joiner.registry.digest() == expected()
    assert addresses[bad] not in report.donors
    good = next(address for address in addresses if address != addresses[bad])
    assert any(addresses[bad] in note and f"differs from that of {good}" in note for note in report.notes)


@pytest.mark.usefixtures("all_donors_are_awaited")
def test_a_tie_between_donor_sets_goes_to_the_lowest_rank() -> None:
    for flipped in (0, 1):
        joiner = make_replica(9)
        with donors(1, 1, flipped=(flipped,)) as servers:
            report = fetch(
                joiner.registry, HEAD, *(server.address for server in servers), transfer_stall_ms=60_000
            )
            assert report.donors == (servers[0].address,)
            apply(joiner.registry, report)
        assert joiner.registry.digest() == expected(flipped=flipped == 0)


def test_an_unresponsive_donor_delays_the_choice_only_briefly() -> None:
    joiner = make_replica(9)
    with donors(1, 1) as servers:
        servers[0].withdraw()  # It now refuses to serve the version.
        report = fetch(
            joiner.registry, HEAD, *(server.address for server in servers), transfer_stall_ms=3_000
        )
        assert report.donors == (servers[1].address,)
    choice = DonorChoice(["a", "b"], grace_s=0.05)
    assert choice.wait_for_choice("b", "x"), "a is silent"
    assert not choice.wait_for_choice("a", "y") and choice.chosen_donor == "b"


def test_a_donor_whose_memory_changed_after_its_digest_is_noticed_before_the_replay() -> None:
    donor, joiner = make_replica(1), make_replica(9)
    donor.train(1, 3)
    server = StateServer(donor.registry)
    try:
        serve(server, HEAD)
        version = server.acquire(HEAD, 1_000, None)
        assert parse_manifest(version.manifest(), HEAD).state_digest
        flip(donor.net.second.weight)
        with pytest.raises(StateError, match="its digest differs from the donors"):
            fetch(joiner.registry, HEAD, server.address)
        assert not joiner.registry.holds_state
    finally:
        server.close()


def test_local_state_is_not_in_the_digest() -> None:
    manifests = []
    for own in (1.0, 2.0):
        registry = StateRegistry()
        shared, local = torch.ones(100), torch.full((100,), own)
        registry.register_tensors("shared", lambda shared=shared: {"x": shared})
        registry.register_tensors("local", lambda local=local: {"x": local}, shared=False)
        server = StateServer(registry)
        serve(server, HEAD)
        manifests.append(parse_manifest(server.acquire(HEAD, 1_000, None).manifest(), HEAD))
        server.close()
    assert manifests[0].state_digest == manifests[1].state_digest != ""
    assert {spec.name: spec.shared for spec in manifests[0].tensors} == {"shared/x": True, "local/x": False}


def test_a_versions_digest_does_not_change_while_training_continues() -> None:
    """The digest is computed from what a reader would get: the copies, once the live memory has changed."""
    replica = make_replica(1)
    replica.train(1, 3)
    server = StateServer(replica.registry)
    try:
        serve(server, HEAD)
        before = parse_manifest(server.acquire(HEAD, 1_000, None).manifest(), HEAD).state_digest
        other = StateServer(replica.registry)
        serve(other, HEAD)
        version = other.acquire(HEAD, 1_000, None)
        other.before_update()
        replica.train(4, 6)
        assert parse_manifest(version.manifest(), HEAD).state_digest == before
        other.close()
    finally:
        server.close()


def test_the_choice_of_donors_is_final() -> None:
    assert largest_set({"b": "x", "c": "x", "a": "y"}, ["a", "b", "c"]) == "x"
    assert largest_set({"b": "x", "a": "y"}, ["a", "b", "c"]) == "y"
    assert largest_set({}, ["a"]) is None
    choice = DonorChoice(["a", "b", "c"], grace_s=20.0)
    first = InBackground(lambda: choice.wait_for_choice("a", "y"))
    second = InBackground(lambda: choice.wait_for_choice("b", "x"))
    assert choice.wait_for_choice("c", "x") and second.result(5) and not first.result(5)
    stopped = DonorChoice(["a", "b"], grace_s=20.0)
    waiting = threading.Event()

    def give() -> bool:
        waiting.set()
        return stopped.wait_for_choice("a", "y")

    call = InBackground(give)
    assert waiting.wait(5)
    stopped.stop()
    call.result(5)
