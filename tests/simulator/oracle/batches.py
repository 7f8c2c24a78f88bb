"""Checks the promise of a constant batch (P13) on each committed step."""

from __future__ import annotations

from simulator.content import Gradient
from simulator.world import World
from torchft_plus.core.manager.training.outcome import StepOutcome


def check_batch(world: World, outcome: StepOutcome, result: tuple[Gradient, ...]) -> None:
    """Check that no micro-batch is counted twice, no group exceeds its limit, and top-ups fill the available capacity."""
    policy = world.settings.batch
    names = [name for gradient in result for name, _ in gradient.batches]
    what = f"{outcome.head} commits {result}"
    most = policy.max_micro_batches or policy.shards
    if not len(set(names)) == len(names) == outcome.micro_batches:
        world.fail("P13", f"expected {outcome.micro_batches} distinct micro-batches, but {what}")
    if any(len(gradient.batches) > most for gradient in result):
        world.fail("P13", f"the limit is {most} micro-batches per group, but {what}")
    capacity = most * min(len(result), policy.active_groups or len(result))
    if policy.wait and outcome.applied and len(outcome.positions) < policy.shards:
        world.fail("P13", f"every step must wait for all {policy.shards} micro-batches, but {what}")
    if policy.top_up and len(outcome.positions) < min(policy.shards, capacity):
        world.fail("P13", f"a full batch has {policy.shards} micro-batches, but {what}")
