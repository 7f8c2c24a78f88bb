"""The keys of ``[fault_tolerance]`` that describe windows of inner steps (DiLoCo, LocalSGD), and their rules."""

# No `from __future__ import annotations` here: strict_table reads the types of the fields.

from dataclasses import dataclass, fields
from typing import Literal

from torchft_plus.config.strict_table import ConfigError, number

_DILOCO_KEYS = (
    "num_fragments",
    "module_fqns_per_model_fragment",
    "fragment_sync_delay",
    "fragment_update_alpha",
    "outer_lr",
    "outer_momentum",
    "outer_nesterov",
)
_TIMED_KEYS = ("sync_least_groups", "sync_grace_seconds")


@dataclass(frozen=True, kw_only=True)
class WindowOptions:
    """docs/configuration.md explains each key."""

    semi_sync_method: Literal["diloco", "local_sgd"] | None = None
    """Synchronise parameters every ``sync_steps`` inner steps; None: average the gradients of each step."""
    sync_steps: int = number(5, 1)
    num_fragments: int = number(1, 1)
    module_fqns_per_model_fragment: tuple[tuple[str, ...], ...] = ()
    fragment_sync_delay: int = number(0, 0)
    fragment_update_alpha: float = number(0.0, 0)
    should_quantize: bool = False
    """The codec "int8"."""
    codec: Literal["bf16", "int8", "fp8"] | None = None
    """Send pseudo-gradients in fewer bytes."""
    error_feedback: bool = False
    sync_seconds: float | None = number(None, 0, above=True)
    """A window ends after this time, too; for groups of different speed."""
    sync_least_groups: int = number(1, 1)
    """With ``sync_seconds``, a slower group ends its window early once at least this many groups wait at the sync."""
    sync_grace_seconds: float = number(0.0, 0)
    """The waiting groups first give the slower one this long to reach the sync by itself."""
    outer_lr: float = number(0.7, 0, above=True)
    outer_momentum: float = number(0.9, 0)
    outer_nesterov: bool = True

    @property
    def pseudo_gradient_codec(self) -> str | None:
        """Name of the codec."""
        return self.codec or ("int8" if self.should_quantize else None)

    @property
    def fragments(self) -> int:
        """Parts of the model that are synchronised one after the other."""
        return len(self.module_fqns_per_model_fragment) or self.num_fragments

    @property
    def steps_per_commit(self) -> int:
        """Training steps that one committed step of the protocol stands for: the inner steps between two syncs, or 1."""
        return 1 if self.semi_sync_method is None else self.sync_steps // self.fragments


def check_windows(table: WindowOptions) -> None:
    """Raise ConfigError if keys contradict each other, or one is set that would have no effect."""
    changed = [field.name for field in fields(table) if getattr(table, field.name) != field.default]
    if table.semi_sync_method is None:
        if changed:
            raise ConfigError(
                f"fault_tolerance.{changed[0]} is about syncs every so many steps, but semi_sync_method is not set:"
                f' set it to "diloco" or "local_sgd", or remove {changed[0]}.'
            )
        return
    if table.error_feedback and table.pseudo_gradient_codec is None:
        raise ConfigError(
            "fault_tolerance.error_feedback feeds back what a codec takes away: set codec, or remove error_feedback."
        )
    if table.should_quantize and table.pseudo_gradient_codec != "int8":
        raise ConfigError(
            f'fault_tolerance.should_quantize is codec = "int8", but codec is "{table.codec}": remove one of the two.'
        )
    timed = [key for key in changed if key in _TIMED_KEYS]
    if timed and table.sync_seconds is None:
        raise ConfigError(
            f"fault_tolerance.{timed[0]} is about windows that end by time: set sync_seconds, or remove {timed[0]}."
        )
    foreign = [key for key in changed if key in _DILOCO_KEYS]
    if table.semi_sync_method == "local_sgd" and foreign:
        raise ConfigError(
            f'fault_tolerance.{foreign[0]} belongs to semi_sync_method = "diloco", and "local_sgd" averages all'
            " parameters as they are: remove one of the two."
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
            f"fault_tolerance.fragment_update_alpha is {table.fragment_update_alpha}: it is a share, at most 1."
        )
    if table.outer_nesterov and table.outer_momentum == 0:
        raise ConfigError(
            "fault_tolerance.outer_momentum is 0, and outer_nesterov needs momentum: set outer_nesterov = false."
        )
