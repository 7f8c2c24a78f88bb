"""Checks and reports the state and reductions that a script has registered, before the first step."""

from __future__ import annotations

import logging
from collections.abc import Sequence

import xxhash

from torchft_plus.device.threads import note_training_thread
from torchft_plus.manager.memory_table import memory_table
from torchft_plus.manager.runtime import Runtime
from torchft_plus.manager.training.outcome import RegistrationError
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.reduce.reduction import AttachedReduction
from torchft_plus.state.model.registry import StateRegistry

logger = logging.getLogger(__name__)


def refuse_unregistered(state: StateRegistry, attached: Sequence[AttachedReduction]) -> None:
    """Raise RegistrationError if a recovering group could not receive some tensors, and would keep its own."""
    for reduction in attached:
        missing = state.missing(reduction.reduced_parameters())
        if missing:
            raise RegistrationError(
                f"parameter {missing[0]!r} and {len(missing) - 1} others are averaged but not registered, so a group "
                'that comes back would not receive them: call manager.state.register_module("model", model) '
                "before the first step"
            )
    if (name := state.expanded()) is not None:
        raise RegistrationError(
            f"tensor {name!r} was expanded: several of its elements are one in memory, so a group that comes back"
            " could not receive it: make it with .clone(), or as a buffer with persistent=False"
        )


def describe(
    runtime: Runtime, state: StateRegistry, attached: Sequence[AttachedReduction], windowed: bool
) -> pb.RankReady:
    """Log the memory cost, and return the leader's report of what all replicas must have in common.

    Call once everything is registered.
    """
    runtime.healing.start(windowed=windowed)
    note_training_thread()
    # Every rank builds the table, whatever its log level, because a script's state_dict may be a collective.
    logger.info("%s", memory_table(state, attached, runtime.catch_up.max_bytes))
    # The digest reads the whole state. Skip it if the group will fetch the state, because it is never compared.
    initial_digest, batch = state.digest() if runtime.has_state else "", runtime.loop.core.batch
    parts = [f"{name}={value}" for name, value in sorted(state.signature().items())]
    parts += [*(reduction.digest() for reduction in runtime.loop.reductions), batch.SerializeToString().hex()]
    return pb.RankReady(
        initial_digest=initial_digest,
        layout_digest=xxhash.xxh3_64("\n".join(parts).encode()).hexdigest(),
        state_address=",".join(runtime.server.addresses),
        windowed=windowed,
        batch=batch,
    )
