"""The settings of a Manager. docs/contributing.md explains how to add one."""

# No `from __future__ import annotations` here: load_table reads the types of the fields.

import difflib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields
from typing import Any, Literal, get_origin

from lighthouse.common import policy
from lighthouse.common.reservations import Code
from lighthouse.common.timeouts import DEFAULT_BUSY_TIMEOUT_MS, DEFAULT_TIMEOUT_MS, Timeouts
from torchft_plus.core.config.errors import ConfigError
from torchft_plus.core.config.resolution import resolve, split_list, variables_of
from torchft_plus.core.config.resolution import variable_of as variable_of
from torchft_plus.core.config.skip_data import SkippedSteps
from torchft_plus.core.config.spellings import OFF_WORDS
from torchft_plus.core.config.tables import load_table, number

DEFAULT_NONFINITE_STEPS = 10
DEFAULT_SPIKE_FACTOR = 10.0
MAX_DIGEST_EVERY = 1 << 20
DEFAULT_AUTOSAVE_VARIABLE = "TORCHFT_PLUS_DEFAULT_AUTOSAVE"
FAULT_STEP_VARIABLE = "TORCHFT_PLUS_FAULT_STEP"
STOP_GRACE_VARIABLE = "TORCHFT_PLUS_STOP_GRACE_MS"


@dataclass(frozen=True, kw_only=True)
class Options:
    """Each field is a key of ``[fault_tolerance]``, a keyword of the Manager, and a variable that the launcher sets."""

    job_id: str = "default"
    timeout_ms: int = DEFAULT_TIMEOUT_MS
    """The longest time in which a healthy step makes no progress. Other deadlines follow from it (``Timeouts``)."""
    outage_limit_ms: int = Timeouts.__dataclass_fields__["outage_limit_ms"].default
    digest_every: int | None = number(None, 0, most=MAX_DIGEST_EVERY)
    """Compare the groups' whole state once in this many commits. 0 disables it; None picks a rate that costs little time."""
    accept_differences: tuple[str, ...] = ()
    """The codes of the known differences from the stock job that neither stop the run nor change its exit status."""
    on_divergence: Literal["end", "warn"] = "end"
    """Whether to end the run or only warn when replicas differ and there is no majority."""
    on_program_change: Literal["warn", "refuse"] | None = None
    """Whether a group may join if its source files, settings or packages differ from those that the run began with.

    None keeps such a group out, and refuses the autosave of another job. "refuse" also allows no difference between hosts.
    """
    catch_up_max_mb: float | None = number(None, 0, above=True)
    """Host memory for the gradients that a rank buffers while it downloads state. None: its share of a quarter of the RAM.

    Once it is full, the others wait for the state.
    """
    state_interfaces: tuple[str, ...] = ()
    """Network interfaces for state transfers, by local rank. Empty: the one nearest to the rank's GPU."""
    state_transport: Literal["auto", "communicator", "http", "nixl"] = "auto"
    """How a joiner gets the state. "auto": over the communicator if the others must wait for it anyway, else over HTTP."""
    busy_timeout_ms: int = number(DEFAULT_BUSY_TIMEOUT_MS, 1)
    """A group that keeps the others waiting this long, by saving, validating or hanging, exits and is restarted.

    It also bounds the wait for a reduction or a download that is slow but still moving.
    """
    early_eviction: Literal["auto", "always", "never"] = "auto"
    """Whether to evict a hung group at the learned limit, before ``timeout_ms``. "auto": if that cannot change the result."""
    build_timeout_ms: int | None = number(None, 1)
    """Time for building a quorum's communicators, if they need more than a quarter of ``timeout_ms``.

    The groups must still finish within ``timeout_ms`` of each other.
    """
    build_ahead: bool = False
    """Build the communicators for a join while the other groups keep training. It takes effect if all groups set it."""
    bucket_cap_mb: float = number(25.0, 0, above=True)
    """Size in MiB of the buckets in which gradients are sent."""
    gradient_codec: Literal["none", "bf16", "int8", "fp8"] = "none"
    """The format of gradients on the wire. "none" sends them in their own dtype.

    Sums are computed in float32.
    """
    reduce_after_backward: Literal["auto", "always", "never"] = "auto"
    """Whether to send gradients only after the backward pass. "auto": if the communicator would share GPU queues."""
    exact_sums: bool = False
    """Sum the gradients of a constant batch in fixed point, so that the result does not depend on who computes what."""
    max_nonfinite_steps: int = number(DEFAULT_NONFINITE_STEPS, 1)
    """A group exits after this many consecutive steps with infinite or NaN gradients. If all groups do, the run ends."""
    on_spike: Literal["report", "skip", "off"] = "report"
    """Whether a gradient that is far larger than recent ones is only reported, kept out of the step, or not looked for."""
    spike_factor: float = number(DEFAULT_SPIKE_FACTOR, 1, above=True)
    """A gradient is a spike if its norm is this many times the largest of recent steps."""
    skip_data: str = ""
    """The steps whose data the run drops, such as "12,40-45". Checkpoints record them. See ``SkippedSteps``."""
    autosave: Literal["off", "none", "false"] | str = ""
    """A path or URL where the job saves its state and resumes from it by itself, or "off". Empty: the launcher's default."""
    autosave_every_s: float | None = number(None, 0, above=True)
    """Seconds between two autosaves. None: at least 600, and more if the saves are slow."""

    def __post_init__(self) -> None:
        SkippedSteps.parse(self.skip_data)
        codes = [code.value for code in Code if code is not Code.UNKNOWN]
        for name in self.accept_differences:
            if name not in codes:
                near = difflib.get_close_matches(name.lower(), codes, n=1)
                advice = f'did you mean "{near[0]}"?' if near else "docs/reservations.md lists them."
                raise ConfigError(
                    f'{policy.KEY} has "{name}", which is not the code of a reservation; {advice}'
                )

    def accepted(self, *of_loop: policy.Choice) -> frozenset[Code]:
        """Return the differences from the stock job that these settings accept, together with the loop's choices."""
        is_chosen = {
            policy.Choice.SKIP_SPIKES: self.on_spike == "skip",
            policy.Choice.WARN_OF_DIVERGENCE: self.on_divergence == "warn",
            policy.Choice.WARN_OF_PROGRAM_CHANGE: self.on_program_change == "warn",
        }
        choices = [choice for choice in is_chosen if is_chosen[choice]]
        return policy.accepted_by(self.accept_differences, [*choices, *of_loop])

    @property
    def names_autosave(self) -> bool:
        """Whether ``autosave`` names a folder."""
        return self.autosave.lower() not in ("", *OFF_WORDS)

    def options(self) -> dict[str, Any]:
        """Return the fields of this table that are set, without those of a subclass."""
        return _given({field.name: getattr(self, field.name) for field in fields(Options)})


def resolve_options(arguments: Mapping[str, Any], environment: Mapping[str, str]) -> Options:
    """Take each setting from its argument, else from its variable, else its default.

    Raises:
        ConfigError: an argument is unknown, or a value has the wrong type or range.
    """
    given = _given(arguments)
    for field in fields(Options):
        items = given.get(field.name)
        if get_origin(field.type) is tuple and isinstance(items, Iterable):
            given[field.name] = split_list(items) if isinstance(items, str) else list(items)
    found = resolve(Options, variables_of(Options), given=given, environment=environment)
    return load_table(Options, found.values, "Manager")


def _given(values: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in values.items() if value not in (None, "", (), [])}
