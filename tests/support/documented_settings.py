"""The variables of docs/configuration.md, and two values for the key of each."""

import json
import re
from dataclasses import fields
from pathlib import Path

from torchft_plus.core.config.batch import LoaderOptions
from torchft_plus.core.config.options import Options

PAGE = (Path(__file__).parents[2] / "docs/configuration.md").read_text()
_ROW = next(line for line in PAGE.splitlines() if line.endswith("key of the same name. |"))
KEYS = [name.lower() for name in re.findall(r"`TORCHFT_PLUS_(\w+)`", _ROW)]
"""The keys of ``[fault_tolerance]`` that the manual gives a variable."""

VALUES = {
    "job_id": ("17", "other"),
    "timeout_ms": (70_000, 60_000),
    "outage_limit_ms": (800_000, 900_000),
    "digest_every": (3, 0),
    "accept_differences": (("diverged", "same_data"), ("steps_skipped",)),
    "on_divergence": ("warn", "end"),
    "on_program_change": ("warn", "refuse"),
    "catch_up_max_mb": (150.5, 200.0),
    "state_interfaces": (("lo", "127.0.0.1"), ("ib0",)),
    "state_transport": ("http", "auto"),
    "busy_timeout_ms": (900_000, 800_000),
    "early_eviction": ("never", "always"),
    "build_timeout_ms": (30_000, 40_000),
    "build_ahead": (True, False),
    "bucket_cap_mb": (0.5, 25.0),
    "gradient_codec": ("bf16", "none"),
    "reduce_after_backward": ("always", "never"),
    "exact_sums": (True, False),
    "max_nonfinite_steps": (3, 4),
    "on_spike": ("off", "report"),
    "spike_factor": (4.5, 20.0),
    "skip_data": ("900", "910,920-930"),
    "autosave": ("off", "saves of 7"),
    "autosave_every_s": (90.5, 30.0),
    "batch": ("wait", "elastic"),
    "virtual_groups": (2, 3),
    "on_death": ("skip", "recompute"),
    "max_micro_batches": (5, 0),
    "active_groups": (1, 0),
    "balance": (False, True),
    "audit_every": (50, 0),
    "audit_tolerance": (0.25, 0.5),
    "process_group": ("gloo", "auto"),
}
"""The first value is not the default, and one group on a CPU can train with it. The second differs from it."""
OF_MANAGER = [field.name for field in fields(Options)]
OF_LOADER = [field.name for field in fields(LoaderOptions)]
_APART = ("exact_sums", "batch", "skip_data")
TOGETHER = [[key for key in KEYS if key not in _APART], ["exact_sums"], ["batch", "skip_data"]]
"""All keys, in sets whose first values do not conflict."""


def variables(keys, which=0):
    """Return the variables that set ``keys`` to their first or second values."""
    values = {key: VALUES[key][which] for key in keys}
    return {
        f"TORCHFT_PLUS_{key.upper()}": ",".join(value) if type(value) is tuple else str(value).lower()
        for key, value in values.items()
    }


def as_toml(key, which):
    return json.dumps(VALUES[key][which])


def in_force(settings, loader_options, process_group):
    """Return the value of each key in a rank with these parts."""
    values = vars(settings) | vars(loader_options) | {"process_group": process_group}
    return {key: values[key] for key in KEYS}
