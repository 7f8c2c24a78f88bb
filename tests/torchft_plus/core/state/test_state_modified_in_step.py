"""A snapshot equals the state at its boundary or is not served, even if scripts move weights within a step (SAM)."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest
import torch
from state_replicas import Replica, apply, fetch, head_at, make_replica, serve

from torchft_plus.core.state.model.manifest import PIECE_BYTES
from torchft_plus.state import FetchReport, StateError, StateServer


@pytest.fixture(name="donor")
def _donor() -> Iterator[tuple[Replica, StateServer]]:
    replica = make_replica(1)
    replica.train(1, 3)
    begin(replica)
    server = StateServer(replica.registry)
    yield replica, server
    server.close()


def begin(replica: Replica) -> None:
    """Pass a step boundary, as the Manager does."""
    movement = replica.registry.movement
    movement.boundary(applied=True)
    movement.begin(catching_up=False, replayed=False)


@torch.no_grad()
def perturb(replica: Replica) -> None:
    for parameter in replica.net.parameters():
        parameter.add_(0.5)


@torch.no_grad()
def by_a_view(replica: Replica) -> None:
    replica.net.first.weight.view(-1)[3:5].mul_(2)


@torch.no_grad()
def by_other_memory(replica: Replica) -> None:
    replica.net.first.weight.data = replica.net.first.weight + 1


MOVES: dict[str, Callable[[Replica], None]] = {
    "in place": perturb,
    "by a view": by_a_view,
    "by other memory": by_other_memory,
}


@pytest.mark.parametrize("move", list(MOVES))
def test_a_version_requested_too_late_is_not_served(donor: tuple[Replica, StateServer], move: str) -> None:
    replica, server = donor
    server.publish(head_at(3))
    MOVES[move](replica)
    server.pin(head_at(3))
    server.publish(head_at(3), update_follows=True)
    joiner = make_replica(2)
    before = joiner.registry.digest()
    with pytest.raises(StateError, match="changed within the step"):
        fetch(joiner.registry, head_at(3), server.address)
    assert joiner.registry.digest() == before


def test_a_version_is_captured_at_its_boundary_if_readers_may_come(
    donor: tuple[Replica, StateServer],
) -> None:
    """The joiner asks after the step has begun, and nothing is published again before the update."""
    replica, server = donor
    server.pin(head_at(3), readers=0)
    server.publish(head_at(3))
    assert not server.is_asked_for(head_at(3))
    server.pin(head_at(3))
    digest = replica.registry.digest()
    joiner = make_replica(2)
    report = fetch(joiner.registry, head_at(3), server.address)
    apply(joiner.registry, report)
    assert joiner.registry.digest() == digest


def test_nothing_is_copied_if_no_possible_reader_arrives(donor: tuple[Replica, StateServer]) -> None:
    replica, server = donor
    server.pin(head_at(3), readers=0)
    server.publish(head_at(3))
    replica.backward(4)
    server.publish(head_at(3), update_follows=True)
    assert server.before_update() == 0


def test_a_tensor_changed_after_its_capture_is_not_sent(donor: tuple[Replica, StateServer]) -> None:
    replica, server = donor
    serve(server, head_at(3))
    perturb(replica)
    with pytest.raises(StateError, match="changed within the step"):
        fetch(make_replica(2).registry, head_at(3), server.address)
    replica.backward(4)
    server.before_update()
    with pytest.raises(StateError, match="changed within the step, before it was copied"):
        fetch(make_replica(2).registry, head_at(3), server.address)


def test_a_donor_learns_of_a_moved_tensor_from_a_reader_that_aborted(
    donor: tuple[Replica, StateServer],
) -> None:
    """No reader needs the snapshot by the time of the update (seed 1500 of the fuzzer)."""
    replica, server = donor
    server.pin(head_at(3), readers=0)
    server.publish(head_at(3))
    perturb(replica)
    snapshot = server._snapshots[head_at(3)]
    with server.changed, pytest.raises(StateError, match="changed within the step"):
        snapshot.memory.read(0, snapshot.size_bytes, copy=True)
    server.before_update()
    assert set(snapshot.memory.lost) <= replica.registry.movement.within_step


def test_after_a_lost_version_the_next_base_is_copied_at_the_boundary(
    donor: tuple[Replica, StateServer],
) -> None:
    """The first joiner's fetch fails. From then on a copy is made at each boundary, before any request."""
    replica, server = donor
    serve(server, head_at(3))
    perturb(replica)
    server.before_update()
    replica.train(4, 4)
    begin(replica)
    digest = replica.registry.digest()
    server.publish(head_at(4))
    perturb(replica)
    server.pin(head_at(4))
    server.publish(head_at(4), update_follows=True)
    joiner = make_replica(2)
    apply(joiner.registry, fetch(joiner.registry, head_at(4), server.address))
    assert joiner.registry.digest() == digest


@pytest.mark.parametrize("move", list(MOVES))
def test_a_tensor_copied_at_the_boundary_may_change_while_it_is_sent(
    donor: tuple[Replica, StateServer], move: str
) -> None:
    """The copy shares a piece with tensors that are sent from live memory, such as the optimizer's moments."""
    replica, server = donor
    serve(server, head_at(3))
    MOVES[move](replica)
    server.before_update()  # This snapshot is lost, and the move is known from now on.
    replica.train(4, 4)
    begin(replica)
    digest = replica.registry.digest()
    serve(server, head_at(4))
    MOVES[move](replica)
    joiner = make_replica(2)
    apply(joiner.registry, fetch(joiner.registry, head_at(4), server.address))
    assert joiner.registry.digest() == digest


