"""A process finds its share of the data without torch's process group."""

from __future__ import annotations

import pytest
from support.data_world import FakeManager, Numbers

from torchft_plus.core.manager.job.peers.group_index import group_in_run
from torchft_plus.data import CommittedDataLoader, DistributedSampler
from torchft_plus.scripting.loaders.positions.place import rank_in_group


def test_the_sampler_needs_no_process_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RANK", raising=False)
    monkeypatch.delenv("WORLD_SIZE", raising=False)
    samplers = [DistributedSampler(Numbers(10), group, 2, shuffle=False) for group in range(2)]
    assert [list(sampler) for sampler in samplers] == [[0, 2, 4, 6, 8], [1, 3, 5, 7, 9]]


def test_the_sampler_takes_the_ranks_that_the_launcher_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    sampler = DistributedSampler(Numbers(8), 1, 2, shuffle=False)
    assert (sampler.global_rank, sampler.global_world_size, list(sampler)) == (3, 4, [3, 7])
    monkeypatch.setenv("RANK", "2")
    with pytest.raises(ValueError, match="numbered from 0"):
        DistributedSampler(Numbers(8), 1, 2)
    assert rank_in_group(0, 3) == (0, 3), "arguments come first"


def test_groups_are_known_from_the_name_and_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "12")
    assert group_in_run(None, None, "replica_10") == (10, 12)
    assert group_in_run(3, 4, "anything") == (3, 4)
    assert CommittedDataLoader(FakeManager(2, {}, True), Numbers(24)).position == 0
    with pytest.raises(ValueError, match="does not end in a number"):
        group_in_run(None, None, "host-a")
    with pytest.raises(ValueError, match="numbered from 0"):
        group_in_run(12, None, "")
    for wrong in ("", "0", "three"):
        monkeypatch.setenv("NUM_REPLICA_GROUPS", wrong)
        with pytest.raises(ValueError, match="NUM_REPLICA_GROUPS"):
            group_in_run(0, None, "")
