"""Token counts over a real communicator. tests/e2e/titan_matrix covers them with torchtitan's own experts."""

from __future__ import annotations

import torch
from support.rank_processes import Rank, run_ranks, wait_ended

from torchft_plus.titan.training.experts import ExpertBalance


def _refused_and_then_posted_twice(rank: Rank) -> list[float]:
    communicator, layer, counts = rank.communicator(), torch.nn.Module(), torch.zeros(2)
    layer.register_buffer("tokens_per_expert", counts)
    layer.register_buffer("expert_bias", torch.zeros(2))
    balance = ExpertBalance([layer])
    balance.begin(communicator, 1.0)
    counts += 1000
    balance.discard()
    balance.begin(communicator, 1.0)
    counts[0] += 10**rank.rank
    balance.begin(communicator, (0.5, 7.0, 0.0)[rank.rank])
    posted = balance.post(communicator)
    assert balance.post(communicator) is posted
    wait_ended(posted.operations)
    counts[1] += 1
    balance.retry()
    wait_ended(balance.post(communicator).operations)
    balance.write_back(7.5)
    return counts.tolist()


def test_counts_are_the_plain_sum_of_what_contributors_hold_at_the_last_post() -> None:
    assert run_ranks(_refused_and_then_posted_twice, 3) == [[11, 2]] * 3
