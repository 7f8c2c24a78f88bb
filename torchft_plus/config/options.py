"""The one table of a Manager's settings. docs/contributing.md says how to add one."""

# No `from __future__ import annotations` here: strict_table reads the types of the fields.

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, Literal, get_origin

from lighthouse.common.timeouts import DEFAULT_BUSY_TIMEOUT_MS, DEFAULT_TIMEOUT_MS, Timeouts
from torchft_plus.compat.keys import OldOptions
from torchft_plus.config.strict_table import load_table, number, override_value

DEFAULT_NONFINITE_STEPS = 10


@dataclass(frozen=True, kw_only=True)
class Options(OldOptions):
    """Each field is a key of ``[fault_tolerance]``, a keyword of the Manager, and a variable that the launcher sets."""

    job_id: str = "default"
    timeout_ms: int = DEFAULT_TIMEOUT_MS
    """The one knob: the longest time in which a healthy step makes no progress (lighthouse/common/timeouts.py)."""
    outage_limit_ms: int = Timeouts.__dataclass_fields__["outage_limit_ms"].default
    digest_every: int | None = number(None, 0)
    """Compare all of the state of the groups within so many commits; 0: never; None: as often as a thousandth of the time
    allows."""
    on_divergence: Literal["end", "warn"] = "end"
    """If replicas differ and no majority says who is right: end the run, or go on."""
    catch_up_max_mb: float | None = number(None, 0, above=True)
    """Host memory for the gradients that a rank keeps while it downloads its state; None: its share of a quarter of all."""
    state_interfaces: tuple[str, ...] = ()
    """Network interfaces for the state, by local rank; none: the one nearest to the rank's GPU."""
    state_transport: Literal["http", "nixl"] = "http"
    busy_timeout_ms: int = number(DEFAULT_BUSY_TIMEOUT_MS, 1)
    """A group that saves, validates or hangs for so long while it is waited for ends, to be started again."""
    max_nonfinite_steps: int = number(DEFAULT_NONFINITE_STEPS, 1)
    """After so many steps in a row with infinite or NaN gradients a group ends; the run, if all groups have them."""

    def options(self) -> dict[str, Any]:
        """The fields of this table that are set, without those of a subclass."""
        return _given({field.name: getattr(self, field.name) for field in fields(Options)})

    def variables(self) -> dict[str, str]:
        """The environment from which ``resolve_options`` reads the same values."""
        return {
            variable_of(key): str(value) if isinstance(value, str | int | float) else ",".join(value)
            for key, value in self.options().items()
        }


def variable_of(key: str) -> str:
    """The name of a setting's environment variable."""
    return f"TORCHFT_PLUS_{key.upper()}"


def resolve_options(arguments: Mapping[str, Any], environment: Mapping[str, str]) -> Options:
    """Take each setting from its argument, else from its variable, else its default.

    Raises:
        ConfigError: an argument is unknown, or a value has the wrong type or range.
    """
    values = _given(arguments)
    for field in fields(Options):
        key, variable = field.name, variable_of(field.name)
        if get_origin(field.type) is tuple:
            items = values.get(key, environment.get(variable, field.default))
            values[key] = items.replace(",", " ").split() if isinstance(items, str) else list(items)
        elif key not in values and environment.get(variable):
            values[key] = override_value(environment[variable], field.type, variable)
            load_table(Options, {key: values[key]}, f"{variable}: Manager")  # A mistake names its variable.
    return load_table(Options, values, "Manager")


def _given(values: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in values.items() if value not in (None, "", (), [])}
