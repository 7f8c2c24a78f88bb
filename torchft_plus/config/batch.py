"""The keys of ``[fault_tolerance]`` that control the global batch when groups leave and join."""

# No `from __future__ import annotations` here: strict_table reads the types of the fields.

from dataclasses import dataclass, fields
from typing import Literal

from torchft_plus.config.strict_table import ConfigError, aliased, number


@dataclass(frozen=True, kw_only=True)
class ShardOptions:
    """Settings of a constant batch. docs/constant-batch.md explains each."""

    on_death: Literal["top_up", "short"] = aliased("top_up", values={"recompute": "top_up", "skip": "short"})
    max_micro_batches: int = number(0, 0)
    active_groups: int = number(0, 0)
    balance: bool = True
    audit_every: int = number(0, 0)
    audit_tolerance: float = number(0.0, 0)

    def unread_shards(self, shards: int, groups: int) -> str | None:
        """Return a warning if ``max_micro_batches`` leaves shards unread even when all ``groups`` are training."""
        most = (self.active_groups or groups) * self.max_micro_batches
        if not 0 < most < shards:
            return None
        return f"only {most} of the {shards} shards of the data are ever read: raise fault_tolerance.max_micro_batches"


@dataclass(frozen=True, kw_only=True)
class BatchOptions(ShardOptions):
    """``ShardOptions``, plus the keys that only the TorchTitan plugin reads."""

    batch: Literal["elastic", "constant"] = "elastic"
    lr_scale: Literal["none", "sqrt", "linear"] = "none"
    budget: Literal["steps", "tokens"] = "steps"

    @property
    def is_constant(self) -> bool:
        """True if the remaining groups compute the micro-batches of missing groups."""
        return self.batch == "constant"

    def changed(self, table: type[ShardOptions]) -> list[str]:
        """Return the keys of ``table`` that differ from their defaults."""
        return [field.name for field in fields(table) if getattr(self, field.name) != field.default]

    def lr_factor(self, share: float) -> float:
        """Return the learning-rate factor for a step that has ``share`` of the full batch."""
        return share ** {"none": 0, "sqrt": 0.5, "linear": 1}[self.lr_scale]


def check_batch(options: BatchOptions, windowed: bool, groups: int) -> None:
    """Raise ConfigError if the keys conflict with each other, with semi-sync training, or with ``groups`` (0: unknown)."""
    if windowed and (keys := options.changed(BatchOptions)):
        raise ConfigError(
            f"fault_tolerance.{keys[0]} applies only when gradients are averaged in every step, which"
            " semi_sync_method turns off: remove one of the two."
        )
    if not options.is_constant and (keys := options.changed(ShardOptions)):
        raise ConfigError(f'fault_tolerance.{keys[0]} needs batch = "constant": set that, or remove it.')
    if options.active_groups > groups > 0:
        raise ConfigError(
            f"fault_tolerance.active_groups is {options.active_groups}, but there are only {groups} groups: lower it."
        )
