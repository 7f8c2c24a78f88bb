"""Each planted bug is found: the simulator would notice if the cores lost one of their rules."""

from __future__ import annotations

import pytest
from mutations import MUTATIONS, Mutation

from torchft_plus.simulator.seeds import settings_of
from torchft_plus.simulator.simulation import Simulation

SEEDS = 2_000
QUICK = {
    "acts_after_its_ask",
    "commit_without_vote",
    "digest_of_a_joiner_is_compared",
    "drain_is_a_preemption",
    "each_rank_ends_its_window_by_itself",
    "early_wait_shows_nothing",
    "evidence_from_the_last_base",
    "fragment_by_a_local_counter",
    "heads_by_step",
    "highest_step_seen",
    "joiners_are_counted",
    "joiners_may_have_looked",
    "label_is_ignored",
    "leaver_goes_at_once",
    "minority_stays_in_sync",
    "newcomer_replaces_at_once",
    "nothing_is_skipped",
    "nothing_is_topped_up",
    "only_the_epoch_is_stored",
    "only_the_leader_has_looked",
    "only_the_leader_is_watched",
    "own_positions_only",
    "relay_votes_for_its_subtree",
    "repeated_from_the_first_unfinished",
    "replicas_that_differ_vote",
    "scripts_wait_for_ever",
    "shards_of_each_quorum",
    "shown_in_spite_of_an_abstention",
    "stale_data_counts",
    "told_before_stored",
    "total_loss_is_kept_quiet",
    "two_lighthouses",
    "vote_before_all_ranks_are_done",
}
"""Bugs that the first few seeds find. The others run with --long."""


def _fails(mutation: Mutation, seed: int) -> bool:
    try:
        Simulation(settings_of(seed, mutation.profile)).run()
    except AssertionError:
        return True
    return False


@pytest.mark.slow
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize(
    "mutation",
    [
        pytest.param(m, id=m.name, marks=[] if m.name in QUICK else pytest.mark.long)
        for m in MUTATIONS
        if m.schedule is None
    ],
)
def test_planted_bug_is_found(mutation: Mutation, monkeypatch: pytest.MonkeyPatch) -> None:
    mutation.patch(monkeypatch)
    seed = next((seed for seed in range(SEEDS) if _fails(mutation, seed)), None)
    assert seed is not None, mutation.rule
    monkeypatch.undo()
    assert not _fails(mutation, seed), f"seed {seed} fails without the planted bug"


@pytest.mark.parametrize("mutation", [pytest.param(m, id=m.name) for m in MUTATIONS if m.schedule])
def test_rare_planted_bug_is_found_by_its_schedule(
    mutation: Mutation, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert mutation.schedule is not None
    mutation.schedule(monkeypatch)
    monkeypatch.undo()
    mutation.patch(monkeypatch)
    with pytest.raises(AssertionError):
        mutation.schedule(monkeypatch)


def test_every_quick_mutation_exists() -> None:
    assert set(QUICK) <= {m.name for m in MUTATIONS}
