"""The keys of ``[fault_tolerance]`` that control the global batch when groups leave and join."""

# No `from __future__ import annotations` here: load_table reads the types of the fields.

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, Literal

from torchft_plus.core.config.errors import ConfigError
from torchft_plus.core.config.resolution import resolve, variables_of
from torchft_plus.core.config.tables import load_table, number

BatchMode = Literal["elastic", "constant", "wait"]
MAX_MICRO_BATCHES = 65_536


@dataclass(frozen=True, kw_only=True)
class MicrobatchOptions:
    """Settings of a constant batch. docs/constant-batch.md explains each."""

    on_death: Literal["recompute", "skip"] = "recompute"
    max_micro_batches: int = number(0, 0)
    active_groups: int = number(0, 0)
    balance: bool = True
    audit_every: int = number(0, 0)
    audit_tolerance: float = number(0.0, 0)

    def unread_micro_batches(self, num_microbatches: int, groups: int) -> str | None:
        """Return a warning if ``max_micro_batches`` leaves data unread even when all ``groups`` are training."""
        most = (self.active_groups or groups) * self.max_micro_batches
        if not 0 < most < num_microbatches:
            return None
        return (
            f"only {most} of the {num_microbatches} micro-batches of a step are ever read: "
            "raise fault_tolerance.max_micro_batches"
        )


@dataclass(frozen=True, kw_only=True)
class LoaderOptions(MicrobatchOptions):
    """The keys that the launcher passes on to the loader of a script, as variables."""

    batch: BatchMode | None = None
    """None: "constant" if the loop allows it, and otherwise "wait"."""
    virtual_groups: int = number(0, 0, most=MAX_MICRO_BATCHES)
    """0: as in the checkpoint, else the most groups that the launcher may run."""

    def changed(self, table: type[MicrobatchOptions]) -> list[str]:
        """Return the keys of ``table`` that differ from their defaults."""
        return [field.name for field in fields(table) if getattr(self, field.name) != field.default]


@dataclass(frozen=True, kw_only=True)
class BatchOptions(LoaderOptions):
    """``LoaderOptions``, plus the keys that only the TorchTitan plugin reads."""

    lr_scale: Literal["none", "sqrt", "linear"] = "none"
    budget: Literal["steps", "tokens"] = "steps"

    @property
    def needs_constant(self) -> bool:
        """True if a key asks for a constant batch, so that no other mode may take its place."""
        return self.batch == "constant" or bool(_constant_keys(self))

    def lr_factor(self, share: float) -> float:
        """Return the learning-rate factor for a step that has ``share`` of the full batch."""
        return share ** {"none": 0, "sqrt": 0.5, "linear": 1}[self.lr_scale]


def check_batch(options: BatchOptions, windowed: bool, groups: int) -> None:
    """Raise ConfigError if the keys conflict with each other, with semi-sync training, or with ``groups`` (0: unknown)."""
    keys = [key for key in options.changed(BatchOptions) if getattr(options, key) != "elastic"]
    if windowed and keys:
        raise ConfigError(
            f"fault_tolerance.{keys[0]} applies only when gradients are averaged in every step, which"
            " semi_sync_method turns off: remove one of the two."
        )
    if options.batch not in (None, "constant") and (keys := _constant_keys(options)):
        raise ConfigError(
            f'fault_tolerance.{keys[0]} needs a constant batch, but batch is "{options.batch}": remove one of the two.'
        )
    if options.active_groups > groups > 0:
        raise ConfigError(
            f"fault_tolerance.active_groups is {options.active_groups}, but there are only {groups} groups: lower it."
        )


def resolve_batch(
    arguments: Mapping[str, Any], environment: Mapping[str, str], default: BatchMode
) -> LoaderOptions:
    """Take each setting of a loader from its argument unless that is None, else from its variable, else its default.

    Raises:
        ConfigError: an argument is unknown or invalid, or does not apply to the mode.
    """
    given = {key: value for key, value in arguments.items() if value is not None}
    found = resolve(LoaderOptions, variables_of(LoaderOptions), given=given, environment=environment)
    options = load_table(LoaderOptions, {"batch": default} | found.values, "prepare")
    if options.batch != "constant" and (keys := _constant_keys(options)):
        raise ConfigError(
            f'{keys[0]} needs batch="constant", but batch is "{options.batch}": change one of the two.'
        )
    return options


def _constant_keys(options: LoaderOptions) -> list[str]:
    return [key for key in options.changed(LoaderOptions) if key != "batch"]