def test_a_second_donor_serves_the_version_that_the_first_cannot(donor: tuple[Replica, StateServer]) -> None:
    replica, server = donor
    other = make_replica(1)
    other.train(1, 3)
    begin(other)
    second = StateServer(other.registry)
    serve(server, head_at(3))
    serve(second, head_at(3))
    perturb(replica)
    joiner = make_replica(2)
    report = fetch(joiner.registry, head_at(3), server.address, second.address)
    apply(joiner.registry, report)
    assert joiner.registry.digest() == other.registry.digest()
    second.close()


def test_buffers_changed_by_the_forward_are_served_from_the_kept_copies(
    donor: tuple[Replica, StateServer],
) -> None:
    replica, server = donor
    seen = replica.net.seen
    kept = seen.clone()
    replica.registry.kept_at_boundary = lambda: [(seen, kept)]
    server.publish(head_at(3))
    digest = replica.registry.digest()
    seen.add_(1)  # type: ignore[operator]
    server.pin(head_at(3))
    server.publish(head_at(3), update_follows=True)
    joiner = make_replica(2)
    apply(joiner.registry, fetch(joiner.registry, head_at(3), server.address))
    assert joiner.registry.digest() == digest


def test_a_piece_whose_tensor_moves_while_it_is_sent_is_torn(donor: tuple[Replica, StateServer]) -> None:
    replica, server = donor
    serve(server, head_at(3))
    snapshot = server._snapshots[head_at(3)]
    with server.changed:
        piece = snapshot.memory.read(0, min(PIECE_BYTES, snapshot.size_bytes), copy=False)
    assert snapshot.memory.is_intact(piece)
    by_a_view(replica)
    assert not snapshot.memory.is_intact(piece)
    with server.changed, pytest.raises(StateError, match="changed within the step"):
        snapshot.memory.read(0, min(PIECE_BYTES, snapshot.size_bytes), copy=True)


# --- the joiner's side ---


def _received(joiner: Replica, server: StateServer) -> FetchReport:
    return fetch(joiner.registry, head_at(3), server.address)


def test_writes_by_the_loop_during_a_fetch_are_detected(donor: tuple[Replica, StateServer]) -> None:
    replica, server = donor
    serve(server, head_at(3))
    joiner = make_replica(2)
    _received(joiner, server)
    assert joiner.registry.overwritten() == []
    saved = [parameter.detach().clone() for parameter in joiner.net.parameters()]
    with torch.no_grad():
        for parameter, was in zip(joiner.net.parameters(), saved, strict=True):
            parameter.copy_(was)  # The end of a SAM step, which would overwrite the received bytes.
    written = joiner.registry.overwritten()
    assert set(written) == {f"model/{name}" for name, _ in joiner.net.named_parameters()}

    # The next fetch goes into separate memory, so the loop's writes do not matter.
    server.unpin(head_at(3))
    serve(server, head_at(3))
    report = _received(joiner, server)
    perturb(joiner)
    assert joiner.registry.overwritten() == []
    apply(joiner.registry, report)
    assert joiner.registry.digest() == replica.registry.digest()


def test_a_forward_on_the_joiner_does_not_corrupt_received_buffers(
    donor: tuple[Replica, StateServer],
) -> None:
    replica, server = donor
    replica.net.seen.add_(3)  # type: ignore[operator]
    begin(replica)
    serve(server, head_at(3))
    joiner = make_replica(2)
    report = _received(joiner, server)
    joiner.net.seen.add_(7)  # type: ignore[operator]
    assert joiner.registry.overwritten() == []
    apply(joiner.registry, report)
    assert joiner.registry.digest() == replica.registry.digest()


def test_moves_travel_with_the_manifest_and_do_not_make_donors_differ(
    donor: tuple[Replica, StateServer],
) -> None:
    replica, server = donor
    replica.registry.movement.outside["model/first.weight"] = "after the optimizer's step"
    other = make_replica(1)
    other.train(1, 3)
    second = StateServer(other.registry)  # This donor joined later, and has seen no move yet.
    serve(server, head_at(3))
    serve(second, head_at(3))
    for donors in ((server.address,), (server.address, second.address)):
        report = fetch(make_replica(2).registry, head_at(3), *donors)
        assert report.plan.manifest.moves in (replica.registry.movement.outside, {})
        server.unpin(head_at(3))
        second.unpin(head_at(3))
        serve(server, head_at(3))
        serve(second, head_at(3))
    assert fetch(make_replica(2).registry, head_at(3), server.address).plan.manifest.moves
    second.close()


def test_a_torn_state_has_no_digest_and_is_not_published(donor: tuple[Replica, StateServer]) -> None:
    replica, server = donor
    replica.registry.tear("the optimizer's step 4 ended half way")
    with pytest.raises(StateError, match="half way"):
        replica.registry.digest()
    with pytest.raises(StateError):
        server.publish(head_at(3))
