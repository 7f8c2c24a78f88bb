"""With a constant batch, groups that start from different states all compute their own shards of step 1 (rule M13)."""

from __future__ import annotations

import pytest
from test_slow_groups import run

from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.tools.simulator.doubles.donors import Directory

START = {
    "batch": pb.BatchPolicy(shards=6, top_up=True),
    "equal_start": False,
    "transfer_ms": (300, 500),
    "compute_ms": (40, 50),
    "chaos_ms": 1_000,
}


@pytest.mark.parametrize("ranks", [1, 2])
def test_no_group_stands_in_while_the_others_fetch_the_initial_state(
    monkeypatch: pytest.MonkeyPatch, ranks: int
) -> None:
    commits = run(monkeypatch, ranks=ranks, **START)
    assert [one["contributors"] for one in commits[1]] == [3, 3, 3]
    assert not any(one["retries"] for one in commits[1])


def test_the_first_step_is_whole_if_that_fetch_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    acquire = Directory._acquire

    def not_at_first(donors, reader, donor, head, cancel):
        return acquire(donors, reader, donor, head, cancel) if head.step else None

    monkeypatch.setattr(Directory, "_acquire", not_at_first)
    commits = run(monkeypatch, **START)
    assert {(one["contributors"], one["micro_batches"]) for one in commits[1]} == {(1, 6)}
