"""Turns the settings of a batch into the policy by which the quorum assigns micro-batches (rule M13)."""

from __future__ import annotations

from torchft_plus.core.config.batch import MAX_MICRO_BATCHES, ShardOptions
from torchft_plus.pb import peer_pb2 as pb


def batch_policy(options: ShardOptions, shards: int) -> pb.BatchPolicy:
    """Return the policy for ``shards`` micro-batches.

    Raises:
        ValueError: ``shards`` is out of range.
    """
    if not 1 <= shards <= MAX_MICRO_BATCHES:
        raise ValueError(f"shards is {shards}: it must be from 1 to {MAX_MICRO_BATCHES}")
    return pb.BatchPolicy(
        shards=shards,
        top_up=options.on_death == "top_up",
        max_micro_batches=min(options.max_micro_batches, shards),
        active_groups=min(options.active_groups, shards),
        balance=options.balance,
        audit_every=options.audit_every,
        audit_tolerance=options.audit_tolerance,
        proves=True,
    )
