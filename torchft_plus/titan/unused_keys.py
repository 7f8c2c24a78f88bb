"""Removes the keys of TorchTitan's tables that have no effect, with a warning for each. Imports no torchtitan."""

from __future__ import annotations

from typing import Any, cast

from torchft_plus.titan.schema import Tables

_Unused = dict[tuple[str, str], tuple[Any, str]]
"""By table and key: the value that describes what torchtitan does anyway, and why any other value has no effect."""
_UNUSED_SINCE_0_3: _Unused = {
    ("job", "custom_config_module"): ("", "{} has no config modules"),
    ("checkpoint", "enable_ft_dataloader_checkpoints"): (None, "{} has no such setting"),
    ("memory_estimation", "disable_fake_mode"): (False, "{} has no memory estimation"),
    ("activation_checkpoint", "selective_ac_option"): (
        "op",
        'the selective mode of {} always selects operations, like "op", and never layers',
    ),
    ("activation_checkpoint", "early_stop"): (False, "{} never stops a recomputation early"),
    ("model", "print_after_conversion"): (False, "{} has no such setting"),
}
_LOADER_DEFAULTS = {
    "num_workers": 0,
    "persistent_workers": False,
    "pin_memory": False,
    "prefetch_factor": None,
}
_UNUSED_SINCE_0_4: _Unused = {
    ("activation_checkpoint", "per_op_sac_force_recompute_mm_shapes_by_fqns"): (
        ["moe.router.gate"],
        "the selective mode of {} recomputes a fixed set of operations",
    ),
    ("activation_checkpoint", "preserve_rng_state"): (
        False,
        "{} never restores the RNG state for a recomputation",
    ),
    ("activation_checkpoint", "debug"): (False, "{} has no such setting"),
    ("compile", "backend"): ("inductor", "{} always compiles with inductor"),
    **{
        (table, key): (default, "{} loads data with Grain, in threads")
        for table in ("training.dataloader", "validation.dataloader")
        for key, default in _LOADER_DEFAULTS.items()
    },
}
_PRECOMPUTE = "precompute_float8_dynamic_scale_for_fsdp"


def drop_unused(tables: Tables, version: tuple[int, int], fault_tolerant: bool) -> tuple[Tables, list[str]]:
    """Return a copy of ``tables`` without the keys that have no effect under this torchtitan, and the warnings."""
    tables = {name: dict(table) for name, table in tables.items()}
    found: list[tuple[str, str]] = []
    if not tables.get("model", {}).get("converters"):
        for name, table in tables.get("quantize", {}).items():
            found += [
                (f"[{section}]", "model.converters is empty") for section in _inner(f"quantize.{name}", table)
            ]
        # A custom model may read the table itself under 0.2, where torchtitan also checks its keys.
        if version >= (0, 3):
            tables.pop("quantize", None)
    linear = _table(tables.get("quantize", {}).get("linear"))
    if fault_tolerant and _table(linear.get("float8")).get(_PRECOMPUTE):
        tables["quantize"]["linear"] = linear | {"float8": linear["float8"] | {_PRECOMPUTE: False}}
        reason = "a restarted group would lack the precomputed scales, so the forward pass computes them"
        found.append((f"quantize.linear.float8.{_PRECOMPUTE}", reason))
    if version >= (0, 3):
        tables.get("job", {}).pop("description", None)  # This key is only a description, which 0.2 logs.
        unused = _UNUSED_SINCE_0_3 | (_UNUSED_SINCE_0_4 if version >= (0, 4) else {})
        for (name, key), (default, reason) in unused.items():
            if tables.get(name, {}).pop(key, default) != default:
                found.append((f"{name}.{key}", reason.format("torchtitan {}.{}".format(*version))))
    return tables, [f"{key} has no effect, because {reason}" for key, reason in found]


def _table(value: object) -> dict[str, Any]:
    return cast(dict[str, Any], value) if isinstance(value, dict) else {}


def _inner(name: str, table: object) -> list[str]:
    return [f"{name}.{key}" for key in _table(table)] or [name]
