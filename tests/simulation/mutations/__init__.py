"""Planted bugs, each of which removes one rule from the code. The simulator must detect all of them."""

from mutations import (
    in_hangs,
    in_lighthouse,
    in_link_tests,
    in_pauses,
    in_shards,
    in_shell,
    in_step_core,
    in_transport_choice,
)
from mutations.registry import MUTATIONS, Mutation

__all__ = [
    "MUTATIONS",
    "Mutation",
    "in_hangs",
    "in_lighthouse",
    "in_link_tests",
    "in_pauses",
    "in_shards",
    "in_shell",
    "in_step_core",
    "in_transport_choice",
]
