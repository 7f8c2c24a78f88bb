"""The keys of ``[fault_tolerance]`` for semi-synchronous training (DiLoCo, LocalSGD), and their validation."""

# No `from __future__ import annotations` here: load_table reads the types of the fields.

from dataclasses import dataclass, fields
from typing import Literal

from torchft_plus.core.config.errors import ConfigError
from torchft_plus.core.config.tables import number

_DILOCO_KEYS = (
    "num_fragments",
    "module_fqns_per_model_fragment",
    "fragment_sync_delay",
    "fragment_update_alpha",
    "outer_lr",
    "outer_momentum",
    "outer_nesterov",
)
_TIMED_KEYS = ("sync_min_groups", "sync_grace_seconds")


@dataclass(frozen=True, kw_only=True)
class WindowOptions:
    """Settings of semi-synchronous training. docs/configuration.md explains each key.

    With ``num_fragments``, layers are assigned in order. The modules before and after them count as one layer each.
    """

    semi_sync_method: Literal["diloco", "local_sgd"] | None = None
    """Synchronise parameters every ``sync_steps`` inner steps; None: average the gradients of each step."""
    sync_steps: int = number(5, 1)
    num_fragments: int = number(1, 1)
    module_fqns_per_model_fragment: tuple[tuple[str, ...], ...] = ()
    fragment_sync_delay: int = number(0, 0)
    fragment_update_alpha: float = number(0.0, 0)
    should_quantize: bool = False
    """Same as ``codec = "int8"``."""
    codec: Literal["bf16", "int8", "fp8"] | None = None
    """Compresses pseudo-gradients."""
    error_feedback: bool = False
    sync_seconds: float | None = number(None, 0, above=True)
    """Also sync after this many seconds. Useful when groups differ in speed."""
    sync_min_groups: int = number(1, 1)
    """With ``sync_seconds``, a slower group ends its window early once at least this many groups wait at the sync."""
    sync_grace_seconds: float = number(0.0, 0)
    """Seconds that the waiting groups first give the slower one to reach the sync by itself."""
    outer_lr: float = number(0.7, 0, above=True)
    outer_momentum: float = number(0.9, 0)
    outer_nesterov: bool = True

    @property
    def pseudo_gradient_codec(self) -> str | None:
        """The name of the codec, or None without compression."""
        return self.codec or ("int8" if self.should_quantize else None)

    @property
    def fragments(self) -> int:
        """Number of model fragments, which are synchronised in turn."""
        return len(self.module_fqns_per_model_fragment) or self.num_fragments

    @property
    def steps_per_commit(self) -> int:
        """Training steps per committed step: the inner steps between two syncs, or 1."""
        return 1 if self.semi_sync_method is None else self.sync_steps // self.fragments


def check_windows(table: WindowOptions) -> None:
    """Raise ConfigError if keys contradict each other, or one is set that would have no effect."""
    changed = [field.name for field in fields(table) if getattr(table, field.name) != field.default]
    if table.semi_sync_method is None:
        if changed:
            raise ConfigError(
                f"fault_tolerance.{changed[0]} applies only to semi-synchronous training, but semi_sync_method is not set:"
                f' set it to "diloco" or "local_sgd", or remove {changed[0]}.'
            )
        return
    if table.error_feedback and table.pseudo_gradient_codec is None:
        raise ConfigError(
            "fault_tolerance.error_feedback corrects a codec's rounding error: set codec, or remove error_feedback."
        )
    if table.should_quantize and table.pseudo_gradient_codec != "int8":
        raise ConfigError(
            f'fault_tolerance.should_quantize means codec = "int8", but codec is "{table.codec}": remove one of the two.'
        )
    timed = [key for key in changed if key in _TIMED_KEYS]
    if timed and table.sync_seconds is None:
        raise ConfigError(
            f"fault_tolerance.{timed[0]} applies only to time-based syncs: set sync_seconds, or remove {timed[0]}."
        )
    foreign = [key for key in changed if key in _DILOCO_KEYS]
    if table.semi_sync_method == "local_sgd" and foreign:
        raise ConfigError(
            f'fault_tolerance.{foreign[0]} applies only to semi_sync_method = "diloco", and "local_sgd" simply averages'
            " the parameters: remove one of the two."
        )
    if len(table.module_fqns_per_model_fragment) not in (0, table.num_fragments) and table.num_fragments > 1:
        raise ConfigError(
            f"fault_tolerance.num_fragments is {table.num_fragments}, but module_fqns_per_model_fragment lists"
            f" {len(table.module_fqns_per_model_fragment)} fragments: remove num_fragments."
        )
    if table.sync_steps % table.fragments:
        raise ConfigError(
            f"fault_tolerance.sync_steps is {table.sync_steps}: it must be a multiple of the number of fragments"
            f" ({table.fragments}), which are synchronised one after the other."
        )
    if table.fragment_sync_delay >= table.steps_per_commit:
        raise ConfigError(
            f"fault_tolerance.fragment_sync_delay is {table.fragment_sync_delay}: it must be below the"
            f" {table.steps_per_commit} steps between two syncs (sync_steps / number of fragments)."
        )
    if table.fragment_update_alpha > 1:
        raise ConfigError(
            f"fault_tolerance.fragment_update_alpha is {table.fragment_update_alpha}: it must be a fraction, at most 1."
        )
    if table.outer_nesterov and table.outer_momentum == 0:
        raise ConfigError(
            "fault_tolerance.outer_momentum is 0, and outer_nesterov needs momentum: set outer_nesterov = false."
        )
