"""How many steps a returning group with a constant batch takes with the state, before its gradient counts (rules M13, M29)."""

from __future__ import annotations

from typing import Any

import pytest
from scripted import SHORT, Scripted

from torchft_plus.core.manager.protocol.topology import TreeShape
from torchft_plus.pb import peer_pb2 as pb


def after_kills(
    victims: list[int], groups: int, policy: dict[str, Any], way: str, **changes: Any
) -> Scripted:
    """Each reader opens within one step, and a download takes several. Over the communicator, the others take none meanwhile."""
    batch = pb.BatchPolicy(top_up=True, balance=True, opens_ahead=True, proves=True, **policy)
    pace = {"compute_ms": (20, 20), "transfer_ms": (600, 600)}
    run = Scripted(
        groups, batch=batch, timeouts=SHORT, equal_start=True, state_transport=way, **pace, **changes
    )
    run.world.calm = True
    for victim in victims:
        run.once(victim, "commit", lambda victim=victim: kill(run, victim), step=8)
    run.play(20_000, lambda: len(run.events("proof")) == len(victims) and has_all(run, groups))
    return run


def kill(run: Scripted, index: int) -> None:
    run.group(index).exit(run.group(index).lives[0], "killed", -9)


def has_all(run: Scripted, groups: int) -> bool:
    return [one.fields["contributors"] for one in run.events("commit")[-groups:]] == [groups] * groups


def steps_since_sync(run: Scripted, index: int) -> tuple[int, int]:
    """Return which of the group's steps with the state has its proof, and which is the first that it contributes to."""
    in_sync = run.events("in_sync", index)[-1].fields["step"]
    (proof,) = run.events("proof", index)
    assert proof.fields["outcome"] == "passed"
    commits = [one.fields for one in run.events("commit", index) if one.fields["step"] > in_sync]
    unproven = [fields["step"] for fields in commits if fields.get("unproven")]
    assert unproven == list(range(in_sync + 1, proof.fields["step"]))
    assert run.events("in_sync", index)[-1].fields["unproven"]
    counted = [fields["step"] for fields in commits if fields["contributed"]]
    return proof.fields["step"] - in_sync, counted[0] - in_sync


@pytest.mark.parametrize(
    ("groups", "policy", "changes", "first_counted"),
    [
        (2, {"shards": 2}, {}, 3),
        (2, {"shards": 8}, {}, 2),
        (3, {"shards": 3}, {"ranks": 2}, 3),
        (4, {"shards": 24}, {"tree": TreeShape(2, 1)}, 2),
    ],
    ids=str,
)
@pytest.mark.parametrize("way", ["http", "communicator"])
def test_the_proof_is_in_the_second_step_with_the_state(groups, policy, changes, first_counted, way) -> None:
    assert steps_since_sync(after_kills([0], groups, policy, way, **changes), 0) == (2, first_counted)


def test_groups_that_get_the_state_together_expect_different_micro_batches() -> None:
    run = after_kills([0, 1, 2], 6, {"shards": 24}, "communicator")
    assert [steps_since_sync(run, index) for index in (0, 1, 2)] == [(2, 2)] * 3


def test_a_wrong_forecast_of_the_micro_batches_costs_one_step() -> None:
    """Each joiner expects to get the state together with the other, but one is a step earlier."""
    run = after_kills([0, 1], 4, {"shards": 16}, "http")
    assert len({one.fields["step"] for one in run.events("in_sync")}) == 2
    assert [steps_since_sync(run, index) for index in (0, 1)] == [(3, 3), (3, 3)]
