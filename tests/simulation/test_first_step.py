"""Groups that start from different states all compute their own part of step 1 (rules M13, R3)."""

from __future__ import annotations

import pytest
import schedules
from scripted import SHORT, Scripted
from simulator.doubles.donors import Directory
from test_slow_groups import run

from torchft_plus.pb import peer_pb2 as pb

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


@pytest.mark.parametrize("ranks", [1, 2])
def test_announced_groups_all_take_the_first_step_of_an_elastic_batch(
    monkeypatch: pytest.MonkeyPatch, ranks: int
) -> None:
    schedules.groups_without_a_seed_start_an_elastic_batch(monkeypatch, ranks)


@pytest.mark.parametrize("mishap", ["the fetch fails", "the joiner dies"])
def test_the_others_start_without_an_announced_group_that_gets_no_initial_state(
    monkeypatch: pytest.MonkeyPatch, mishap: str
) -> None:
    slow = {"transfer_ms": (300, 500), "compute_ms": (40, 50), "chaos_ms": 2_000}
    scripted = Scripted(timeouts=SHORT, announces_groups=True, equal_start=False, **slow)
    if mishap == "the joiner dies":
        scripted.once(1, "catching_up", lambda: scripted.at(100, lambda: scripted.group(1).end("killed")))
    else:
        acquire = Directory._acquire

        def not_at_first(donors, reader, donor, head, cancel):
            return acquire(donors, reader, donor, head, cancel) if head.step else None

        monkeypatch.setattr(Directory, "_acquire", not_at_first)
    scripted.run()
    assert scripted.events("commit", 0)[0].fields["contributors"] == 1
