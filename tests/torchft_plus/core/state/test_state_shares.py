"""Many donors: each keeps only a part of the version, and each part survives the loss of one donor."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
import torch

from lighthouse.common.messages import Head
from torchft_plus.core.state.joiner import shares
from torchft_plus.core.state.joiner.shares import is_replaceable, shares_of
from torchft_plus.core.state.model.manifest import PIECE_BYTES
from torchft_plus.core.state.transport.pieces import HttpChannel
from torchft_plus.core.state.transport.stripes import Stripes
from torchft_plus.state import StateError, StateRegistry, StateServer, fetch_state

HEAD = Head(3, 1)


@pytest.mark.parametrize("donors", [3, 4, 15, 100])
def test_any_donor_may_be_lost_and_none_is_asked_for_what_it_released(donors: int) -> None:
    names = [str(place) for place in range(donors)]
    for lost in names:
        stripes, taken = Stripes(70 * PIECE_BYTES + 5, [(PIECE_BYTES + 1, 3 * PIECE_BYTES)]), []
        divided = shares_of(names, stripes.pieces)
        assert is_replaceable(divided, lost, set(names) - {lost})
        for share in (share for name, share in divided.items() if name != lost):
            while stripe := stripes.take(donors, within=share):
                start, end = stripes.span(*stripe)
                assert all(end <= first or last <= start for first, last in stripes.outside(share))
                taken += range(*stripe)
                stripes.settle(*stripe, [], 0)
        assert sorted(taken) == list(range(stripes.pieces)) and stripes.complete


def test_the_last_keeper_of_a_part_is_not_replaced() -> None:
    divided = shares_of("abcd", 100)
    assert not is_replaceable(divided, "b", {"c", "d"})
    assert is_replaceable(divided, "b", {"late"})
    assert shares_of("ab", 100) == shares_of("abcd", 63) == {}


def _replica(filled: bool) -> tuple[StateRegistry, dict[str, torch.Tensor]]:
    tensors = {str(at): torch.full((PIECE_BYTES,), filled * (at + 1), dtype=torch.uint8) for at in range(12)}
    registry = StateRegistry()
    registry.register_tensors("state", lambda: tensors)
    return registry, tensors


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dead", "completes"),
    [
        ((0, 2), True),
        ((1, 2), False),
    ],
)
def test_four_donors_copy_half_of_the_state_each(
    monkeypatch: pytest.MonkeyPatch, dead: tuple[int, ...], completes: bool
) -> None:
    monkeypatch.setattr(shares, "LEAST_PIECES", 1)
    monkeypatch.setattr("torchft_plus.core.state.joiner.fetch.CHOICE_GRACE_S", 60)
    monkeypatch.setattr("torchft_plus.core.state.joiner.fetch.is_too_slow", lambda *_: False)
    monkeypatch.setattr("torchft_plus.core.state.joiner.fetch_worker.Retries.failed", lambda *_: None)
    sending, updated, send = threading.Semaphore(0), threading.Event(), HttpChannel.send

    def held(*arguments: object) -> None:
        sending.release()
        assert updated.wait(60)
        send(*arguments)

    monkeypatch.setattr(HttpChannel, "send", held)
    donors, (joiner, received) = [_replica(True) for _ in range(4)], _replica(False)
    with ExitStack() as stack:
        servers = [stack.enter_context(closing(StateServer(registry))) for registry, _ in donors]
        for server in servers:
            server.pin(HEAD)
            server.publish(HEAD)
        pool = stack.enter_context(ThreadPoolExecutor(1))
        stack.callback(updated.set)
        addresses = [server.address for server in servers]
        fetch = pool.submit(fetch_state, joiner, HEAD, addresses, transfer_stall_ms=120_000)
        assert all(sending.acquire(timeout=60) for _ in servers)
        assert [server.before_update() for server in servers] == [6 * PIECE_BYTES] * 4
        for _, tensors in donors:
            torch._foreach_zero_(list(tensors.values()))
        for place in dead:
            servers[place].withdraw()
        updated.set()
        if completes:
            fetch.result(60)
            assert all(torch.equal(received[name], one) for name, one in _replica(True)[1].items())
        else:
            with pytest.raises(StateError, match="could not be fetched"):
                fetch.result(60)
