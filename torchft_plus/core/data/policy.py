"""Turns the settings of a batch into the policy by which the quorum assigns micro-batches (rule M13)."""

from __future__ import annotations

from torchft_plus.core.config.batch import MAX_MICRO_BATCHES, MicrobatchOptions
from torchft_plus.pb import peer_pb2 as pb


def batch_policy(options: MicrobatchOptions, num_microbatches: int) -> pb.BatchPolicy:
    """Return the policy for ``num_microbatches`` micro-batches.

    Raises:
        ValueError: ``num_microbatches`` is out of range.
    """
    if not 1 <= num_microbatches <= MAX_MICRO_BATCHES:
        raise ValueError(f"shards is {num_microbatches}: it must be from 1 to {MAX_MICRO_BATCHES}")
    return pb.BatchPolicy(
        shards=num_microbatches,
        top_up=options.on_death == "recompute",
        max_micro_batches=min(options.max_micro_batches, num_microbatches),
        active_groups=min(options.active_groups, num_microbatches),
        balance=options.balance,
        audit_every=options.audit_every,
        audit_tolerance=options.audit_tolerance,
        proves=True,
    )
