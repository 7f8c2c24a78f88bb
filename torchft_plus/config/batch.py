"""The keys of ``[fault_tolerance]`` that say what becomes of the global batch when groups come and go."""

# No `from __future__ import annotations` here: strict_table reads the types of the fields.

from dataclasses import dataclass, fields
from typing import Literal

from torchft_plus.config.strict_table import ConfigError, number


@dataclass(frozen=True, kw_only=True)
class ShardOptions:
    """Settings of a constant batch. docs/constant-batch.md explains each."""

    on_death: Literal["top_up", "short"] = "top_up"
    max_micro_batches: int = number(0, 0)
    active_groups: int = number(0, 0)
    audit_every: int = number(0, 0)
    audit_tolerance: float = number(0.0, 0)

    def unread_shards(self, shards: int, groups: int) -> str | None:
        """A warning if ``max_micro_batches`` keeps shards from being read even while all ``groups`` are there."""
        most = (self.active_groups or groups) * self.max_micro_batches
        if not 0 < most < shards:
            return None
        return f"only {most} of the {shards} shards of the data are ever read: raise fault_tolerance.max_micro_batches"


@dataclass(frozen=True, kw_only=True)
class BatchOptions(ShardOptions):
    """With the keys that only the TorchTitan plugin has."""

    batch: Literal["elastic", "constant"] = "elastic"
    lr_scale: Literal["none", "sqrt", "linear"] = "none"
    budget: Literal["steps", "tokens"] = "steps"

    @property
    def is_constant(self) -> bool:
        """True if the groups that are there compute the micro-batches of those that are not."""
        return self.batch == "constant"

    def changed(self, table: type[ShardOptions]) -> list[str]:
        """The keys of ``table`` that do not have their default."""
        return [field.name for field in fields(table) if getattr(self, field.name) != field.default]

    def lr_factor(self, share: float) -> float:
        """For the learning rate of a step that has this share of the whole batch."""
        return share ** {"none": 0, "sqrt": 0.5, "linear": 1}[self.lr_scale]


def check_batch(options: BatchOptions, windowed: bool, groups: int) -> None:
    """Raise ConfigError if the keys contradict each other, windows, or the number of ``groups`` (0: unknown)."""
    if windowed and (keys := options.changed(BatchOptions)):
        raise ConfigError(
            f"fault_tolerance.{keys[0]} is for steps whose gradients are averaged, and semi_sync_method sends none:"
            " remove one of the two."
        )
    if not options.is_constant and (keys := options.changed(ShardOptions)):
        raise ConfigError(f'fault_tolerance.{keys[0]} needs batch = "constant": set that, or remove it.')
    if options.active_groups > groups > 0:
        raise ConfigError(
            f"fault_tolerance.active_groups is {options.active_groups}, but there are only {groups} groups: lower it."
        )
