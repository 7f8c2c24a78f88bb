"""Planted bugs: each takes one rule out of the code. The simulator must notice every one of them."""

from mutations import in_hangs, in_lighthouse, in_shards, in_shell, in_step_core
from mutations.registry import MUTATIONS, Mutation

__all__ = ["MUTATIONS", "Mutation", "in_hangs", "in_lighthouse", "in_shards", "in_shell", "in_step_core"]
